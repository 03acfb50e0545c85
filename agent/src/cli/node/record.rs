//! Writing a runtime's files so that it can be undone to the byte.
//!
//! A record under `/etc/darter/node/` holds each file as it was and as it was written. It is on the disk before the first
//! file is touched, so an interrupted run can be undone as well. A file that somebody has changed since is never touched.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};

use super::Wanted;
use super::args::{Runtime, name};
use crate::cli::file;

/// Where records are kept: not in the cache, which may be thrown away.
const RECORDS: &str = "/etc/darter/node";

/// What was there before may hold credentials, as headers of a `hosts.toml` do.
const RECORD_MODE: u32 = 0o600;

/// Bound on a runtime's file: the longest are lists of some hundred registries.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The file system that is worked on: the host's, or a copy below a folder.
#[derive(Clone, Debug)]
pub(super) struct Root(PathBuf);

impl Root {
    pub(super) fn new(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    /// Whether it is the host that this runs on.
    pub(super) fn is_host(&self) -> bool {
        self.0 == Path::new("/")
    }

    /// Where a path of the host is. `..` and the like were refused where they could come in.
    pub(super) fn at(&self, path: &Path) -> PathBuf {
        let names = path
            .components()
            .filter(|part| matches!(part, Component::Normal(_)));
        self.0.join(names.collect::<PathBuf>())
    }

    /// The text of a file; `None` if it is not there.
    pub(super) fn read(&self, path: &Path) -> anyhow::Result<Option<String>> {
        let there = self.at(path);
        match fs::metadata(&there) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
            Ok(meta) if !meta.is_file() => bail!("{} is not a file", path.display()),
            Ok(meta) if meta.len() > FILE_BYTES_MAX => {
                bail!("{} is larger than {FILE_BYTES_MAX} bytes", path.display())
            }
            Ok(_) => {}
        }
        fs::read_to_string(&there)
            .map(Some)
            .with_context(|| path.display().to_string())
    }

    /// The files of a folder with an extension, by name.
    pub(super) fn list(&self, folder: &Path, extension: &str) -> anyhow::Result<Vec<PathBuf>> {
        let files = self.entries(folder)?.into_iter();
        Ok(files
            .filter(|path| path.extension().is_some_and(|it| it == extension))
            .collect())
    }

    /// The files that a pattern names, by name: one `*` in the last part of it stands for anything.
    pub(super) fn matching(&self, pattern: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let name = pattern
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        let Some((begin, end)) = name.split_once('*') else {
            return Ok(vec![pattern.to_owned()]);
        };
        let fits = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.strip_prefix(begin)
                .is_some_and(|rest| rest.ends_with(end))
        };
        Ok(self
            .entries(pattern.parent().unwrap_or(Path::new("/")))?
            .into_iter()
            .filter(fits)
            .collect())
    }

    /// What is in a folder, by name; nothing if it is not there.
    fn entries(&self, folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(self.at(folder)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(|entries| {
                entries
                    .map(|entry| Ok(entry?.file_name()))
                    .collect::<io::Result<Vec<_>>>()
            }),
        };
        let mut names = entries.with_context(|| folder.display().to_string())?;
        names.sort();
        Ok(names.into_iter().map(|name| folder.join(name)).collect())
    }

    /// Where a link leads, which for anything else is nowhere; `None` if nothing is there.
    fn read_link(&self, path: &Path) -> anyhow::Result<Option<String>> {
        match fs::read_link(self.at(path)) {
            Ok(to) => Ok(Some(to.display().to_string())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(Some(String::new())),
            Err(error) => Err(error).with_context(|| path.display().to_string()),
        }
    }

    /// Makes a link, in the place of one that is there.
    fn link(&self, path: &Path, to: &str) -> anyhow::Result<()> {
        let there = self.at(path);
        if there.is_symlink() {
            fs::remove_file(&there).with_context(|| path.display().to_string())?;
        }
        symlink(to, &there).with_context(|| path.display().to_string())
    }

    /// Writes a file, with the permissions and the owner of the one that is there.
    fn write(&self, path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
        let (there, shown) = (self.at(path), || path.display().to_string());
        let before = fs::symlink_metadata(&there).ok();
        let mode = before
            .as_ref()
            .map_or(mode, |before| before.permissions().mode() & 0o7777);
        file::write(&there, text, mode, true).with_context(shown)?;
        let owner = |meta: &fs::Metadata| (meta.uid(), meta.gid());
        if let Some((uid, gid)) = before.as_ref().map(owner)
            && fs::metadata(&there).is_ok_and(|now| owner(&now) != (uid, gid))
        {
            chown(&there, Some(uid), Some(gid)).with_context(shown)?;
        }
        Ok(())
    }

    /// Makes a folder and those above it; returns those that were not there, the topmost first.
    fn make(&self, folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let missing = folder
            .ancestors()
            .take_while(|folder| !self.at(folder).exists());
        let mut missing: Vec<_> = missing.map(Path::to_owned).collect();
        missing.reverse();
        fs::create_dir_all(self.at(folder)).with_context(|| folder.display().to_string())?;
        Ok(missing)
    }
}

/// What was done to a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    path: PathBuf,
    /// What was there; `None`: nothing.
    before: Option<String>,
    after: String,
    /// Whether it is a link, and `after` where it leads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    link: bool,
}

impl Entry {
    /// What is there now.
    fn there(root: &Root, path: &Path, link: bool) -> anyhow::Result<Option<String>> {
        if link {
            root.read_link(path)
        } else {
            root.read(path)
        }
    }
}

/// What was done for a runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    files: Vec<Entry>,
    /// Folders that were made, each before those in it.
    folders: Vec<PathBuf>,
}

impl Record {
    /// The record of a runtime; an empty one if there is none.
    pub(super) fn load(root: &Root, runtime: Runtime) -> anyhow::Result<Self> {
        let path = path(runtime);
        let Some(text) = root.read(&path)? else {
            return Ok(Self::default());
        };
        serde_json::from_str(&text).with_context(|| format!("{} is broken", path.display()))
    }

    /// Finds out which files have to be written, and takes down what is there now.
    ///
    /// # Errors
    /// If a file of somebody else would have to go.
    pub(super) fn compare(&mut self, root: &Root, files: &mut [Wanted]) -> anyhow::Result<()> {
        for file in files {
            let there = Entry::there(root, &file.path, file.link)?;
            if !file.link && root.at(&file.path).is_symlink() {
                bail!("{} is a link, so it is left alone", file.path.display());
            }
            file.changed = there.as_deref() != Some(&file.text);
            if !file.changed {
                continue;
            }
            let known = self.files.iter_mut().find(|entry| entry.path == file.path);
            let own = known
                .as_ref()
                .is_some_and(|entry| there.as_ref() == Some(&entry.after));
            if there.is_some() && !own && !file.merged {
                bail!(
                    "{} is there already and says something else: move it away first",
                    file.path.display()
                );
            }
            match known {
                Some(entry) => {
                    entry.before = if own { entry.before.take() } else { there };
                    entry.after.clone_from(&file.text);
                }
                None => {
                    let (path, after) = (file.path.clone(), file.text.clone());
                    self.files.push(Entry {
                        path,
                        before: there,
                        after,
                        link: file.link,
                    });
                }
            }
        }
        Ok(())
    }

    /// Writes the files that have changed, and says of each what was done.
    pub(super) fn write(
        mut self,
        root: &Root,
        runtime: Runtime,
        files: &[Wanted],
    ) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
        if files.iter().any(|file| file.changed) {
            // The record first: what it says of a file that is not written yet is noticed by undo.
            self.save(root, runtime)?;
        }
        for file in files.iter().filter(|file| file.changed) {
            let made = root.make(file.path.parent().unwrap_or(Path::new("/")))?;
            if !made.is_empty() {
                self.folders.extend(made);
                self.save(root, runtime)?;
            }
            if file.link {
                root.link(&file.path, &file.text)?;
            } else {
                root.write(&file.path, &file.text, file.mode)?;
            }
        }
        let done = |file: &Wanted| {
            (
                file.path.clone(),
                if file.changed { "written" } else { "unchanged" },
            )
        };
        Ok(files.iter().map(done).collect())
    }

    fn save(&mut self, root: &Root, runtime: Runtime) -> anyhow::Result<()> {
        self.folders.extend(root.make(Path::new(RECORDS))?);
        root.write(
            &path(runtime),
            &serde_json::to_string_pretty(self)?,
            RECORD_MODE,
        )
    }
}

/// Puts everything back as it was.
///
/// # Errors
/// If a file has been changed since; nothing is put back then.
pub(super) fn undo(root: &Root, runtime: Runtime) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
    let record = Record::load(root, runtime)?;
    let mut changed = Vec::new();
    let mut restore = Vec::new();
    for entry in &record.files {
        let there = Entry::there(root, &entry.path, entry.link)?;
        if there == entry.before {
            restore.push((entry, "unchanged"));
        } else if there.as_ref() == Some(&entry.after) {
            restore.push((
                entry,
                if entry.before.is_some() {
                    "restored"
                } else {
                    "removed"
                },
            ));
        } else {
            changed.push(entry.path.display().to_string());
        }
    }
    if !changed.is_empty() {
        bail!(
            "changed since they were written, so nothing is undone: {}. Take the agent out of them by hand, remove {}",
            changed.join(", "),
            path(runtime).display()
        );
    }
    for (entry, _) in restore.iter().filter(|(_, done)| *done != "unchanged") {
        match &entry.before {
            Some(before) => root.write(&entry.path, before, file::PUBLIC_MODE)?,
            None => fs::remove_file(root.at(&entry.path))
                .with_context(|| entry.path.display().to_string())?,
        }
    }
    match fs::remove_file(root.at(&path(runtime))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed.with_context(|| path(runtime).display().to_string())?,
    }
    for folder in record.folders.iter().rev() {
        // One that somebody else uses by now is not empty, and stays.
        let _ = fs::remove_dir(root.at(folder));
    }
    Ok(restore
        .into_iter()
        .map(|(entry, done)| (entry.path.clone(), done))
        .collect())
}

fn path(runtime: Runtime) -> PathBuf {
    Path::new(RECORDS).join(format!("{}.json", name(&runtime)))
}
