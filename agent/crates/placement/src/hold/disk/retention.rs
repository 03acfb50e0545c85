//! Deletes the *old revisions*: those that a newer one has replaced, and those of removed entries.
//!
//! An *entry* is one item of the configuration's list `hold`, and a *revision* is one version of
//! its folder. A *sweep* is one pass over all old revisions, which deletes those that are due. The
//! module `disk` lists the contents of an entry's directory, such as `retired/` and `removed`.
//!
//! Each file is stored once, in `stored_files_directory`, and revisions consist of hard links to
//! those files. So several revisions can share a file, which stays while anything links to it.
//!
//! A revision stays while a pod has it mounted. If the agent cannot know whether a pod has, the
//! revision stays until the node has rebooted, which ends all mounts, or until the entry's
//! `keep_old` has passed.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use darter_common::lock::lock;
use darter_common::readable::{ByteSize, abbreviated_list};
use darter_config::hold::HoldEntry;
use serde::{Deserialize, Serialize};

use super::{
    FolderDisk, PRIVATE_DIRECTORY_MODE, ignore_not_found, list_directory, make_directory,
    remove_tree,
};
use crate::hold::mounts::{MountCoverage, Mounts};

/// A random ID that the kernel chooses at each boot.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// How long an unused old revision stays by default. If a model's branch returns to that revision's
/// commit in this time, nothing is downloaded again.
const GRACE_PERIOD: Duration = Duration::from_secs(120);

/// An entry's settings for its old revisions. They are saved in its file `retention`, because they
/// still apply after the entry has been removed from the configuration.
#[derive(Default, Serialize, Deserialize)]
struct Retention {
    /// Whether pods mount the folder through persistent volume claims, and not as a `hostPath`
    /// volume.
    has_claims: bool,
    /// How long an old revision stays if it is not seen mounted. With `None`, an unused one stays
    /// for `GRACE_PERIOD`, and one of unknown use until the node reboots. `is_due` has the
    /// exceptions, such as a reboot before this time has passed.
    keep_old: Option<Duration>,
}

/// What the agent knows about the use of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Usage {
    Mounted,
    Unused,
    Unknown,
}

/// The circumstances that decide whether an old revision is deleted.
#[derive(Clone, Copy, Debug, Default)]
struct OldRevision {
    /// The time since a sweep first saw the revision as old.
    age: Duration,
    /// Whether this sweep is the first to see it as old.
    is_first_sweep: bool,
    /// Whether its entry's last fetch made a folder, but the entry has no current revision now.
    /// That happens when the operator has configured other content for the entry, and when one of
    /// its files was found damaged. It also happens when the entry is renamed, because its
    /// revisions then move to the new name as old ones. The entry's next revision may reuse the
    /// files of this old revision. For a removed entry, this field has no effect.
    awaits_next_revision: bool,
    /// Whether the node has rebooted since a sweep first saw the revision as old.
    has_rebooted: bool,
    /// Whether its entry has been removed, or no longer selects this node.
    is_removed: bool,
}

/// The disk space that this node's folders take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FolderSpace {
    /// The bytes of all files.
    pub bytes: u64,
    /// The bytes that only old revisions have.
    pub old_bytes: u64,
    /// The names of the entries that have an old revision which is mounted.
    pub mounted: BTreeSet<String>,
    /// The names of the entries that have an old revision whose use the agent cannot see.
    pub unknown: BTreeSet<String>,
}

impl Retention {
    /// Returns what is known about the use of an old revision. `mounts.coverage` says which mounts
    /// the agent is sure to see. With `Claims`, it reads the host's mount table, which has all
    /// mounts of persistent volume claims. With `Containers`, it reads the tables of all the host's
    /// processes instead, which have the mounts of all running containers. Only with `Claims` can a
    /// revision count as unused while its entry is still held.
    fn usage(&self, revision_id: &str, is_removed: bool, mounts: &Mounts) -> Usage {
        match mounts.coverage {
            _ if mounts.revisions.contains(revision_id) => Usage::Mounted,
            MountCoverage::Claims if self.has_claims => Usage::Unused,
            // A program outside any container reads a folder without a mount. A replaced revision
            // may therefore be in use although nothing mounts it. The unmounted revisions of a
            // removed entry count as unused nonetheless, unless the operator has set `keep_old`.
            MountCoverage::Containers if is_removed && self.keep_old.is_none() => Usage::Unused,
            _ => Usage::Unknown,
        }
    }

    /// Decides whether to delete an old revision. With `needs_space`, an unused one is deleted
    /// whatever its age.
    fn is_due(&self, revision: OldRevision, usage: Usage, needs_space: bool) -> bool {
        let is_older_than = |limit| revision.age >= limit;
        match usage {
            Usage::Mounted => false,
            _ if revision.has_rebooted => true,
            // The kubelet may have resolved the symlink to the entry's current revision just before
            // that link moved to the new revision. The kubelet would then be about to mount this
            // old one.
            Usage::Unused if revision.is_first_sweep && self.has_claims => false,
            Usage::Unused if revision.is_removed || needs_space => true,
            Usage::Unused if revision.awaits_next_revision => false,
            Usage::Unused => is_older_than(self.keep_old.unwrap_or(GRACE_PERIOD)),
            Usage::Unknown => self.keep_old.is_some_and(is_older_than),
        }
    }
}

impl FolderSpace {
    /// Returns the response of `/api/v1/folders`. The response has a `summary` if the folders take
    /// any space.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = serde_json::json!(self);
        if self.bytes > 0 {
            json["summary"] = self.to_string().into();
        }
        json
    }

    /// Says how much disk space the old revisions take, and why they stay. Returns `None` if they
    /// take nothing.
    pub fn describe_old(&self) -> Option<String> {
        if self.old_bytes == 0 {
            return None;
        }
        let mut text = format!("Old revisions take {}.", ByteSize(self.old_bytes));
        if !self.mounted.is_empty() {
            let names = abbreviated_list(&self.mounted);
            text += &format!(" The mounted ones of {names} stay while they are mounted.");
        }
        if !self.unknown.is_empty() {
            let names = abbreviated_list(&self.unknown);
            text += &format!(
                " The agent cannot see whether the unmounted ones of {names} are in use. They stay \
                 until the node reboots, or until keep_old has passed if that is set."
            );
        }
        Some(text)
    }
}

impl fmt::Display for FolderSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "The folders of hold take {} on this node.",
            ByteSize(self.bytes)
        )?;
        match self.describe_old() {
            Some(old) => write!(f, " {old}"),
            None => Ok(()),
        }
    }
}

impl FolderDisk {
    /// Marks an entry as one that this node holds, by deleting its file `removed`. Also saves the
    /// entry's settings for old revisions in its file `retention`.
    pub(in crate::hold) fn mark_entry_held(&self, entry: &HoldEntry) -> io::Result<()> {
        let _revisions = lock(&self.revisions_lock);
        let directory = self.entry_directory(&entry.name);
        ignore_not_found(fs::remove_file(directory.join("removed")))?;
        let retention = serde_json::to_vec(&Retention {
            // `namespaces` are the Kubernetes namespaces whose claims may mount the folder.
            has_claims: !entry.namespaces.is_empty(),
            keep_old: entry.keep_old,
        })?;
        let path = directory.join("retention");
        if !entry.wants_held_folder || fs::read(&path).is_ok_and(|saved| saved == retention) {
            return Ok(());
        }
        // An entry has no directory before its first fetch. The settings are then saved when this
        // function is called again, once the directory exists.
        ignore_not_found(fs::write(path, retention))
    }

    /// Marks an entry as removed, so that no new pod gets it and all its revisions are old.
    pub(in crate::hold) fn mark_removed(&self, name: &str) -> io::Result<()> {
        self.unlink_current_revision(name)?;
        // The *staged* files are those of a revision that is still being fetched.
        self.discard_staged_files(name)?;
        ignore_not_found(fs::write(self.entry_directory(name).join("removed"), ""))
    }

    /// Deletes the old revisions that are due, and returns the space that the folders take then.
    pub(in crate::hold) fn sweep(&self) -> io::Result<FolderSpace> {
        // Space is needed once the disk's free space has fallen to the setting `cache.min_free`.
        let needs_space = self.bytes_above_min_free().is_ok_and(|bytes| bytes == 0);
        let mut space = self.delete_due_revisions(needs_space)?;
        let files = list_directory(&self.stored_files_directory())?.into_iter();
        // The hash of each complete file lies beside it, with the extension `.blake3`. The hashes
        // are not counted.
        let files = files.filter(|path| path.extension().is_none());
        space.bytes = files
            .filter_map(|path| Some(path.metadata().ok()?.len()))
            .sum();
        space.old_bytes = self.old_bytes()?;
        Ok(space)
    }

    /// Deletes old revisions because disk space is needed. The unused ones are then due whatever
    /// their age.
    pub(super) fn delete_unused_revisions(&self) -> io::Result<()> {
        let needs_space = true;
        self.delete_due_revisions(needs_space).map(drop)
    }

    /// Deletes the old revisions that are due. The result's `mounted` and `unknown` say why others
    /// stay. Its sizes are left at zero.
    fn delete_due_revisions(&self, needs_space: bool) -> io::Result<FolderSpace> {
        let _revisions = lock(&self.revisions_lock);
        let mounts = LazyCell::new(|| self.mount_table.read());
        let mut staying = FolderSpace::default();
        for name in self.entry_names()? {
            if let Err(error) = self.sweep_entry(&name, needs_space, &mounts, &mut staying) {
                tracing::warn!(entry = name, %error, "old revisions cannot be deleted");
            }
        }
        self.remove_unreferenced_files()?;
        Ok(staying)
    }

    /// Deletes one entry's old revisions that are due, and records in `staying` why others stay.
    fn sweep_entry(
        &self,
        name: &str,
        needs_space: bool,
        mounts: &LazyCell<Mounts, impl FnOnce() -> Mounts>,
        staying: &mut FolderSpace,
    ) -> io::Result<()> {
        let directory = self.entry_directory(name);
        let saved = fs::read(directory.join("retention")).unwrap_or_default();
        let retention: Retention = serde_json::from_slice(&saved).unwrap_or_default();
        let is_removed = directory.join("removed").exists();
        let trash = directory.join("trash");
        remove_tree(&trash)?;
        for path in self.old_revisions(name)? {
            let revision_id = path.file_name().unwrap_or_default().to_string_lossy();
            let marker = directory.join("retired").join(&*revision_id);
            let usage = retention.usage(&revision_id, is_removed, mounts);
            let revision = OldRevision {
                is_removed,
                awaits_next_revision: self.awaits_next_revision(name),
                ..read_or_create_marker(&marker)
            };
            if retention.is_due(revision, usage, needs_space) {
                // The revision is renamed first, so that a crash leaves no half-deleted revision
                // under its name.
                remove_tree(&self.old_records_directory(name).join(&*revision_id))?;
                fs::rename(&path, &trash)?;
                remove_tree(&trash)?;
                ignore_not_found(fs::remove_file(&marker))?;
            } else if usage == Usage::Mounted {
                staying.mounted.insert(name.to_owned());
            } else if usage == Usage::Unknown {
                staying.unknown.insert(name.to_owned());
            }
        }
        if is_removed && list_directory(&directory.join("revisions"))?.is_empty() {
            remove_tree(&directory)?;
        }
        Ok(())
    }

    /// Returns whether an entry's last fetch made a folder, and the entry has no current revision
    /// now.
    fn awaits_next_revision(&self, name: &str) -> bool {
        // The entry's record lists what its last fetch has got. Only the files of a folder are
        // stored outside the cache.
        self.current_directory(name).is_none()
            && self
                .read_record(name)
                .is_some_and(|record| record.files_and_documents_outside_cache().next().is_some())
    }

    /// Returns the directory of an entry's current revision.
    fn current_directory(&self, name: &str) -> Option<PathBuf> {
        Some(self.root.join(self.current_revision_path(name).ok()??))
    }

    fn old_revisions(&self, name: &str) -> io::Result<Vec<PathBuf>> {
        let current = match self.current_revision_path(name) {
            Ok(current) => current.map(|revision| self.root.join(revision)),
            Err(super::DiskError::Io(error)) => return Err(error),
            // The entry's symlink to its current revision is missing, and something that the agent
            // did not create is in its place. So none of the revisions is current.
            Err(_) => None,
        };
        let mut revisions = list_directory(&self.entry_directory(name).join("revisions"))?;
        revisions.retain(|revision| Some(revision) != current.as_ref());
        Ok(revisions)
    }

    /// Returns the bytes of the files that are in an old revision but in no current revision.
    fn old_bytes(&self) -> io::Result<u64> {
        let names = self.entry_names()?;
        let mut old_lengths_by_inode = BTreeMap::new();
        for name in &names {
            for revision in self.old_revisions(name)? {
                old_lengths_by_inode.extend(lengths_by_inode(&revision)?);
            }
        }
        if old_lengths_by_inode.is_empty() {
            return Ok(0);
        }
        for current in names.iter().filter_map(|name| self.current_directory(name)) {
            for (inode, _) in lengths_by_inode(&current)? {
                old_lengths_by_inode.remove(&inode);
            }
        }
        Ok(old_lengths_by_inode.values().sum())
    }
}

/// Returns an `OldRevision` with the fields that depend on when the revision was replaced. `marker`
/// is the revision's file in the entry's directory `retired`. The revision counts as replaced at
/// that file's modification time, and the file contains the boot ID of that time. The file is
/// written here if it is missing, as it is in the first sweep that sees the revision as old.
fn read_or_create_marker(marker: &Path) -> OldRevision {
    let boot_id = fs::read(BOOT_ID_FILE).unwrap_or_default();
    let mut is_first_sweep = false;
    // A full disk or a power loss may have left the marker empty.
    let is_marked = fs::read(marker).is_ok_and(|marked| marked.len() == boot_id.len());
    if !is_marked && let Some(retired_directory) = marker.parent() {
        // On a full disk the write fails in every sweep. A sweep whose write fails does not count
        // as the first. Otherwise every sweep would, and the revision would never be deleted.
        let written = make_directory(retired_directory, PRIVATE_DIRECTORY_MODE)
            .and_then(|()| fs::write(marker, &boot_id));
        is_first_sweep = written.is_ok();
    }
    let marked_boot_id = fs::read(marker).unwrap_or_default();
    let replaced_at = marker.metadata().and_then(|metadata| metadata.modified());
    OldRevision {
        age: replaced_at
            .ok()
            .and_then(|at| at.elapsed().ok())
            .unwrap_or_default(),
        has_rebooted: !boot_id.is_empty()
            && marked_boot_id.len() == boot_id.len()
            && marked_boot_id != boot_id,
        is_first_sweep,
        ..OldRevision::default()
    }
}

/// Returns the inode and the length of each file below a directory.
fn lengths_by_inode(directory: &Path) -> io::Result<Vec<(u64, u64)>> {
    let mut files = Vec::new();
    for path in list_directory(directory)? {
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => files.extend(lengths_by_inode(&path)?),
            Ok(metadata) => files.push((metadata.ino(), metadata.len())),
            // The revision has just been deleted.
            Err(_) => {}
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_counts_as_unused_only_if_its_users_would_be_visible() {
        use MountCoverage::{Claims, Containers, Nothing};
        use Usage::{Mounted, Unknown, Unused};
        for (id, coverage, has_claims, is_removed, expected) in [
            ("mounted", Nothing, false, true, Mounted),
            ("mounted", Claims, true, false, Mounted),
            ("other", Claims, true, false, Unused),
            ("other", Claims, false, true, Unknown),
            ("other", Containers, false, true, Unused),
            ("other", Containers, false, false, Unknown),
            ("other", Nothing, true, true, Unknown),
        ] {
            let mounts = Mounts {
                revisions: ["mounted".to_owned()].into(),
                coverage,
            };
            let retention = Retention {
                has_claims,
                keep_old: None,
            };
            let usage = retention.usage(id, is_removed, &mounts);
            assert_eq!(
                usage, expected,
                "{id} {coverage:?} {has_claims} {is_removed}"
            );
        }
    }

    #[test]
    fn keep_old_protects_a_removed_entry_that_may_be_read_without_a_mount() {
        let mounts = Mounts {
            revisions: BTreeSet::new(),
            coverage: MountCoverage::Containers,
        };
        let retention = Retention {
            has_claims: false,
            keep_old: Some(GRACE_PERIOD),
        };
        let is_removed = true;
        assert_eq!(retention.usage("any", is_removed, &mounts), Usage::Unknown);
    }

    #[test]
    fn an_old_revision_is_deleted_when_nobody_can_need_it() {
        use Usage::{Mounted, Unknown, Unused};
        // `age` and `keep_old` are in seconds.
        for (usage, age, keep_old, event, expected) in [
            (Mounted, 9999, Some(0), "needs space", false),
            (Mounted, 9999, None, "removed", false),
            (Unused, 0, Some(0), "just replaced", false),
            (Unused, 119, None, "", false),
            (Unused, 120, None, "", true),
            (Unused, 120, Some(3600), "", false),
            (Unused, 9999, None, "renamed", false),
            (Unused, 0, Some(3600), "needs space", true),
            (Unused, 0, None, "removed", true),
            (Unknown, 9999, None, "needs space", false),
            (Unknown, 9999, None, "removed", false),
            (Unknown, 3600, Some(3600), "", true),
            (Unknown, 0, None, "rebooted", true),
        ] {
            let retention = Retention {
                has_claims: true,
                keep_old: keep_old.map(Duration::from_secs),
            };
            let revision = OldRevision {
                age: Duration::from_secs(age),
                is_first_sweep: event == "just replaced",
                awaits_next_revision: event == "renamed",
                has_rebooted: event == "rebooted",
                is_removed: event == "removed",
            };
            let is_due = retention.is_due(revision, usage, event == "needs space");
            assert_eq!(is_due, expected, "{usage:?} {age} {keep_old:?} {event}");
        }
    }
}
