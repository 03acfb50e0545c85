//! Measures pulls as cloud nodes make them. The links are fast, the layers take time to unpack, and
//! the source limits each connection, as S3 does. docs/dev/measuring.md has the assumptions.
//!
//! - `settings` parses the command line, and `schedule` orders the turns.
//! - `turn` measures one entrant in a new world, which has a `source` and `nodes`.
//! - `content` builds the images and the model.
//! - `summary` and `chart` present the medians.

mod chart;
mod content;
mod nodes;
mod schedule;
mod settings;
mod source;
mod summary;
mod turn;

use std::fs;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;

use self::content::CloudContent;
pub(super) use self::settings::CloudSettings;
use self::summary::CloudResults;
use super::args::{Contestant, name};
use super::entrant::entrants;
use super::fast::nginx::NGINX;
use super::figures::{MIB, extend, rounded};
use crate::lab::cases::TOOLS;
use crate::lab::netns::CONGESTION;
use crate::lab::world::{self, World};
use chaos_support::command::{Invocation, installed};

/// The first version of containerd with multipart fetches and parallel unpacking.
const TUNABLE_VERSION: [u32; 2] = [2, 2];

/// Prints a line per pull, then the medians, then the ratios.
pub(crate) async fn cloud(settings: &CloudSettings) -> Result<ExitCode> {
    let entrants = entrants(settings.first(), &settings.darter, &settings.against)?;
    check_machine(settings).await?;
    let layout = tempfile::tempdir()?;
    let content = CloudContent::build(layout.path(), settings)?;
    let connection_rate = match settings.connection_rate {
        Some(mib) => mib * MIB,
        None => {
            let measure =
                async |world: &mut World| turn::unpack_rate(world, settings, &content).await;
            world::live(&settings.darter, CONGESTION, measure).await?
        }
    };
    let common = json!({"bench": "cloud", "connection_mib_per_s": rounded(connection_rate / MIB)});
    let mut results = CloudResults::default();
    let mut code = ExitCode::SUCCESS;
    for turn in schedule::turns(settings, &entrants) {
        let mut head = json!({
            "run": turn.run,
            "content": name(&turn.content),
            "contestant": turn.entrant.name,
        });
        extend(&mut head, common.clone());
        let play = async |world: &mut World| {
            turn::play(world, settings, &content, connection_rate, &turn).await
        };
        match world::live(&turn.entrant.program, CONGESTION, play).await {
            Ok(pulls) => {
                for (case, figures) in pulls {
                    let mut line = json!({"case": name(&case)});
                    extend(&mut line, head.clone());
                    extend(&mut line, figures.clone());
                    println!("{line}");
                    results.add(turn.content, case, turn.entrant, figures);
                }
            }
            Err(error) => {
                code = ExitCode::FAILURE;
                let cases: Vec<String> = turn.cases.iter().map(name).collect();
                extend(
                    &mut head,
                    json!({"cases": cases, "error": format!("{error:#}")}),
                );
                println!("{head}");
            }
        }
    }
    let rows = results.rows(&settings.cases, &entrants);
    for mut line in summary::lines(&rows) {
        extend(&mut line, common.clone());
        println!("{line}");
    }
    if let Some(file) = &settings.chart {
        fs::write(file, chart::svg(&rows))
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(code)
}

/// Fails if the machine lacks something, before any time is spent.
async fn check_machine(settings: &CloudSettings) -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "it makes network namespaces, which takes root"
    );
    if let Some(tool) = TOOLS.iter().chain(&[NGINX]).find(|tool| !installed(tool)) {
        bail!("{tool} is not installed");
    }
    if settings.has(Contestant::Tuned) && !installed("igzip") {
        bail!("tuned needs igzip: apt-get install isal");
    }
    let chart_folder = settings.chart.as_deref().and_then(Path::parent);
    if let Some(folder) = chart_folder.filter(|folder| !folder.is_dir()) {
        bail!("--chart: {} is not a folder", folder.display());
    }
    if settings.needs_containerd() {
        let containerd = Invocation::new(settings.containerd()?).arg("--version");
        let printed = containerd.output().await.context("--client")?;
        // An earlier containerd ignores these settings, and would pass for a tuned one.
        ensure!(
            !settings.tunes_transfers() || is_tunable(&printed),
            "multipart and tuned need containerd 2.2 or later, not {}",
            printed.trim()
        );
    }
    Ok(())
}

/// Returns whether the output of `containerd --version` names at least [`TUNABLE_VERSION`].
fn is_tunable(printed: &str) -> bool {
    let version = printed.split_whitespace().nth(2).unwrap_or_default();
    let numbers = version.trim_start_matches('v').split('.');
    numbers
        .map_while(|number| number.parse::<u32>().ok())
        .ge(TUNABLE_VERSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containerd_is_tunable_from_version_2_2() {
        for (version, expected) in [
            ("2.2.1+unknown", true),
            ("v2.10.0 0123abc", true),
            ("v3.0.0", true),
            ("v2.1.4", false),
            ("1.6.20~ds1 1.6.20~ds1-1", false),
            ("", false),
        ] {
            let printed = format!("containerd github.com/containerd/containerd {version}\n");
            assert_eq!(is_tunable(&printed), expected, "{version}");
        }
    }
}
