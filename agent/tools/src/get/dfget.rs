//! The same program called `dfget`: what the scripts of Dragonfly v1's users call, and read.
//!
//! Flags, configuration, lines on standard output and exit codes are v1's. What spoke of supernodes, or of serving peers from
//! this very process, is taken and has no meaning: the agent does that.

mod log;

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{ArgAction, Parser, Subcommand, ValueEnum};
use darter_common::readable::chain;
use darter_common::terminal;
use darter_config::dfget::File;
use darter_config::quantity;
use futures_util::future::LocalBoxFuture;

use super::options::{Options, Source};
use super::output::OutputError;
use super::progress::{Meter, Progress};
use super::transfer::{Event, Failure, Straight};
use super::{Call, Ended, bounded, home, target, warnings};
use crate::demo::progress::Style;
use log::{Level, Log};

/// The name under which the program is this one.
pub const NAME: &str = "dfget";

/// v1's rate for one file unless it is told another.
const LOCAL_LIMIT: u64 = 20 << 20;

/// v1's slowest useful rate.
const MIN_RATE: u64 = 64 << 10;

/// Ports that v1 let its peer server have; 0 chose one.
const PORTS: std::ops::RangeInclusive<i64> = 15_000..=65_000;

/// What a failure adds to its reason where the source is not asked.
const FORBIDDEN: u32 = 1000;

/// Gets a file through this machine's agent, or from its source: Dragonfly v1's dfget, as darter does it.
#[derive(Debug, Parser)]
#[command(name = NAME, version, disable_help_subcommand = true, args_conflicts_with_subcommands = true)]
#[command(subcommand_negates_reqs = true)]
pub struct Dfget {
    #[command(subcommand)]
    command: Option<Command>,
    /// The file: an http or https URL.
    #[arg(short, long, value_name = "URL", required = true)]
    url: Option<Source>,
    #[command(flatten)]
    options: Options,
    /// p2p, cdn (the same), or source: past the agent.
    #[arg(short, long, value_enum, default_value_t = Pattern::P2p, hide_default_value = true)]
    #[arg(hide_possible_values = true)]
    pattern: Pattern,
    /// Who calls, for the log and the source's.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    callsystem: String,
    /// Show a progress bar.
    #[arg(short = 'b', long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    showbar: bool,
    /// Write the log to standard output as well.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    console: bool,
    /// Log more.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    verbose: bool,
    #[command(flatten)]
    unused: Unused,
}

/// What v1 had and this program has no use for. It is read, so that scripts run and mistakes show.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Taken without effect: the agent finds and serves peers")]
struct Unused {
    /// Supernodes.
    #[arg(short, long, value_name = "HOST,...")]
    node: Vec<String>,
    /// Where peers are served.
    #[arg(long, value_name = "ADDRESS")]
    ip: Option<std::net::IpAddr>,
    /// Where peers are served: 15000 to 65000.
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true, value_parser = port)]
    port: i64,
    /// How long a file is served.
    #[arg(long, value_name = "TIME", value_parser = quantity::duration)]
    expiretime: Option<Duration>,
    /// How long peers are served.
    #[arg(long, value_name = "TIME", value_parser = quantity::duration)]
    alivetime: Option<Duration>,
    /// How many pieces wait for the disk.
    #[arg(long, value_name = "N")]
    clientqueue: Option<u32>,
    /// Who calls is dfdaemon.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    #[arg(hide_possible_values = true)]
    dfdaemon: Option<bool>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the version.
    Version,
    /// Served peers with v1. The agent does.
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

fn port(text: &str) -> Result<i64, String> {
    let port = text
        .parse()
        .ok()
        .filter(|port| *port == 0 || PORTS.contains(port));
    port.ok_or_else(|| format!("a port is between {} and {}", PORTS.start(), PORTS.end()))
}

/// v1's codes. The system keeps the last eight bits of them: 76 to 80.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Code {
    Server = 1100,
    Prepare = 1101,
    User = 1102,
    Download = 1104,
}

impl Code {
    fn exit(self) -> ExitCode {
        ExitCode::from((self as u32 % 256) as u8)
    }
}

/// Why the file came from its source, in v1's numbers.
fn reason(straight: Option<Straight>) -> u32 {
    match straight {
        None => 0,
        Some(Straight::Unreached) => 1,
        Some(Straight::Wrong) => 2,
        Some(Straight::Broken) => 3,
        Some(Straight::NoAgent) => 8,
        Some(Straight::Refused) => 10,
        Some(Straight::Asked) => 100,
    }
}

/// A call that failed: code, reason and message.
#[derive(Debug)]
struct Failed(Code, u32, String);

impl From<&Failure> for Failed {
    fn from(failure: &Failure) -> Self {
        let reason = match failure {
            Failure::Output(OutputError::Room { .. }) => 4 + FORBIDDEN,
            Failure::Output(OutputError::Wrong(_)) => 2,
            Failure::Output(_) => 6,
            Failure::Source { straight, .. } => reason(Some(*straight)),
            Failure::Forbidden { straight, .. } => reason(Some(*straight)) + FORBIDDEN,
        };
        Self(Code::Download, reason, chain(failure))
    }
}

impl Dfget {
    /// Reads the command line. Help and mistakes are printed, and have their exit code: 1 for a mistake, as with v1.
    ///
    /// # Errors
    /// The exit code of a call that ends here.
    pub fn read(args: impl IntoIterator<Item = OsString>) -> Result<Self, ExitCode> {
        Self::try_parse_from(args).map_err(|error| {
            // There is nobody to tell that there is nobody to tell.
            let _ = error.print();
            ExitCode::from(u8::from(error.use_stderr()))
        })
    }

    /// Takes from the configuration what the command line leaves open.
    fn complete(&mut self, file: File) {
        let options = &mut self.options;
        options.locallimit = options
            .locallimit
            .or(file.local_limit)
            .or(Some(LOCAL_LIMIT));
        options.minrate = options.minrate.or(file.min_rate).or(Some(MIN_RATE));
        options.totallimit = options.totallimit.or(file.total_limit);
        options.home = options.home.take().or(file.work_home);
    }

    /// Does what was asked for.
    pub fn run(mut self) -> LocalBoxFuture<'static, ExitCode> {
        Box::pin(async move {
            match self.command {
                Some(Command::Version) => {
                    return terminal::print(&darter_common::version::version());
                }
                Some(Command::Server { .. }) => {
                    terminal::complain("dfget serves no peers; the agent does: darter agent");
                    return Code::Server.exit();
                }
                None => {}
            }
            let (file, notes) = File::load();
            self.complete(file);
            let Some(source) = self.url.take() else {
                return terminal::fail("say which file, with -u URL");
            };
            let home = match home(&self.options) {
                Ok(home) => home,
                Err(error) => {
                    terminal::complain(&error.to_string());
                    return Code::User.exit();
                }
            };
            let target = match target(self.options.output.as_deref(), &source.url) {
                Ok(target) => target,
                Err(error) => return terminal::fail(&format!("{error:#}")),
            };
            let sign = sign();
            let log = Log::open(&home, &sign, self.verbose, self.console);
            notes.iter().for_each(|note| log.line(Level::Warn, note));
            log.line(
                Level::Info,
                &format!(
                    "target file path:{} callsystem:{}",
                    target.path().display(),
                    self.callsystem
                ),
            );

            let (started, meter) = (Instant::now(), Meter::default());
            say(format_args!("--{}--  {}", log::now(19), source.url));
            say(format_args!("dfget version:{}", env!("CARGO_PKG_VERSION")));
            say(format_args!("workspace:{}", home.display()));
            say(format_args!("sign:{sign}"));
            let done = self.download(&source, &target, &log, &meter).await;
            let seconds = started.elapsed().as_secs_f64();
            let (line, code) = match done {
                Ok((bytes, reason)) => (
                    format!("download SUCCESS cost:{seconds:.3}s length:{bytes} reason:{reason}"),
                    ExitCode::SUCCESS,
                ),
                Err(Failed(code, reason, message)) => {
                    let number = code as u32;
                    let length = meter
                        .total()
                        .map_or_else(|| "-1".to_owned(), |length| length.to_string());
                    let line = format!(
                        "download FAIL({number}) cost:{seconds:.3}s length:{length} reason:{reason} error:{message}"
                    );
                    (line, code.exit())
                }
            };
            log.line(Level::Info, &line);
            say(format_args!("{line}"));
            code
        })
    }

    /// Gets the file: its length, and the reason why it did not come through the agent alone.
    async fn download(
        &self,
        source: &Source,
        target: &super::Target,
        log: &Log,
        meter: &Meter,
    ) -> Result<(u64, u32), Failed> {
        for line in warnings(&self.options) {
            terminal::complain(line);
            log.line(Level::Warn, line);
        }
        let caller = if self.callsystem.is_empty() {
            String::new()
        } else {
            format!(" ({})", self.callsystem)
        };
        let call = Call::new(source, &self.options, &caller);
        let mut call = call.map_err(|error| Failed(Code::Prepare, 0, format!("{error:#}")))?;
        if self.pattern == Pattern::Source {
            call.go_straight();
        }
        let style = if self.showbar {
            Style::choose(false)
        } else {
            Style::Silent
        };
        let progress = Progress::new(style, meter);
        let name = target
            .path()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let tell = |event: &Event<'_>| {
            log.line(Level::Debug, &format!("{event:?}"));
            match event {
                Event::Agent(address) => {
                    say(format_args!(
                        "client:{} connected to node:{address}",
                        self.ip()
                    ));
                    say(format_args!("start download by dragonfly..."));
                }
                Event::Left(Straight::Broken | Straight::Wrong, trouble) => say(format_args!(
                    "failed to download by dragonfly: {trouble}, and start try to download from source"
                )),
                Event::Source => say(format_args!(
                    "start download {name} from the source station"
                )),
                Event::Left(_, trouble) | Event::Again(trouble) => {
                    log.line(Level::Warn, &trouble.to_string())
                }
                Event::Anew | Event::GoneOn(_) => {}
            }
        };
        let fetch = progress.during(call.fetch(&source.url, target, meter, &tell));
        match bounded(fetch, self.options.timeout).await {
            Ok(Ok(got)) => Ok((got.bytes, reason(got.straight))),
            Ok(Err(failure)) => Err(Failed::from(&failure)),
            Err(ended @ (Ended::Late | Ended::Stopped)) => {
                Err(Failed(Code::Download, 0, ended.to_string()))
            }
        }
    }

    /// The address that v1 would have served peers at.
    fn ip(&self) -> std::net::IpAddr {
        self.unused
            .ip
            .unwrap_or(std::net::Ipv4Addr::LOCALHOST.into())
    }
}

/// Writes a line to standard output, which scripts read while it grows.
fn say(line: fmt::Arguments<'_>) {
    let _ = terminal::print(&line.to_string());
}

/// What v1 called one call: process and time.
fn sign() -> String {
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

/// Whether the program was called by this name.
#[must_use]
pub fn is_called(program: Option<&OsString>) -> bool {
    program
        .and_then(|program| Path::new(program).file_name())
        .is_some_and(|name| name == NAME)
}

/// Where v1 kept what it wrote of itself.
fn log_file(home: &Path) -> PathBuf {
    home.join("logs").join("dfclient.log")
}

#[cfg(test)]
mod tests;
