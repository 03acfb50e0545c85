//! What all downloads of one invocation share: their options, clients and limits, the way that one
//! file is fetched and reported, and the way that the invocation is interrupted.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use darter_common::readable::ByteSize;
use http::{HeaderMap, Uri};
use url::Url;

use super::check::ExpectedChecksum;
use super::limit::{GetLimits, RateShare};
use super::options::{AgentChoice, GetOptions, SourceUrl};
use super::output::OutputPath;
use super::progress::{self, ProgressReporter, TransferMeter};
use super::source::DirectClient;
use super::transfer::{BypassReason, FetchedFile, Transfer, TransferError, TransferEvent};
use super::{request, trust};
use crate::progress::DisplayMode;
use crate::signals::stop_signal;

/// The exit code after a stop signal, as shells report for an interrupted program.
pub(super) const EXIT_STOPPED: u8 = 130;

/// The default state directory (`--home`), inside the user's home directory. Dragonfly v1 uses the
/// same name, so scripts for its `dfget` find the directory.
const DEFAULT_STATE_DIRECTORY: &str = ".small-dragonfly";

/// The reason that an invocation ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Interruption {
    /// `--timeout` expired.
    #[error("it took longer than --timeout")]
    TimedOut,
    /// The process received Ctrl-C or another stop signal.
    #[error("stopped")]
    StopSignal,
}

/// The request for one file.
pub(super) struct FileRequest {
    pub(super) url: Url,
    /// The headers beyond those of every request.
    pub(super) headers: HeaderMap,
    pub(super) checksums: Vec<ExpectedChecksum>,
    /// Names the download, so that a later invocation can resume its partial file.
    pub(super) resume_key: String,
    /// The length that a bucket lists, if the file is its object.
    pub(super) object_bytes: Option<u64>,
}

/// The state shared by all files of one invocation.
pub(crate) struct GetContext<'a> {
    pub(super) options: &'a GetOptions,
    /// The headers of every request.
    pub(super) headers: HeaderMap,
    pub(super) upstream: DirectClient,
    /// The agent's address, or the reason why it is not used.
    pub(super) agent_address: Result<String, BypassReason>,
    limits: GetLimits,
}

impl<'a> GetContext<'a> {
    /// Prepares an invocation. `user_agent_suffix` follows the program's name in `User-Agent`.
    pub(crate) fn new(
        source: &SourceUrl,
        options: &'a GetOptions,
        user_agent_suffix: &str,
    ) -> anyhow::Result<Self> {
        let upstream = DirectClient::new(trust::build_upstream_client(options, source)?);
        // `--totallimit` limits the combined download rate of all invocations with this state
        // directory, and `--locallimit` limits the rate of this invocation. For both, 0 means no
        // limit.
        let total_limit = options.totallimit.filter(|limit| *limit > 0);
        let share_of_total = total_limit.map(|bytes_per_second| {
            let directory = state_directory(options)?;
            RateShare::join(&directory, bytes_per_second)
                .with_context(|| format!("cannot share --totallimit in {}", directory.display()))
        });
        let agent_address = match &options.agent {
            // The model's URL already leads to an agent's endpoint `/hf`, so that agent is asked
            // directly, as if it were the upstream.
            _ if source.is_model_at_agent_endpoint(&options.agent) => Err(BypassReason::Endpoint),
            // `Asked` means that the user's arguments call for the bypass.
            _ if needs_direct_connection(options) => Err(BypassReason::Asked),
            // An agent on another machine cannot reach a model hub on this machine's loopback.
            AgentChoice::At(address) if source.is_local_hub_with_remote_agent(address) => {
                Err(BypassReason::Asked)
            }
            AgentChoice::At(address) => Ok(address.clone()),
            AgentChoice::None => Err(BypassReason::NoAgent),
        };
        let limits = GetLimits::new(options.locallimit.unwrap_or(0), share_of_total.transpose()?);
        let headers = options.headers_for(source, user_agent_suffix)?;
        Ok(Self {
            options,
            headers,
            upstream,
            agent_address,
            limits,
        })
    }

    /// Makes all further downloads go directly to the upstream.
    pub(crate) fn bypass_agent(&mut self) {
        self.agent_address = Err(BypassReason::Asked);
    }

    /// Returns the request for a URL that the user has named.
    pub(super) fn request_for(&self, url: &Url) -> FileRequest {
        FileRequest {
            url: url.clone(),
            headers: HeaderMap::new(),
            checksums: self.options.expected_checksums(),
            resume_key: self.options.resume_key(url),
            object_bytes: None,
        }
    }

    /// Downloads one file.
    pub(super) async fn fetch(
        &self,
        request: &FileRequest,
        target: &OutputPath,
        meter: &TransferMeter,
        on_event: &(dyn Fn(&TransferEvent<'_>) + Sync),
    ) -> Result<FetchedFile, TransferError> {
        let uri: Uri = request
            .url
            .as_str()
            .parse()
            .map_err(|error: http::uri::InvalidUri| {
                // `AttemptError::Broken` stands for any attempt that has got no complete response.
                let cause = request::AttemptError::Broken(format!("invalid URL: {error}"));
                // The error needs a `BypassReason`, but the agent has not been tried. `Asked` is
                // only a placeholder.
                TransferError::Upstream {
                    bypass: BypassReason::Asked,
                    cause,
                }
            })?;
        let mut headers = self.headers.clone();
        headers.extend(request.headers.clone());
        let transfer = Transfer {
            url: &uri,
            headers,
            resume_key: request.resume_key.clone(),
            object_bytes: request.object_bytes,
            target,
            options: self.options,
            expected_checksums: &request.checksums,
            agent: self.agent_address.as_deref().map_err(|bypass| *bypass),
            upstream: &self.upstream,
            limits: &self.limits,
            meter,
            on_event,
        };
        transfer.run().await
    }
}

/// Returns whether the options change how the upstream's certificate is verified. Such options
/// apply only to a connection that this command makes to the upstream itself.
pub(super) fn needs_direct_connection(options: &GetOptions) -> bool {
    options.insecure || !options.cacerts.is_empty()
}

/// Returns the state directory, which concurrent invocations share.
pub(super) fn state_directory(options: &GetOptions) -> anyhow::Result<PathBuf> {
    let default = || {
        std::env::home_dir()
            .filter(|home| !home.as_os_str().is_empty())
            .map(|home| home.join(DEFAULT_STATE_DIRECTORY))
    };
    options
        .home
        .clone()
        .or_else(default)
        .context("there is no home directory: set one with --home")
}

/// Runs `work` until it completes, times out or is interrupted. A `timeout` of zero disables the
/// timeout.
pub(super) async fn run_interruptibly<T>(
    work: impl Future<Output = T>,
    timeout: Option<Duration>,
) -> Result<T, Interruption> {
    let deadline = async {
        match timeout.filter(|timeout| !timeout.is_zero()) {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => std::future::pending().await,
        }
    };
    let stopped = async {
        match stop_signal() {
            Ok(interrupted) => interrupted.await,
            // Without a handler, the default signal action ends the process.
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        // If the work completes together with a signal or the deadline, its result wins.
        biased;
        done = work => Ok(done),
        () = stopped => Err(Interruption::StopSignal),
        () = deadline => Err(Interruption::TimedOut),
    }
}

/// Downloads one file with a progress display, and returns the line with its result.
pub(super) async fn fetch_with_progress(
    context: &GetContext<'_>,
    url: &Url,
    target: &OutputPath,
    display_mode: DisplayMode,
    meter: &TransferMeter,
) -> Result<String, TransferError> {
    let progress = ProgressReporter::new(display_mode, meter);
    let request = context.request_for(url);
    let download = fetch_and_describe(context, &request, target, &progress, meter);
    let description = progress.draw_during(download).await?;
    Ok(format!("{}: {description}", target.path().display()))
}

/// Downloads one file, prints the events on the way, and describes the result.
pub(super) async fn fetch_and_describe(
    context: &GetContext<'_>,
    request: &FileRequest,
    target: &OutputPath,
    progress: &ProgressReporter<'_>,
    meter: &TransferMeter,
) -> Result<String, TransferError> {
    let started = Instant::now();
    let may_fall_back = !context.options.notbs;
    let on_event = |event: &TransferEvent<'_>| {
        if let Some(line) = event_message(event, may_fall_back) {
            progress.println(&line);
        }
    };
    let fetched = context.fetch(request, target, meter, &on_event).await?;
    Ok(describe_download(fetched, started, meter))
}

/// Returns the message for an event, if it has one. An unreachable agent is not reported, because
/// most machines run no agent.
fn event_message(event: &TransferEvent<'_>, may_fall_back: bool) -> Option<String> {
    Some(match event {
        TransferEvent::GaveUpOnAgent(BypassReason::Unreached, _)
        | TransferEvent::UsingAgent(_)
        | TransferEvent::UsingUpstream => return None,
        // Without a fallback, the download ends with an error that names the cause.
        TransferEvent::GaveUpOnAgent(..) if !may_fall_back => return None,
        TransferEvent::GaveUpOnAgent(_, cause) => format!("{cause}; falling back to the source"),
        TransferEvent::Restarted => {
            "the partial file may be of another version: starting over".to_owned()
        }
        TransferEvent::Resumed(bytes) => format!("resuming after {}", format_size(*bytes)),
        TransferEvent::Retrying(cause) => format!("{cause}; trying again"),
    })
}

/// Describes a finished download: its size and duration, and where its bytes came from.
fn describe_download(fetched: FetchedFile, started: Instant, meter: &TransferMeter) -> String {
    let percent_from_peers = meter
        .last_report()
        .and_then(progress::AgentPullReport::peer_percent);
    // `fetched.bypass` is `None` if the agent has delivered the file as a proxy.
    let origin = match (fetched.bypass, percent_from_peers) {
        // The agent had begun to deliver the file, but its response broke off or had the wrong hash
        // or length.
        (Some(BypassReason::Broken | BypassReason::Wrong), _) => {
            "from the source after the download through the agent failed".to_owned()
        }
        (None, _) if meter.was_cached_before(started) => "from the agent's cache".to_owned(),
        (None, Some(0)) => "from the source through the agent, 0 % from peers".to_owned(),
        (None, Some(percent)) => format!("{percent} % from peers"),
        // With `Endpoint`, the server that was asked as the upstream is itself an agent.
        (None | Some(BypassReason::Endpoint), _) => "through the agent".to_owned(),
        (Some(_), _) => "from the source".to_owned(),
    };
    let size = format_size(fetched.bytes);
    let seconds = started.elapsed().as_secs_f64();
    format!("{size} in {seconds:.1} s, {origin}")
}

/// Formats a size. Below 1 KiB, it gives the exact number of bytes.
pub(super) fn format_size(bytes: u64) -> String {
    if bytes < 1024 {
        format!("{bytes} bytes")
    } else {
        ByteSize(bytes).to_string()
    }
}
