//! Revisions of a folder on a real disk.

#![allow(clippy::unwrap_used)]

use super::retention::FolderSpace;
use super::*;

struct Rig {
    root: tempfile::TempDir,
    disk: FolderDisk,
}

impl Rig {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let disk = FolderDisk::new(
            root.path().to_owned(),
            DiskSpace::Bytes(0),
            Box::new(|_, _| {}),
            MountTableSource(Some(root.path().join("mountinfo"))),
        );
        Self { root, disk }
    }

    /// Publishes files whose keys are their contents, and returns the revision.
    fn publish(&self, name: &str, files: &[(&str, &str)]) -> Result<PathBuf, DiskError> {
        self.disk.begin_revision(name, 0)?;
        let mut held = Vec::new();
        for (path, key) in files {
            let length = key.len() as u64;
            if let Some(mut file) = self.disk.stage(name, path, key, length)? {
                file.write_all(key.as_bytes())?;
                self.disk.sync_and_mark_complete(
                    key,
                    &file,
                    length,
                    &blake3::hash(key.as_bytes()),
                )?;
            }
            let path = path.to_string();
            let key = key.to_string();
            held.push(PlacedFile {
                path,
                key,
                length,
                sha256: None,
                task: None,
                has_version: false,
                tag: None,
            });
        }
        self.disk.publish(name, &held)?;
        self.disk.discard_staged_files(name)?;
        let record = HoldRecord {
            files: held,
            ..HoldRecord::default()
        };
        self.disk.save_record(name, &record)?;
        Ok(self.root.path().join(name).canonicalize()?)
    }

    /// Configures an entry with these further keys.
    fn configure(&self, name: &str, keys: &str) {
        let text = format!("hold: {{{name}: {{source: 'hf://a/b', folder: true, {keys}}}}}");
        let config = darter_config::Config::parse("f.yaml", &text, std::iter::empty());
        self.disk.mark_entry_held(&config.unwrap().hold[0]).unwrap();
    }

    /// Writes a mount table that has these revisions.
    fn mount(&self, revisions: &[&Path]) {
        let line = |path: &&Path| {
            format!(
                "9 1 8:1 {} /pods/1/volumes/kubernetes.io~local-volume/m ro - ext4 /dev/a rw\n",
                path.display()
            )
        };
        let lines = [Path::new("/")]
            .iter()
            .chain(revisions)
            .map(line)
            .collect::<String>();
        fs::write(self.root.path().join("mountinfo"), lines).unwrap();
    }

    fn remove(&self, name: &str) -> FolderSpace {
        self.disk.mark_removed(name).unwrap();
        self.disk.sweep().unwrap()
    }

    fn keys(&self) -> Vec<String> {
        let files = list_directory(&self.disk.stored_files_directory())
            .unwrap()
            .into_iter();
        let files = files.filter(|path| path.extension().is_none());
        BTreeSet::from_iter(files.map(|path| fs::read_to_string(path).unwrap()))
            .into_iter()
            .collect()
    }
}

#[test]
fn a_file_that_is_found_damaged_after_it_was_staged_is_not_published() {
    let rig = Rig::new();
    rig.publish("old", &[("weights", "aa")]).unwrap();
    let files = rig.disk.read_record("old").unwrap().files;
    rig.disk.begin_revision("new", 0).unwrap();
    assert!(rig.disk.stage_if_complete("new", "weights", "aa").unwrap());
    rig.disk.discard_damaged("aa").unwrap();
    assert!(rig.disk.publish("new", &files).is_err());
    assert!(!rig.root.path().join("new").exists());
}

#[test]
fn an_old_revision_stays_until_the_node_restarts() {
    let rig = Rig::new();
    let old = rig
        .publish("m", &[("a/same", "same"), ("b", "old")])
        .unwrap();
    let new = rig
        .publish("m", &[("a/same", "same"), ("b", "new")])
        .unwrap();
    let inode = |revision: &Path| revision.join("a/same").metadata().unwrap().ino();
    assert_eq!(inode(&old), inode(&new));
    for keys in ["", "keep_old: 1h", "namespaces: [a]"] {
        rig.configure("m", keys);
        let space = rig.disk.sweep().unwrap();
        assert_eq!((space.bytes, space.old_bytes), (10, 3));
        assert!(
            space
                .to_string()
                .contains("whether the unmounted ones of m")
        );
        assert_eq!(fs::read_to_string(old.join("b")).unwrap(), "old");
    }
    let mark = list_directory(&rig.disk.entry_directory("m").join("retired"))
        .unwrap()
        .remove(0);
    fs::write(&mark, vec![b'0'; fs::read(&mark).unwrap().len()]).unwrap();
    rig.disk.sweep().unwrap();
    assert!(!old.exists() && new.exists());
    assert_eq!(rig.keys(), ["new", "same"]);
}

#[test]
fn a_revision_that_returns_is_not_old() {
    let rig = Rig::new();
    let first = rig.publish("m", &[("a", "one")]).unwrap();
    rig.publish("m", &[("a", "two")]).unwrap();
    rig.disk.sweep().unwrap();
    assert_eq!(rig.publish("m", &[("a", "one")]).unwrap(), first);
    rig.configure("m", "keep_old: 0s");
    rig.disk.sweep().unwrap();
    assert_eq!(rig.keys(), ["one"]);
}

#[test]
fn only_what_the_agent_has_made_is_removed() {
    let rig = Rig::new();
    let theirs = rig.root.path().join("theirs");
    fs::create_dir(&theirs).unwrap();
    symlink("theirs", rig.root.path().join("link")).unwrap();
    for name in ["theirs", "link"] {
        assert!(matches!(
            rig.publish(name, &[("a", "x")]),
            Err(DiskError::NameTaken(_))
        ));
        rig.remove(name);
        assert!(rig.root.path().join(name).exists());
    }
    rig.publish("one", &[("a", "shared"), ("b", "own")])
        .unwrap();
    rig.publish("two", &[("a", "shared")]).unwrap();
    rig.configure("one", "keep_old: 0s");
    rig.remove("one");
    assert!(!rig.root.path().join("one").is_symlink());
    assert_eq!(rig.keys(), ["shared"]);
}

#[test]
fn a_revision_that_cannot_be_made_leaves_the_folder() {
    let rig = Rig::new();
    let good = rig.publish("m", &[("a", "one")]).unwrap();
    assert!(rig.publish("m", &[("a", "two"), ("a/b", "three")]).is_err());
    assert!(matches!(
        rig.disk.begin_revision("m", u64::MAX),
        Err(DiskError::Space { .. })
    ));
    assert_eq!(rig.root.path().join("m").canonicalize().unwrap(), good);
}

#[test]
fn a_revision_that_has_lost_a_file_gets_it_back() {
    let rig = Rig::new();
    let files = [("a", "one"), ("in/b", "two")];
    let revision = rig.publish("model", &files).unwrap();
    fs::remove_file(revision.join("in/b")).unwrap();
    assert_eq!(rig.publish("model", &files).unwrap(), revision);
    assert_eq!(fs::read(revision.join("in/b")).unwrap(), b"two");
}

#[test]
fn a_revision_takes_its_space_first_and_a_failed_attempt_returns_it() {
    let mut rig = Rig::new();
    rig.disk.begin_revision("model", 8192).unwrap();
    // Others take the rest of the room.
    rig.disk.min_free = DiskSpace::Bytes(u64::MAX);
    for key in ["first", "again"] {
        rig.disk.stage("model", "a", key, 4096).unwrap();
    }
    let beyond = rig.disk.stage("model", "a", "beyond", 1);
    assert!(matches!(beyond, Err(DiskError::Space { .. })));
    rig.disk.release_reservation("model").unwrap();
    assert!(rig.keys().len() == 1 && !rig.disk.reservation_path("model").exists());
}

#[test]
fn a_mounted_revision_outlasts_its_replacement_and_its_entry() {
    let rig = Rig::new();
    let first = rig.publish("m", &[("a", "one")]).unwrap();
    rig.configure("m", "namespaces: [a], keep_old: 0s");
    rig.mount(&[&first.join("a")]);
    for key in ["two", "three"] {
        rig.publish("m", &[("a", key)]).unwrap();
    }
    for keys in [&["one", "three", "two"][..], &["one", "three"]] {
        rig.disk.sweep().unwrap();
        assert_eq!(rig.keys(), keys);
    }

    rig.remove("m");
    let space = rig.disk.sweep().unwrap();
    assert_eq!(rig.keys(), ["one"]);
    assert!(space.mounted.contains("m") && !rig.root.path().join("m").is_symlink());
    rig.mount(&[]);
    assert_eq!(rig.disk.sweep().unwrap(), FolderSpace::default());
    assert!(rig.disk.entry_names().unwrap().is_empty());
}

#[test]
fn an_unused_revision_gives_way_to_a_new_one_within_its_grace_period() {
    let rig = Rig::new();
    rig.mount(&[]);
    for key in ["one", "two"] {
        rig.publish("m", &[("a", key)]).unwrap();
    }
    rig.configure("m", "namespaces: [a]");
    rig.disk.sweep().unwrap();
    assert_eq!(rig.keys(), ["one", "two"]);
    assert!(rig.disk.begin_revision("other", u64::MAX).is_err());
    assert_eq!(rig.keys(), ["two"]);
}

#[test]
fn a_resumed_download_reserves_what_its_unfinished_files_lack() {
    let rig = Rig::new();
    rig.disk.begin_revision("m", 3 * 4096).unwrap();
    let done = rig.disk.stage("m", "a", "done", 4096).unwrap().unwrap();
    let hash = blake3::hash(&[0; 4096]);
    rig.disk
        .sync_and_mark_complete("done", &done, 4096, &hash)
        .unwrap();
    rig.disk.stage("m", "b", "begun", 4096).unwrap();
    rig.disk.release_reservation("m").unwrap();
    rig.disk.begin_revision("m", 2 * 4096).unwrap();
    assert_eq!(
        rig.disk.reservation_path("m").metadata().unwrap().len(),
        4096
    );
}

#[test]
fn a_damaged_revision_is_unpublished_and_its_good_files_await_the_next() {
    let rig = Rig::new();
    rig.mount(&[]);
    rig.publish("m", &[("a", "good"), ("b", "bad")]).unwrap();
    rig.publish("other", &[("a", "own")]).unwrap();
    rig.configure("m", "namespaces: [a], keep_old: 0s");
    rig.disk.discard_damaged("bad").unwrap();
    for _ in 0..2 {
        rig.disk.sweep().unwrap();
    }
    assert!(rig.disk.current_revision_path("m").unwrap().is_none());
    assert!(rig.disk.current_revision_path("other").unwrap().is_some());
    assert_eq!(rig.keys(), ["good", "own"]);
}
