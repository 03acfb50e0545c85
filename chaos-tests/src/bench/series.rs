//! Runs and summarises a series. Contestants alternate, so that background load affects all alike.

use std::process::ExitCode;

use anyhow::{Result, bail};
use serde_json::{Map, Value, json};

use super::args::{Contestant, Opponent, RolloutMode, RolloutSettings, name};
use super::course::build_image;
use super::entrant::{Entrant, next_name};
use super::figures::{extend, medians, rounded};
use super::play::play;
use crate::lab::cases::TOOLS;
use crate::lab::image::LabImage;
use crate::lab::netns::congestions;
use crate::lab::world;
use chaos_support::command::{installed, is_executable};

/// Runs each series of a mode.
pub(crate) async fn all(settings: RolloutSettings) -> Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for row in settings.rows() {
        if !series(&row).await? {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Performs all runs, then prints a summary after their lines. Returns whether all have succeeded.
async fn series(settings: &RolloutSettings) -> Result<bool> {
    let entrants = entrants(settings)?;
    let layout = tempfile::tempdir()?;
    let image = build_image(layout.path(), settings)?;
    let mut kept: Vec<Vec<Value>> = vec![Vec::new(); entrants.len()];
    let mut failed = false;
    for run in 0..settings.runs() {
        for (entrant, kept) in entrants.iter().zip(&mut kept) {
            if !settings.json {
                let mode = name(&settings.mode);
                let runs = settings.runs();
                eprintln!("bench {mode}: run {} of {runs}, {}", run + 1, entrant.name);
            }
            let mut line = head(settings, entrant);
            extend(
                &mut line,
                json!({"run": run + 1, "seed": settings.seed, "image": settings.image}),
            );
            match repeated(settings, &image, entrant, run).await {
                Ok(measured) => {
                    extend(&mut line, measured);
                    kept.push(line.clone());
                }
                Err(error) => {
                    failed = true;
                    extend(&mut line, json!({"error": format!("{error:#}")}));
                }
            }
            println!("{line}");
        }
    }
    for line in summary(settings, &entrants, &kept) {
        println!("{line}");
    }
    Ok(!failed)
}

/// Performs a run, and repeats it up to the limit while the machine is too busy. The least busy
/// attempt counts.
async fn repeated(
    settings: &RolloutSettings,
    image: &LabImage,
    entrant: &Entrant,
    run: usize,
) -> Result<Value> {
    let darter = if entrant.contestant.has_agents() {
        &entrant.program
    } else {
        &settings.darter
    };
    let mut attempts = Vec::new();
    loop {
        let attempt =
            async |world: &mut world::World| play(world, settings, image, entrant, run).await;
        attempts.push(world::live(darter, &settings.congestion, attempt).await?);
        if let Some(best) = settled(&attempts, settings.repeats) {
            let mut best = attempts[best].clone();
            best["attempts"] = json!(attempts.len());
            return Ok(best);
        }
    }
}

/// Returns the index of the attempt that counts, or `None` if another is needed.
fn settled(attempts: &[Value], repeats: usize) -> Option<usize> {
    if attempts.last()?["busy"].is_null() {
        return Some(attempts.len() - 1);
    }
    if attempts.len() <= repeats {
        return None;
    }
    let share = |attempt: &usize| attempts[*attempt]["machine_share"].as_f64().unwrap_or(1.0);
    (0..attempts.len()).min_by(|left, right| share(left).total_cmp(&share(right)))
}

/// Returns the entrants, or all problems that prevent the benchmark. Skips default contestants that
/// are not installed, with a note.
fn entrants(settings: &RolloutSettings) -> Result<Vec<Entrant>> {
    let mut problems = Vec::new();
    if !rustix::process::geteuid().is_root() {
        problems.push("it makes network namespaces, which takes root".to_owned());
    }
    let congestions = congestions();
    if !congestions.contains(&settings.congestion) {
        problems.push(format!(
            "this kernel has no {}, but {}",
            settings.congestion,
            congestions.join(", ")
        ));
    }
    problems.extend(
        TOOLS
            .iter()
            .filter(|tool| !installed(tool))
            .map(|tool| format!("{tool} is not installed")),
    );
    if let Some(file) = settings.client.containerd().filter(|it| !is_executable(it)) {
        problems.push(format!("--client: {} is not an executable", file.display()));
    }
    let mut entrants: Vec<Entrant> = Vec::new();
    let first = Contestant::first(settings.disk.unpack);
    for Opponent { contestant, path } in [vec![first.into()], settings.others()].concat() {
        let path = path.unwrap_or_else(|| settings.darter.clone());
        let name = next_name(&entrants, contestant);
        match contestant.program(&path, &settings.tools) {
            Ok(program) => entrants.push(Entrant {
                name,
                contestant,
                program,
                killed: false,
            }),
            Err(reason) if settings.against.is_some() || contestant == first => {
                problems.push(reason)
            }
            Err(reason) => eprintln!("bench: without {reason}"),
        }
    }
    if settings.mode == RolloutMode::Fail {
        // The undisturbed entrant is the baseline.
        let killed: Vec<Entrant> = entrants
            .iter()
            .map(|it| Entrant {
                name: format!("{}-killed", it.name),
                killed: true,
                ..it.clone()
            })
            .collect();
        entrants.splice(0..0, killed);
    }
    if !problems.is_empty() {
        bail!("{}", problems.join("\n"));
    }
    Ok(entrants)
}

fn head(settings: &RolloutSettings, entrant: &Entrant) -> Value {
    let limit =
        |rate: u32| (settings.mode != RolloutMode::Disk && !settings.unshaped).then_some(rate);
    json!({
        "bench": name(&settings.mode),
        "contestant": entrant.name,
        "client": settings.client.name(),
        "nodes": settings.nodes,
        "rate_mbps": limit(settings.rate),
        "registry_rate_mbps": limit(settings.registry_rate),
        "hub_rate_mbps": limit(settings.hub_rate()),
        "congestion": settings.congestion,
    })
}

/// Returns each entrant's medians, and the first entrant's ratio to each other one.
fn summary(settings: &RolloutSettings, entrants: &[Entrant], kept: &[Vec<Value>]) -> Vec<Value> {
    let mut lines = Vec::new();
    let mut ratios = Vec::new();
    let mut first: Option<(&Entrant, Map<String, Value>)> = None;
    for (entrant, runs) in entrants
        .iter()
        .zip(kept)
        .filter(|(_, runs)| !runs.is_empty())
    {
        let counted = quiet(runs);
        let medians = medians(&counted);
        let busy = runs.iter().filter(|run| !run["busy"].is_null()).count();
        let mut line = Value::Object(medians.clone());
        extend(&mut line, head(settings, entrant));
        extend(
            &mut line,
            json!({
                "summary": "medians",
                "runs": runs.len(),
                "runs_busy": busy,
                "runs_counted": counted.len(),
            }),
        );
        lines.push(line);
        let Some((subject, own)) = &first else {
            first = Some((entrant, medians));
            continue;
        };
        let both = |key: &str| Some((own.get(key)?.as_f64()?, medians.get(key)?.as_f64()?));
        let ratio = |key: &str| both(key).map(|(own, other)| rounded(own / other));
        let mut line = head(settings, subject);
        extend(
            &mut line,
            json!({
                "summary": "ratio",
                "to": entrant.name,
                "last": ratio("last_s"),
                "median": ratio("median_s"),
                "cpu": ratio("cpu_s"),
                "first_byte_later_s": both("first_byte_s").map(|(own, other)| rounded(own - other)),
                "extra_copies": both("written_copies").map(|(own, other)| rounded(own - other)),
                "registry_interface_bytes": ratio("interface_share"),
            }),
        );
        ratios.push(line);
    }
    lines.append(&mut ratios);
    lines
}

/// Returns the runs during which the machine was not too busy, or all runs if there are none.
fn quiet(runs: &[Value]) -> Vec<&Value> {
    let quiet: Vec<&Value> = runs.iter().filter(|run| run["busy"].is_null()).collect();
    if quiet.is_empty() {
        runs.iter().collect()
    } else {
        quiet
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::PathBuf;

    use clap::Parser as _;

    use super::*;
    use crate::bench::command::BenchArgs;

    #[test]
    fn a_busy_run_is_repeated_until_it_is_not_or_the_last_time() {
        let attempt = |busy: Option<&str>, share| json!({"busy": busy, "machine_share": share});
        let settled = |attempts: &[&Value], repeats| {
            super::settled(
                &attempts.iter().map(|it| (*it).clone()).collect::<Vec<_>>(),
                repeats,
            )
        };
        let quiet = attempt(None, 0.6);
        let busy = attempt(Some("others"), 0.85);
        let busier = attempt(Some("own"), 0.97);
        assert_eq!(settled(&[&quiet], 3), Some(0));
        assert_eq!(settled(&[&busy], 3), None);
        assert_eq!(settled(&[&busy, &busier, &busy], 3), None);
        assert_eq!(settled(&[&busier, &quiet], 3), Some(1));
        let last = settled(&[&busier, &busy, &busier, &busier], 3);
        assert_eq!(last, Some(1), "three repeats, and the least busy counts");
        assert_eq!(settled(&[&busy], 0), Some(0));
    }

    fn run(last: f64, busy: Option<&str>) -> Value {
        json!({"run": 1, "last_s": last, "median_s": last, "interface_share": 1.0, "busy": busy})
    }

    #[test]
    fn busy_runs_count_only_where_there_is_no_other() {
        let runs = [run(9.0, Some("own")), run(2.0, None), run(4.0, None)];
        assert_eq!(quiet(&runs), [&runs[1], &runs[2]]);
        let runs = [run(9.0, Some("others")), run(5.0, Some("own"))];
        assert_eq!(quiet(&runs), [&runs[0], &runs[1]]);
    }

    #[test]
    fn the_summary_has_medians_and_ratios() {
        let settings = BenchArgs::parse_from(["bench", "cold"]).rollout.unwrap();
        let entrant = |contestant| Entrant {
            name: name(&contestant),
            contestant,
            program: PathBuf::new(),
            killed: false,
        };
        let entrants = [
            entrant(Contestant::Darter),
            entrant(Contestant::Direct),
            entrant(Contestant::Aria2),
        ];
        let kept = [vec![run(2.0, None)], vec![run(8.0, None)], Vec::new()];
        let lines = summary(&settings, &entrants, &kept);
        assert_eq!(
            lines.len(),
            3,
            "two with medians, one ratio, nothing of who never finished: {lines:?}"
        );
        assert_eq!(
            (&lines[0]["contestant"], &lines[0]["last_s"]),
            (&json!("darter"), &json!(2.0))
        );
        assert_eq!(
            (&lines[2]["to"], &lines[2]["last"]),
            (&json!("direct"), &json!(0.25))
        );
    }
}
