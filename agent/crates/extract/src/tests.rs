//! Tests that need no root. The lab compares whole layers with containerd's.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use darter_common::hash::sha256;
use flate2::write::GzEncoder;
use tar::{EntryType, Header};
use tempfile::TempDir;

use super::*;

static GO_ON: AtomicBool = AtomicBool::new(false);

/// Returns a header and its padded content. For a link, `content` is the target.
fn entry(kind: EntryType, name: &str, content: &[u8]) -> Vec<u8> {
    let is_link = kind.is_symlink() || kind.is_hard_link();
    let mut header = Header::new_ustar();
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(0o750);
    header.set_uid(rustix::process::geteuid().as_raw().into());
    header.set_gid(rustix::process::getegid().as_raw().into());
    header.set_mtime(1000);
    // Go ignores the size of a link.
    header.set_size(content.len() as u64);
    if is_link {
        header.set_link_name_literal(content).unwrap();
    }
    header.set_cksum();
    let mut bytes = [&header.as_bytes()[..], if is_link { &[] } else { content }].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

fn file(name: &str, content: &[u8]) -> Vec<u8> {
    entry(EntryType::Regular, name, content)
}

fn pax(records: &str) -> Vec<u8> {
    entry(EntryType::XHeader, "pax", records.as_bytes())
}

fn extracted(entries: &[Vec<u8>]) -> (TempDir, Result<Extracted, ExtractError>) {
    let folder = TempDir::new().unwrap();
    let archive = entries.concat();
    let result = extract(
        &*archive,
        Compression::None,
        Position::Upper,
        folder.path(),
        &GO_ON,
    );
    (folder, result)
}

#[test]
fn each_compression_gives_the_same_files_and_diff_id() {
    let content = Vec::from_iter((0..5_000_000_u32).map(|index| (index % 251) as u8));
    let archive = [file("./a/b", &content), vec![0; 10240]].concat();
    let in_two_parts = |compress: fn(&[u8]) -> Vec<u8>| {
        let (first, second) = archive.split_at(777);
        [compress(first), compress(second)].concat()
    };
    let gzip = in_two_parts(|part| {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(part).unwrap();
        encoder.finish().unwrap()
    });
    let zstd = in_two_parts(|part| zstd::encode_all(part, 1).unwrap());
    for (compression, blob) in [
        (Compression::None, &archive),
        (Compression::Gzip, &gzip),
        (Compression::Zstd, &zstd),
    ] {
        let folder = TempDir::new().unwrap();
        let run = |blob: &[u8]| extract(blob, compression, Position::Bottom, folder.path(), &GO_ON);
        assert!(run(&blob[..blob.len() / 2]).is_err(), "{compression:?}");
        let whole = run(blob).unwrap();
        assert_eq!(whole.diff_id, sha256(&archive));
        assert_eq!(whole.archive_bytes, archive.len() as u64);
        assert!(fs::read(folder.path().join("a/b")).unwrap() == content);
    }
}

#[test]
fn a_cancelled_extraction_writes_no_more() {
    let folder = TempDir::new().unwrap();
    let archive = file("a", b"abc");
    let cancelled = AtomicBool::new(true);
    let result = extract(
        &*archive,
        Compression::None,
        Position::Upper,
        folder.path(),
        &cancelled,
    );
    assert!(matches!(result, Err(ExtractError::Cancelled)));
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn extended_headers_and_links_are_read_as_go_reads_them() {
    let (folder, result) = extracted(&[
        entry(EntryType::Directory, "d", b""),
        pax("15 path=d/l\nng\n9 size=2\n14 mtime=7.25\n"),
        file("short", b"abc"),
        entry(EntryType::Link, "d/hard", b"/d/l\nng"),
        entry(EntryType::Symlink, "twice", b"/"),
        pax("14 mtime=7.25\n"),
        file("twice", b"later"),
    ]);
    result.unwrap();
    let path = |name| folder.path().join(name);
    assert_eq!(fs::read(path("d/hard")).unwrap(), b"ab");
    assert_eq!(fs::read(path("twice")).unwrap(), b"later");
    let time = |name| {
        let metadata = fs::metadata(path(name)).unwrap();
        (metadata.mtime(), metadata.mtime_nsec())
    };
    assert_eq!([time("d"), time("twice")], [(1000, 0), (7, 250_000_000)]);
}

#[test]
fn an_unusual_archive_is_refused_with_its_reason() {
    let link = entry(EntryType::Symlink, "link", b"..");
    let mut damaged = file("a", b"");
    damaged[0] = b'b';
    let mut signed_time = Header::new_gnu();
    signed_time.set_size(0);
    signed_time.as_gnu_mut().unwrap().atime[..2].copy_from_slice(b"+1");
    signed_time.set_mode(0);
    signed_time.set_uid(0);
    signed_time.set_gid(0);
    signed_time.set_cksum();
    for (entries, reason) in [
        (vec![file("a/../../b", b"")], "`..`"),
        (vec![entry(EntryType::Link, "a", b"../b")], "`..`"),
        (vec![link, file("link/a", b"")], "symbolic link"),
        (vec![file(".wh...", b"")], "without a name"),
        (vec![file("a/b", b""), file("a", b"")], "its own folder"),
        (
            vec![pax("22 GNU.sparse.major=1\n"), file("a", b"")],
            "sparse",
        ),
        (vec![pax("99 path=a\n"), file("a", b"")], "malformed"),
        (vec![pax(""), pax(""), file("a", b"")], "repeated"),
        (vec![pax(&"a".repeat(2 << 20))], "more than 1048576"),
        (vec![entry(EntryType::XGlobalHeader, "a", b"")], "type"),
        (vec![vec![0; 512], file("a", b"")], "empty block"),
        (vec![damaged], "damaged"),
        (vec![signed_time.as_bytes().to_vec()], "malformed time"),
    ] {
        let error = extracted(&entries).1.unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn a_folder_without_an_entry_gets_the_mode_of_the_nearest_lower_one() {
    let lower_layers = [0o1770, 0o700].map(|mode| {
        let layer = TempDir::new().unwrap();
        for name in ["shared", "late"] {
            let folder = layer.path().join(name);
            fs::create_dir(&folder).unwrap();
            fs::set_permissions(folder, fs::Permissions::from_mode(mode)).unwrap();
        }
        layer
    });
    let (folder, result) = extracted(&[
        file("shared/new/a", b""),
        file("late/a", b""),
        entry(EntryType::Directory, "late", b""),
    ]);
    let lower_paths = lower_layers.each_ref().map(|layer| layer.path().to_owned());
    let layer = result.unwrap();
    layer.inherit_from(folder.path(), &lower_paths).unwrap();
    let mode = |name| fs::metadata(folder.path().join(name)).unwrap().mode() & 0o7777;
    let modes = ["shared", "shared/new", "late"].map(mode);
    assert_eq!(modes, [0o1770, 0o755, 0o750]);
}
