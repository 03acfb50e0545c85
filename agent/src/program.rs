//! Dispatches the command line to the function for each subcommand.

use std::process::ExitCode;

use darter_common::version;
use darter_config::Problems;
use darter_demo as demo;
use darter_runtimes::args::NodeCommand;
use darter_tools::get;
use darter_tools::get::dfget::{self, Dfget};

use crate::app::telemetry::{LogError, journal as systemd_journal};
use crate::app::{activation, launch};
use crate::cli::pod::termination;
use crate::cli::{self, Args, CliCommand};
use clap::{CommandFactory as _, FromArgMatches as _};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Runs the program. `commit` is the Git commit of this build. It is passed in so that only
/// `main.rs` is recompiled for each commit.
pub fn main(commit: Option<&'static str>) -> ExitCode {
    version::set_commit(commit);
    disable_core_dumps();
    // Under the name `dfget`, this binary acts as the client of Dragonfly v1.
    if dfget::is_invoked(std::env::args_os().next().as_ref()) {
        return match Dfget::parse_args(std::env::args_os()) {
            Ok(invocation) => run_self_reporting(invocation.run()),
            Err(code) => code,
        };
    }
    let parser = cli::help::with_help(Args::command()).version(&*version::build_info().leak());
    let args = parser
        .clone()
        .try_get_matches()
        .and_then(|matches| Args::from_arg_matches(&matches))
        .unwrap_or_else(|error| darter_tools::usage_error::without_secrets(error).exit());
    match args.command {
        CliCommand::Agent(args) => run_agent(&args),
        CliCommand::Extractor(args) => report_result(
            cli::extractor::leave_network().and_then(|()| block_on(cli::extractor::run(&args))),
        ),
        CliCommand::Reload(args) => run_command(cli::reload::reload(&args)),
        CliCommand::Get(args) => run_self_reporting(get::run(&args)),
        CliCommand::Demo(args) => run_demo(&args),
        CliCommand::GenCa(args) => report_result(darter_tools::keys::gen_ca(&args)),
        CliCommand::Secret => match darter_tools::keys::generate_cluster_secret() {
            Ok(secret) => cli::print(&secret),
            Err(error) => report_result(Err(error)),
        },
        CliCommand::Config { command } => cli::config::run(&command),
        CliCommand::Node {
            command: NodeCommand::Configure(args),
        } => run_command(darter_runtimes::configure(&args)),
        CliCommand::Pod { command } => run_command(cli::pod::run(&command)),
        CliCommand::Status(args) => run_with_exit_code(cli::status::status(&args)),
        CliCommand::Peers(args) => run_with_exit_code(cli::status::peers(&args)),
        CliCommand::Tasks(args) => run_with_exit_code(cli::status::tasks(&args)),
        CliCommand::Why(args) => run_with_exit_code(cli::why::why(&args)),
        CliCommand::Preheat(args) => run_command(cli::preheat::preheat(&args)),
        CliCommand::Hold(args) => run_with_exit_code(cli::hold::hold(&args)),
        CliCommand::Images(args) => run_with_exit_code(cli::images::images(&args)),
        CliCommand::Forget(args) => run_command(cli::forget::forget(&args)),
        CliCommand::Completion { shell } => cli::manual::completion(shell, parser),
        CliCommand::Manual => cli::manual::manual(parser),
        CliCommand::Version => cli::print(&version::version()),
    }
}

/// Disables core dumps. Memory holds secrets and private layers, and Kubernetes does not limit core
/// dumps. The hard limit is unchanged, so `prlimit --core=unlimited:` can enable them again.
///
/// If the kernel's `core_pattern` pipes dumps to a program, that program decides whether to obey
/// the limit.
fn disable_core_dumps() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Core);
    // Lowering a limit needs no privilege.
    let _ = setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(0),
            maximum,
        },
    );
}

/// Runs a command and prints its error, if any.
fn run_command(future: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    report_result(block_on(future))
}

/// Runs a command that returns an exit code, and prints its error, if any.
fn run_with_exit_code(future: impl Future<Output = anyhow::Result<ExitCode>>) -> ExitCode {
    block_on(future).unwrap_or_else(|error| cli::fail(&format!("{error:#}")))
}

/// Prints the error, if any, and returns the exit code.
fn report_result(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => cli::fail(&format!("{error:#}")),
    }
}

/// Runs the agent. An invalid configuration exits with 2, like a usage error. But if systemd has
/// passed listeners, the agent runs in pass-through mode instead; see `app::pass_through`.
fn run_agent(args: &cli::AgentArgs) -> ExitCode {
    // This takes the listeners that systemd has passed (socket activation). It removes environment
    // variables, so it must happen before any thread starts.
    let inherited_listeners = match activation::take_inherited_listeners() {
        Ok(listeners) => listeners,
        Err(error) => {
            return cli::fail_as_usage_error(&systemd_journal::format_fatal(&error.to_string()));
        }
    };
    let outcome = block_on(Box::pin(launch::run(args, inherited_listeners)));
    if let Err(error) = &outcome {
        // Kubernetes shows this termination message in the pod's status.
        termination::write_error(error);
    }
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        // The configuration is invalid, or logging cannot be set up. Both exit with 2.
        Err(error) if error.is::<Problems>() || error.is::<LogError>() => {
            cli::fail_as_usage_error(&systemd_journal::format_fatal(&error.to_string()))
        }
        Err(error) => cli::fail(&systemd_journal::format_fatal(&format!("{error:#}"))),
    }
}

/// Runs the demo. Any failure exits with 1.
fn run_demo(args: &cli::DemoArgs) -> ExitCode {
    let options = demo::DemoOptions {
        agents: usize::from(args.agents),
        size_bytes: args.size_bytes.unwrap_or(demo::DEFAULT_IMAGE_BYTES),
        json: args.json,
        leaves_agents_running: args.stay,
    };
    match block_on(async { Ok(demo::run(options).await?) }) {
        Ok(true) => ExitCode::SUCCESS,
        // The demo has run, but one of its checks has failed.
        Ok(false) => ExitCode::from(cli::EXIT_FAILED),
        Err(error) => cli::fail(&format!("{error:#}")),
    }
}

/// Runs a command that handles its own messages and exit code.
fn run_self_reporting(work: impl Future<Output = ExitCode>) -> ExitCode {
    block_on(async { Ok(work.await) }).unwrap_or_else(|error| cli::fail(&format!("{error:#}")))
}

/// The number of CPU cores per Tokio worker thread. There are fewer workers than cores, because the
/// cores are mainly for the node's own workloads, and passing work between threads is costly. As a
/// measure of that cost: with 16 agents on two cores, a pull takes 93,000 context switches if each
/// agent has two workers, and 74,000 if each has one.
const CORES_PER_WORKER: usize = 2;

/// The fewest worker threads, unless the machine has fewer cores than this. With two, one worker
/// can receive from peers while the other sends to clients.
const WORKERS_MIN: usize = 2;

/// The most worker threads. Workers only encrypt and move bytes, because hashing and writing to
/// disk have their own threads.
const WORKERS_MAX: usize = 32;

/// Runs a future on a new Tokio runtime.
fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers = (cores / CORES_PER_WORKER).clamp(WORKERS_MIN.min(cores), WORKERS_MAX);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .enable_all()
        .build()?
        .block_on(future)
}
