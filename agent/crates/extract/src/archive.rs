//! Reads the entries of a tar archive as
//! [Go's reader](https://github.com/golang/go/blob/go1.24.0/src/archive/tar/reader.go) does.
//!
//! The crate `tar` parses each header. Its own reader would find other files than Go's in some
//! archives, for example after a link that has a size, and reads extended headers of any length.

use std::io::{self, BufRead, ErrorKind, Read as _, Write};

use rustix::fs::{Dev, FileType, Gid, Mode, Timespec, Timestamps, Uid, makedev};
use tar::{EntryType, Header};

use crate::error::ExtractError::{self, TooLarge, Unsupported};
use crate::pax::PaxRecords;

const BLOCK_BYTES: u64 = 512;

/// The limit on a PAX header or a long name. Go has the same.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;

/// How the format STAR ends a header, which otherwise looks like ustar's.
const STAR_TRAILER: &[u8] = b"tar\0";

/// The latest time that containerd sets, whose nanoseconds still fit into 63 bits.
const SECONDS_MAX: i64 = i64::MAX / 1_000_000_000 - 1;

/// An archive that is being read.
pub(crate) struct Archive<R> {
    stream: R,
    /// The bytes of the latest entry's content that have not been read.
    content_bytes: u64,
    /// The bytes that fill the content's last block.
    padding_bytes: u64,
}

/// A file, a folder or a link.
pub(crate) struct Entry {
    pub(crate) path: Vec<u8>,
    pub(crate) kind: Kind,
    pub(crate) mode: Mode,
    pub(crate) user: Uid,
    pub(crate) group: Gid,
    pub(crate) times: Timestamps,
    /// The names and values of its extended attributes.
    pub(crate) attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

pub(crate) enum Kind {
    File,
    Folder,
    HardLink(Vec<u8>),
    SymbolicLink(Vec<u8>),
    /// A device or a FIFO.
    Special(FileType, Dev),
}

/// The extended headers before an entry.
#[derive(Default)]
struct Extensions {
    pax: Option<Vec<u8>>,
    long_name: Option<Vec<u8>>,
    long_link: Option<Vec<u8>>,
}

impl<R: BufRead> Archive<R> {
    pub(crate) fn new(stream: R) -> Self {
        Self {
            stream,
            content_bytes: 0,
            padding_bytes: 0,
        }
    }

    /// Returns the next entry, or `None` at the archive's end.
    pub(crate) fn next_entry(&mut self) -> Result<Option<Entry>, ExtractError> {
        let mut extensions = Extensions::default();
        while let Some(header) = self.next_header()? {
            let slot = match header.entry_type() {
                EntryType::XHeader => &mut extensions.pax,
                EntryType::GNULongName => &mut extensions.long_name,
                EntryType::GNULongLink => &mut extensions.long_link,
                _ => {
                    let (entry, content_bytes) = parse_entry(&header, &extensions)?;
                    self.expect_content(content_bytes);
                    return Ok(Some(entry));
                }
            };
            let length = header.entry_size()?;
            if length > EXTENSION_BYTES_MAX {
                return Err(TooLarge(EXTENSION_BYTES_MAX, "bytes in a header"));
            }
            if slot.is_some() {
                return Err(Unsupported("a repeated extended header"));
            }
            self.expect_content(length);
            self.copy_content(slot.insert(Vec::new()))?;
        }
        Ok(None)
    }

    /// Returns the length of the latest entry's content.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.content_bytes
    }

    /// Writes the content of the latest entry to `target`, straight from the stream's buffers.
    pub(crate) fn copy_content(&mut self, target: &mut impl Write) -> io::Result<()> {
        let mut content = (&mut self.stream).take(std::mem::take(&mut self.content_bytes));
        while content.limit() > 0 {
            let chunk = content.fill_buf()?;
            let count = chunk.len();
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            target.write_all(chunk)?;
            content.consume(count);
        }
        Ok(())
    }

    fn expect_content(&mut self, length: u64) {
        self.content_bytes = length;
        self.padding_bytes = length.wrapping_neg() % BLOCK_BYTES;
    }

    fn next_header(&mut self) -> Result<Option<Header>, ExtractError> {
        self.copy_content(&mut io::sink())?;
        // Some builders end their archives without padding.
        let mut padding = (&mut self.stream).take(self.padding_bytes);
        io::copy(&mut padding, &mut io::sink())?;
        let Some(header) = self.next_block_unless_empty()? else {
            return match self.next_block_unless_empty()? {
                None => Ok(None),
                Some(_) => Err(Unsupported("an empty block between entries")),
            };
        };
        let mut checked = header.clone();
        checked.set_cksum();
        if header.cksum().ok() != checked.cksum().ok() {
            return Err(Unsupported("a damaged header"));
        }
        let is_ustar = header.as_ustar().is_some() && !header.as_bytes().ends_with(STAR_TRAILER);
        if !is_ustar && header.as_gnu().is_none() {
            return Err(Unsupported("a header that is neither ustar's nor GNU's"));
        }
        Ok(Some(header))
    }

    fn next_block_unless_empty(&mut self) -> io::Result<Option<Header>> {
        if self.stream.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut header = Header::new_old();
        self.stream.read_exact(header.as_mut_bytes())?;
        Ok((*header.as_bytes() != [0; BLOCK_BYTES as usize]).then_some(header))
    }
}

/// Returns an entry and the length of its content.
fn parse_entry(header: &Header, extensions: &Extensions) -> Result<(Entry, u64), ExtractError> {
    let pax = PaxRecords::parse(extensions.pax.as_deref().unwrap_or_default())?;
    let path = long_text(&extensions.long_name)
        .or(pax.text("path"))
        .map_or_else(|| header.path_bytes().into_owned(), <[u8]>::to_vec);
    let link = || {
        let short = || header.link_name_bytes().unwrap_or_default().into_owned();
        long_text(&extensions.long_link)
            .or(pax.text("linkpath"))
            .map_or_else(short, <[u8]>::to_vec)
    };
    let device = |file_type| {
        let major = header.device_major()?.unwrap_or_default();
        let minor = header.device_minor()?.unwrap_or_default();
        io::Result::Ok(Kind::Special(file_type, makedev(major, minor)))
    };
    let has_old_type = header.as_old().linkflag == [0];
    let kind = match header.entry_type() {
        EntryType::Regular if has_old_type && path.ends_with(b"/") => Kind::Folder,
        EntryType::Regular => Kind::File,
        EntryType::Directory => Kind::Folder,
        EntryType::Link => Kind::HardLink(link()),
        EntryType::Symlink => Kind::SymbolicLink(link()),
        EntryType::Char => device(FileType::CharacterDevice)?,
        EntryType::Block => device(FileType::BlockDevice)?,
        EntryType::Fifo => Kind::Special(FileType::Fifo, 0),
        _ => return Err(Unsupported("an entry of an unusual type")),
    };
    let content_bytes = match kind {
        Kind::File => pax
            .number("size")?
            .map_or_else(|| header.entry_size(), Ok)?,
        _ => 0,
    };
    let entry = Entry {
        path,
        kind,
        mode: Mode::from_raw_mode(header.mode()? & 0o7777),
        user: Uid::from_raw(owner_id(pax.number("uid")?, header.uid())?),
        group: Gid::from_raw(owner_id(pax.number("gid")?, header.gid())?),
        times: times(header, &pax)?,
        attributes: pax.attributes(),
    };
    Ok((entry, content_bytes))
}

/// Returns the text of one of GNU's extended headers, unless it is empty.
fn long_text(extension: &Option<Vec<u8>>) -> Option<&[u8]> {
    let text = extension.as_ref()?.split(|byte| *byte == 0).next();
    text.filter(|text| !text.is_empty())
}

fn owner_id(extended: Option<u64>, in_header: io::Result<u64>) -> Result<u32, ExtractError> {
    let id = u32::try_from(extended.map_or(in_header, Ok)?).ok();
    // To chown, the highest ID means "no change".
    id.filter(|id| *id != u32::MAX)
        .ok_or(Unsupported("an owner whose ID is too large"))
}

/// Returns whether a field has only octal digits, and then padding.
fn is_octal(field: &[u8]) -> bool {
    let mut padding = field.iter().skip_while(|byte| (b'0'..=b'7').contains(byte));
    padding.all(|byte| matches!(byte, 0 | b' '))
}

fn times(header: &Header, pax: &PaxRecords<'_>) -> Result<Timestamps, ExtractError> {
    let whole_seconds = |seconds: u64| Timespec {
        tv_sec: i64::try_from(seconds).unwrap_or(i64::MAX),
        tv_nsec: 0,
    };
    let mut accessed = 0;
    if let Some(gnu) = header.as_gnu() {
        // If either field is no number, Go reads both as the beginning of the path.
        if !is_octal(&gnu.atime) || !is_octal(&gnu.ctime) {
            return Err(Unsupported("a malformed time"));
        }
        if gnu.atime[0] != 0 {
            accessed = gnu.atime()?;
        }
    }
    let accessed = pax.time("atime")?.unwrap_or(whole_seconds(accessed));
    let modified = match pax.time("mtime")? {
        Some(time) => time,
        None => whole_seconds(header.mtime()?),
    };
    let last_access = accessed.max(modified);
    if last_access.tv_sec > SECONDS_MAX {
        return Err(Unsupported("a time before 1970 or after 2261"));
    }
    Ok(Timestamps {
        last_access,
        last_modification: modified,
    })
}
