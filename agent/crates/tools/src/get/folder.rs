//! Downloads the files that a source has listed into a folder, and verifies them against the listing.

use std::cell::RefCell;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use darter_common::hash::DigestHasher;
use darter_common::readable::error_chain;
use darter_hub::revision::{
    CONCURRENT_FILES, CONCURRENT_LARGE_FILES, RateLimitWaits, RateLimited, RevisionFile,
};
use darter_tracker::Digest;
use futures_util::future::OptionFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::check::ExpectedChecksum;
use super::context::{FileRequest, GetContext, fetch_and_describe, run_interruptibly};
use super::index::{FileCounts, print_summary};
use super::output::{OutputError, OutputPath};
use super::progress::{ProgressReporter, TransferMeter};
use super::request::AttemptError;
use super::transfer::TransferError;
use crate::progress::DisplayMode;

const HASH_BUFFER_BYTES: usize = 1 << 20;

/// What differs between the sources of a folder.
pub(super) trait FileSource {
    const CONCURRENT_FILES: usize = CONCURRENT_FILES;

    /// Whether the files go into a staged folder. That belongs to one version, so a file of the listed
    /// length is the listed one.
    const IS_STAGED: bool = true;

    /// Is called for each attempt, because a signature or a token may have expired.
    async fn request(&self, file: &RevisionFile) -> anyhow::Result<FileRequest>;

    /// Returns the error for a status after which no other file is tried.
    fn fatal_error(&self, file: &RevisionFile, status: StatusCode) -> Option<anyhow::Error>;
}

/// The state of one invocation.
pub(super) struct FolderDownload<'a> {
    context: &'a GetContext<'a>,
    pub(super) progress: &'a ProgressReporter<'a>,
    meter: &'a Arc<TransferMeter>,
    /// The output folder, as the result of each file names it.
    output: &'a Path,
    display_mode: DisplayMode,
    counts: RefCell<FileCounts>,
    began: Instant,
}

/// Runs `work` with a progress display, prints its summary, and returns the exit code.
pub(super) async fn run(
    context: &GetContext<'_>,
    output: &Path,
    display_mode: DisplayMode,
    work: impl AsyncFnOnce(&FolderDownload<'_>) -> anyhow::Result<()>,
) -> ExitCode {
    let meter = &Arc::default();
    let progress = &ProgressReporter::new(display_mode, Arc::as_ref(meter));
    let download = FolderDownload {
        context,
        progress,
        meter,
        output,
        display_mode,
        counts: RefCell::default(),
        began: Instant::now(),
    };
    let work = run_interruptibly(work(&download), context.options.timeout);
    let outcome = progress.draw_during(work).await;
    print_summary(output, outcome, &download.counts.take(), display_mode)
}

/// Returns the request for a file that needs no further credentials.
pub(super) fn listed_file_request(
    context: &GetContext<'_>,
    file: &RevisionFile,
) -> anyhow::Result<FileRequest> {
    let length = file.size.map(ExpectedChecksum::Length);
    let digest = file.digest.map(ExpectedChecksum::Digest);
    Ok(FileRequest {
        checksums: digest.or(length).into_iter().collect(),
        ..context.request_for(&file.url.to_string().parse()?)
    })
}

impl FolderDownload<'_> {
    /// Downloads `files` into `folder`. One file's failure stops the rest only if it is fatal.
    pub(super) async fn download_all<S: FileSource>(
        &self,
        source: &S,
        files: &[RevisionFile],
        folder: &Path,
    ) -> anyhow::Result<()> {
        self.begin(files);
        let large_files = &Semaphore::new(CONCURRENT_LARGE_FILES);
        let download = async |file: &RevisionFile| {
            let is_large = file.is_large();
            let _permit = OptionFuture::from(is_large.then(|| large_files.acquire())).await;
            let path = folder.join(&file.path);
            if is_downloaded(&path, file, S::IS_STAGED).await {
                self.counts.borrow_mut().skipped += 1;
                self.meter.add_done_bytes(file.size.unwrap_or(0) as usize);
                return Ok(());
            }
            let target = OutputPath::new(&path).map(|mut target| {
                target.is_staged = S::IS_STAGED;
                target
            });
            let name = match file.archive {
                Some(_) => "an archive".to_owned(),
                None => self.output.join(&file.path).display().to_string(),
            };
            self.download(source, file, target, &name).await
        };
        let files = stream::iter(files).map(Ok);
        files
            .try_for_each_concurrent(S::CONCURRENT_FILES, download)
            .await
    }

    /// Downloads one file to the output path itself, or into it if that is a folder.
    pub(super) async fn download_one(
        &self,
        source: &impl FileSource,
        file: &RevisionFile,
    ) -> anyhow::Result<()> {
        self.begin(std::slice::from_ref(file));
        let mut path = self.output.to_owned();
        if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
            path.push(&file.path);
        }
        let name = path.display().to_string();
        self.download(source, file, OutputPath::new(&path), &name)
            .await
    }

    fn begin(&self, files: &[RevisionFile]) {
        let sizes = files.iter().filter_map(|file| file.size);
        let is_resumable = false;
        self.meter
            .reset(0, sizes.fold(0, u64::saturating_add), is_resumable);
        self.counts.take();
    }

    pub(super) fn has_failed_files(&self) -> bool {
        self.counts.borrow().failed > 0
    }

    /// Downloads one file to `target`, and reports the outcome under `name`.
    async fn download(
        &self,
        source: &impl FileSource,
        file: &RevisionFile,
        target: Result<OutputPath, OutputError>,
        name: &str,
    ) -> anyhow::Result<()> {
        let result = match target {
            Ok(target) => self.fetch_with_retries(source, file, &target).await?,
            Err(error) => Err(error.into()),
        };
        let fatal_error = status_of(&result).and_then(|status| source.fatal_error(file, status));
        let mut counts = self.counts.borrow_mut();
        if let (Ok(_), Some(size)) = (&result, file.size) {
            let (bytes, _elapsed) = counts.fetched_bytes_and_time.unwrap_or_default();
            counts.fetched_bytes_and_time =
                Some((bytes.saturating_add(size), self.began.elapsed()));
        }
        let result = result
            .map(|description| format!("{name}: {description}"))
            .map_err(|error| error_chain(&error));
        // On a terminal, the progress bar takes the place of the result line of each file.
        let display_mode = match self.display_mode {
            DisplayMode::Bars => DisplayMode::Silent,
            other => other,
        };
        self.progress
            .suspend(|| counts.print_and_count(&file.url, &result, display_mode));
        fatal_error.map_or(Ok(()), Err)
    }

    /// Waits out rate limits, and signs again if a signature has expired during the download.
    async fn fetch_with_retries(
        &self,
        source: &impl FileSource,
        file: &RevisionFile,
        target: &OutputPath,
    ) -> anyhow::Result<Result<String, TransferError>> {
        let meter = &TransferMeter::of_file_in(self.meter);
        let mut waits = RateLimitWaits::default();
        loop {
            let request = source.request(file).await?;
            let resumable_bytes = meter.resumable_bytes();
            let result =
                fetch_and_describe(self.context, &request, target, self.progress, meter).await;
            let has_expired = meter.resumable_bytes() > resumable_bytes
                && matches!(status_of(&result).map(u16::from), Some(400 | 401 | 403));
            match waits.next_retry_pause(&result) {
                Some(pause) => wait_for_reset(self.progress, pause).await,
                None if has_expired => {}
                None => return Ok(result),
            }
        }
    }

    /// Makes the summary count the files of archives, and not the archives.
    pub(super) fn set_file_count(&self, count: usize) {
        let mut counts = self.counts.borrow_mut();
        counts.fetched = count.saturating_sub(counts.skipped);
    }
}

fn status_of(result: &Result<String, TransferError>) -> Option<StatusCode> {
    result.as_ref().err()?.upstream_status()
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

pub(super) async fn wait_for_reset(progress: &ProgressReporter<'_>, pause: Duration) {
    let seconds = pause.as_secs();
    progress.println(&format!(
        "the hub's rate limit is reached; continuing in {seconds} s"
    ));
    sleep(pause).await;
}

/// Returns whether `path` has the listed file already.
async fn is_downloaded(path: &Path, listed: &RevisionFile, trusts_length: bool) -> bool {
    let length = path.metadata().ok().map(|metadata| metadata.len());
    if length.is_none() || listed.size.is_some() && listed.size != length {
        return false;
    }
    let Some(Digest::Sha256(sha256)) = listed.digest else {
        return trusts_length;
    };
    let path = path.to_owned();
    let has_right_digest = move || {
        let mut file = File::open(path).ok()?;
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
