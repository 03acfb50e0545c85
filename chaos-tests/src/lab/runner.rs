//! Runs the cases one after the other and says how they went.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::time::timeout;

use super::cases::{CASES, Case, ON_DEMAND, TOOLS};
use super::command::installed;
use super::netns::CONGESTION;
use super::world;

/// The longest that any case may take, so that a hang is a failure and not a job that somebody cancels. The longest one lasts
/// ten minutes on purpose.
const CASE_DEADLINE: Duration = Duration::from_secs(900);

/// Runs the cases whose names contain `filter`, or all but those on demand where it is empty. Prints a line per case and the
/// tally, and returns what the process should end with. In CI a skipped case is a failure.
pub(crate) async fn run(filter: &str, darter: &Path) -> Result<ExitCode> {
    let skips_fail = std::env::var_os("CI").is_some_and(|value| value == "true" || value == "1");
    let (mut passed, mut failed, mut skipped) = (0, 0, 0);
    let on_demand = if filter.is_empty() { &[] } else { ON_DEMAND };
    for case in CASES
        .iter()
        .chain(on_demand)
        .filter(|case| case.name.contains(filter))
    {
        if let Some(reason) = missing(case, darter) {
            skipped += 1;
            println!("lab {} ... skipped: {reason}", case.name);
            continue;
        }
        println!("lab {} ...", case.name);
        let start = Instant::now();
        let found = world::live(darter, CONGESTION, async |world| {
            timeout(CASE_DEADLINE, (case.run)(world))
                .await
                .with_context(|| format!("no end within {CASE_DEADLINE:?}"))?
        });
        let (found, seconds) = (found.await, start.elapsed().as_secs_f64());
        match found {
            Ok(found) => {
                passed += 1;
                println!("lab {} ... ok ({seconds:.1} s): {found}", case.name);
            }
            Err(error) => {
                failed += 1;
                println!("lab {} ... FAILED ({seconds:.1} s): {error:#}", case.name);
            }
        }
    }
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    let bad = failed > 0 || passed + skipped == 0 || (skips_fail && skipped > 0);
    Ok(if bad {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Why a case cannot be run on this machine.
fn missing(case: &Case, darter: &Path) -> Option<String> {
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
