//! Adapts the files that an earlier list of `hold` entries has left on the node to the current
//! list. An *entry* is an image, a model or a file that the node must always have. It is stored in
//! the cache, or as a held folder. Its *record* on the disk describes its last complete revision.

use std::io;

use darter_config::hold::HoldEntry;

use super::context::HoldContext;
use super::ids::{content_id, entry_id};
use super::{cached, upkeep};

/// Prepares the disk for the `starting` entries, which the agent is about to begin maintaining.
/// Blocking.
pub(super) fn prepare_disk(context: &HoldContext, starting: &[HoldEntry]) {
    if let Err(error) = apply_renames(context, starting) {
        tracing::warn!(%error, "a renamed entry is fetched again");
    }
    if let Err(error) = update_volume_links(context, starting) {
        tracing::warn!(
            %error,
            "cannot update the links through which pods mount held folders; they may still follow \
             the previous `hold` list"
        );
    }
}

/// Updates the *volume links*, the symlinks through which the pods of each Kubernetes namespace
/// mount the held folders.
///
/// A folder that is not what its entry names is hidden from new pods before any volume link is
/// created. A pod in a namespace that was just added to the entry may already be waiting to mount
/// its volume, and would otherwise get the old content.
fn update_volume_links(context: &HoldContext, starting: &[HoldEntry]) -> io::Result<()> {
    let current_list = context.status.entries();
    // This removes the links that no entry of the current list needs.
    context.disk.retain_volumes(&current_list)?;
    for entry in starting {
        // An entry that was taken off the list earlier may still be marked as removed on the disk.
        // This call deletes that mark. It also writes to the disk the settings that decide when the
        // entry's old revisions are deleted.
        context.disk.mark_entry_held(entry)?;
        let record = context.disk.read_record(&entry.name);
        let is_what_entry_names = record.is_some_and(|record| {
            record.entry_id == entry_id(entry)
                && context.disk.has_complete_folder(&entry.name, &record.files)
        });
        if !is_what_entry_names {
            context.disk.unlink_current_revision(&entry.name)?;
        }
    }
    starting
        .iter()
        .try_for_each(|entry| context.disk.link_volumes(entry))
}

/// Moves the files of each entry that is no longer listed to a new entry with the same content, so
/// that a rename downloads nothing.
fn apply_renames(context: &HoldContext, starting: &[HoldEntry]) -> io::Result<()> {
    let disk = &context.disk;
    let listed = context.status.entries();
    let names_on_disk = disk.entry_names()?;
    let mut new_entries: Vec<_> = starting
        .iter()
        .filter(|entry| !names_on_disk.contains(&entry.name))
        .collect();
    for old_name in names_on_disk
        .iter()
        .filter(|name| listed.iter().all(|entry| entry.name != **name))
    {
        let old_content_id = disk.read_record(old_name).map(|record| record.content_id);
        if let Some(index) = new_entries
            .iter()
            .position(|entry| Some(content_id(entry)) == old_content_id)
        {
            disk.rename_entry(old_name, &new_entries.remove(index).name)?;
        }
    }
    Ok(())
}

/// Removes the entries that are on the disk, but not in the current list.
pub(super) async fn remove_unlisted(context: &HoldContext) {
    let names = context.run_disk_work(|disk| Ok(disk.entry_names()?));
    for name in names.await.unwrap_or_default() {
        if context
            .status
            .entries()
            .iter()
            .all(|entry| entry.name != name)
        {
            remove(context, &name).await;
        }
    }
}

/// Removes an entry, and returns whether that has succeeded. The entry's files stay on the disk as
/// long as a pod or a client may be using them.
pub(super) async fn remove(context: &HoldContext, name: &str) -> bool {
    let owned_name = name.to_owned();
    let removed = context.run_disk_work(move |disk| {
        let record = disk.read_record(&owned_name);
        Ok(disk.mark_removed(&owned_name).map(|()| record)?)
    });
    match removed.await {
        Ok(record) => {
            // This unpins the entry's tasks in the cache, and evicts those that have no other pin.
            cached::unpin_and_evict(
                context,
                name,
                record.as_ref().map_or(&[], |record| &record.pinned_tasks),
            )
            .await;
            upkeep::sweep_old_revisions(context).await;
            if record.is_some() {
                // `sweep_old_revisions` deletes only from held folders. `cache.sweep` evicts the
                // blobs that have been unused for longer than the cache allows, and further ones if
                // the cache exceeds its limits.
                let cache = &context.reconciler.store;
                cache.sweep().await;
                tracing::info!(entry = name, "an entry was removed");
            }
            true
        }
        Err(error) => {
            tracing::warn!(entry = name, %error, "an entry cannot be removed");
            false
        }
    }
}
