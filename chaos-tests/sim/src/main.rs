//! The simulator's binary. See `sim --help`.
//!
//! `--set NAME=VALUE` varies a number in `swarm/src/tuning.rs`, and `--without RULE` turns off a
//! rule that is listed there. `DARTER_WITHOUT=RULE` does the same for the tests of `tests::rig`.
//!
//! To see what a rule gains, use `--rate 100M --registry-rate 100M` and seeds 1 to 8, or 40 seeds
//! with lazy members:
//!
//! | scenario | shows the value of |
//! |---|---|
//! | `--nodes 16 --image 64MiB --layers 8` | `first-alone`, `first-uploads` |
//! | the same with `--slow 0.125` | `slow-uplink`, `taken-within`, `runs-per-node` |
//! | `--nodes 50 --image 32MiB` | `reader-first` |
//! | the same with `--views 2` | `homes-told` |
//! | `--nodes 16 --image 128MiB --lazy 0.2` | `withheld`, `named-pause` |
//! | `--nodes 16 --image 128MiB --latency 20ms`, both rates 1G | `more-in-flight` |
//! | `--nodes 1000 --image 32MiB --slow 0.1` | `spreading` |
//! | `--nodes 2 --holders 1 --image 1GiB --layers 8 --latency 250us`, at 25G | `batches` |

use std::fs::File;
use std::io::{BufReader, BufWriter, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use chaos_sim::trace::{Filter, record, replay};
use chaos_sim::{Scenario, SimReport, play, sweep};
use clap::Parser;

/// Simulate many nodes pulling an image, in virtual time, with the real agent's logic
#[derive(Parser)]
#[command(version)]
struct SimArgs {
    #[command(flatten)]
    scenario: Scenario,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
    /// Record every event in this file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["replay", "sweep"])]
    trace: Option<PathBuf>,
    /// Replay a recording with its own scenario and print its events
    #[arg(long, value_name = "FILE", conflicts_with = "sweep")]
    replay: Option<PathBuf>,
    /// With --replay: print only the events of this node
    #[arg(long, requires = "replay")]
    node: Option<u32>,
    /// With --replay: print nothing before this second
    #[arg(long, requires = "replay", default_value_t = 0.0)]
    from: f64,
    /// With --replay: stop after this second
    #[arg(long, requires = "replay")]
    until: Option<f64>,
    /// Run the scenario once per value of an option, for example `nodes=10,100,1000`, and write
    /// NAME.csv and NAME.svg to --out
    #[arg(long, value_name = "OPTION=V,V,..")]
    sweep: Option<String>,
    /// With --sweep: number of seeds per value, starting at --seed
    #[arg(long, requires = "sweep", default_value_t = 3)]
    seeds: u64,
    /// With --sweep: output directory
    #[arg(long, requires = "sweep", default_value = ".")]
    out: PathBuf,
}

fn main() -> Result<ExitCode> {
    let args = SimArgs::parse();
    if let Err(problems) = args.scenario.check() {
        bail!("invalid scenario:\n  {}", problems.join("\n  "));
    }
    let begun = Instant::now();
    let report = if let Some(sweep) = &args.sweep {
        let written = sweep::run(&args.scenario, sweep, args.seeds, &args.out, |row| {
            eprintln!("{row}")
        })?;
        for file in written {
            println!("{}", file.display());
        }
        return Ok(ExitCode::SUCCESS);
    } else if let Some(file) = &args.replay {
        let record =
            File::open(file).with_context(|| format!("{} cannot be read", file.display()))?;
        let filter = Filter {
            node: args.node,
            from: args.from,
            until: args.until,
        };
        let mut out = BufWriter::new(std::io::stdout().lock());
        let mut broken = false;
        let report = replay(BufReader::new(record), filter, |line| {
            broken |= writeln!(out, "{line}").is_err()
        })?;
        // A closed pager is not an error.
        let Some(report) = report.filter(|_| !broken) else {
            return Ok(ExitCode::SUCCESS);
        };
        report
    } else if let Some(file) = &args.trace {
        let to =
            File::create(file).with_context(|| format!("{} cannot be written", file.display()))?;
        record(&args.scenario, &mut BufWriter::new(to))?
    } else {
        play(&args.scenario, &mut |_, _| ())
    };
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print(&report);
    }
    // Wall time stays out of the report, which must be the same on every machine.
    eprintln!(
        "{} events in {:.1} s",
        report.events,
        begun.elapsed().as_secs_f64()
    );
    Ok(if report.unfinished == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn print(report: &SimReport) {
    let rows = [
        (
            "clients done",
            format!("{} (unfinished: {})", report.done, report.unfinished),
        ),
        (
            "bound, last",
            format!("{:.3} s, {:.3} s", report.bound_s, report.last_s),
        ),
        (
            "slow host",
            report
                .slow_host_s
                .map_or("-".to_owned(), |time| format!("{time:.3} s")),
        ),
        (
            "last, p99, p50 over the bound",
            format!("{:.3}, {:.3}, {:.3}", report.last, report.p99, report.p50),
        ),
        (
            "first byte, p50, last",
            format!(
                "{:.3} s, {:.3} s",
                report.first_byte_p50_s, report.first_byte_max_s
            ),
        ),
        (
            "longest wait, p50, p99, longest",
            format!(
                "{:.3} s, {:.3} s, {:.3} s",
                report.stall_p50_s, report.stall_p99_s, report.stall_max_s
            ),
        ),
        (
            "registry bytes over the image",
            format!("{:.4}", report.egress),
        ),
        (
            "busiest holder's, all holders'",
            format!("{:.4}, {:.4}", report.holder, report.holders),
        ),
        (
            "most copies into one zone",
            format!("{:.4}", report.zone_copies),
        ),
        (
            "registry requests, refused",
            format!("{}, {}", report.registry_requests, report.registry_refusals),
        ),
        ("pulls given up", report.given_up.to_string()),
        (
            "control over payload",
            format!("{:.4} %", report.control * 100.0),
        ),
        (
            "busiest home",
            format!(
                "{:.3} MB/s of control",
                report.home_bytes_per_s as f64 / 1e6
            ),
        ),
        (
            "wasted over all images",
            format!("{:.4} %", report.wasted * 100.0),
        ),
        (
            "asked, declined, told, per piece",
            format!(
                "{:.2}, {:.2}, {:.2}",
                report.asked_per_piece, report.declined_per_piece, report.news_per_piece
            ),
        ),
        (
            "messages, keepalives, packets",
            format!(
                "{:.0}, {:.0}, {:.0} per node",
                report.messages_per_node, report.keepalives_per_node, report.packets_per_node
            ),
        ),
        (
            "CPU per node, longest lag",
            format!("{:.3} s, {:.3} s", report.cpu_per_node_s, report.lag_max_s),
        ),
        ("dead connections", report.disconnections.to_string()),
        (
            "fallbacks, busy, calls",
            format!("{}, {}, {}", report.fallbacks, report.busy, report.calls),
        ),
    ];
    for (what, value) in rows {
        println!("{what:32} {value}");
    }
}
