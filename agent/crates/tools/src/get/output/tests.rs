//! Files appear complete and verified or not at all, and partial downloads resume.

#![allow(clippy::unwrap_used)]

use darter_upstream::FileVersion;

use super::*;

fn tag(text: &str) -> Option<FileVersion> {
    Some(FileVersion::ETag(text.parse().unwrap()))
}

fn names(folder: &Path) -> Vec<String> {
    let mut names: Vec<String> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Ends a call early, after its queued writes have reached the disk.
async fn leave(sink: FileSink) {
    drop(sink.commands);
    sink.writer.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_file_is_renamed_once_complete_and_verified() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("new/file");
    let target = OutputPath::new(&path).unwrap();
    let right = ExpectedChecksum::parse_digest(
        "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
    )
    .unwrap();
    let mut sink = FileSink::open(&target, "u", &[right]).unwrap();
    sink.begin(tag("\"1\""), Some(3)).await.unwrap();
    sink.write("ab".into()).await.unwrap();
    assert!(!path.exists());
    sink.write("c".into()).await.unwrap();
    assert_eq!(sink.verify_and_rename().await.unwrap(), 3);
    assert_eq!(
        (
            std::fs::read(&path).unwrap(),
            names(&folder.path().join("new"))
        ),
        (b"abc".to_vec(), vec!["file".to_owned()])
    );
    // The existing file survives a download with the wrong hash.
    let mut sink = FileSink::open(&target, "u", &[right]).unwrap();
    sink.begin(tag("\"2\""), Some(3)).await.unwrap();
    sink.write("abd".into()).await.unwrap();
    assert!(matches!(
        sink.verify_and_rename().await,
        Err(OutputError::WrongHashOrLength(_))
    ));
    assert_eq!(
        (
            std::fs::read(&path).unwrap(),
            names(&folder.path().join("new"))
        ),
        (b"abc".to_vec(), vec!["file".to_owned()])
    );
}

#[tokio::test]
async fn a_partial_file_is_resumed_for_the_same_url() {
    let folder = tempfile::tempdir().unwrap();
    let target = OutputPath::new(&folder.path().join("f")).unwrap();
    let md5 = ExpectedChecksum::parse_md5("900150983cd24fb0d6963f7d28e17f72").unwrap();
    let mut sink = FileSink::open(&target, "u", &[]).unwrap();
    assert!(sink.resume_offset_and_version().is_none());
    sink.begin(tag("\"1\""), Some(3)).await.unwrap();
    sink.write("ab".into()).await.unwrap();
    leave(sink).await;
    assert_eq!(names(folder.path()), ["f.darter-part", "f.darter-state"]);

    // Earlier releases wrote no format.
    let state = folder.path().join("f.darter-state");
    let own = std::fs::read_to_string(&state).unwrap();
    for (format, is_resumed) in [(r#""format":2,"#, false), ("", true)] {
        std::fs::write(&state, own.replace(r#""format":1,"#, format)).unwrap();
        let sink = FileSink::open(&target, "u", &[]).unwrap();
        assert_eq!(
            sink.resume_offset_and_version().is_some(),
            is_resumed,
            "{format}"
        );
        leave(sink).await;
    }

    // Another URL starts over, but removes nothing before it has a response.
    let other = FileSink::open(&target, "v", &[]).unwrap();
    assert!(other.resume_offset_and_version().is_none());
    leave(other).await;
    let mut sink = FileSink::open(&target, "u", &[md5]).unwrap();
    assert_eq!(
        sink.resume_offset_and_version()
            .map(|(position, _)| position),
        Some(2)
    );
    sink.resume(2).await.unwrap();
    sink.write("c".into()).await.unwrap();
    // The bytes of the first call are hashed, too.
    assert_eq!(sink.verify_and_rename().await.unwrap(), 3);
}

#[tokio::test]
async fn concurrent_calls_use_separate_partial_files() {
    let folder = tempfile::tempdir().unwrap();
    let target = OutputPath::new(&folder.path().join("f")).unwrap();
    let mut sinks: Vec<FileSink> = (0..3)
        .map(|_| FileSink::open(&target, "u", &[]).unwrap())
        .collect();
    for (sink, text) in sinks.iter_mut().zip(["a", "bb", "ccc"]) {
        sink.begin(tag("\"1\""), None).await.unwrap();
        sink.write(text.into()).await.unwrap();
    }
    // Each gets a part and a state file once its thread runs.
    while names(folder.path()).len() < 6 {
        tokio::task::yield_now().await;
    }
    for (sink, text) in sinks.into_iter().zip(["a", "bb", "ccc"]) {
        sink.verify_and_rename().await.unwrap();
        assert_eq!(std::fs::read_to_string(target.path()).unwrap(), text);
    }
    assert_eq!(names(folder.path()), ["f"]);
}

#[tokio::test]
async fn a_finished_call_removes_what_interrupted_ones_left() {
    for winner in 0..3 {
        let folder = tempfile::tempdir().unwrap();
        let target = OutputPath::new(&folder.path().join("f")).unwrap();
        let mut sinks: Vec<FileSink> = (0..3)
            .map(|_| FileSink::open(&target, "u", &[]).unwrap())
            .collect();
        for sink in &mut sinks {
            sink.begin(tag("\"1\""), None).await.unwrap();
            sink.write("a".into()).await.unwrap();
        }
        let winner = sinks.remove(winner);
        for sink in sinks {
            leave(sink).await;
        }
        winner.verify_and_rename().await.unwrap();
        assert_eq!(names(folder.path()), ["f"]);
    }
}

#[tokio::test]
async fn unresumable_partial_files_are_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let target = OutputPath::new(&folder.path().join("f")).unwrap();
    let mut sink = FileSink::open(&target, "u", &[]).unwrap();
    sink.begin(None, None).await.unwrap();
    sink.write("ab".into()).await.unwrap();
    leave(sink).await;
    assert!(names(folder.path()).is_empty());
    // A file that is larger than the disk is refused before it fills it.
    let mut sink = FileSink::open(&target, "u", &[]).unwrap();
    sink.begin(tag("\"1\""), Some(u64::MAX)).await.unwrap();
    assert!(matches!(
        sink.verify_and_rename().await,
        Err(OutputError::NoSpace { .. })
    ));
    assert!(names(folder.path()).is_empty());
}

/// In a shared directory, another user may already own these names.
#[tokio::test]
async fn foreign_files_are_neither_written_nor_trusted() {
    let top = tempfile::tempdir().unwrap();
    let victim = top.path().join("victim");
    // Replaces a resumable file with a foreign entry.
    type Foreign<'a> = (&'a str, Box<dyn Fn(&Path) + 'a>);
    let mut cases: Vec<Foreign<'_>> = vec![
        (
            "a link",
            Box::new(|path| std::os::unix::fs::symlink(&victim, path).unwrap()),
        ),
        (
            "a link to nothing",
            Box::new(|path| std::os::unix::fs::symlink("nowhere", path).unwrap()),
        ),
        (
            "a second name",
            Box::new(|path| std::fs::hard_link(&victim, path).unwrap()),
        ),
        (
            "a folder",
            Box::new(|path| std::fs::create_dir(path).unwrap()),
        ),
        ("a FIFO", Box::new(fifo)),
    ];
    if rustix::process::geteuid().is_root() {
        cases.push((
            "another owner",
            Box::new(|path| {
                std::fs::copy(&victim, path).unwrap();
                std::os::unix::fs::chown(path, Some(12345), None).unwrap();
            }),
        ));
    }
    for ((what, put), name) in cases
        .iter()
        .flat_map(|case| [(case, "f.darter-part"), (case, "f.darter-state")])
    {
        let folder = tempfile::tempdir().unwrap();
        let target = OutputPath::new(&folder.path().join("f")).unwrap();
        let mut sink = FileSink::open(&target, "u", &[]).unwrap();
        sink.begin(tag("\"1\""), Some(3)).await.unwrap();
        sink.write("ab".into()).await.unwrap();
        leave(sink).await;
        let path = folder.path().join(name);
        std::fs::rename(&path, &victim).unwrap();
        let before = std::fs::read(&victim).unwrap();
        put(&path);

        let mut sink = FileSink::open(&target, "u", &[]).unwrap();
        assert!(
            sink.resume_offset_and_version().is_none(),
            "{what} as {name}"
        );
        sink.begin(tag("\"1\""), Some(3)).await.unwrap();
        sink.write("xyz".into()).await.unwrap();
        sink.verify_and_rename().await.unwrap();
        assert_eq!(
            (
                std::fs::read(target.path()).unwrap(),
                std::fs::read(&victim).unwrap()
            ),
            (b"xyz".to_vec(), before)
        );
        assert!(
            path.symlink_metadata().is_ok(),
            "{what} as {name} is left alone"
        );
        assert_eq!(
            names(folder.path()).len(),
            3,
            "{what} as {name}: the file and the two that were there"
        );
        assert!(target.path().symlink_metadata().unwrap().is_file());
    }
}

fn fifo(path: &Path) {
    let mode = rustix::fs::Mode::from_raw_mode(0o666);
    rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, mode, 0).unwrap();
}

#[test]
fn running_out_of_partial_file_names_is_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let target = OutputPath::new(&folder.path().join("f")).unwrap();
    for place in 1..=16 {
        let number = if place == 1 {
            String::new()
        } else {
            format!(".{place}")
        };
        std::os::unix::fs::symlink(
            "nowhere",
            folder.path().join(format!("f{number}.darter-part")),
        )
        .unwrap();
    }
    let refused = darter_common::readable::error_chain(
        &PartialFile::open(&target, "u").map(|_| ()).unwrap_err(),
    );
    assert!(
        refused.contains("f.darter-part and 15 more") && refused.contains("not yours"),
        "{refused}"
    );
}

#[test]
fn non_file_paths_are_refused_at_once() {
    let folder = tempfile::tempdir().unwrap();
    for (path, wrong) in [
        (folder.path(), "is a folder"),
        (Path::new("-"), "cannot write to standard output"),
        (Path::new("/dev/null"), "is not a regular file"),
        (&folder.path().join("new/"), "has no file name"),
    ] {
        let refused = OutputPath::new(path).unwrap_err().to_string();
        assert!(refused.contains(wrong), "{refused}");
    }
    std::fs::write(folder.path().join("file"), "").unwrap();
    assert!(matches!(
        OutputPath::new(&folder.path().join("file/below")),
        Err(OutputError::Write { .. })
    ));
    // The part of a long name is named differently, or it could not exist.
    let long = OutputPath::new(&folder.path().join("a".repeat(255))).unwrap();
    assert!(PartialFile::open(&long, "u").is_ok());
}

#[tokio::test]
async fn a_replaced_file_keeps_its_permissions() {
    use std::os::unix::fs::PermissionsExt as _;

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let mode_of = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    for mode in [0o600, 0o640, 0o755] {
        std::fs::write(&path, "old").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let mut sink = FileSink::open(&OutputPath::new(&path).unwrap(), "u", &[]).unwrap();
        assert_eq!(mode_of(&folder.path().join("f.darter-part")), 0o600);
        sink.begin(None, Some(3)).await.unwrap();
        sink.write("new".into()).await.unwrap();
        sink.verify_and_rename().await.unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(mode_of(&path), mode);
    }
}
