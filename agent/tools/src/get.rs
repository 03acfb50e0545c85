//! `darter get`: a file over HTTP, through this machine's agent where there is one, else from its source.
//!
//! Reading order: `options` (what is asked for) with `headers` and `netrc`, `name` and `output` (where the file stands), `transfer`
//! (how it comes) with `ask` (the two ways), `check`, `limit`, `progress` and `share`; `index` gets a whole folder, `model` a model. [`dfget`] is the
//! same for Dragonfly v1's scripts.
//!
//! Not here: the swarm. An agent is asked as a proxy is, and whatever goes wrong with it, the source is asked.

mod ask;
mod check;
pub mod dfget;
mod headers;
mod index;
mod limit;
mod model;
mod name;
mod netrc;
pub mod options;
mod output;
mod progress;
mod share;
#[cfg(test)]
mod tests;
mod transfer;
pub(crate) mod trust;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use http::{HeaderMap, Uri};
use url::Url;

use crate::demo::interruption;
use crate::demo::progress::Style;
use check::Expected;
use darter_common::readable::{Size, chain};
use darter_common::terminal;
use darter_upstream::Upstream;
#[cfg(feature = "fuzzing")]
pub use index::leads;
use limit::{Limits, Share};
use options::{Agent, GetArgs, Options, Source};
use output::Target;
use progress::{Meter, Progress};
use transfer::{Event, Failure, Got, Straight, Transfer};

/// Exit code of a call that was told to stop, as shells give it for an interrupted program.
const EXIT_STOPPED: u8 = 130;

/// What calls of one home share stands here in the user's own folder. Dragonfly v1's name, so that scripts find it.
const HOME: &str = ".small-dragonfly";

/// Why a call ended before its work did.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ended {
    /// `--timeout` is over.
    #[error("it took longer than --timeout")]
    Late,
    /// Somebody pressed Ctrl-C, or the machine shuts down.
    #[error("stopped")]
    Stopped,
}

/// What all files of one call have in common.
pub(crate) struct Call<'a> {
    options: &'a Options,
    headers: HeaderMap,
    /// What the next file has to hash to.
    expected: Vec<Expected>,
    upstream: Upstream,
    agent: Result<String, Straight>,
    limits: Limits,
}

impl<'a> Call<'a> {
    /// Prepares a call. `caller` stands behind the program's name in `User-Agent`.
    pub(crate) fn new(source: &Source, options: &'a Options, caller: &str) -> anyhow::Result<Self> {
        let upstream = trust::upstream(options, &source.url)?;
        let total = options.totallimit.filter(|total| *total > 0);
        let share = total.map(|total| {
            let home = home(options)?;
            Share::join(&home, total)
                .with_context(|| format!("cannot share --totallimit in {}", home.display()))
        });
        let agent = match &options.agent {
            _ if is_own_way(options) => Err(Straight::Asked),
            Agent::At(address) => Ok(address.clone()),
            Agent::None => Err(Straight::NoAgent),
        };
        let limits = Limits::new(options.locallimit.unwrap_or(0), share.transpose()?);
        let headers = options.headers_for(source, caller)?;
        Ok(Self {
            options,
            headers,
            expected: options.expected(),
            upstream,
            agent,
            limits,
        })
    }

    /// The agent is not to be asked.
    pub(crate) fn go_straight(&mut self) {
        self.agent = Err(Straight::Asked);
    }

    /// Gets one file.
    async fn fetch(
        &mut self,
        url: &Url,
        target: &Target,
        meter: &Meter,
        tell: &(dyn Fn(&Event<'_>) + Sync),
    ) -> Result<Got, Failure> {
        let uri: Uri = url
            .as_str()
            .parse()
            .map_err(|error: http::uri::InvalidUri| {
                let trouble = ask::Trouble::Broken(format!("the URL cannot be asked for: {error}"));
                Failure::Source {
                    straight: Straight::Asked,
                    trouble,
                }
            })?;
        let transfer = Transfer {
            url: &uri,
            headers: self.headers.clone(),
            identity: self.options.identity(url),
            target,
            options: self.options,
            expected: &self.expected,
            agent: self.agent.as_deref().map_err(|straight| *straight),
            upstream: &self.upstream,
            limits: &mut self.limits,
            meter,
            tell,
        };
        transfer.run().await
    }
}

/// Whether a call is about its own connections to the source, which no agent makes.
fn is_own_way(options: &Options) -> bool {
    options.insecure || !options.cacerts.is_empty()
}

/// The folder that calls share.
fn home(options: &Options) -> anyhow::Result<PathBuf> {
    let own = || {
        std::env::home_dir()
            .filter(|home| !home.as_os_str().is_empty())
            .map(|home| home.join(HOME))
    };
    options
        .home
        .clone()
        .or_else(own)
        .context("there is no home folder: name one with --home")
}

/// Does `work` until it is done, its time is over, or somebody ends it.
async fn bounded<T>(work: impl Future<Output = T>, timeout: Option<Duration>) -> Result<T, Ended> {
    let late = async {
        match timeout.filter(|timeout| !timeout.is_zero()) {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => std::future::pending().await,
        }
    };
    let stopped = async {
        match interruption() {
            Ok(interrupted) => interrupted.await,
            // Then the system ends this process itself.
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = stopped => Err(Ended::Stopped),
        () = late => Err(Ended::Late),
    }
}

/// What is said of a call that does without the agent, before anything is asked.
fn warnings(options: &Options) -> Vec<&'static str> {
    let mut lines = Vec::new();
    if options.insecure {
        lines.push("WARNING: --insecure: whoever answers is believed, and may read what is sent and change what comes");
    }
    if is_own_way(options) && options.agent != Agent::None {
        lines.push(
            "going past the agent: --cacerts and --insecure are about this call's own connections",
        );
    }
    lines
}

/// `darter get`.
pub fn run(args: &GetArgs) -> LocalBoxFuture<'_, ExitCode> {
    Box::pin(async move {
        let GetArgs {
            source,
            options,
            recursive,
            quiet,
        } = args;
        for line in warnings(options) {
            terminal::complain(line);
        }
        let call = match Call::new(source, options, "") {
            Ok(call) => call,
            Err(error) => return terminal::fail(&format!("{error:#}")),
        };
        let style = Style::choose(*quiet);
        match &source.model {
            Some(model) => model::run(call, model, style).await,
            None if *recursive => index::run(call, &source.url, style).await,
            None => one(call, &source.url, style).await,
        }
    })
}

async fn one(mut call: Call<'_>, url: &Url, style: Style) -> ExitCode {
    let target = match target(call.options.output.as_deref(), url) {
        Ok(target) => target,
        Err(error) => return terminal::fail(&format!("{error:#}")),
    };
    let timeout = call.options.timeout;
    let meter = Meter::default();
    match bounded(show(&mut call, url, &target, style, &meter), timeout).await {
        Ok(Ok(line)) if style != Style::Silent => terminal::print(&line),
        Ok(Ok(_)) => ExitCode::SUCCESS,
        // Nothing stays of a file that is wrong or cannot be written.
        Ok(Err(error @ Failure::Output(_))) => terminal::fail(&chain(&error)),
        Ok(Err(error)) => terminal::fail(&with_rest(&chain(&error), &meter)),
        Err(Ended::Stopped) => {
            terminal::complain(&with_rest(&Ended::Stopped.to_string(), &meter));
            ExitCode::from(EXIT_STOPPED)
        }
        Err(Ended::Late) => terminal::fail(&with_rest(&Ended::Late.to_string(), &meter)),
    }
}

/// Where a file is to stand.
fn target(output: Option<&Path>, url: &Url) -> anyhow::Result<Target> {
    let path = output
        .map(Path::to_owned)
        .or_else(|| name::of(url).map(PathBuf::from));
    let path = path.context("the URL names no file: say where it is to stand, with -o FILE")?;
    Ok(Target::new(&path)?)
}

/// Gets one file, shows how far it is, and gives the line that is its result.
async fn show(
    call: &mut Call<'_>,
    url: &Url,
    target: &Target,
    style: Style,
    meter: &Meter,
) -> Result<String, Failure> {
    let started = Instant::now();
    let progress = Progress::new(style, meter);
    let tell = |event: &Event<'_>| {
        if let Some(line) = told(event) {
            progress.say(&line);
        }
    };
    let got = progress
        .during(call.fetch(url, target, meter, &tell))
        .await?;
    Ok(result(target, got, started.elapsed(), meter))
}

/// What a person is told on the way. An agent that is not there is no news: on most machines there is none.
fn told(event: &Event<'_>) -> Option<String> {
    Some(match event {
        Event::Left(Straight::Unreached, _) | Event::Agent(_) | Event::Source => return None,
        Event::Left(_, trouble) => format!("{trouble}; going to the source"),
        Event::Anew => {
            "what was here is of another version, or cannot be told from one: beginning again"
                .to_owned()
        }
        Event::GoneOn(bytes) => format!("going on behind the {} that are here", size(*bytes)),
        Event::Again(trouble) => format!("{trouble}; trying again"),
    })
}

fn result(target: &Target, got: Got, took: Duration, meter: &Meter) -> String {
    let way = match (
        got.straight,
        meter.received().and_then(progress::Received::share),
    ) {
        (Some(Straight::Broken | Straight::Wrong), _) => {
            "the last of it from the source".to_owned()
        }
        (Some(_), _) => "from the source".to_owned(),
        (None, Some(share)) => format!("{share} % from peers"),
        (None, None) => "through the agent".to_owned(),
    };
    let (path, size, seconds) = (target.path().display(), size(got.bytes), took.as_secs_f64());
    format!("{path}: {size} in {seconds:.1} s, {way}")
}

/// An error, and what is left for the next call.
fn with_rest(error: &str, meter: &Meter) -> String {
    match meter.kept() {
        0 => error.to_owned(),
        bytes => format!(
            "{error}; the same command goes on behind the {} that have come",
            size(bytes)
        ),
    }
}

/// Bytes as people read them, few ones exactly.
fn size(bytes: u64) -> String {
    if bytes < 1024 {
        format!("{bytes} bytes")
    } else {
        Size(bytes).to_string()
    }
}
