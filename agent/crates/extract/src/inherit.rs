//! The *implicit* folders of a layer: those that it needs for a file before, or without, an entry
//! of their own. In overlayfs the highest layer decides a folder's owner and mode, so each gets
//! those of the nearest lower layer that has it.

use std::collections::BTreeMap;
use std::fs::{File, FileTimes};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{self, Dir, Mode, XattrFlags};
use rustix::io::Errno;

use crate::error::ExtractError::{self, Unsupported};
use crate::path::Root;

/// Attributes with this prefix steer overlayfs, and come from no archive and no lower layer.
pub(crate) const PRIVILEGED_ATTRIBUTE_PREFIX: &[u8] = b"trusted.";

const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// Linux's limit on an extended attribute, and on the list of a file's attributes.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// What an implicit folder takes from a lower layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Inheritance {
    Everything,
    /// A later entry has set the owner, the mode and the times.
    ExtendedAttributes,
}

#[derive(Debug, Default)]
pub(crate) struct ImplicitFolders(BTreeMap<PathBuf, Inheritance>);

impl ImplicitFolders {
    pub(crate) fn insert(&mut self, path: &Path) {
        self.0.insert(path.to_owned(), Inheritance::Everything);
    }

    /// Records an entry for a folder, which may be implicit.
    pub(crate) fn record_late_entry(&mut self, path: &Path) {
        if let Some(inheritance) = self.0.get_mut(path) {
            *inheritance = Inheritance::ExtendedAttributes;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn inherit(
        &self,
        layer: &Path,
        lower_layers: &[PathBuf],
    ) -> Result<(), ExtractError> {
        if self.is_empty() {
            return Ok(());
        }
        let root = Root::open(layer)?;
        let lower_layers = lower_layers.iter().map(|folder| Root::open(folder));
        let lower_layers = lower_layers.collect::<Result<Vec<Root>, Errno>>()?;
        for (path, inheritance) in &self.0 {
            if let Some(lower) = nearest_folder(&lower_layers, path)? {
                copy_metadata(&lower, &root.folder(path)?.into(), *inheritance)?;
            }
        }
        Ok(())
    }
}

/// Returns the folder in the nearest layer that has anything at `path`, unless that is a file.
fn nearest_folder(layers: &[Root], path: &Path) -> Result<Option<File>, Errno> {
    for layer in layers {
        match layer.folder_through_links(path) {
            Err(Errno::NOENT) => {}
            // containerd fails if the file is further up the path.
            Err(Errno::NOTDIR) => {
                let parent = path.parent().unwrap_or(path);
                return layer.folder_through_links(parent).map(|_| None);
            }
            opened => return Ok(Some(opened?.into())),
        }
    }
    Ok(None)
}

fn copy_metadata(
    lower: &File,
    folder: &File,
    inheritance: Inheritance,
) -> Result<(), ExtractError> {
    let metadata = lower.metadata()?;
    let attributes = extended_attributes(lower)?;
    // Either would have changed the files that were created in the folder.
    if Mode::from_raw_mode(metadata.mode()).contains(Mode::SGID)
        || attributes.contains_key(DEFAULT_ACL)
    {
        return Err(Unsupported(
            "no entry for a folder with setgid or a default ACL",
        ));
    }
    if inheritance == Inheritance::Everything {
        fchown(folder, Some(metadata.uid()), Some(metadata.gid()))?;
        folder.set_permissions(metadata.permissions())?;
        let mut times = FileTimes::new().set_accessed(metadata.accessed()?);
        // containerd copies the modification time too, but the folder's first file changes it.
        let has_files = Dir::read_from(folder)?.nth([".", ".."].len()).is_some();
        if !has_files {
            times = times.set_modified(metadata.modified()?);
        }
        folder.set_times(times)?;
    }
    for (name, value) in attributes {
        let mode = folder.metadata()?.permissions();
        match fs::fsetxattr(folder, name, &value, XattrFlags::CREATE) {
            Err(Errno::EXIST | Errno::NOTSUP) => {}
            result => result?,
        }
        // An ACL changes the mode, which a later entry would have set again.
        folder.set_permissions(mode)?;
    }
    Ok(())
}

fn extended_attributes(file: &File) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Errno> {
    let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = fs::flistxattr(file, &mut buffer)?;
    let names = buffer[..length].to_vec();
    let mut attributes = BTreeMap::new();
    for name in names.split(|byte| *byte == 0) {
        if !name.is_empty() && !name.starts_with(PRIVILEGED_ATTRIBUTE_PREFIX) {
            let length = fs::fgetxattr(file, name, &mut buffer)?;
            attributes.insert(name.to_vec(), buffer[..length].to_vec());
        }
    }
    Ok(attributes)
}
