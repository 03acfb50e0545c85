//! What the program needs beyond its sources: a linker's option, and where the commit is named.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// `git archive` writes the commit here.
const ARCHIVED: &str = "$Format:%H$";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    // Relocations of the static program in their short form: a megabyte less. Linkers that do not know it say so and go on, but for
    // Zig's, by which `cargo xtask release` makes the programs of other processors.
    let is_native = env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == env::consts::ARCH);
    if is_native && env::var("CARGO_CFG_TARGET_ENV").is_ok_and(|libc| libc == "musl") {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    // Cargo gives it to what it runs, too, and the agent takes each DARTER_ for a setting.
    println!("cargo::rustc-env=COMMITS_FILE={}", commits()?.display());
    Ok(())
}

/// The file whose last line names the commit, for `src/commit.rs`. A new commit has only that compiled again. If it were this script
/// that ran again, the library would be compiled as well.
fn commits() -> io::Result<PathBuf> {
    println!("cargo::rerun-if-env-changed=DARTER_COMMIT");
    let told = env::var("DARTER_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty());
    let told = told.or_else(|| (!ARCHIVED.starts_with('$')).then(|| ARCHIVED.to_owned()));
    if told.is_none()
        && let Some(log) = checked_out(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
    {
        return Ok(log);
    }
    let file = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default()).join("commit");
    // A line as git's log has them.
    fs::write(&file, format!("- {}\n", told.unwrap_or_default()))?;
    Ok(file)
}

/// The log to which git adds a line for each commit that is checked out. Sources without git have none.
fn checked_out(root: &Path) -> Option<PathBuf> {
    let git = root.join(".git");
    // In a further work tree it is a file with the name of the folder.
    let git = match fs::read_to_string(&git) {
        Ok(text) => root.join(text.trim_end().strip_prefix("gitdir: ")?),
        Err(_) => git,
    };
    let log = git.join("logs/HEAD").canonicalize().ok()?;
    // It changes with the branch, and goes where the repository goes.
    println!("cargo::rerun-if-changed={}", git.join("HEAD").display());
    Some(log)
}
