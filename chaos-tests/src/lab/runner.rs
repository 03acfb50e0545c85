//! Runs the cases in sequence and reports the results.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::time::timeout;

use super::cases::{CASES, LabCase, ON_DEMAND, TOOLS, soak};
use super::netns::CONGESTION;
use super::world;
use chaos_support::command::installed;

/// Time limit for any case, which turns a hang into a failure. The longest case takes a quarter of
/// an hour by design. The duration of the soak is added.
const CASE_DEADLINE: Duration = Duration::from_secs(1500);

/// Runs the cases that `filter` selects. Prints a line per case and a tally, and returns the exit
/// code. In CI a skipped case is a failure.
pub(crate) async fn run(filter: &str, darter: &Path) -> Result<ExitCode> {
    let skips_fail = std::env::var_os("CI").is_some_and(|value| value == "true" || value == "1");
    let deadline = CASE_DEADLINE + soak::duration()?;
    let mut passed = 0;
    let mut failed = Vec::new();
    let mut skipped = 0;
    for case in selected(filter) {
        if let Some(reason) = missing(case, darter) {
            skipped += 1;
            println!("lab {} ... skipped: {reason}", case.name);
            continue;
        }
        println!("lab {} ...", case.name);
        let start = Instant::now();
        let found = world::live(darter, CONGESTION, async |world| {
            timeout(deadline, (case.run)(world))
                .await
                .with_context(|| format!("no end within {deadline:?}"))?
        });
        let found = found.await;
        let seconds = start.elapsed().as_secs_f64();
        match found {
            Ok(found) => {
                passed += 1;
                println!("lab {} ... ok ({seconds:.1} s): {found}", case.name);
            }
            Err(error) => {
                failed.push(case.name);
                println!("lab {} ... FAILED ({seconds:.1} s): {error:#}", case.name);
            }
        }
    }
    for name in &failed {
        println!("failed: {name}");
    }
    println!(
        "{passed} passed, {} failed, {skipped} skipped",
        failed.len()
    );
    let bad = !failed.is_empty() || passed + skipped == 0 || (skips_fail && skipped > 0);
    Ok(if bad {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Returns the cases whose names contain `filter`, or all but the on-demand ones if it is empty.
/// The name of an on-demand case selects no other, since each has its own needs and takes minutes.
/// For the same reason, the name of any other case selects no on-demand one.
fn selected(filter: &str) -> Vec<&'static LabCase> {
    if let Some(named) = ON_DEMAND.iter().find(|case| case.name == filter) {
        return vec![named];
    }
    let is_ordinary = filter.is_empty() || CASES.iter().any(|case| case.name == filter);
    let on_demand = if is_ordinary { &[] } else { ON_DEMAND };
    let all = CASES.iter().chain(on_demand);
    all.filter(|case| case.name.contains(filter)).collect()
}

/// Returns the reason why a case cannot run on this machine, if any.
fn missing(case: &LabCase, darter: &Path) -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces take root".to_owned());
    }
    if !darter.is_file() {
        return Some(format!("there is no {}", darter.display()));
    }
    let mut tools = TOOLS.iter().chain(case.tools);
    tools
        .find(|tool| !installed(tool))
        .map(|tool| format!("{tool} is not installed"))
}

#[cfg(test)]
mod tests {
    use super::selected;

    #[test]
    fn the_name_of_an_on_demand_case_selects_no_other() {
        let names = |filter| Vec::from_iter(selected(filter).iter().map(|case| case.name));
        assert_eq!(names("cluster"), ["cluster"]);
        assert_eq!(names("upgrade"), ["upgrade"]);
        assert_eq!(names("cluster-").len(), 7);
        assert_eq!(names("unpack"), ["unpack"]);
        assert_eq!(names("docker"), ["docker", "configure-docker"]);
    }
}
