//! Writes tar archives exactly as they are described, also those that no builder would write.

use anyhow::Result;
use tar::{Builder, EntryType, Header};

/// The length of a header's fields for the path and for a link's target.
const NAME_BYTES: usize = 100;

/// The length of ustar's field for the beginning of a long path.
const PREFIX_BYTES: usize = 155;

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) kind: EntryType,
    pub(super) path: String,
    /// The content of a file, or the target of a link.
    pub(super) content: Vec<u8>,
    pub(super) mode: u32,
    pub(super) user: u64,
    pub(super) group: u64,
    pub(super) modified: u64,
    /// The major and the minor number.
    pub(super) device: (u32, u32),
    /// The keys and values of its PAX header.
    pub(super) records: Vec<(String, Vec<u8>)>,
    /// Whether it has GNU's header and GNU's long names, instead of ustar's and PAX's.
    pub(super) is_gnu: bool,
}

impl Entry {
    pub(super) fn new(kind: EntryType, path: &str, content: impl Into<Vec<u8>>) -> Self {
        Self {
            kind,
            path: path.to_owned(),
            content: content.into(),
            mode: 0o751,
            user: 3,
            group: 4,
            modified: 1_000_000_000,
            device: (0, 0),
            records: Vec::new(),
            is_gnu: false,
        }
    }

    pub(super) fn file(path: &str) -> Self {
        Self::new(EntryType::Regular, path, "")
    }

    pub(super) fn folder(path: &str) -> Self {
        Self::new(EntryType::Directory, path, "")
    }

    pub(super) fn with_mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    pub(super) fn with_record(mut self, key: &str, value: impl Into<Vec<u8>>) -> Self {
        self.records.push((key.to_owned(), value.into()));
        self
    }

    pub(super) fn with_attribute(self, name: &str, value: impl Into<Vec<u8>>) -> Self {
        self.with_record(&format!("SCHILY.xattr.{name}"), value)
    }

    fn is_link(&self) -> bool {
        self.kind.is_symlink() || self.kind.is_hard_link()
    }

    fn append_to(&self, archive: &mut Builder<Vec<u8>>) -> Result<()> {
        let (target, content): (&[u8], &[u8]) = if self.is_link() {
            (&self.content, &[])
        } else {
            (&[], &self.content)
        };
        let mut header = if self.is_gnu {
            Header::new_gnu()
        } else {
            Header::new_ustar()
        };
        let mut path = self.path.as_bytes();
        if let Some(ustar) = header.as_ustar_mut()
            && let Some((prefix, name)) = split_for_ustar(&self.path)
        {
            fill(&mut ustar.prefix, prefix.as_bytes());
            path = name.as_bytes();
        }
        fill(&mut header.as_old_mut().name, path);
        fill(&mut header.as_old_mut().linkname, target);
        header.set_entry_type(self.kind);
        header.set_mode(self.mode);
        header.set_uid(self.user);
        header.set_gid(self.group);
        header.set_mtime(self.modified);
        header.set_size(content.len() as u64);
        header.set_device_major(self.device.0)?;
        header.set_device_minor(self.device.1)?;
        header.set_cksum();

        let records = self.records.iter();
        let mut records = Vec::from_iter(records.map(|(key, value)| (&**key, &**value)));
        for (text, key, kind) in [
            (path, "path", EntryType::GNULongName),
            (target, "linkpath", EntryType::GNULongLink),
        ] {
            match text.len() {
                ..=NAME_BYTES => {}
                _ if self.is_gnu => append_long_text(archive, kind, text)?,
                _ => records.push((key, text)),
            }
        }
        archive.append_pax_extensions(records)?;
        Ok(archive.append(&header, content)?)
    }
}

/// Returns an archive of `entries`. It ends with a file that has the image's name, so that no two
/// images share a snapshot.
pub(super) fn archive(image: &str, entries: &[Entry]) -> Result<Vec<u8>> {
    let mut archive = Builder::new(Vec::new());
    for entry in entries.iter().chain([&Entry::file(image)]) {
        entry.append_to(&mut archive)?;
    }
    Ok(archive.into_inner()?)
}

/// Describes the layers for a failure's message: the small ones by their entries.
pub(super) fn outline(layers: &[Vec<Entry>]) -> String {
    const SHOWN_MAX: usize = 10;
    let describe = |entry: &Entry| format!("{:?} {} {:o}", entry.kind, entry.path, entry.mode);
    let outline = |layer: &Vec<Entry>| match layer.len() {
        ..=SHOWN_MAX => Vec::from_iter(layer.iter().map(describe)).join(", "),
        count => format!("{count} entries"),
    };
    format!("{:?}", Vec::from_iter(layers.iter().map(outline)))
}

fn split_for_ustar(path: &str) -> Option<(&str, &str)> {
    let (prefix, name) = path.rsplit_once('/')?;
    let fits = prefix.len() <= PREFIX_BYTES && (1..=NAME_BYTES).contains(&name.len());
    (path.len() > NAME_BYTES && fits).then_some((prefix, name))
}

fn fill(field: &mut [u8], text: &[u8]) {
    let length = field.len().min(text.len());
    field[..length].copy_from_slice(&text[..length]);
}

fn append_long_text(archive: &mut Builder<Vec<u8>>, kind: EntryType, text: &[u8]) -> Result<()> {
    let terminated = [text, &[0]].concat();
    let mut header = Header::new_gnu();
    fill(&mut header.as_old_mut().name, b"././@LongLink");
    header.set_entry_type(kind);
    header.set_size(terminated.len() as u64);
    header.set_cksum();
    Ok(archive.append(&header, terminated.as_slice())?)
}

/// Returns an ACL as an extended attribute has it: with full rights for one further user.
pub(super) fn acl() -> Vec<u8> {
    const VERSION: u32 = 2;
    // The tags are those of the owner, a named user, the group, the mask and the others.
    let rules: [(u16, u16, u32); 5] = [(1, 7, 0), (2, 7, 77), (4, 5, 0), (16, 7, 0), (32, 0, 0)];
    let mut bytes = VERSION.to_le_bytes().to_vec();
    for (tag, rights, id) in rules {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(rights.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}
