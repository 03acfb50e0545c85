//! Writes a container runtime's configuration files so that the change can be undone exactly. "This
//! command" is `darter node configure`, and a *run* is one invocation of it.
//!
//! A record in `/etc/darter/node/` holds the old and new contents of each file. It is saved before
//! the first file is touched, so an interrupted first run can be undone too. An undo never touches
//! a file that somebody has edited since this command wrote it.
//!
//! All recorded paths are those of the host. `FsRoot` gives access to the host's file system, which
//! this process may see below another directory than `/`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use darter_tools::atomic_file;
use serde::{Deserialize, Serialize};

use super::args::{RuntimeKind, command_line_name};
use super::certificate::COPY_FILE;
use super::desired::DesiredFile;
use super::root::FsRoot;

/// The directory for records. It is outside the cache, which is disposable.
const RECORDS_DIRECTORY: &str = "/etc/darter/node";

/// The version of the records' format. It is incremented with every change of the format.
const VERSION: u64 = 1;

/// The mode of files with credentials. A record has this mode too, because it contains copies of
/// such files.
const SECRET_MODE: u32 = 0o600;

/// The change to one file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileRecord {
    path: PathBuf,
    /// The contents that an undo restores, or `None` if the file did not exist.
    before: Option<String>,
    /// The contents that this command wrote.
    after: String,
    /// Whether the file is a symbolic link, whose target is `after`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    link: bool,
    /// The old permissions, if this command has put credentials into an existing file, and has set
    /// `SECRET_MODE` for that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mode: Option<u32>,
}

impl FileRecord {
    /// Returns the current contents or link target, or `None` if the file does not exist.
    fn read_current(
        root: &FsRoot,
        path: &Path,
        is_symlink: bool,
    ) -> anyhow::Result<Option<String>> {
        if is_symlink {
            root.read_link(path)
        } else {
            root.read(path)
        }
    }
}

/// The changes made for a runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChangeRecord {
    /// The format's version. A record without this field has the format of version 1.
    #[serde(default)]
    version: u64,
    files: Vec<FileRecord>,
    /// The directories that this command has created, parents first.
    folders: Vec<PathBuf>,
}

impl ChangeRecord {
    /// Loads a runtime's record. The result is empty if no record has been saved.
    pub(super) fn load(root: &FsRoot, runtime: RuntimeKind) -> anyhow::Result<Self> {
        let path = record_path(runtime);
        let Some(text) = root.read(&path)? else {
            return Ok(Self::default());
        };
        let corrupt = || format!("{} is corrupt", path.display());
        let record: serde_json::Value = serde_json::from_str(&text).with_context(corrupt)?;
        if let Some(version) = record["version"]
            .as_u64()
            .filter(|version| *version > VERSION)
        {
            bail!(
                "{} has version {version} of its format: run `darter node configure --runtime {} \
                 --undo` with the later release that wrote it",
                path.display(),
                command_line_name(&runtime)
            );
        }
        // The parser's error may quote a value, which can be a file with a password.
        serde_json::from_value(record).ok().with_context(corrupt)
    }

    /// Returns whether this record has ever been saved to disk, or has an entry that is yet to be
    /// saved.
    pub(super) fn exists(&self) -> bool {
        *self != Self::default()
    }

    /// Returns whether an earlier run has written the file at `path`.
    pub(super) fn has_file(&self, path: &Path) -> bool {
        self.files.iter().any(|entry| entry.path == path)
    }

    /// Returns a view of `root` in which the recorded changes appear undone. A file that somebody
    /// has edited since appears as it is. Nothing is written.
    pub(super) fn view_after_undo(&self, root: &FsRoot) -> FsRoot {
        let mut view = root.clone();
        for entry in &self.files {
            let current = FileRecord::read_current(root, &entry.path, entry.link);
            if current.is_ok_and(|text| text.as_ref() == Some(&entry.after)) {
                view.set_overlay(&entry.path, entry.before.clone());
            }
        }
        for folder in self.folders.iter().rev() {
            if view.entries(folder).is_ok_and(|entries| entries.is_empty()) {
                // `None` makes the directory appear to be missing.
                view.set_overlay(folder, None);
            }
        }
        view
    }

    /// Checks that `file` may be written, and returns its current contents or link target.
    ///
    /// # Errors
    /// Fails if the path cannot be read, if it is a symbolic link although `file` is to be a
    /// regular file, or if writing it would destroy contents that this command did not write.
    pub(super) fn check_may_write(
        &self,
        root: &FsRoot,
        file: &DesiredFile,
    ) -> anyhow::Result<Option<String>> {
        let current = FileRecord::read_current(root, &file.path, file.is_symlink)?;
        let shown = file.path.display();
        if !file.is_symlink && root.rooted_path(&file.path).is_symlink() {
            bail!("{shown} is a link, so it was left unchanged");
        }
        if let Some(text) = &current
            && *text != file.text
            && !file.includes_existing_contents
        {
            let is_recorded = |entry: &FileRecord| entry.path == file.path && entry.after == *text;
            if !self.files.iter().any(is_recorded) {
                bail!(
                    "{shown} already exists with contents that darter did not write: move it away \
                     first"
                );
            }
        }
        Ok(current)
    }

    /// Sets `needs_writing` for each of `files`, and adds those that need writing to this record,
    /// with their old and new contents. Nothing is written to disk.
    ///
    /// # Errors
    /// Fails if [`Self::check_may_write`] rejects a file.
    pub(super) fn plan_and_record_writes(
        &mut self,
        root: &FsRoot,
        files: &mut [DesiredFile],
    ) -> anyhow::Result<()> {
        for file in files {
            let current = self.check_may_write(root, file)?;
            file.needs_writing = current.as_deref() != Some(&file.text);
            if !file.needs_writing || file.outlasts_undo {
                continue;
            }
            let earlier_entry = self.files.iter_mut().find(|entry| entry.path == file.path);
            let is_unedited = earlier_entry
                .as_ref()
                .is_some_and(|entry| current.as_ref() == Some(&entry.after));
            let old_mode = if file.is_secret {
                root.mode(&file.path)
            } else {
                None
            };
            match earlier_entry {
                Some(entry) => {
                    if !is_unedited {
                        // Somebody has edited the file since the last run, so an undo restores the
                        // edited contents.
                        entry.before = current;
                        // `entry.mode` has the permissions from before the edit. They may be too
                        // wide for the edited contents, so an undo must not restore them.
                        entry.mode = None;
                    }
                    entry.after.clone_from(&file.text);
                    entry.mode = entry.mode.or(old_mode);
                }
                None => {
                    let path = file.path.clone();
                    let after = file.text.clone();
                    self.files.push(FileRecord {
                        path,
                        before: current,
                        after,
                        link: file.is_symlink,
                        mode: old_mode,
                    });
                }
            }
        }
        Ok(())
    }

    /// Writes the changed files and returns each file's path with a word that tells the user what
    /// has happened to it.
    pub(super) fn write_changed_files(
        mut self,
        root: &FsRoot,
        runtime: RuntimeKind,
        files: &[DesiredFile],
    ) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
        if files.iter().any(|file| file.needs_writing) {
            // Save the record first, so that an undo knows every file that an interrupted run has
            // written. The undo skips the files that still have their `before` contents. But a file
            // that still has an earlier run's contents counts as edited.
            self.save(root, runtime)?;
        }
        let mut changed: Vec<_> = files.iter().filter(|file| file.needs_writing).collect();
        // containerd fails its pulls while a certificate that its settings name is missing.
        changed.sort_by_key(|file| !file.path.ends_with(COPY_FILE));
        for file in changed {
            let created = root.create_dirs(file.path.parent().unwrap_or(Path::new("/")))?;
            if !created.is_empty() {
                self.folders.extend(created);
                self.save(root, runtime)?;
            }
            if file.is_symlink {
                root.write_symlink(&file.path, &file.text)?;
            } else if file.is_secret {
                // `FsRoot::write` keeps the permissions of an existing file, so they are narrowed
                // before the secret goes in.
                if root.mode(&file.path).is_some() {
                    root.set_mode(&file.path, SECRET_MODE)?;
                }
                root.write(&file.path, &file.text, SECRET_MODE)?;
            } else {
                root.write(&file.path, &file.text, file.mode)?;
            }
        }
        let outcome_of = |file: &DesiredFile| {
            (
                file.path.clone(),
                if file.needs_writing {
                    "written"
                } else {
                    "unchanged"
                },
            )
        };
        Ok(files.iter().map(outcome_of).collect())
    }

    /// Saves the record, even if it has no files.
    pub(super) fn save(&mut self, root: &FsRoot, runtime: RuntimeKind) -> anyhow::Result<()> {
        self.version = VERSION;
        self.folders
            .extend(root.create_dirs(Path::new(RECORDS_DIRECTORY))?);
        root.write(
            &record_path(runtime),
            &serde_json::to_string_pretty(self)?,
            SECRET_MODE,
        )
    }
}

/// Restores the original files, and returns each file's path with a word that tells the user what
/// has happened to it.
///
/// # Errors
/// Fails without restoring anything if a file was edited since this command wrote it. Also fails on
/// an I/O error, or if the record is corrupt or from a later release.
pub(super) fn undo(
    root: &FsRoot,
    runtime: RuntimeKind,
) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
    undo_except(root, runtime, &[])
}

/// Like [`undo`], but leaves the `kept` files as they are. They stay in the record.
pub(super) fn undo_except(
    root: &FsRoot,
    runtime: RuntimeKind,
    kept: &[DesiredFile],
) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
    let may_be_partial = false;
    restore(root, runtime, may_be_partial, kept)
}

/// Like [`undo_except`], but if a file was edited, restores the unedited files before it fails.
pub(super) fn undo_unedited(
    root: &FsRoot,
    runtime: RuntimeKind,
    kept: &[DesiredFile],
) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
    let may_be_partial = true;
    restore(root, runtime, may_be_partial, kept)
}

/// Restores the recorded files, except for `kept` and those that somebody has edited. Unless
/// `may_be_partial` is set, one edited file prevents the whole undo.
fn restore(
    root: &FsRoot,
    runtime: RuntimeKind,
    may_be_partial: bool,
    kept: &[DesiredFile],
) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
    let mut record = ChangeRecord::load(root, runtime)?;
    let mut outcomes = Vec::new();
    let is_kept = |entry: &FileRecord| {
        kept.iter()
            .any(|file| file.path == entry.path && file.is_symlink == entry.link)
    };
    let (kept_entries, entries_to_undo): (Vec<_>, Vec<_>) =
        record.files.drain(..).partition(is_kept);
    for entry in entries_to_undo {
        let current = FileRecord::read_current(root, &entry.path, entry.link)?;
        // A missing file needs no undo, because it no longer points the runtime at the agent. For
        // example, k3s deletes the configuration files that it has generated.
        if current == entry.before || current.is_none() {
            outcomes.push((entry, "unchanged"));
        } else if current.as_ref() != Some(&entry.after) {
            // Somebody has edited the file, so it stays in the record.
            record.files.push(entry);
        } else if entry.before.is_some() {
            outcomes.push((entry, "restored"));
        } else {
            outcomes.push((entry, "removed"));
        }
    }
    let edited_paths = record
        .files
        .iter()
        .map(|entry| entry.path.display().to_string());
    let message_end = format!(
        "changed since darter wrote them: {}. Remove the agent from them by hand, then delete {}",
        edited_paths.collect::<Vec<_>>().join(", "),
        record_path(runtime).display()
    );
    let has_edited = !record.files.is_empty();
    // An edited `hosts.toml` still names the certificate beside it.
    let is_needed = |entry: &FileRecord| {
        let mut edited = record.files.iter();
        entry.path.ends_with(COPY_FILE)
            && edited.any(|other| other.path.parent() == entry.path.parent())
    };
    let needed: Vec<_> = outcomes
        .extract_if(.., |(entry, _)| is_needed(entry))
        .map(|(entry, _)| entry)
        .collect();
    record.files.extend(needed);
    record.files.extend(kept_entries);
    outcomes.sort_by_key(|(entry, _)| entry.path.ends_with(COPY_FILE));
    if has_edited && !may_be_partial {
        bail!("nothing was undone, because these files {message_end}");
    }
    for (entry, _) in outcomes
        .iter()
        .filter(|(_, outcome)| *outcome != "unchanged")
    {
        match &entry.before {
            Some(before) => {
                // `PUBLIC_MODE` applies only to a new file. An existing one keeps its permissions.
                root.write(&entry.path, before, atomic_file::PUBLIC_MODE)?;
                if let Some(mode) = entry.mode {
                    root.set_mode(&entry.path, mode)?;
                }
            }
            None => fs::remove_file(root.rooted_path(&entry.path))
                .with_context(|| entry.path.display().to_string())?,
        }
    }
    if record.files.is_empty() {
        match fs::remove_file(root.rooted_path(&record_path(runtime))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.with_context(|| record_path(runtime).display().to_string())?,
        }
    }
    for folder in record.folders.iter().rev() {
        // A directory that has gained other files is not empty, so it stays.
        let _ = fs::remove_dir(root.rooted_path(folder));
    }
    if !record.files.is_empty() {
        record
            .folders
            .retain(|folder| root.rooted_path(folder).exists());
        record.save(root, runtime)?;
    }
    if has_edited {
        bail!("some files were not restored, because they {message_end}");
    }
    Ok(outcomes
        .into_iter()
        .map(|(entry, outcome)| (entry.path, outcome))
        .collect())
}

/// Returns the path of a runtime's record.
fn record_path(runtime: RuntimeKind) -> PathBuf {
    Path::new(RECORDS_DIRECTORY).join(format!("{}.json", command_line_name(&runtime)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_a_later_release_is_refused_and_stays() {
        let folder = tempfile::tempdir().unwrap();
        let root = FsRoot::new(folder.path());
        let runtime = RuntimeKind::Containerd;
        ChangeRecord::default().save(&root, runtime).unwrap();
        let file = root.rooted_path(&record_path(runtime));
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.contains("\"version\": 1"), "{text}");
        fs::write(&file, r#"{"version": 2, "files": "another form"}"#).unwrap();
        let error = undo(&root, runtime).unwrap_err().to_string();
        assert!(error.contains("later release") && file.exists(), "{error}");
    }
}
