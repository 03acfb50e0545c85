//! The layout of held folders on disk. A *held folder* is a directory with the plain files of one
//! entry of the configuration's section `hold`, for pods to mount. All functions here do blocking
//! IO.
//!
//! ```text
//! NAME                                 a link to the entry's current revision
//! .darter/volumes/NAME.NAMESPACE       a link to NAME, which the Helm chart's volume mounts
//! .darter/files/KEY                    each file once; all other names are hard links to it
//! .darter/files/KEY.blake3             its hash, once it is complete and durable
//! .darter/entries/NAME/record          what has been fetched for the entry
//! .darter/entries/NAME/staged/SLOT     the files of a revision that is being fetched
//! .darter/entries/NAME/progress        lists the staged files that are complete
//! .darter/entries/NAME/documents/KEY   the model hub's API responses for the current revision
//! .darter/entries/NAME/reserve         reserves disk space for the files not yet staged
//! .darter/entries/NAME/next            a temporary name for atomic renames
//! .darter/entries/NAME/revisions/REV/  one revision of the folder
//! .darter/entries/NAME/records/REV/    the record of an old revision, for a rollback
//! .darter/entries/NAME/retired/REV     marks REV as replaced, and has the kernel's boot ID
//! .darter/entries/NAME/retention       the entry's settings for its old revisions
//! .darter/entries/NAME/removed         marks an entry that this node no longer holds
//! .darter/entries/NAME/trash           a revision that is being deleted
//! ```
//!
//! The paths are relative to the *root*, the directory of all folders (`cache.folders`). NAME is
//! the name of an entry of `hold`, and a revision is one version of its files. NAMESPACE is a
//! Kubernetes namespace whose pods may mount the folder. KEY is the name under which a file is
//! stored once for all folders (`PlacedFile::key`). SLOT is the hash of a file's path in the
//! folder, and REV is a hash of the revision's file list. A file is *staged* when it is linked into
//! `staged` for the next revision. A revision is *published* when the link NAME points at it. The
//! contents of a complete file and of a revision never change. A file is deleted once nothing links
//! to it. Outside `.darter`, only the symlinks that point into it are ever removed.
//!
//! The module `progress` records the complete files of an unfinished revision, and `retention`
//! deletes old revisions. The boot ID tells `retention` whether the node has rebooted since a
//! revision was replaced, in which case no pod can still have that revision mounted.

mod old_records;
mod progress;
pub(super) mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use darter_common::lock::lock;
use darter_config::hold::HoldEntry;
use darter_store::DiskSpace;
use rustix::fs::{FallocateFlags, XattrFlags};
use rustix::io::Errno;

use super::mounts::MountTableSource;
use super::record::{HoldRecord, RECORD_FILE};
use crate::error::DiskError;
use crate::sink::PlacedFile;

/// The agent's own directory below the root.
const AGENT_DIRECTORY: &str = ".darter";
const HASH_EXTENSION: &str = "blake3";

/// The extended attribute that holds a file's SELinux label.
const SELINUX_ATTRIBUTE: &str = "security.selinux";
/// The SELinux label of files that all containers may read.
const CONTAINER_LABEL: &[u8] = b"system_u:object_r:container_file_t:s0";

/// The modes of files and directories. Pods read what is public, so those modes are set regardless
/// of the umask. Only the agent reads what is private.
const PUBLIC_DIRECTORY_MODE: u32 = 0o755;
const PUBLIC_FILE_MODE: u32 = 0o444;
const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
const PRIVATE_FILE_MODE: u32 = 0o600;

/// Asks the cache to free the given number of bytes by evicting blobs. It has no effect unless the
/// given directory is on the cache's disk.
type EvictFor = Box<dyn Fn(&Path, u64) + Send + Sync>;

/// The held folders under one root.
pub(super) struct FolderDisk {
    root: PathBuf,
    min_free: DiskSpace,
    evict_for: EvictFor,
    /// Where `retention` looks up which revisions pods have mounted.
    mount_table: MountTableSource,
    /// Locked while a revision is published or deleted. It is taken before `hard_links_lock`.
    revisions_lock: Mutex<()>,
    /// Locked while hard links are made or counted, and while space is reserved.
    hard_links_lock: Mutex<()>,
}

impl FolderDisk {
    pub(super) fn new(
        root: PathBuf,
        min_free: DiskSpace,
        evict_for: EvictFor,
        mount_table: MountTableSource,
    ) -> Self {
        Self {
            root,
            min_free,
            evict_for,
            mount_table,
            revisions_lock: Mutex::default(),
            hard_links_lock: Mutex::default(),
        }
    }

    /// Returns the path of the file `key`.
    pub(super) fn stored_file_path(&self, key: &str) -> PathBuf {
        self.stored_files_directory().join(key)
    }

    /// Returns the directory in which the files of all folders are stored under their keys.
    fn stored_files_directory(&self) -> PathBuf {
        self.root.join(AGENT_DIRECTORY).join("files")
    }

    fn entries_directory(&self) -> PathBuf {
        self.root.join(AGENT_DIRECTORY).join("entries")
    }

    fn entry_directory(&self, name: &str) -> PathBuf {
        self.entries_directory().join(name)
    }

    /// Returns the path of the file that reserves disk space for an entry.
    fn reservation_path(&self, name: &str) -> PathBuf {
        self.entry_directory(name).join("reserve")
    }

    /// Returns where a file of the revision that is being fetched is linked. `path` is its path in
    /// the folder.
    fn staged_path(&self, name: &str, path: &str) -> PathBuf {
        let slot = blake3::hash(path.as_bytes()).to_hex();
        self.entry_directory(name)
            .join("staged")
            .join(slot.as_str())
    }

    /// Returns the names of the entries that have anything on the disk.
    pub(super) fn entry_names(&self) -> io::Result<Vec<String>> {
        let directories = list_directory(&self.entries_directory())?.into_iter();
        Ok(directories
            .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
            .collect())
    }

    /// Reads the record of what has been fetched for an entry.
    pub(super) fn read_record(&self, name: &str) -> Option<HoldRecord> {
        RECORD_FILE.read(&self.entry_directory(name), |_format_version, body| {
            serde_json::from_slice(body).ok()
        })
    }

    /// Returns the hexadecimal SHA-256 of each complete file in any entry's folder. A file is left
    /// out if its model hub lists no SHA-256.
    pub(super) fn complete_file_sha256s(&self) -> io::Result<BTreeSet<String>> {
        let records = self
            .entry_names()?
            .into_iter()
            .filter_map(|name| self.read_record(&name));
        Ok(records
            .flat_map(|record| record.files)
            .filter(|file| self.is_marked_complete(&file.key))
            .filter_map(|file| file.sha256)
            .collect())
    }

    /// Returns the key of each complete file, by the BLAKE3 hash of its contents.
    pub(super) fn keys_by_hash(&self) -> io::Result<BTreeMap<Vec<u8>, String>> {
        let hash_and_key = |path: PathBuf| {
            path.extension()
                .filter(|extension| *extension == HASH_EXTENSION)?;
            Some((
                fs::read(&path).ok()?,
                path.file_stem()?.to_str()?.to_owned(),
            ))
        };
        Ok(list_directory(&self.stored_files_directory())?
            .into_iter()
            .filter_map(hash_and_key)
            .collect())
    }

    /// Returns whether the file `key` is *complete*: it has been written to its end, and has not
    /// been found damaged since.
    pub(super) fn is_marked_complete(&self, key: &str) -> bool {
        let path = self.stored_file_path(key);
        path.is_file() && path.with_extension(HASH_EXTENSION).exists()
    }

    /// Saves the record of what has been fetched for an entry.
    pub(super) fn save_record(&self, name: &str, record: &HoldRecord) -> io::Result<()> {
        make_directory(&self.entry_directory(name), PUBLIC_DIRECTORY_MODE)?;
        RECORD_FILE.write(&self.entry_directory(name), &serde_json::to_vec(record)?)
    }

    /// Prepares the directories for a new revision, and reserves disk space for the `bytes` that
    /// must be downloaded. The space is reserved before the download, because the cache also grows
    /// during the download and could take that space.
    pub(super) fn begin_revision(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        // This fails early if the path NAME is taken by anything but the agent's own link.
        self.current_revision_path(name)?;
        let staged = self.entry_directory(name).join("staged");
        make_directory(&self.entry_directory(name), PUBLIC_DIRECTORY_MODE)?;
        make_directory(&staged, PRIVATE_DIRECTORY_MODE)?;
        make_directory(&self.stored_files_directory(), PRIVATE_DIRECTORY_MODE)?;
        let bytes = bytes.saturating_sub(self.unfinished_bytes(&staged)?);
        // Revisions that no pod uses are deleted before the cache is asked to evict blobs.
        if bytes > self.bytes_above_min_free()? {
            self.delete_unused_revisions()?;
        }
        let _hard_links = lock(&self.hard_links_lock);
        let reservation = File::create(self.reservation_path(name))?;
        self.ensure_free_space(bytes)?;
        Ok(allocate(&reservation, bytes)?)
    }

    /// Returns the space that an earlier attempt to fetch a revision has allocated for files that
    /// it has not finished.
    fn unfinished_bytes(&self, staged_directory: &Path) -> io::Result<u64> {
        let staged_paths = list_directory(staged_directory)?.into_iter();
        let staged_inodes: BTreeSet<u64> = staged_paths
            .filter_map(|path| Some(path.metadata().ok()?.ino()))
            .collect();
        let files = list_directory(&self.stored_files_directory())?.into_iter();
        Ok(files
            .filter(|path| !path.with_extension(HASH_EXTENSION).exists())
            .filter_map(|path| path.metadata().ok())
            .filter(|metadata| staged_inodes.contains(&metadata.ino()))
            .map(|metadata| metadata.len())
            .sum())
    }

    /// Frees the reserved space and the temporary files of an attempt to fetch a revision. The
    /// staged files stay for the next attempt.
    pub(super) fn release_reservation(&self, name: &str) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.reservation_path(name)))?;
        remove_tree(&self.entry_directory(name).join("next"))?;
        self.remove_unreferenced_files()
    }

    /// Ensures that the disk has `needed_bytes` free beyond `cache.min_free`. Asks the cache to
    /// evict blobs if necessary, and fails if that frees too little.
    pub(super) fn ensure_free_space(&self, needed_bytes: u64) -> Result<(), DiskError> {
        let mut available_bytes = self.bytes_above_min_free()?;
        if needed_bytes > available_bytes {
            (self.evict_for)(&self.root, needed_bytes - available_bytes);
            available_bytes = self.bytes_above_min_free()?;
        }
        if needed_bytes > available_bytes {
            return Err(DiskError::Space {
                needed_bytes,
                available_bytes,
            });
        }
        Ok(())
    }

    /// Returns the free bytes beyond `cache.min_free`.
    fn bytes_above_min_free(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&self.root)?;
        let [total, free] =
            [stat.f_blocks, stat.f_bavail].map(|blocks| blocks.saturating_mul(stat.f_frsize));
        Ok(free.saturating_sub(self.min_free.bytes(total)))
    }

    /// Adds the file `key` to the next revision as `path`, and allocates its `length`. Returns the
    /// file open for writing, or `None` if it is complete already. An incomplete file is not
    /// truncated, because peers may be reading the bytes of an earlier attempt.
    pub(super) fn stage(
        &self,
        name: &str,
        path: &str,
        key: &str,
        length: u64,
    ) -> Result<Option<File>, DiskError> {
        let _hard_links = lock(&self.hard_links_lock);
        let stored = self.stored_file_path(key);
        let staged = self.staged_path(name, path);
        let file = if self.is_marked_complete(key) {
            None
        } else {
            ignore_not_found(fs::remove_file(stored.with_extension(HASH_EXTENSION)))?;
            let mut options = File::options();
            options.write(true).create(true).mode(PRIVATE_FILE_MODE);
            Some(options.open(&stored)?)
        };
        ignore_not_found(fs::remove_file(&staged))?;
        fs::hard_link(&stored, &staged)?;
        if let Some(file) = &file {
            // The file's space moves from the entry's reservation to the file itself.
            let unallocated_bytes = length.saturating_sub(file.metadata()?.len());
            let reservation = File::options()
                .write(true)
                .open(self.reservation_path(name))?;
            let reserved_bytes = reservation.metadata()?.len();
            self.ensure_free_space(unallocated_bytes.saturating_sub(reserved_bytes))?;
            reservation.set_len(reserved_bytes.saturating_sub(unallocated_bytes))?;
            allocate(file, length)?;
        }
        Ok(file)
    }

    /// Adds the file `key` to the next revision as `path` if it is complete, and returns whether it
    /// is.
    pub(super) fn stage_if_complete(&self, name: &str, path: &str, key: &str) -> io::Result<bool> {
        let _hard_links = lock(&self.hard_links_lock);
        if !self.is_marked_complete(key) {
            return Ok(false);
        }
        let staged = self.staged_path(name, path);
        ignore_not_found(fs::remove_file(&staged))?;
        fs::hard_link(self.stored_file_path(key), staged)?;
        Ok(true)
    }

    /// Replaces an entry's documents, which are the model hub's API responses that list and
    /// describe the entry's revision. Returns the key of each.
    pub(super) fn replace_documents(
        &self,
        name: &str,
        documents: &[impl AsRef<[u8]>],
    ) -> io::Result<Vec<String>> {
        let _hard_links = lock(&self.hard_links_lock);
        let directory = self.entry_directory(name).join("documents");
        remove_tree(&directory)?;
        let mut keys = Vec::new();
        for bytes in documents.iter().map(AsRef::as_ref) {
            let hash = blake3::hash(bytes);
            let key = hash.to_string();
            if !self.is_marked_complete(&key) {
                let mut file = File::create(self.stored_file_path(&key))?;
                file.write_all(bytes)?;
                self.sync_and_mark_complete(&key, &file, bytes.len() as u64, &hash)?;
            }
            make_directory(&directory, PRIVATE_DIRECTORY_MODE)?;
            // Documents with the same bytes share one file.
            if !keys.contains(&key) {
                fs::hard_link(self.stored_file_path(&key), directory.join(&key))?;
            }
            keys.push(key);
        }
        Ok(keys)
    }

    /// Sets a written file's length to `length`, and syncs the file. Then marks it as complete by
    /// saving its hash in `KEY.blake3`.
    pub(super) fn sync_and_mark_complete(
        &self,
        key: &str,
        file: &File,
        length: u64,
        hash: &blake3::Hash,
    ) -> io::Result<()> {
        file.set_len(length)?;
        file.sync_all()?;
        let mut marker = File::create(self.stored_file_path(key).with_extension(HASH_EXTENSION))?;
        marker.write_all(hash.as_bytes())?;
        marker.sync_all()
    }

    /// Gives a complete file, which is staged as `path`, its final key. The key may change because
    /// the file's hash is known only once the file is written. If an intact file has `new_key`
    /// already, that file is staged instead, and the file `key` is deleted.
    pub(super) fn assign_final_key(
        &self,
        name: &str,
        path: &str,
        key: &str,
        new_key: &str,
    ) -> Result<(), DiskError> {
        let _hard_links = lock(&self.hard_links_lock);
        let old = self.stored_file_path(key);
        let new = self.stored_file_path(new_key);
        let staged = self.staged_path(name, path);
        if key == new_key {
            return Ok(());
        }
        if self.rehash_matches(new_key) {
            fs::remove_file(&staged)?;
            fs::hard_link(new, staged)?;
            return Ok(remove_file_and_hash(&old)?);
        }
        fs::rename(&old, &new)?;
        let [old, new] = [old, new].map(|path| path.with_extension(HASH_EXTENSION));
        Ok(fs::rename(old, new)?)
    }

    /// Returns whether a file is complete and still matches its hash. This reads all of it.
    pub(super) fn rehash_matches(&self, key: &str) -> bool {
        let mut hasher = blake3::Hasher::new();
        let read = File::open(self.stored_file_path(key))
            .and_then(|file| hasher.update_reader(file).map(drop));
        read.is_ok() && self.has_hash(key, &hasher.finalize())
    }

    /// Returns whether `hash` is the one that the file had when it was written.
    pub(super) fn has_hash(&self, key: &str, hash: &blake3::Hash) -> bool {
        self.saved_hash(key).as_ref() == Some(hash.as_bytes())
    }

    pub(super) fn saved_hash(&self, key: &str) -> Option<[u8; 32]> {
        let saved = fs::read(self.stored_file_path(key).with_extension(HASH_EXTENSION));
        saved.ok()?.try_into().ok()
    }

    /// Removes a damaged file from `.darter/files`, so that it is fetched again. A revision that
    /// has a hard link to the file still has the damaged bytes. Each entry with that file is
    /// therefore unpublished, so that no new pod gets those bytes.
    pub(super) fn discard_damaged(&self, key: &str) -> io::Result<()> {
        let _revisions = lock(&self.revisions_lock);
        for name in self.entry_names()? {
            let files = self.read_record(&name).unwrap_or_default().files;
            if files.iter().any(|file| file.key == key) {
                self.unlink_current_revision(&name)?;
            }
        }
        let _hard_links = lock(&self.hard_links_lock);
        let damaged = self.stored_file_path(key);
        if let Ok(metadata) = damaged.metadata() {
            self.unstage(metadata.ino())?;
        }
        remove_file_and_hash(&damaged)
    }

    /// Removes a file from all revisions that are being fetched. Publishing such a revision then
    /// fails, and the entry's next attempt fetches the file again.
    fn unstage(&self, inode: u64) -> io::Result<()> {
        for name in self.entry_names()? {
            for staged in list_directory(&self.entry_directory(&name).join("staged"))? {
                if staged.metadata().is_ok_and(|file| file.ino() == inode) {
                    ignore_not_found(fs::remove_file(staged))?;
                }
            }
        }
        Ok(())
    }

    /// Makes the staged `files` the entry's current revision, with an atomic rename.
    pub(super) fn publish(&self, name: &str, files: &[PlacedFile]) -> Result<(), DiskError> {
        let _revisions = lock(&self.revisions_lock);
        self.keep_record_of_current_revision(name);
        // The revision's ID (REV) includes the inodes, so a file that was fetched again after
        // damage gives a new revision.
        let mut hasher = blake3::Hasher::new();
        for file in files {
            let inode = self.staged_path(name, &file.path).metadata()?.ino();
            hasher.update(format!("{:?} {} {inode}\n", file.path, file.key).as_bytes());
        }
        let relative_entry_directory = Path::new(AGENT_DIRECTORY).join("entries").join(name);
        let id = &hasher.finalize().to_hex()[..32];
        let revision = relative_entry_directory.join("revisions").join(id);
        let next = self.entry_directory(name).join("next");
        // The revision exists already if it is the current one, or an old one that has not been
        // deleted yet. In that case, only the files that are missing from it are linked again.
        if self.root.join(&revision).exists() {
            self.assemble(name, files, &self.root.join(&revision))?;
        } else {
            remove_tree(&next)?;
            self.assemble(name, files, &next)?;
            make_directory(
                &self.entry_directory(name).join("revisions"),
                PUBLIC_DIRECTORY_MODE,
            )?;
            fs::rename(&next, self.root.join(&revision))?;
            File::open(self.entry_directory(name).join("revisions"))?.sync_all()?;
        }
        if self.current_revision_path(name)?.as_ref() != Some(&revision) {
            // An old revision that becomes current again must no longer be marked as replaced.
            ignore_not_found(fs::remove_file(
                self.entry_directory(name).join("retired").join(id),
            ))?;
            remove_tree(&next)?;
            symlink(&revision, &next)?;
            fs::rename(&next, self.root.join(name))?;
            File::open(&self.root)?.sync_all()?;
        }
        Ok(())
    }

    /// Creates hard links in `tree` for the staged files that it lacks, and syncs its directories.
    fn assemble(&self, name: &str, files: &[PlacedFile], tree: &Path) -> io::Result<()> {
        let mut directories = BTreeSet::new();
        for file in files {
            let staged = self.staged_path(name, &file.path);
            let path = tree.join(&file.path);
            make_directory(path.parent().unwrap_or(tree), PUBLIC_DIRECTORY_MODE)?;
            label_for_containers(&staged);
            fs::set_permissions(&staged, Permissions::from_mode(PUBLIC_FILE_MODE))?;
            if !path.is_file() {
                fs::hard_link(&staged, &path)?;
            }
            let parents = path
                .ancestors()
                .skip(1)
                .take_while(|parent| parent.starts_with(tree));
            directories.extend(parents.map(Path::to_owned));
        }
        for directory in &directories {
            label_for_containers(directory);
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    }

    /// Returns the directory of the current revision, relative to the root.
    pub(super) fn current_revision_path(&self, name: &str) -> Result<Option<PathBuf>, DiskError> {
        let link = self.root.join(name);
        match fs::read_link(&link) {
            Ok(target) if target.starts_with(AGENT_DIRECTORY) => Ok(Some(target)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() != io::ErrorKind::InvalidInput => Err(error.into()),
            // The name is taken by a link to somewhere else, or by something that is not a link.
            _ => Err(DiskError::NameTaken(link)),
        }
    }

    /// Returns whether the entry's folder has all of `files`, at their lengths. Each must also be
    /// a hard link to the stored file of its key. If a damaged file has been fetched again for
    /// another entry, this folder still links to the damaged one, and so is not complete.
    pub(super) fn has_complete_folder(&self, name: &str, files: &[PlacedFile]) -> bool {
        let is_published = |held_file: &PlacedFile| {
            let published = self.root.join(name).join(&held_file.path).metadata();
            let stored = self.stored_file_path(&held_file.key).metadata();
            published.is_ok_and(|file| {
                file.len() == held_file.length
                    && stored.is_ok_and(|stored| stored.ino() == file.ino())
            })
        };
        matches!(self.current_revision_path(name), Ok(Some(_))) && files.iter().all(is_published)
    }

    /// Discards the staged files of the revision that was being fetched.
    pub(super) fn discard_staged_files(&self, name: &str) -> io::Result<()> {
        remove_tree(&self.entry_directory(name).join("staged"))?;
        self.clear_progress(name)?;
        self.release_reservation(name)
    }

    /// Removes the link to the current revision, so that no new pod gets it.
    pub(super) fn unlink_current_revision(&self, name: &str) -> io::Result<()> {
        self.keep_record_of_current_revision(name);
        match self.current_revision_path(name) {
            Ok(Some(_)) => fs::remove_file(self.root.join(name)),
            _ => Ok(()),
        }
    }

    /// Returns the link through which the pods of a Kubernetes namespace mount an entry's folder.
    fn volume_link(&self, entry: &HoldEntry, namespace: &str) -> PathBuf {
        self.volumes_directory()
            .join(format!("{}.{namespace}", entry.name))
    }

    fn volumes_directory(&self) -> PathBuf {
        self.root.join(AGENT_DIRECTORY).join("volumes")
    }

    /// Creates the link through which each of an entry's namespaces mounts its folder.
    pub(super) fn link_volumes(&self, entry: &HoldEntry) -> io::Result<()> {
        let links = entry
            .namespaces
            .iter()
            .map(|namespace| self.volume_link(entry, namespace));
        for link in links {
            if !link.is_symlink() {
                make_directory(&self.volumes_directory(), PUBLIC_DIRECTORY_MODE)?;
                symlink(Path::new("../..").join(&entry.name), link)?;
            }
        }
        Ok(())
    }

    /// Removes each link in `.darter/volumes` that is not for a namespace of one of `entries`.
    pub(super) fn retain_volumes(&self, entries: &[HoldEntry]) -> io::Result<()> {
        let listed = entries.iter().flat_map(|entry| {
            entry
                .namespaces
                .iter()
                .map(|namespace| self.volume_link(entry, namespace))
        });
        let listed = BTreeSet::from_iter(listed);
        let links = list_directory(&self.volumes_directory())?.into_iter();
        links
            .filter(|link| link.is_symlink() && !listed.contains(link))
            .try_for_each(fs::remove_file)
    }

    /// Gives an entry's directory the name `new_name`, which must not be in use. Existing mounts
    /// keep working. New pods get no folder until a revision is published under `new_name`.
    pub(super) fn rename_entry(&self, name: &str, new_name: &str) -> io::Result<()> {
        let _revisions = lock(&self.revisions_lock);
        self.unlink_current_revision(name)?;
        fs::rename(self.entry_directory(name), self.entry_directory(new_name))
    }

    /// Removes the files that have no other hard link: no revision has them, and they are neither
    /// staged nor an entry's documents.
    pub(super) fn remove_unreferenced_files(&self) -> io::Result<()> {
        let _hard_links = lock(&self.hard_links_lock);
        // A path with an extension is a `KEY.blake3`, which is removed with its file.
        let is_unreferenced = |path: &PathBuf| {
            path.extension().is_none()
                && path.metadata().is_ok_and(|metadata| metadata.nlink() == 1)
        };
        let files = list_directory(&self.stored_files_directory())?.into_iter();
        files
            .filter(is_unreferenced)
            .try_for_each(|path| remove_file_and_hash(&path))
    }
}

/// Extends a file to `length`, and allocates its disk blocks. Does nothing if the file system does
/// not support that.
fn allocate(file: &File, length: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, length) {
        // `fallocate` answers a length of 0 with `EINVAL`.
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::INVAL) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Labels a file so that containers can read it under SELinux. The kubelet does not relabel a
/// read-only volume. Without SELinux, a failure does no harm.
fn label_for_containers(path: &Path) {
    let _ = rustix::fs::setxattr(
        path,
        SELINUX_ATTRIBUTE,
        CONTAINER_LABEL,
        XattrFlags::empty(),
    );
}

/// Creates a directory with `mode`, and its missing parents as public ones.
fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
        make_directory(parent, PUBLIC_DIRECTORY_MODE)?;
    }
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode))),
    }
}

/// Lists a directory. A missing one counts as empty.
fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn remove_file_and_hash(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(path.with_extension(HASH_EXTENSION)))?;
    ignore_not_found(fs::remove_file(path))
}

/// Removes a directory or a link, and follows no link.
fn remove_tree(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_dir_all(path))
}

/// Ignores the error for a missing file.
fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests;
