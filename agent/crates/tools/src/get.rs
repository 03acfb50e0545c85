//! `darter get`: downloads a file over HTTP, through the local agent if there is one, or else from
//! the upstream.
//!
//! The modules, in reading order:
//!
//! - `options` parses the arguments, with `headers` and `netrc`.
//! - `name` and `output` choose and write the output file.
//! - `transfer` downloads the file. `request` sends each request, `check` verifies hashes, and
//!   `limit` throttles. Without the agent, `source` sends the requests to the upstream, and `trust`
//!   decides how its certificate is verified.
//! - `progress` shows the download, with the figures that `poll` gets from the agent.
//! - `index` downloads the files in a web server's directory index, and `folder` those that `model`,
//!   `bucket` or `artifact` has listed. For the last two, `staged` makes them appear together.
//! - [`dfget`] downloads a file for scripts that were written for `dfget`, the client of
//!   Dragonfly v1.
//!
//! The command exchanges no pieces with peers itself. It uses the agent as a proxy and falls back
//! to the upstream. A *bypass* here means that the command does not use the agent as its proxy.

mod artifact;
mod bucket;
mod check;
pub mod dfget;
mod folder;
mod headers;
mod index;
mod limit;
mod model;
mod netrc;
pub mod options;
mod output;
mod poll;
mod progress;
mod request;
mod source;
mod staged;
#[cfg(test)]
mod tests;
mod transfer;
pub(crate) mod trust;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use darter_common::model::FilePatterns;
use futures_util::future::LocalBoxFuture;
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode, Uri};
use url::Url;

use crate::progress::DisplayMode;
use crate::signals::stop_signal;
use check::ExpectedChecksum;
use darter_common::readable::{ByteSize, error_chain};
use darter_common::terminal;
#[cfg(feature = "fuzzing")]
pub use index::index_links;
use limit::{GetLimits, RateShare};
use options::{AgentChoice, GetArgs, GetOptions, GetSource, SourceUrl};
use output::OutputPath;
use progress::{ProgressReporter, TransferMeter};
use source::DirectClient;
use transfer::{BypassReason, FetchedFile, Transfer, TransferError, TransferEvent};

/// The exit code after a stop signal, as shells report for an interrupted program.
const EXIT_STOPPED: u8 = 130;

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
struct FileRequest {
    url: Url,
    /// The headers beyond those of every request.
    headers: HeaderMap,
    checksums: Vec<ExpectedChecksum>,
    /// Names the download, so that a later invocation can resume its partial file.
    resume_key: String,
    /// The length that a bucket lists, if the file is its object.
    object_bytes: Option<u64>,
}

/// The state shared by all files of one invocation.
pub(crate) struct GetContext<'a> {
    options: &'a GetOptions,
    /// The headers of every request.
    headers: HeaderMap,
    upstream: DirectClient,
    /// The agent's address, or the reason why it is not used.
    agent_address: Result<String, BypassReason>,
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
    fn request_for(&self, url: &Url) -> FileRequest {
        FileRequest {
            url: url.clone(),
            headers: HeaderMap::new(),
            checksums: self.options.expected_checksums(),
            resume_key: self.options.resume_key(url),
            object_bytes: None,
        }
    }

    /// Downloads one file.
    async fn fetch(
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
fn needs_direct_connection(options: &GetOptions) -> bool {
    options.insecure || !options.cacerts.is_empty()
}

/// Returns the state directory, which concurrent invocations share.
fn state_directory(options: &GetOptions) -> anyhow::Result<PathBuf> {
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
async fn run_interruptibly<T>(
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

/// Returns the warnings about `--insecure` and `--cacerts`, if those are set.
fn tls_option_warnings(options: &GetOptions) -> Vec<&'static str> {
    let mut lines = Vec::new();
    if options.insecure {
        lines.push(
            "WARNING: --insecure: the server is not verified, so an attacker could read or alter \
             the transfer",
        );
    }
    if needs_direct_connection(options) && options.agent != AgentChoice::None {
        lines
            .push("bypassing the agent: --cacerts and --insecure only apply to direct connections");
    }
    lines
}

/// Runs `darter get`, and returns its exit code.
pub fn run(args: &GetArgs) -> LocalBoxFuture<'_, ExitCode> {
    Box::pin(async move {
        let GetArgs {
            source,
            options,
            recursive,
            patterns,
            quiet,
            ..
        } = args;
        let patterns = match check_options(args).and_then(|has_files| patterns.patterns(has_files))
        {
            Ok(patterns) => patterns,
            Err(error) => return terminal::fail(&error),
        };
        for line in tls_option_warnings(options) {
            terminal::print_to_stderr(line);
        }
        let display_mode = DisplayMode::choose(*quiet);
        let source = match source {
            GetSource::Url(source) => source,
            GetSource::Bucket(name) => {
                return bucket::run(args, name, patterns, display_mode).await;
            }
            GetSource::Artifact(name) => {
                return artifact::run(args, name, &patterns, display_mode).await;
            }
        };
        // A model comes from the hub that the agent uses, unless the user has named another hub in
        // `HF_ENDPOINT`.
        let source = match source.with_agent_hub_as_default(&options.agent).await {
            Ok(source) => source,
            Err(error) => return terminal::fail(&format!("{error:#}")),
        };
        let user_agent_suffix = "";
        let context = match GetContext::new(&source, options, user_agent_suffix) {
            Ok(context) => context,
            Err(error) => return terminal::fail(&format!("{error:#}")),
        };
        match &source.model {
            // This downloads a whole model, or several of its files. If the user may mean just one
            // file, as in `hf://org/model/config.json`, `run_single` below tries that first.
            Some((hub, model))
                if model.possible_file_path().is_none() || *recursive || !patterns.is_empty() =>
            {
                model::run(context, hub, model, &patterns, display_mode).await
            }
            _ if *recursive => index::run(context, &source.url, display_mode).await,
            _ => run_single(context, &source, display_mode).await,
        }
    })
}

/// Fails if an option does not suit the source. Returns whether the source has files to select.
fn check_options(args: &GetArgs) -> Result<bool, String> {
    let source = &args.source;
    args.bucket.check(matches!(source, GetSource::Bucket(_)))?;
    if args.plain_http && !matches!(source, GetSource::Artifact(_)) {
        return Err("--plain-http is for oci://".to_owned());
    }
    Ok(!matches!(source, GetSource::Url(url) if url.model.is_none()))
}

/// Downloads one file, and prints the result.
async fn run_single(
    context: GetContext<'_>,
    source: &SourceUrl,
    display_mode: DisplayMode,
) -> ExitCode {
    let url = &source.url;
    let is_model = source.model.is_some();
    let target = match output_path(context.options.output.as_deref(), url) {
        Ok(target) => target,
        Err(error) => return terminal::fail(&format!("{error:#}")),
    };
    let timeout = context.options.timeout;
    let meter = TransferMeter::default();
    let download = fetch_with_progress(&context, url, &target, display_mode, &meter);
    let outcome = run_interruptibly(download, timeout).await;
    // If the hub has no such file, the path after the model's name may be that of a folder in the
    // model's repository.
    if let (Some((hub, model)), Ok(Err(error))) = (&source.model, &outcome)
        && error.upstream_status() == Some(StatusCode::NOT_FOUND)
    {
        return model::run(context, hub, model, &FilePatterns::default(), display_mode).await;
    }
    match outcome {
        Ok(Ok(summary)) if display_mode != DisplayMode::Silent => terminal::print(&summary),
        Ok(Ok(_)) => ExitCode::SUCCESS,
        // This error gets no hint on resuming, because a wrong hash or a failed write deletes the
        // partial file.
        Ok(Err(error @ TransferError::Output(_))) => terminal::fail(&error_chain(&error)),
        Ok(Err(error)) if is_model && model::is_refusal(&error) => terminal::fail(&format!(
            "{}\n{}",
            error_chain(&error),
            model::token_advice(&context)
        )),
        Ok(Err(error)) if error.upstream_status() == Some(StatusCode::UNAUTHORIZED) => {
            let failure = with_resume_hint(&error_chain(&error), &meter);
            let advice = credentials_advice(&context.headers);
            terminal::fail(&format!("{failure}\n{advice}"))
        }
        Ok(Err(error)) => terminal::fail(&with_resume_hint(&error_chain(&error), &meter)),
        Err(Interruption::StopSignal) => {
            terminal::print_to_stderr(&with_resume_hint(
                &Interruption::StopSignal.to_string(),
                &meter,
            ));
            ExitCode::from(EXIT_STOPPED)
        }
        Err(Interruption::TimedOut) => terminal::fail(&with_resume_hint(
            &Interruption::TimedOut.to_string(),
            &meter,
        )),
    }
}

/// Tells the user what to do after a 401 for a request with these `headers`.
fn credentials_advice(headers: &HeaderMap) -> &'static str {
    if headers.contains_key(AUTHORIZATION) {
        "Check the user, password or token in the URL, in .netrc or in the Authorization header."
    } else {
        "No Authorization header was sent. For a password, add this host to .netrc and use --netrc. \
         For a token, put the line `Authorization: Bearer TOKEN` into a file and use -H @FILE."
    }
}

/// Returns the path given with `-o`, or else the file name in the URL.
fn output_path(output: Option<&Path>, url: &Url) -> anyhow::Result<OutputPath> {
    // Parameters after a missing or escaped `?` may be secrets, and directories are widely readable.
    let has_parameters = |name: &String| name.contains(['?', '&', ';']) && name.contains('=');
    let name_in_url = || {
        let name = darter_common::file_name::from_url(url).filter(|name| !has_parameters(name));
        name.map(PathBuf::from)
    };
    let path = output.map(Path::to_owned).or_else(name_in_url);
    let path = path.context("the URL has no file name: set one with -o FILE")?;
    Ok(OutputPath::new(&path)?)
}

/// Downloads one file with a progress display, and returns the line with its result.
async fn fetch_with_progress(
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
async fn fetch_and_describe(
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

/// Appends to an error message the number of bytes after which the same command would resume.
fn with_resume_hint(error: &str, meter: &TransferMeter) -> String {
    match meter.resumable_bytes() {
        0 => error.to_owned(),
        bytes => format!(
            "{error}; the same command goes on from the {} already received",
            format_size(bytes)
        ),
    }
}

/// Formats a size. Below 1 KiB, it gives the exact number of bytes.
fn format_size(bytes: u64) -> String {
    if bytes < 1024 {
        format!("{bytes} bytes")
    } else {
        ByteSize(bytes).to_string()
    }
}
