//! Downloads a model's files from its hub, and verifies them against the hub's digests.
//!
//! The hub lists SHA-256 digests only for the large files that it stores in Git LFS. Such a file is
//! skipped if it exists with the right digest.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use darter_common::hash::DigestHasher;
use darter_common::model::{LIST_BYTES_MAX, Model, ModelListing};
use darter_common::url::redact;
use darter_tracker::Digest;
use http::Method;
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;
use url::Url;

use super::check::ExpectedChecksum;
use super::index::{self, FileCounts};
use super::request::explain;
use super::{GetContext, name, run_interruptibly};
use crate::demo::progress::DisplayMode;
use crate::hub::TOKEN;

/// The timeout for the file list.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// The buffer size for hashing a file.
const READ_BYTES: usize = 1 << 20;

/// Runs `darter get hf://ORG/MODEL[/FOLDER/]`. Files keep their paths in the repository.
pub(super) async fn run(
    mut context: GetContext<'_>,
    hub: &Url,
    model: &Model,
    display_mode: DisplayMode,
) -> ExitCode {
    let name = model.to_string();
    let folder = context
        .options
        .output
        .clone()
        .unwrap_or_else(|| PathBuf::from(name.rsplit('/').next().unwrap_or(".")));
    let timeout = context.options.timeout;
    let mut counts = FileCounts::default();
    let outcome = run_interruptibly(
        fetch_all(
            &mut context,
            hub.as_str(),
            model,
            &folder,
            display_mode,
            &mut counts,
        ),
        timeout,
    )
    .await;
    index::print_summary(&folder, outcome, &counts, display_mode)
}

async fn fetch_all(
    context: &mut GetContext<'_>,
    hub: &str,
    model: &Model,
    folder: &Path,
    display_mode: DisplayMode,
    counts: &mut FileCounts,
) -> anyhow::Result<()> {
    let mut list = fetch_listing(context, model, hub).await?;
    // `siblings` is the hub's name for the files of a repository.
    list.siblings.retain(|file| model.includes(&file.path));
    if list.siblings.is_empty() {
        bail!("the hub lists no files for {model}, or none in that folder");
    }
    for file in &list.siblings {
        // The listing's commit pins all files to one revision, even if the branch moves.
        let url = model
            .file_url(hub, list.sha.as_deref(), &file.path)
            .and_then(|url| url.to_string().parse().ok());
        let url: Url = url.with_context(|| format!("{model} has a file without a valid URL"))?;
        // The path comes from the hub, and must not lead out of the folder.
        let valid = |part| name::is_name(part).then_some(part);
        let parts: Option<PathBuf> = file.path.split('/').map(valid).collect();
        let path = folder
            .join(parts.with_context(|| format!("{} has no valid local file name", redact(&url)))?);
        let digest = file
            .lfs
            .as_ref()
            .map(|lfs| ExpectedChecksum::digest(&lfs.sha256))
            .transpose()
            .map_err(|error| anyhow!(error))?;
        if let Some(ExpectedChecksum::Digest(Digest::Sha256(wanted))) = digest
            && is_downloaded(&path, file.size, wanted).await
        {
            counts.skipped += 1;
            continue;
        }
        context.expected = digest.into_iter().collect();
        index::download_and_count(context, &url, &path, display_mode, counts).await;
    }
    Ok(())
}

/// Returns whether a file exists with the right contents.
async fn is_downloaded(path: &Path, size: Option<u64>, sha256: [u8; 32]) -> bool {
    let path = path.to_owned();
    let hash = move || {
        let mut file = File::open(path).ok()?;
        if size.is_some_and(|size| file.metadata().is_ok_and(|metadata| metadata.len() != size)) {
            return None;
        }
        let mut hasher = DigestHasher::sha256();
        let mut bytes = vec![0; READ_BYTES];
        loop {
            match file.read(&mut bytes).ok()? {
                0 => break,
                read => hasher.update(&bytes[..read]),
            }
        }
        Some(hasher.finish().as_bytes() == sha256)
    };
    tokio::task::spawn_blocking(hash)
        .await
        .ok()
        .flatten()
        .unwrap_or(false)
}

/// Requests the hub's list of the model's files.
async fn fetch_listing(
    context: &GetContext<'_>,
    model: &Model,
    hub: &str,
) -> anyhow::Result<ModelListing> {
    let url = model.listing_url(hub).context("invalid hub URL")?;
    let result = context
        .upstream
        .get(&Method::GET, &url, context.headers.clone())
        .await;
    let (head, body) = result
        .map_err(|error| anyhow!(explain(&error)))?
        .response
        .into_parts();
    let url = redact(url);
    let status = head.status;
    match status.as_u16() {
        200..300 => {}
        401 | 403 | 404 => {
            bail!("{url} answered {status}: {model} does not exist, or {TOKEN} has no access to it")
        }
        _ => bail!("{url} answered {status}"),
    }
    match timeout(LIST_TIMEOUT, Limited::new(body, LIST_BYTES_MAX).collect()).await {
        Ok(Ok(list)) => serde_json::from_slice(&list.to_bytes())
            .with_context(|| format!("{url} did not return a list of files")),
        _ => bail!("{url} broke off, took too long, or is too long"),
    }
}
