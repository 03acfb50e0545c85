//! Downloads the files of a model's revision, such as a commit, and verifies them against the hub's
//! *listing*: its list of those files with their sizes and digests.
//!
//! The hub lists SHA-256 digests only for the large files that it stores in Git LFS. Such a file is
//! skipped if the output folder already has it with the right digest.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use darter_common::hash::DigestHasher;
use darter_common::model::{FilePatterns, Model};
use darter_common::readable::error_chain;
use darter_common::url::redact;
use darter_tracker::Digest;
use darter_upstream::time_until_rate_limit_reset;
use http::header::AUTHORIZATION;
use http::{Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::{sleep, timeout};
use url::Url;

use super::check::ExpectedChecksum;
use super::index::{FileCounts, print_summary};
use super::output::OutputPath;
use super::progress::{MultiFileProgress, ProgressReporter, TransferMeter};
use super::request::{AttemptError, describe_upstream_error};
use super::transfer::TransferError;
use super::{GetContext, fetch_and_describe, run_interruptibly};
use crate::progress::DisplayMode;
use darter_hub::revision::{
    ApiResponse, HubApi, HubRepository, RESPONSE_BYTES_MAX, RateLimitWaits, RateLimited, Revision,
    RevisionFile, is_outage_or_rate_limit,
};
use darter_hub::user::{self as hub, TOKEN_VARIABLE};

/// The timeout for the body of a response of the hub's API.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

const HASH_BUFFER_BYTES: usize = 1 << 20;

/// Sends the command's requests to the hub's API.
struct ApiClient<'a> {
    context: &'a GetContext<'a>,
    model: &'a Model,
    progress: &'a ProgressReporter<'a>,
}

/// A failed request to the hub's API.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct ApiError {
    message: String,
    /// Whether the failure counts as an outage of the hub. It does if the hub was down, if it has
    /// limited the rate of requests, or if its response could not be read to the end. After any
    /// other failure of a listing's first page, the hub may lack paged listings, so `HubRepository`
    /// looks for the files in the hub's description of the revision.
    is_outage_or_rate_limit: bool,
    /// Set if the response is a 429 that says when its rate limit ends.
    time_until_reset: Option<Duration>,
}

/// The download of a revision's files into a folder.
struct FolderDownload<'a> {
    folder: &'a Path,
    display_mode: DisplayMode,
    progress: &'a ProgressReporter<'a>,
    counts: &'a mut FileCounts,
    began: Instant,
}

/// Runs `darter get hf://ORG/MODEL[/FOLDER/]`. Each file's path below the output folder is its path
/// in the repository.
pub(super) async fn run(
    mut context: GetContext<'_>,
    hub_url: &Url,
    model: &Model,
    patterns: &FilePatterns,
    display_mode: DisplayMode,
) -> ExitCode {
    let name = model.to_string();
    let default_folder = || PathBuf::from(name.rsplit('/').next().unwrap_or("."));
    let folder = context
        .options
        .output
        .clone()
        .unwrap_or_else(default_folder);
    let timeout = context.options.timeout;
    let meter = TransferMeter::default();
    let progress = &ProgressReporter::new(display_mode, &meter);
    let mut counts = FileCounts::default();
    let work = async {
        let repository = HubRepository {
            api: &ApiClient {
                context: &context,
                model,
                progress,
            },
            hub: hub_url.as_str(),
            model,
        };
        let revision = repository
            .list_revision(repository.resolve_commit().await?, patterns)
            .await?;
        // The advice says that the patterns select no weights, or that the revision has its weights
        // in several file formats.
        if let Some(advice) = repository.weight_format_advice(&revision) {
            progress.println(&format!("{model}: {advice}. See --include and --exclude."));
        }
        let mut folder_download = FolderDownload {
            folder: &folder,
            display_mode,
            progress,
            counts: &mut counts,
            began: Instant::now(),
        };
        folder_download.download_all(&mut context, &revision).await
    };
    let outcome = progress.draw_during(run_interruptibly(work, timeout)).await;
    print_summary(&folder, outcome, &counts, display_mode)
}

impl FolderDownload<'_> {
    /// Downloads the files one after the other. One file's failure does not stop the rest, unless
    /// it is a refusal or a rate limit, which the rest would meet too.
    async fn download_all(
        &mut self,
        context: &mut GetContext<'_>,
        revision: &Revision,
    ) -> anyhow::Result<()> {
        let mut overall_progress = MultiFileProgress {
            earlier_files_bytes: 0,
            total_bytes: revision.total_known_bytes(),
        };
        for file in revision.files() {
            self.progress.meter().begin_next_file(overall_progress);
            self.download_unless_present(context, file).await?;
            overall_progress.earlier_files_bytes = overall_progress
                .earlier_files_bytes
                .saturating_add(file.size.unwrap_or(0));
        }
        Ok(())
    }

    /// Downloads one file unless it is already there, and counts the outcome. Returns an error only
    /// if the remaining files should not be tried.
    async fn download_unless_present(
        &mut self,
        context: &mut GetContext<'_>,
        file: &RevisionFile,
    ) -> anyhow::Result<()> {
        let path = self.folder.join(&file.path);
        if let Some(Digest::Sha256(sha256)) = file.digest
            && is_downloaded(&path, file.size, sha256).await
        {
            self.counts.skipped += 1;
            return Ok(());
        }
        let url: Url = file.url.to_string().parse()?;
        let length = file.size.map(ExpectedChecksum::Length);
        let digest = file.digest.map(ExpectedChecksum::Digest);
        context.expected_checksums = digest.or(length).into_iter().collect();
        let result = self.fetch_with_rate_limit_waits(context, &url, &path).await;
        let is_refused = result.as_ref().is_err_and(is_refusal);
        let is_rate_limited = result
            .as_ref()
            .is_err_and(|error| error.upstream_status() == Some(StatusCode::TOO_MANY_REQUESTS));
        let result = result.map_err(|error| error_chain(&error));
        if let (Ok(_), Some(size)) = (&result, file.size) {
            let (bytes, _elapsed) = self.counts.fetched_bytes_and_time.unwrap_or_default();
            self.counts.fetched_bytes_and_time =
                Some((bytes.saturating_add(size), self.began.elapsed()));
        }
        // On a terminal, the progress bar takes the place of the result line of each file.
        let display_mode = match self.display_mode {
            DisplayMode::Bars => DisplayMode::Silent,
            other => other,
        };
        self.progress
            .suspend(|| self.counts.print_and_count(&url, &result, display_mode));
        if is_refused {
            bail!(token_advice(context));
        }
        if is_rate_limited {
            bail!("the hub's rate limit has not ended. Run the same command later to resume");
        }
        Ok(())
    }

    /// Downloads one file, and returns the line that describes the result. After a 429 that says
    /// when its rate limit ends, it waits and retries, at most `rate_limit::WAITS_MAX` times.
    async fn fetch_with_rate_limit_waits(
        &self,
        context: &mut GetContext<'_>,
        url: &Url,
        path: &Path,
    ) -> Result<String, TransferError> {
        let target = OutputPath::new(path)?;
        let mut waits = RateLimitWaits::default();
        loop {
            let result = fetch_and_describe(context, url, &target, self.progress).await;
            match waits.next_retry_pause(&result) {
                Some(pause) => wait_for_reset(self.progress, pause).await,
                None => return result,
            }
        }
    }
}

impl HubApi for ApiClient<'_> {
    type Error = anyhow::Error;

    async fn get(&self, url: &Uri) -> anyhow::Result<ApiResponse> {
        let mut waits = RateLimitWaits::default();
        loop {
            let result = self.get_once(url).await;
            match waits.next_retry_pause(&result) {
                Some(pause) => wait_for_reset(self.progress, pause).await,
                None => return Ok(result?),
            }
        }
    }

    fn is_outage_or_rate_limit(error: &anyhow::Error) -> bool {
        error
            .downcast_ref::<ApiError>()
            .is_some_and(|error| error.is_outage_or_rate_limit)
    }
}

impl ApiClient<'_> {
    async fn get_once(&self, url: &Uri) -> Result<ApiResponse, ApiError> {
        let outage_error = |message| ApiError {
            message,
            is_outage_or_rate_limit: true,
            time_until_reset: None,
        };
        let headers = self.context.headers.clone();
        let sent = self
            .context
            .upstream
            .request_with_retries(&Method::GET, url, headers)
            .await;
        let response = sent
            .map_err(|error| outage_error(describe_upstream_error(&error)))?
            .response;
        if !response.status().is_success() {
            return Err(ApiError {
                message: self.error_message(
                    response.status(),
                    hub::error_explanation(response.headers()),
                ),
                is_outage_or_rate_limit: is_outage_or_rate_limit(response.status()),
                time_until_reset: time_until_rate_limit_reset(&response),
            });
        }
        let (head, body) = response.into_parts();
        match timeout(
            RESPONSE_TIMEOUT,
            Limited::new(body, RESPONSE_BYTES_MAX).collect(),
        )
        .await
        {
            Ok(Ok(body)) => Ok(ApiResponse {
                headers: head.headers,
                body: body.to_bytes(),
            }),
            _ => Err(outage_error(format!(
                "{} broke off, took too long, or is too long",
                redact(url)
            ))),
        }
    }

    /// Describes an error response. The hub sends the same response for a missing and for a private
    /// model.
    fn error_message(&self, status: StatusCode, explanation: Option<String>) -> String {
        let model = self.model;
        let explanation = explanation
            .map(|text| format!(": {text}"))
            .unwrap_or_default();
        let answer = format!("the hub answered {status}{explanation}");
        match status.as_u16() {
            401 | 403 | 404 => format!(
                "{model} does not exist, has no revision {}, or is private: {answer}\n{}",
                model.revision(),
                token_advice(self.context)
            ),
            _ => format!("{model}: {answer}"),
        }
    }
}

impl RateLimited for ApiError {
    fn time_until_reset(&self) -> Option<Duration> {
        self.time_until_reset
    }
}

impl RateLimited for TransferError {
    fn time_until_reset(&self) -> Option<Duration> {
        match self {
            Self::Upstream {
                cause: AttemptError::Status { reset, .. },
                ..
            } => *reset,
            _ => None,
        }
    }
}

async fn wait_for_reset(progress: &ProgressReporter<'_>, pause: Duration) {
    let seconds = pause.as_secs();
    progress.println(&format!(
        "the hub's rate limit is reached; continuing in {seconds} s"
    ));
    sleep(pause).await;
}

/// Returns whether the hub has refused the user's token, or asks for one.
pub(super) fn is_refusal(error: &TransferError) -> bool {
    matches!(
        error.upstream_status(),
        Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
    )
}

/// Tells the user how to get access.
pub(super) fn token_advice(context: &GetContext<'_>) -> String {
    let state = if context.headers.contains_key(AUTHORIZATION) {
        "Your token may have no access."
    } else {
        "No token was sent."
    };
    format!(
        "{state} Set {TOKEN_VARIABLE}, or run `hf auth login`. A gated model also needs an approval on its page."
    )
}

/// Returns whether a file exists with the right contents.
async fn is_downloaded(path: &Path, size: Option<u64>, sha256: [u8; 32]) -> bool {
    let path = path.to_owned();
    let has_right_digest = move || {
        let mut file = File::open(path).ok()?;
        if size.is_some_and(|size| file.metadata().is_ok_and(|metadata| metadata.len() != size)) {
            return None;
        }
        let mut hasher = DigestHasher::sha256();
        let mut buffer = vec![0; HASH_BUFFER_BYTES];
        loop {
            match file.read(&mut buffer).ok()? {
                0 => break,
                read_bytes => hasher.update(&buffer[..read_bytes]),
            }
        }
        Some(hasher.finish().as_bytes() == sha256)
    };
    tokio::task::spawn_blocking(has_right_digest)
        .await
        .ok()
        .flatten()
        .unwrap_or(false)
}
