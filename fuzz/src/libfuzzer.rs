//! Runs the target that `DARTER_FUZZ_TARGET` names under libFuzzer, after it has written the seeds
//! to the working directory. Without the variable, it lists the targets.

#![no_main]
#![allow(clippy::disallowed_methods, reason = "libFuzzer owns `main`")]

use std::sync::LazyLock;

use darter_fuzz::{FuzzTarget, TARGETS};

static TARGET: LazyLock<&FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("DARTER_FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.iter().find(|it| it.name == name);
    target.unwrap_or_else(|| {
        println!("{}", TARGETS.map(|it| it.name).join(" "));
        std::process::exit(i32::from(!name.is_empty()))
    })
});

fn write_seeds() {
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        if let Err(error) = std::fs::write(format!("seed-{number}"), seed) {
            eprintln!("cannot write a seed: {error}");
            std::process::exit(1);
        }
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| (TARGET.check)(input));
