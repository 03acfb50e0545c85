//! Downloads the files of a model's revision, such as a commit, and verifies them against the hub's
//! *listing*: its list of those files with their sizes and digests.
//!
//! The hub lists SHA-256 digests only for the large files that it stores in Git LFS. Such a file is
//! skipped if the output folder already has it with the right digest.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use darter_common::model::{FilePatterns, Model};
use darter_common::url::redact;
use darter_upstream::time_until_rate_limit_reset;
use http::header::AUTHORIZATION;
use http::{Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;
use url::Url;

use super::context::{FileRequest, GetContext};
use super::folder::{self, FileSource, FolderDownload, listed_file_request, wait_for_reset};
use super::progress::ProgressReporter;
use super::request::describe_upstream_error;
use super::transfer::TransferError;
use crate::progress::DisplayMode;
use darter_hub::revision::{
    ApiResponse, HubApi, HubRepository, RESPONSE_BYTES_MAX, RateLimitWaits, RateLimited,
    RevisionFile, is_outage_or_rate_limit,
};
use darter_hub::user::{self as hub, TOKEN_VARIABLE};

/// The timeout for the body of a response of the hub's API.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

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

/// Runs `darter get hf://ORG/MODEL[/FOLDER/]`. Each file's path below the output folder is its path
/// in the repository.
pub(super) async fn run(
    context: GetContext<'_>,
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
    let work = async |download: &FolderDownload<'_>| {
        let progress = download.progress;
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
        download
            .download_all(&HubFiles(&context), revision.files(), &folder)
            .await
    };
    folder::run(&context, &folder, display_mode, work).await
}

struct HubFiles<'a>(&'a GetContext<'a>);

impl FileSource for HubFiles<'_> {
    // Each request counts against the hub's rate limit, which the command must notice at once.
    const CONCURRENT_FILES: usize = 1;
    const IS_STAGED: bool = false;

    async fn request(&self, file: &RevisionFile) -> anyhow::Result<FileRequest> {
        listed_file_request(self.0, file)
    }

    fn fatal_error(&self, _: &RevisionFile, status: StatusCode) -> Option<anyhow::Error> {
        match status.as_u16() {
            401 | 403 => Some(anyhow!(token_advice(self.0))),
            429 => Some(anyhow!(
                "the hub's rate limit has not ended. Run the same command later to resume"
            )),
            _ => None,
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
