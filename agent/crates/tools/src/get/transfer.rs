//! Downloads one file through the agent. If that fails, the download resumes from the upstream. A
//! *route* here is one of these two ways.

use std::time::Duration;

use darter_upstream::ErrorClass;
use darter_upstream::{FileVersion, content_length, content_range};
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue, IF_RANGE, RANGE};
use http::{Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use tokio::time::{Instant, sleep, timeout};

use super::check::ExpectedChecksum;
use super::limit::GetLimits;
use super::options::GetOptions;
use super::output::{FileSink, OutputError, OutputPath};
use super::poll::ProgressPoller;
use super::progress::TransferMeter;
use super::request::{AttemptError, FetchRoute};
use super::source::DirectClient;

/// The most consecutive retries without progress. Their backoffs add up to half a minute, so a
/// download that has begun survives an upstream that is busy or restarting for that long.
const RETRIES_MAX: u32 = 5;

/// The backoff after the first failure. It doubles each time.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// The window for measuring `--minrate`, which applies only to a response from the agent. Only the
/// time spent waiting for the response's bytes counts, and not that for writing to disk or for this
/// command's own throttling.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The reason that a file did not come through the agent. Here it is this command that bypasses the
/// agent, and not the agent that bypasses its cache.
///
/// The variants' names appear in the debug log of `dfget`, the mode of this command for scripts
/// that were written for Dragonfly v1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BypassReason {
    /// The user has asked for a direct connection with `--pattern source`, or has set options that
    /// require one, such as `--insecure`. This variant is also used for a model whose hub is on
    /// this machine's loopback, if the agent is on another machine and so cannot reach that hub.
    Asked,
    /// The user passed `--agent none`.
    NoAgent,
    /// The URL is on an agent's endpoint for models (`/hf`). That agent then takes the place of the
    /// upstream: it is asked directly and not as a proxy, and there is no fallback.
    Endpoint,
    /// The request to the agent has failed without an error status, usually because the agent is
    /// unreachable or sent no response in time.
    Unreached,
    /// The agent returned an error status.
    Refused,
    /// The agent's response broke off, stalled, or was slower than `--minrate`.
    Broken,
    /// The file that came through the agent had the wrong hash or length.
    Wrong,
}

/// An event to report during a transfer.
#[derive(Debug)]
pub(super) enum TransferEvent<'a> {
    /// The file comes through the agent at this address.
    UsingAgent(&'a str),
    /// The transfer gave up on the agent.
    GaveUpOnAgent(BypassReason, &'a AttemptError),
    /// The transfer is using the upstream.
    UsingUpstream,
    /// The partial file has a different or unknown version, so the download starts over.
    Restarted,
    /// The download resumes after this many bytes.
    Resumed(u64),
    /// The upstream failed and is being retried.
    Retrying(&'a AttemptError),
}

impl TransferEvent<'_> {
    /// Returns the event as `dfget --verbose` writes it to the log. Users may search their logs for
    /// these texts, so a text must stay the same when its variant is renamed.
    pub(super) fn log_text(&self) -> String {
        match self {
            Self::UsingAgent(address) => format!("Agent({address:?})"),
            Self::GaveUpOnAgent(bypass, cause) => format!("Left({bypass:?}, {cause:?})"),
            Self::UsingUpstream => "Source".to_owned(),
            Self::Restarted => "Anew".to_owned(),
            Self::Resumed(bytes) => format!("GoneOn({bytes})"),
            Self::Retrying(cause) => format!("Again({cause:?})"),
        }
    }
}

/// A completed download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FetchedFile {
    pub(super) bytes: u64,
    /// The reason for using the upstream, or `None` if the agent served everything.
    pub(super) bypass: Option<BypassReason>,
}

/// The reason that a download failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum TransferError {
    #[error(transparent)]
    Output(#[from] OutputError),
    /// The upstream failed.
    #[error("{cause}")]
    Upstream {
        /// Why the agent has not delivered the file.
        bypass: BypassReason,
        cause: AttemptError,
    },
    /// The agent failed or is not used, and `--notbs` (Dragonfly v1's "not back to source") forbids
    /// the fallback to the upstream. `why` is the agent's failure, or says that the agent is not
    /// used.
    #[error("{why}, and --notbs forbids falling back to the source")]
    FallbackForbidden { bypass: BypassReason, why: String },
}

impl TransferError {
    /// Returns the HTTP status, if the download has failed because of an upstream's error response.
    pub(super) fn upstream_status(&self) -> Option<StatusCode> {
        match self {
            Self::Upstream {
                cause: AttemptError::Status { status, .. },
                ..
            } => Some(*status),
            _ => None,
        }
    }
}

/// The inputs of a transfer.
pub(super) struct Transfer<'a> {
    pub(super) url: &'a Uri,
    pub(super) headers: HeaderMap,
    /// Identifies this download. A later invocation with the same key resumes its partial file.
    pub(super) resume_key: String,
    pub(super) target: &'a OutputPath,
    pub(super) options: &'a GetOptions,
    /// The length that a bucket lists, if the file is its object.
    pub(super) object_bytes: Option<u64>,
    pub(super) expected_checksums: &'a [ExpectedChecksum],
    /// The agent's address, or the reason for bypassing it.
    pub(super) agent: Result<&'a str, BypassReason>,
    pub(super) upstream: &'a DirectClient,
    /// The limits on the download rate.
    pub(super) limits: &'a GetLimits,
    pub(super) meter: &'a TransferMeter,
    pub(super) on_event: &'a (dyn Fn(&TransferEvent<'_>) + Sync),
}

impl Transfer<'_> {
    /// Downloads the file.
    pub(super) async fn run(self) -> Result<FetchedFile, TransferError> {
        let expected = self.expected_checksums;
        let mut sink = FileSink::open(self.target, &self.resume_key, expected)?;
        let (bypass, why) = match self.agent {
            Err(bypass) => (bypass, "the agent is not used".to_owned()),
            Ok(address) => match self.fetch_through_agent(address, &mut sink).await {
                Ok(()) => match sink.verify_and_rename().await {
                    Ok(bytes) => {
                        return Ok(FetchedFile {
                            bytes,
                            bypass: None,
                        });
                    }
                    Err(OutputError::WrongHashOrLength(mismatch)) if !self.options.notbs => {
                        // The agent may have cached an older version of the file, so the upstream
                        // is tried too.
                        let cause = AttemptError::Output(mismatch.into());
                        (self.on_event)(&TransferEvent::GaveUpOnAgent(BypassReason::Wrong, &cause));
                        sink = FileSink::open(self.target, &self.resume_key, expected)?;
                        // `why` is shown only with `--notbs`, which is not set here.
                        (BypassReason::Wrong, String::new())
                    }
                    Err(error) => return Err(error.into()),
                },
                Err((_, AttemptError::Output(error))) => return Err(error.into()),
                // `by_source` means that the agent has relayed a refusal of the upstream itself,
                // which a direct request would only repeat.
                Err((
                    bypass,
                    cause @ AttemptError::Status {
                        by_source: true, ..
                    },
                )) if !self.options.notbs && !has_signed_range(&self.headers) => {
                    return Err(TransferError::Upstream { bypass, cause });
                }
                Err((bypass, cause)) => {
                    (self.on_event)(&TransferEvent::GaveUpOnAgent(bypass, &cause));
                    (bypass, cause.to_string())
                }
            },
        };
        // A direct request to an agent's endpoint is no fallback, so `--notbs` allows it.
        if self.options.notbs && bypass != BypassReason::Endpoint {
            return Err(TransferError::FallbackForbidden { bypass, why });
        }
        (self.on_event)(&TransferEvent::UsingUpstream);
        match self.fetch_from_upstream(&mut sink, bypass).await {
            Ok(()) => Ok(FetchedFile {
                bytes: sink.verify_and_rename().await?,
                bypass: Some(bypass),
            }),
            Err(AttemptError::Output(error)) => Err(error.into()),
            Err(cause) => Err(TransferError::Upstream { bypass, cause }),
        }
    }

    /// Makes one attempt through the agent. A failure includes the reason for bypassing the agent
    /// from then on.
    async fn fetch_through_agent(
        &self,
        address: &str,
        sink: &mut FileSink,
    ) -> Result<(), (BypassReason, AttemptError)> {
        let route = FetchRoute::Agent(address);
        let mut response = self.request_remainder(route, sink).await;
        // The partial file was of another version, so the second request is for the whole file.
        if let Err(AttemptError::Changed) = response {
            response = self.request_remainder(route, sink).await;
        }
        let response = response.map_err(|cause| match cause {
            AttemptError::Status { .. } => (BypassReason::Refused, cause),
            cause => (BypassReason::Unreached, cause),
        })?;
        (self.on_event)(&TransferEvent::UsingAgent(address));
        // The poller asks the agent how much of the file comes from peers, for the display.
        let poller = ProgressPoller::from_headers(address, response.headers());
        let meter = self.meter;
        let body_result = tokio::select! {
            body_result = self.read_body(route, response, sink) => body_result,
            never = ProgressPoller::poll_forever(poller.as_ref(), meter) => match never {},
        };
        // A last poll gets the final figures for the result line.
        ProgressPoller::poll_once(poller.as_ref(), meter).await;
        body_result.map_err(|cause| (BypassReason::Broken, cause))
    }

    /// Downloads the missing bytes directly, with retries.
    async fn fetch_from_upstream(
        &self,
        sink: &mut FileSink,
        bypass: BypassReason,
    ) -> Result<(), AttemptError> {
        let route = FetchRoute::Upstream(self.upstream);
        let mut failures = 0;
        let mut furthest_position = sink.position();
        // The file has *begun* once a successful response for it has arrived. If `bypass` is
        // `Broken` or `Wrong`, such a response has already arrived through the agent.
        let mut has_file_begun = matches!(bypass, BypassReason::Broken | BypassReason::Wrong);
        loop {
            let cause = match self.request_remainder(route, sink).await {
                Ok(response) => {
                    has_file_begun = true;
                    match self.read_body(route, response, sink).await {
                        Ok(()) => return Ok(()),
                        Err(cause) => cause,
                    }
                }
                Err(cause) => cause,
            };
            // Progress resets the count, so that a long download survives any number of breaks.
            if sink.position() > furthest_position {
                failures = 0;
                furthest_position = sink.position();
            }
            failures += 1;
            // `DirectClient` itself retries a request while the upstream seems to be restarting.
            // This loop adds further retries only once the file has begun.
            let is_fatal = match &cause {
                AttemptError::Output(_) => true,
                AttemptError::Changed => false,
                AttemptError::Status { status, .. } => !is_transient(*status) || !has_file_begun,
                _ => !has_file_begun,
            };
            if is_fatal || failures > RETRIES_MAX {
                return Err(cause);
            }
            if !matches!(cause, AttemptError::Changed) {
                (self.on_event)(&TransferEvent::Retrying(&cause));
                sleep(INITIAL_BACKOFF * 2_u32.pow(failures - 1)).await;
            }
        }
    }

    /// Gives up an earlier invocation's partial file if the upstream's now begins differently. A
    /// validator does not show every change: nginx makes it from the length and the date.
    async fn compare_beginning(
        &self,
        route: FetchRoute<'_>,
        sink: &mut FileSink,
    ) -> Result<(), AttemptError> {
        let length = sink.first_bytes.len();
        if length == 0 || sink.resume_offset_and_version().is_none() {
            return Ok(());
        }
        let mut headers = self.headers.clone();
        let range = HeaderValue::try_from(format!("bytes=0-{}", length - 1));
        headers.extend(range.ok().map(|range| (RANGE, range)));
        let response = route
            .request(self.url, headers, self.options, self.object_bytes)
            .await?;
        // The request for the rest meets any error again, and reports it.
        if response.status() != StatusCode::PARTIAL_CONTENT {
            return Ok(());
        }
        let body = Limited::new(response.into_body(), length).collect();
        let body = timeout(route.stall_timeout(self.options), body).await;
        let expected = std::mem::take(&mut sink.first_bytes);
        if body
            .ok()
            .and_then(Result::ok)
            .is_none_or(|body| body.to_bytes() != expected)
        {
            sink.mark_not_resumable();
        }
        Ok(())
    }

    /// Requests the missing bytes and prepares `sink` for the response's body.
    async fn request_remainder(
        &self,
        route: FetchRoute<'_>,
        sink: &mut FileSink,
    ) -> Result<Response<Incoming>, AttemptError> {
        self.compare_beginning(route, sink).await?;
        let resume_from = sink
            .resume_offset_and_version()
            .map(|(position, version)| (position, version.clone()));
        let mut headers = self.headers.clone();
        if let Some((position, version)) = &resume_from {
            if let Ok(range) = HeaderValue::try_from(format!("bytes={position}-")) {
                headers.insert(RANGE, range);
            }
            headers.insert(IF_RANGE, version.value().clone());
        }
        let response = route
            .request(self.url, headers, self.options, self.object_bytes)
            .await?;
        let response_headers = response.headers();
        match (response.status(), resume_from) {
            (StatusCode::PARTIAL_CONTENT, Some((position, version)))
                if continues_partial_file(response_headers, position, &version, sink) =>
            {
                sink.resume(position).await?;
                let resumable = true;
                self.meter
                    .reset(position, sink.length().unwrap_or(0), resumable);
                (self.on_event)(&TransferEvent::Resumed(position));
            }
            // The range does not continue the partial file, so that file is of another version.
            (StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE, Some(_)) => {
                sink.mark_not_resumable();
                return Err(AttemptError::Changed);
            }
            (StatusCode::OK | StatusCode::NON_AUTHORITATIVE_INFORMATION, _) => {
                if sink.position() > 0 {
                    (self.on_event)(&TransferEvent::Restarted);
                }
                let length = content_length(response_headers).ok().flatten();
                let version = FileVersion::from_response(response_headers);
                let resumable = version.is_some();
                sink.begin(version, length).await?;
                self.meter.reset(0, length.unwrap_or(0), resumable);
            }
            _ => return Err(route.status_error(self.url, response).await),
        }
        Ok(response)
    }

    /// Streams the response body to the file.
    async fn read_body(
        &self,
        route: FetchRoute<'_>,
        mut response: Response<Incoming>,
        sink: &mut FileSink,
    ) -> Result<(), AttemptError> {
        let server_name = || route.server_name(self.url);
        let stall_timeout = route.stall_timeout(self.options);
        let file_length = content_range(response.headers()).map(|(_, file_length)| file_length);
        let is_resumed = response.status() == StatusCode::PARTIAL_CONTENT;
        let expected_end_position = file_length.filter(|_| is_resumed);
        let mut window_bytes = 0;
        let mut window_time = Duration::ZERO;
        loop {
            let read_started = Instant::now();
            let frame = timeout(stall_timeout, response.body_mut().frame()).await;
            let frame = match frame {
                Err(_) => return Err(AttemptError::stalled(&server_name(), stall_timeout)),
                Ok(None) if expected_end_position.is_none_or(|end| sink.position() == end) => {
                    return Ok(());
                }
                // A resumed response without `Content-Length` can end early without an error.
                Ok(None | Some(Err(_))) => {
                    return Err(AttemptError::Broken(format!(
                        "the response from {} broke off",
                        server_name()
                    )));
                }
                // Trailers are not part of the file.
                Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            };
            window_time += read_started.elapsed();
            window_bytes += frame.len() as u64;
            self.meter.add_done_bytes(frame.len());
            let frame_bytes = frame.len();
            sink.write(frame).await?;
            self.limits.throttle(frame_bytes).await;
            if window_time >= RATE_WINDOW {
                let window_bytes_min =
                    self.options.minrate.unwrap_or(0) as f64 * window_time.as_secs_f64();
                if matches!(route, FetchRoute::Agent(_)) && (window_bytes as f64) < window_bytes_min
                {
                    return Err(AttemptError::Broken(format!(
                        "{} was slower than --minrate",
                        server_name()
                    )));
                }
                window_bytes = 0;
                window_time = Duration::ZERO;
            }
        }
    }
}

/// Returns whether a 206 response is for the same version and length as the partial file, and
/// covers the range from `position` to the end.
fn continues_partial_file(
    headers: &HeaderMap,
    position: u64,
    version: &FileVersion,
    sink: &FileSink,
) -> bool {
    let Some((range, file_length)) = content_range(headers) else {
        return false;
    };
    // `ImmutableUrl` is the version of a file whose URL is immutable, and matches every response. A
    // 206 response need not repeat the date of `LastModified` (RFC 9110, 15.3.7).
    let is_same_version = match version {
        FileVersion::ETag(_) | FileVersion::ImmutableUrl(_) => version.matches(headers),
        FileVersion::LastModified(_) => {
            version.matches(headers) || !headers.contains_key(http::header::LAST_MODIFIED)
        }
    };
    is_same_version
        && range == (position..file_length)
        && sink.length().is_none_or(|length| length == file_length)
}

/// Returns whether the request has Azure Storage's `SharedKey` signature, which covers its `Range`
/// header. The agent does not simply pass this command's request on, but sends the upstream
/// requests with a `Range` of its own, for which the signature is invalid. A refusal that the agent
/// relays therefore says nothing about a direct request.
fn has_signed_range(headers: &HeaderMap) -> bool {
    let scheme = headers
        .get(AUTHORIZATION)
        .and_then(|value| value.as_bytes().get(.."SharedKey".len()));
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"SharedKey"))
}

/// Returns whether a retry may succeed after this status.
fn is_transient(status: StatusCode) -> bool {
    // `Duration::ZERO` takes the place of the pause that the response asks for, because the length
    // of that pause does not affect the result.
    let error_class = ErrorClass::from_status(status.as_u16(), Duration::ZERO);
    error_class.is_some_and(ErrorClass::is_outage_or_rate_limit)
        || status == StatusCode::REQUEST_TIMEOUT
}
