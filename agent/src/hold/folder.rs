//! Holds a revision of a model, or a single file, as a folder of plain files.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use darter_common::model::ModelFile;
use darter_tools::get::name;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Uri;

use super::context::{HoldContext, HoldError};

use super::download::{self, Download};
use super::record::HeldFile;

/// The files that are written at a time.
const CONCURRENT_FILES: usize = 3;

/// The most components in the path of a file.
const DEPTH_MAX: usize = 64;

/// Returns the file list for an entry that is a single URL.
pub(super) fn file_at(url: &Uri) -> Vec<(Uri, ModelFile)> {
    let path = url
        .to_string()
        .parse()
        .ok()
        .and_then(|url| name::from_url(&url));
    let path = path.unwrap_or_else(|| "file".to_owned());
    vec![(
        url.clone(),
        ModelFile {
            path,
            size: None,
            lfs: None,
        },
    )]
}

/// Fetches the `listed` files, and publishes them together.
pub(super) async fn fetch(
    download: &Download<'_>,
    listed: &[(Uri, ModelFile)],
) -> Result<Vec<HeldFile>, HoldError> {
    let known = download.context.on_disk(|disk| Ok(disk.digests()?)).await?;
    let mut bytes = 0_u64;
    let mut lacking = 0_u64;
    for (_, file) in listed {
        let is_known = file
            .lfs
            .as_ref()
            .is_some_and(|lfs| known.contains(&lfs.sha256));
        bytes = bytes.saturating_add(file.size.unwrap_or(0));
        lacking = lacking.saturating_add(file.size.filter(|_| !is_known).unwrap_or(0));
    }
    download.progress.total.store(bytes, Ordering::Relaxed);
    let mut paths = BTreeSet::new();
    // The paths come from the hub, so none may leave the folder or appear twice.
    let is_plain =
        |path: &str| path.split('/').all(name::is_name) && path.split('/').count() <= DEPTH_MAX;
    if let Some((_, file)) = listed
        .iter()
        .find(|(_, file)| !is_plain(&file.path) || !paths.insert(&file.path))
    {
        return Err(format!(
            "the hub lists {:?}, which cannot be a file of a folder",
            file.path
        )
        .into());
    }
    let context = download.context;
    let name = download.name.to_owned();
    context
        .on_disk(move |disk| disk.begin(&name, lacking))
        .await?;

    let files = Vec::from_iter(listed.iter().map(|(url, file)| download.file(url, file)));
    let mut files: Vec<_> = stream::iter(files)
        .buffer_unordered(CONCURRENT_FILES)
        .try_collect()
        .await?;
    files.sort_by(|one, other| one.path.cmp(&other.path));
    let name = download.name.to_owned();
    Ok(context
        .on_disk(move |disk| disk.publish(&name, &files).map(|()| files))
        .await?)
}

/// Returns whether the folder has all its files. It also lets the swarm serve any file that it no
/// longer serves.
pub(super) async fn check(
    context: &HoldContext,
    name: &str,
    files: &[HeldFile],
) -> Result<bool, HoldError> {
    for file in files {
        download::serve_from_file(context, file, false).await?;
    }
    let name = name.to_owned();
    let files = files.to_vec();
    Ok(context
        .on_disk(move |disk| Ok(disk.has_folder(&name, &files)))
        .await?)
}
