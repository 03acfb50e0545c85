//! All that a container can learn about the files of one snapshot.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Result, ensure};

use chaos_support::content::sha256;

/// Linux's limit on an extended attribute, and on the list of a file's attributes.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// The files by their paths in the snapshot.
pub(super) struct Tree(BTreeMap<PathBuf, Facts>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Facts {
    /// The type and the permissions, in octal.
    mode: String,
    user: u32,
    group: u32,
    device: u64,
    /// `None` stands for the time of the pull, which no two pulls share.
    modified: Option<SystemTime>,
    accessed: Option<SystemTime>,
    link_count: u64,
    /// The first path of the same inode.
    first_path: PathBuf,
    /// The digest of a file, or the target of a symbolic link.
    content: String,
    attributes: BTreeMap<String, Vec<u8>>,
}

impl Tree {
    /// Reads a snapshot that was unpacked after `began`.
    pub(super) fn read(root: &Path, began: SystemTime) -> Result<Self> {
        let mut files = BTreeMap::new();
        // Reading a file changes its access time, so each inode is read once.
        let mut inodes = BTreeMap::<u64, Facts>::new();
        let mut unread = vec![PathBuf::new()];
        while let Some(path) = unread.pop() {
            let file = root.join(&path);
            let metadata = fs::symlink_metadata(&file)?;
            let facts = match inodes.get(&metadata.ino()) {
                Some(facts) => facts.clone(),
                None => Facts::read(&file, &path, &metadata, began)?,
            };
            if metadata.is_dir() {
                let names = fs::read_dir(file)?.map(|entry| Ok(path.join(entry?.file_name())));
                unread.extend(names.collect::<Result<Vec<_>>>()?);
                unread.sort();
            }
            inodes.insert(metadata.ino(), facts.clone());
            files.insert(path, facts);
        }
        Ok(Self(files))
    }

    pub(super) fn count_files(&self) -> usize {
        self.0.len()
    }

    pub(super) fn check_equals(&self, reference: &Self) -> Result<()> {
        for path in self.0.keys().chain(reference.0.keys()) {
            let own = self.0.get(path);
            let expected = reference.0.get(path);
            ensure!(
                own == expected,
                "{path:?} is\n{own:?}\nbut without the extractor\n{expected:?}"
            );
        }
        Ok(())
    }
}

impl Facts {
    fn read(file: &Path, path: &Path, metadata: &fs::Metadata, began: SystemTime) -> Result<Self> {
        let content = if metadata.is_file() {
            sha256(&fs::read(file)?)
        } else if metadata.is_symlink() {
            fs::read_link(file)?.display().to_string()
        } else {
            String::new()
        };
        Ok(Self {
            mode: format!("{:o}", metadata.mode()),
            user: metadata.uid(),
            group: metadata.gid(),
            device: metadata.rdev(),
            modified: unless_of_pull(metadata.modified()?, began),
            accessed: unless_of_pull(metadata.accessed()?, began),
            link_count: metadata.nlink(),
            first_path: path.to_owned(),
            content,
            attributes: extended_attributes(file)?,
        })
    }
}

/// docker and buildah write recent times too, but in whole seconds.
fn unless_of_pull(time: SystemTime, began: SystemTime) -> Option<SystemTime> {
    let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH);
    let has_fraction = since_1970.is_ok_and(|since| since.subsec_nanos() > 0);
    let is_of_pull = has_fraction && (began..=SystemTime::now()).contains(&time);
    (!is_of_pull).then_some(time)
}

fn extended_attributes(file: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = rustix::fs::llistxattr(file, &mut buffer)?;
    let names = String::from_utf8(buffer[..length].to_vec())?;
    let mut attributes = BTreeMap::new();
    for name in names.split_terminator('\0') {
        let length = rustix::fs::lgetxattr(file, name, &mut buffer)?;
        attributes.insert(name.to_owned(), buffer[..length].to_vec());
    }
    Ok(attributes)
}
