//! The periodic work on all held folders of a node: deleting old revisions, and scrubbing.
//!
//! An *entry* is an item of the configuration's `hold` list. The folders share one stored copy of
//! each file, and a file's *key* is the name of that copy. To *sweep* is to delete the old
//! revisions that are *due*, which depends on their age and on whether they may be in use (see
//! `disk::retention`). To *scrub* is to read the files again and compare each with the hash that is
//! saved beside it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use darter_common::rate::BandwidthLimit;
use darter_exchange::pull::repair::SCRUB_BYTES_PER_SECOND;
use tokio::time::sleep;

use super::context::HoldContext;
use crate::error::DiskError;
use crate::sink::PlacedFile;

/// How often the agent looks for old revisions that are due, such as those that no pod mounts any
/// more.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// The bytes that the scrub reads at a time.
const READ_BYTES: u64 = 1 << 20;

/// Deletes the old revisions that are due, and updates the held folders' disk usage in the node's
/// status.
pub(super) async fn sweep_old_revisions(context: &HoldContext) {
    let usage = match context.run_disk_work(|disk| Ok(disk.sweep()?)).await {
        Ok(usage) => usage,
        Err(error) => return tracing::warn!(%error, "old revisions cannot be deleted"),
    };
    let earlier_usage = context.status.replace_folder_space(usage.clone());
    if usage.bytes < earlier_usage.bytes {
        // The cache has a sweep of its own, in which it forgets the blobs that it served from the
        // deleted files.
        context.reconciler.store.sweep().await;
    }
    // `mounted` names the entries with an old revision that a pod has mounted, and `unknown` those
    // with an old revision of which the agent cannot tell whether it is in use. The disk usage is
    // logged only when either set has changed.
    if (&usage.mounted, &usage.unknown) != (&earlier_usage.mounted, &earlier_usage.unknown) {
        tracing::info!("{usage}");
    }
}

/// Sweeps at intervals. Never returns.
pub(super) async fn keep_sweeping(context: &HoldContext) {
    loop {
        sweep_old_revisions(context).await;
        sleep(SWEEP_INTERVAL).await;
    }
}

/// Rereads all files of the folders after each pause of `interval`, or never if that is `None`.
/// Pods read the files directly, so the agent would otherwise not notice damage. A damaged file is
/// fetched again when the agent next checks the `hold` entry that has the file. Never returns.
pub(super) async fn keep_scrubbing(context: &HoldContext, interval: Option<Duration>) {
    let Some(interval) = interval else {
        return std::future::pending().await;
    };
    // The rate equals that of the cache's own scrub, but the two limits are independent.
    let limit =
        BandwidthLimit::with_adjustable_rate(Arc::new(AtomicU64::new(SCRUB_BYTES_PER_SECOND)));
    loop {
        sleep(interval).await;
        if let Err(error) = scrub(context, &limit).await {
            tracing::warn!(%error, "the folders cannot be scrubbed");
        }
    }
}

async fn scrub(context: &HoldContext, limit: &BandwidthLimit) -> Result<(), DiskError> {
    let files_by_key = context.run_disk_work(|disk| {
        let mut files_by_key = BTreeMap::<String, Vec<PlacedFile>>::new();
        // An entry's *record* lists what has been fetched for it. Some entries have no folder, and
        // their files stay in the cache. The cache scrubs those files itself, so they are left out
        // here.
        for record in disk
            .entry_names()?
            .iter()
            .filter_map(|name| disk.read_record(name))
        {
            for file in record.files_and_documents_outside_cache() {
                files_by_key
                    .entry(file.key.clone())
                    .or_default()
                    .push(file.clone());
            }
        }
        Ok(files_by_key)
    });
    for (key, files) in files_by_key.await? {
        if hash_matches(context, &key, limit).await.unwrap_or(false) {
            continue;
        }
        let pulls = context.reconciler.pulls.clone();
        let discard = context.run_disk_work(move |disk| {
            // The file may have been deleted or written anew while it was read. So it is discarded
            // only if the file and its saved hash still exist, and a second check shows that they
            // do not match.
            if !disk.is_marked_complete(&key) || disk.rehash_matches(&key) {
                return Ok(());
            }
            for file in &files {
                tracing::warn!(
                    file = file.path,
                    "a file of a folder is damaged, and is fetched again"
                );
                if let Some(task) = file.task {
                    pulls.stop_serving_from_file(task, file.length);
                }
            }
            Ok(disk.discard_damaged(&key)?)
        });
        // One file that cannot be discarded must not keep the others from being scrubbed.
        if let Err(error) = discard.await {
            tracing::warn!(%error, "a damaged file of a folder cannot be discarded");
        }
    }
    Ok(())
}

/// Reads a file within the rate `limit`, and returns whether it has the hash that it was written
/// with.
async fn hash_matches(
    context: &HoldContext,
    key: &str,
    limit: &BandwidthLimit,
) -> Result<bool, DiskError> {
    let path = context.disk.stored_file_path(key);
    let mut file = context
        .run_disk_work(move |_| Ok(File::open(path)?))
        .await?;
    let mut hasher = blake3::Hasher::new();
    loop {
        limit.wait_for_capacity().await;
        let read_chunk = context.run_disk_work(move |_| {
            let read_bytes = io::copy(&mut (&file).take(READ_BYTES), &mut hasher)?;
            Ok((file, hasher, read_bytes))
        });
        let read_bytes;
        (file, hasher, read_bytes) = read_chunk.await?;
        limit.record_bytes(read_bytes);
        if read_bytes < READ_BYTES {
            let key = key.to_owned();
            return context
                .run_disk_work(move |disk| Ok(disk.has_hash(&key, &hasher.finalize())))
                .await;
        }
    }
}
