//! Turns any bytes into tar archives with valid headers.
//!
//! Each line is an entry: a letter for its kind, its path, and after a space a link's target. Each
//! byte of a path stands for one name. A line that begins with `=` begins the next layer.

use std::path::Path;

use rustix::process::{getegid, geteuid};
use tar::{Builder, EntryType, Header};

use crate::corpus::texts;

/// The name of the tree beside the layers' folders.
pub(super) const CANARY: &str = "canary";

/// The limit on the lines of a script. Further ones are dropped.
const LINES_MAX: usize = 7;

/// The limit on the names in a path. Further ones are dropped.
const NAMES_MAX: usize = 6;

/// The limit on the `..` in a path. Further ones are dropped.
const CLIMBS_PER_PATH_MAX: usize = 2;

/// How many folders a script would climb if nothing confined it. Each entry can get further than
/// the last by the `..` of a symbolic link, by its own, and by a whiteout for `..`.
pub(super) const CLIMBS_MAX: usize = LINES_MAX * (2 * CLIMBS_PER_PATH_MAX + 1);

/// The bytes with a fixed meaning. Any other byte stands for one of these names too.
const NAMES: [(u8, &str); 9] = [
    (b'a', "a"),
    (b'b', "b"),
    (b'c', CANARY),
    (b'.', "."),
    (b'^', ".."),
    (b'A', ".wh.a"),
    (b'B', ".wh.b"),
    (b'U', ".wh..."),
    (b'O', ".wh..wh..opq"),
];

/// Likewise for the kinds of entry.
const KINDS: [(u8, EntryType); 5] = [
    (b'f', EntryType::Regular),
    (b'd', EntryType::Directory),
    (b's', EntryType::Symlink),
    (b'h', EntryType::Link),
    (b'p', EntryType::Fifo),
];

/// At the beginning of a path, this stands for the canary's absolute path.
const ABSOLUTE: &[u8] = b"/";

/// Returns the layers' archives, from the lowest up.
pub(super) fn archives(script: &[u8], canary: &Path) -> Vec<Vec<u8>> {
    let lines = Vec::from_iter(script.split(|byte| *byte == b'\n').take(LINES_MAX));
    let archive = |lines: &[&[u8]]| {
        let mut archive = Builder::new(Vec::new());
        for (kind, paths) in lines.iter().filter_map(|line| line.split_first()) {
            append(&mut archive, meaning(&KINDS, *kind), paths, canary);
        }
        archive.into_inner().unwrap()
    };
    let layers = lines.split(|line| line.starts_with(b"="));
    layers.map(archive).collect()
}

fn append(archive: &mut Builder<Vec<u8>>, kind: EntryType, paths: &[u8], canary: &Path) {
    let mut paths = paths.splitn(2, |byte| *byte == b' ');
    let path = spell(paths.next().unwrap_or_default(), canary, Climbs::Anywhere);
    let climbs = match kind {
        EntryType::Symlink => Climbs::AtStart,
        _ => Climbs::Anywhere,
    };
    let target = spell(paths.next().unwrap_or_default(), canary, climbs);
    let records = [
        ("path", path.as_bytes()),
        ("linkpath", target.as_bytes()),
        ("SCHILY.xattr.user.layer", b"x"),
    ];
    archive.append_pax_extensions(records).unwrap();
    let content: &[u8] = if kind.is_file() { b"layer" } else { b"" };
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(0o701);
    header.set_uid(geteuid().as_raw().into());
    header.set_gid(getegid().as_raw().into());
    header.set_mtime(1);
    header.set_size(content.len() as u64);
    header.set_cksum();
    archive.append(&header, content).unwrap();
}

/// Where a path may have `..`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Climbs {
    Anywhere,
    /// A symbolic link that climbed after another one would break the bound `CLIMBS_MAX`.
    AtStart,
}

fn spell(path: &[u8], canary: &Path, climbs: Climbs) -> String {
    let (start, bytes) = match path.strip_prefix(ABSOLUTE) {
        Some(rest) => (canary.to_str().unwrap(), rest),
        None => (".", path),
    };
    let mut names = vec![start];
    let mut climbs_left = CLIMBS_PER_PATH_MAX;
    for byte in bytes.iter().take(NAMES_MAX) {
        match meaning(&NAMES, *byte) {
            ".." if climbs_left == 0 => continue,
            ".." => climbs_left -= 1,
            _ if climbs == Climbs::AtStart => climbs_left = 0,
            _ => {}
        }
        names.push(meaning(&NAMES, *byte));
    }
    names.join("/")
}

fn meaning<T: Copy>(table: &[(u8, T)], byte: u8) -> T {
    let fixed = table.iter().find(|(letter, _)| *letter == byte);
    fixed.unwrap_or(&table[usize::from(byte) % table.len()]).1
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    texts([
        "da\nfab\nhb ab\n=\nfaB\nfaO\npb",
        // Paths that leave the folder.
        "f^cb",
        "da\nfa^^cb",
        "f/b\nd/a",
        "fU\nf^cB",
        // Entries below a symbolic link.
        "sa ^c\nfab",
        "sa /\ndaa",
        "sa /\nfaB",
        "fb\n=\nsa ^c\nfaO",
        // Entries in the place of one.
        "sa /b\nfa",
        "sa ^c\nda\nfab",
        "da\nfab\nsa ^c\nfab",
        // Hard links to the canary.
        "ha ^cb",
        "ha /b",
        "sa ^c\nhb ab",
        "sa /b\nhb a\nfb",
        // Folders that would inherit from it.
        "sa /\n=\nfab",
        "sa ^c\n=\nfaab",
    ])
}
