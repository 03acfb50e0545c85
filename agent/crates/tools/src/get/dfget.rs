//! The mode in which this program imitates `dfget`, the download command of Dragonfly v1 ("v1"
//! below), so that scripts written for that command keep working. Dragonfly is another peer-to-peer
//! distributor.
//!
//! Flags, configuration, stdout lines and exit codes match those of Dragonfly 1.0.6, because
//! scripts parse them. Options for supernodes (v1's central schedulers) and for serving peers are
//! accepted but ignored, because the agent does that work.
//!
//! <https://github.com/dragonflyoss/Dragonfly/blob/v1.0.6/cmd/dfget/app/root.go>

mod log;

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{ArgAction, Parser, Subcommand, ValueEnum};
use darter_common::readable::error_chain;
use darter_common::terminal;
use darter_common::url::redact;
use darter_config::dfget::DfgetConfig;
use darter_config::quantity;
use futures_util::future::LocalBoxFuture;

use super::context::{GetContext, Interruption, run_interruptibly, state_directory};
use super::options::{GetOptions, SourceUrl};
use super::output::OutputError;
use super::progress::{ProgressReporter, TransferMeter};
use super::transfer::{BypassReason, TransferError, TransferEvent};
use super::{output_path, tls_option_warnings};
use crate::progress::DisplayMode;
use log::{DfgetLog, Level};

/// The program name that selects this mode.
pub const NAME: &str = "dfget";

/// v1's default for `--locallimit`, the rate limit for one file, in bytes per second.
const DEFAULT_LOCAL_LIMIT: u64 = 20 << 20;

/// v1's default for `--minrate`, in bytes per second.
const DEFAULT_MIN_RATE: u64 = 64 << 10;

/// The ports that v1 allows for its peer server. It also allows 0, and then picks a port itself.
const PEER_PORTS: std::ops::RangeInclusive<i64> = 15_000..=65_000;

/// The last line of output has a number after `reason:` (see [`reason_code`]). This offset is added
/// to that number if the download has failed and was not allowed to fall back to the upstream.
const FALLBACK_FORBIDDEN_OFFSET: u32 = 1000;

/// Download a file through the local agent or from its source. Compatible with Dragonfly v1's
/// dfget.
#[derive(Debug, Parser)]
#[command(
    name = NAME,
    version,
    disable_help_subcommand = true,
    args_conflicts_with_subcommands = true
)]
#[command(subcommand_negates_reqs = true)]
pub struct Dfget {
    #[command(subcommand)]
    command: Option<DfgetCommand>,
    /// The http or https URL of the file.
    #[arg(short, long, value_name = "URL", required = true)]
    url: Option<SourceUrl>,
    #[command(flatten)]
    options: GetOptions,
    /// p2p, cdn (the same), or source to bypass the agent.
    #[arg(short, long, value_enum, default_value_t = Pattern::P2p, hide_default_value = true)]
    #[arg(hide_possible_values = true)]
    pattern: Pattern,
    /// The caller's name, for the log and the User-Agent.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    callsystem: String,
    /// Show a progress bar.
    #[arg(
        short = 'b',
        long,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    showbar: bool,
    /// Also write the log to standard output.
    #[arg(
        long,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    console: bool,
    /// Enable debug logging.
    #[arg(
        long,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    verbose: bool,
    #[command(flatten)]
    ignored: IgnoredArgs,
}

/// v1 options without effect. They are still parsed, so that scripts run and typos are caught.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Accepted but ignored (the agent finds and serves peers)")]
struct IgnoredArgs {
    /// Supernodes.
    #[arg(short, long, value_name = "HOST,...")]
    node: Vec<String>,
    /// The address for serving peers.
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<std::net::IpAddr>,
    /// The port for serving peers: 15000 to 65000.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 0,
        hide_default_value = true,
        value_parser = parse_port
    )]
    port: i64,
    /// How long to serve a file.
    #[arg(long, value_name = "TIME", value_parser = quantity::duration)]
    expiretime: Option<Duration>,
    /// How long to serve peers.
    #[arg(long, value_name = "TIME", value_parser = quantity::duration)]
    alivetime: Option<Duration>,
    /// The length of the disk write queue.
    #[arg(long, value_name = "N")]
    clientqueue: Option<u32>,
    /// The caller is dfdaemon.
    #[arg(
        long,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_name = "BOOL"
    )]
    #[arg(hide_possible_values = true)]
    dfdaemon: Option<bool>,
}

#[derive(Debug, Subcommand)]
enum DfgetCommand {
    /// Print the version.
    Version,
    /// Not supported: the agent serves peers.
    #[command(disable_help_flag = true)]
    Server {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        _flags: Vec<OsString>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Pattern {
    P2p,
    Cdn,
    Source,
}

fn parse_port(text: &str) -> Result<i64, String> {
    let port = text
        .parse()
        .ok()
        .filter(|port| *port == 0 || PEER_PORTS.contains(port));
    port.ok_or_else(|| {
        format!(
            "the port must be between {} and {}",
            PEER_PORTS.start(),
            PEER_PORTS.end()
        )
    })
}

/// v1's exit codes. The operating system passes on only the low eight bits, so a script sees 76 to
/// 80.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DfgetCode {
    /// `dfget server` was called.
    ServerUnsupported = 1100,
    /// The download could not be set up.
    SetupFailed = 1101,
    /// The user has no home directory.
    NoHomeDirectory = 1102,
    /// The download failed.
    DownloadFailed = 1104,
}

impl DfgetCode {
    fn exit(self) -> ExitCode {
        ExitCode::from((self as u32 % 256) as u8)
    }
}

/// Returns the number that v1 prints as `reason:`, which says why the download has not used the
/// peers. `bypass` says why this command has gone around the agent's proxy, and is `None` if it has
/// used the proxy.
fn reason_code(bypass: Option<BypassReason>) -> u32 {
    match bypass {
        None => 0,
        // The URL is at an agent's endpoint `/hf`, so an agent serves the file all the same.
        Some(BypassReason::Endpoint) => 0,
        // The agent was unreachable, or sent no response in time.
        Some(BypassReason::Unreached) => 1,
        // The agent's file had the wrong hash or length.
        Some(BypassReason::Wrong) => 2,
        // The agent's response broke off, or was too slow.
        Some(BypassReason::Broken) => 3,
        // The user has passed `--agent none`.
        Some(BypassReason::NoAgent) => 8,
        // The agent responded with an error status.
        Some(BypassReason::Refused) => 10,
        // The user's settings, such as `--pattern source`, call for a direct connection.
        Some(BypassReason::Asked) => 100,
    }
}

/// A failed invocation.
#[derive(Debug)]
struct DfgetError {
    code: DfgetCode,
    /// The number that is printed as `reason:`. It is 0 if none of v1's reasons applies.
    reason: u32,
    message: String,
}

impl From<&TransferError> for DfgetError {
    fn from(failure: &TransferError) -> Self {
        // These numbers are v1's reason codes: 4 for a full disk, 2 for a wrong hash and 6 for a
        // write error. With a full disk, the upstream is not tried, so that code gets
        // `FALLBACK_FORBIDDEN_OFFSET` too.
        let reason = match failure {
            TransferError::Output(OutputError::NoSpace { .. }) => 4 + FALLBACK_FORBIDDEN_OFFSET,
            TransferError::Output(OutputError::WrongHashOrLength(_)) => 2,
            TransferError::Output(_) => 6,
            TransferError::Upstream { bypass, .. } => reason_code(Some(*bypass)),
            TransferError::FallbackForbidden { bypass, .. } => {
                reason_code(Some(*bypass)) + FALLBACK_FORBIDDEN_OFFSET
            }
        };
        Self {
            code: DfgetCode::DownloadFailed,
            reason,
            message: error_chain(failure),
        }
    }
}

impl Dfget {
    /// Parses the command line, printing help or usage errors. As in v1, the exit code of a usage
    /// error is 1.
    ///
    /// # Errors
    /// Returns the exit code if the program should end here.
    pub fn parse_args(args: impl IntoIterator<Item = OsString>) -> Result<Self, ExitCode> {
        Self::try_parse_from(args).map_err(|error| {
            let error = crate::usage_error::without_secrets(error);
            // A failure to print cannot be reported.
            let _ = error.print();
            let is_usage_error = error.use_stderr();
            ExitCode::from(u8::from(is_usage_error))
        })
    }

    /// Fills unset options from the configuration file, or else with v1's defaults.
    fn apply_defaults(&mut self, config: DfgetConfig) {
        let options = &mut self.options;
        options.locallimit = options
            .locallimit
            .or(config.file_rate_limit)
            .or(Some(DEFAULT_LOCAL_LIMIT));
        options.minrate = options
            .minrate
            .or(config.min_rate)
            .or(Some(DEFAULT_MIN_RATE));
        options.totallimit = options.totallimit.or(config.total_rate_limit);
        // `--home` names the directory for the state and the log.
        options.home = options.home.take().or(config.work_home);
    }

    /// Runs the command.
    pub fn run(mut self) -> LocalBoxFuture<'static, ExitCode> {
        Box::pin(async move {
            match self.command {
                Some(DfgetCommand::Version) => {
                    return terminal::print(&darter_common::version::version());
                }
                Some(DfgetCommand::Server { .. }) => {
                    terminal::print_to_stderr(
                        "dfget serves no peers; the agent does: darter agent",
                    );
                    return DfgetCode::ServerUnsupported.exit();
                }
                None => {}
            }
            let (config, config_warnings) = DfgetConfig::load();
            self.apply_defaults(config);
            let Some(source) = self.url.take() else {
                return terminal::fail("no URL given: use -u URL");
            };
            let state_dir = match state_directory(&self.options) {
                Ok(state_dir) => state_dir,
                Err(error) => {
                    terminal::print_to_stderr(&error.to_string());
                    return DfgetCode::NoHomeDirectory.exit();
                }
            };
            let target = match output_path(self.options.output.as_deref(), &source.url) {
                Ok(target) => target,
                Err(error) => return terminal::fail(&format!("{error:#}")),
            };
            let invocation_id = invocation_id();
            let log = DfgetLog::open(&state_dir, &invocation_id, self.verbose, self.console);
            for warning in &config_warnings {
                log.write_line(Level::Warn, warning);
            }
            log.write_line(
                Level::Info,
                &format!(
                    "target file path:{} callsystem:{}",
                    target.path().display(),
                    self.callsystem
                ),
            );

            let started = Instant::now();
            let meter = TransferMeter::default();
            let time = log::truncated_utc_now(log::TIMESTAMP_CHARS_WITHOUT_MILLIS);
            print_line(format_args!("--{time}--  {}", redact(&source.url)));
            print_line(format_args!("dfget version:{}", env!("CARGO_PKG_VERSION")));
            print_line(format_args!("workspace:{}", state_dir.display()));
            print_line(format_args!("sign:{invocation_id}"));
            let result = self.download(&source, &target, &log, &meter).await;
            let seconds = started.elapsed().as_secs_f64();
            let (line, code) = match result {
                Ok((bytes, reason)) => (
                    format!("download SUCCESS cost:{seconds:.3}s length:{bytes} reason:{reason}"),
                    ExitCode::SUCCESS,
                ),
                Err(DfgetError {
                    code,
                    reason,
                    message,
                }) => {
                    let code_number = code as u32;
                    let length = meter
                        .file_length()
                        .map_or_else(|| "-1".to_owned(), |length| length.to_string());
                    let line = format!(
                        "download FAIL({code_number}) cost:{seconds:.3}s length:{length} \
                         reason:{reason} error:{message}"
                    );
                    (line, code.exit())
                }
            };
            log.write_line(Level::Info, &line);
            print_line(format_args!("{line}"));
            code
        })
    }

    /// Downloads the file. Returns its length and its [`reason_code`].
    async fn download(
        &self,
        source: &SourceUrl,
        target: &super::OutputPath,
        log: &DfgetLog,
        meter: &TransferMeter,
    ) -> Result<(u64, u32), DfgetError> {
        for line in tls_option_warnings(&self.options) {
            terminal::print_to_stderr(line);
            log.write_line(Level::Warn, line);
        }
        let user_agent_suffix = if self.callsystem.is_empty() {
            String::new()
        } else {
            format!(" ({})", self.callsystem)
        };
        let setup_error = |error| DfgetError {
            code: DfgetCode::SetupFailed,
            reason: 0,
            message: format!("{error:#}"),
        };
        // `--url` may also name a model (`hf://`). Unless the user has set `HF_ENDPOINT`, the model
        // comes from the hub that the agent is configured to use.
        let source = source.with_agent_hub_as_default(&self.options.agent).await;
        let source = &source.map_err(setup_error)?;
        let mut context =
            GetContext::new(source, &self.options, &user_agent_suffix).map_err(setup_error)?;
        if self.pattern == Pattern::Source {
            context.bypass_agent();
        }
        let display_mode = if self.showbar {
            let is_quiet = false;
            DisplayMode::choose(is_quiet)
        } else {
            DisplayMode::Silent
        };
        let progress = ProgressReporter::new(display_mode, meter);
        let name = target
            .path()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let on_event = |event: &TransferEvent<'_>| {
            log.write_line(Level::Debug, &event.log_text());
            match event {
                TransferEvent::UsingAgent(address) => {
                    print_line(format_args!(
                        "client:{} connected to node:{address}",
                        self.peer_server_ip()
                    ));
                    print_line(format_args!("start download by dragonfly..."));
                }
                TransferEvent::GaveUpOnAgent(BypassReason::Broken | BypassReason::Wrong, cause) => {
                    print_line(format_args!(
                        "failed to download by dragonfly: {cause}, and start try to download from \
                     source"
                    ))
                }
                TransferEvent::UsingUpstream => print_line(format_args!(
                    "start download {name} from the source station"
                )),
                TransferEvent::GaveUpOnAgent(_, cause) | TransferEvent::Retrying(cause) => {
                    log.write_line(Level::Warn, &cause.to_string())
                }
                // These events say whether the download starts over or continues a partial file.
                TransferEvent::Restarted | TransferEvent::Resumed(_) => {}
            }
        };
        let request = context.request_for(&source.url);
        let fetch = progress.draw_during(context.fetch(&request, target, meter, &on_event));
        match run_interruptibly(fetch, self.options.timeout).await {
            Ok(Ok(fetched)) => Ok((fetched.bytes, reason_code(fetched.bypass))),
            Ok(Err(failure)) => Err(DfgetError::from(&failure)),
            Err(interruption @ (Interruption::TimedOut | Interruption::StopSignal)) => {
                Err(DfgetError {
                    code: DfgetCode::DownloadFailed,
                    reason: 0,
                    message: interruption.to_string(),
                })
            }
        }
    }

    /// Returns the address at which v1 would have served peers. It is only printed.
    fn peer_server_ip(&self) -> std::net::IpAddr {
        self.ignored
            .ip
            .unwrap_or(std::net::Ipv4Addr::LOCALHOST.into())
    }
}

/// Prints a line immediately, because scripts read stdout as it grows.
fn print_line(line: fmt::Arguments<'_>) {
    let _ = terminal::print(&line.to_string());
}

/// Returns v1's identifier for an invocation, which it prints as `sign:`. It consists of the
/// process ID and the time.
fn invocation_id() -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    format!(
        "{}-{}.{:03}",
        std::process::id(),
        now.as_secs(),
        now.subsec_millis()
    )
}

/// Returns whether the program was invoked as `dfget`.
#[must_use]
pub fn is_invoked(program: Option<&OsString>) -> bool {
    program
        .and_then(|program| Path::new(program).file_name())
        .is_some_and(|name| name == NAME)
}

/// Returns the path of the log, which is the same as in v1. `state_dir` is the value of `--home`,
/// or its default.
fn log_file(state_dir: &Path) -> PathBuf {
    state_dir.join("logs").join("dfclient.log")
}

#[cfg(test)]
mod tests;
