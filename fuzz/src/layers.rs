//! Layers of an image: no archive changes anything outside its folder, or links to it.
//!
//! The input is a `script` for the archives, so that mutations get past their checksums. All paths
//! in them stay within the temporary directory, even if the extractor's confinement fails.

mod script;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use darter_extract::{Compression, Position, extract};
use rustix::fs::XattrFlags;
use tempfile::TempDir;

pub(crate) use self::script::seeds;
use self::script::{CANARY, CLIMBS_MAX};

/// The canary's extended attribute, which no layer may get.
const CANARY_ATTRIBUTE: &str = "user.canary";

/// The limit on a list of extended attributes, of which a script sets few.
const ATTRIBUTE_LIST_BYTES: usize = 1024;

thread_local! {
    /// Creating it takes longer than a check, and each check shows that it is unchanged.
    static TOP: TempDir = create_canary();
}

pub(crate) fn check(input: &[u8]) {
    let top = TOP.with(|top| top.path().to_owned());
    let stage = stage(&top);
    let archives = script::archives(input, &stage.join(CANARY));
    let layers = Vec::from_iter(archives.iter().map(|_| TempDir::new_in(&stage).unwrap()));
    let folders = Vec::from_iter(layers.iter().map(|layer| layer.path().to_owned()));
    let before = describe_outside(&top, &folders);

    let mut lower_layers = Vec::new();
    for (archive, folder) in archives.iter().zip(&folders) {
        let position = match lower_layers[..] {
            [] => Position::Bottom,
            _ => Position::Upper,
        };
        let is_cancelled = false.into();
        let extracted = extract(
            archive.as_slice(),
            Compression::None,
            position,
            folder,
            &is_cancelled,
        );
        if let Ok(layer) = extracted {
            let _ = layer.inherit_from(folder, &lower_layers);
        }
        lower_layers.insert(0, folder.clone());
    }

    assert_eq!(describe_outside(&top, &folders), before);
    for folder in &folders {
        check_inherited_nothing(folder);
    }
}

fn create_canary() -> TempDir {
    let top = TempDir::new().unwrap();
    let canary = stage(top.path()).join(CANARY);
    fs::create_dir_all(canary.join("a")).unwrap();
    fs::write(canary.join("b"), "canary").unwrap();
    for folder in [&canary, &canary.join("a")] {
        // Some file systems have no such attributes.
        let _ = rustix::fs::setxattr(folder, CANARY_ATTRIBUTE, b"", XattrFlags::empty());
    }
    top
}

/// Returns the folder of the canary and the layers, which is too deep for a script to leave `top`.
fn stage(top: &Path) -> PathBuf {
    top.join("u/".repeat(CLIMBS_MAX))
}

/// Describes all files below `top`, except the layers. A new hard link shows in a link count.
fn describe_outside(top: &Path, layers: &[PathBuf]) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    let mut unread = vec![top.to_owned()];
    while let Some(path) = unread.pop() {
        let metadata = fs::symlink_metadata(&path).unwrap();
        if metadata.is_dir() {
            unread.extend(children(&path).filter(|child| !layers.contains(child)));
        }
        let facts = (
            (metadata.ino(), metadata.nlink(), metadata.mode()),
            (metadata.uid(), metadata.gid()),
            (metadata.mtime(), metadata.mtime_nsec()),
            (metadata.ctime(), metadata.ctime_nsec()),
            attribute_names(&path),
            metadata.is_file().then(|| fs::read(&path).unwrap()),
        );
        files.insert(path, format!("{facts:?}"));
    }
    files
}

fn check_inherited_nothing(folder: &Path) {
    let names = attribute_names(folder);
    assert!(!names.contains(CANARY_ATTRIBUTE), "{}", folder.display());
    for child in children(folder) {
        if fs::symlink_metadata(&child).unwrap().is_dir() {
            check_inherited_nothing(&child);
        }
    }
}

fn children(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    entries.map(|entry| entry.unwrap().path())
}

fn attribute_names(path: &Path) -> String {
    let mut names = [0; ATTRIBUTE_LIST_BYTES];
    let length = rustix::fs::llistxattr(path, &mut names).unwrap_or_default();
    String::from_utf8_lossy(&names[..length]).into_owned()
}
