//! Seeded random layers. The extractor must accept the *ordinary* ones, which keep to the rules of
//! builders. *Wild* ones keep to none, so it may decline them, and containerd may refuse them.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tar::EntryType;

use super::entry::{Entry, acl};
use chaos_support::content::noise;

const ORDINARY_LAYERS: usize = 6;
const ORDINARY_ENTRIES: usize = 150;

/// Few enough that some wild images break no rule.
const WILD_LAYERS: usize = 3;
const WILD_ENTRIES_MAX: usize = 3;

/// In an ordinary layer, this folder and those below it always have an entry. So it alone may have
/// setgid and a default ACL, and may be a file or a whiteout in another layer.
const LISTED_FOLDER: &str = "listed";

const OPAQUE_MARKER: &str = ".wh..wh..opq";

const SETGID: u32 = 0o2000;

/// Sizes around a tar block, and one above the extractor's buffer.
const FILE_BYTES: [usize; 8] = [0, 1, 30, 511, 512, 513, 5000, 300_000];

/// `security.capability` of version 2, with `CAP_NET_BIND_SERVICE` in effect.
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

const ATTRIBUTES: [(&str, &[u8]); 8] = [
    ("user.text", b"one"),
    ("user.text", b"two"),
    ("user.binary", b"\0\xff\n20 path=elsewhere\n=\n"),
    ("user.empty", b""),
    ("security.capability", &CAPABILITY),
    ("trusted.overlay.opaque", b"y"),
    ("trusted.overlay.redirect", b"/a"),
    ("com.apple.provenance", b"unknown to Linux"),
];

struct Dice(StdRng);

/// What an ordinary layer has at a path so far.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occupant {
    Folder,
    File,
    Whiteout,
}

struct OrdinaryLayer<'a> {
    dice: &'a mut Dice,
    is_bottom: bool,
    entries: Vec<Entry>,
    occupants: BTreeMap<String, Occupant>,
}

pub(super) fn ordinary_layers(seed: u64) -> Vec<Vec<Entry>> {
    let mut dice = Dice(StdRng::seed_from_u64(seed));
    let layer = |index| {
        let mut layer = OrdinaryLayer {
            dice: &mut dice,
            is_bottom: index == 0,
            entries: Vec::new(),
            occupants: BTreeMap::new(),
        };
        while layer.entries.len() < ORDINARY_ENTRIES {
            layer.add_something();
        }
        layer.entries
    };
    (0..ORDINARY_LAYERS).map(layer).collect()
}

pub(super) fn wild_layers(seed: u64) -> Vec<Vec<Entry>> {
    let mut dice = Dice(StdRng::seed_from_u64(seed));
    let layer = |_| {
        let count = dice.0.random_range(1..=WILD_ENTRIES_MAX);
        Vec::from_iter((0..count).map(|_| dice.wild_entry()))
    };
    (0..WILD_LAYERS).map(layer).collect()
}

impl OrdinaryLayer<'_> {
    fn add_something(&mut self) {
        let folder = self.choose_folder();
        let long_name = "n".repeat(200);
        let names = ["f", "g", "h", "ü \n", &long_name, LISTED_FOLDER];
        let name = self.dice.pick(&names);
        let path = format!("{folder}{name}");
        let occupant = self.occupants.get(&path).copied();
        let files = self.occupants.iter();
        let files = files.filter(|(file, kind)| **kind == Occupant::File && **file != path);
        let files = Vec::from_iter(files.map(|(file, _)| file.as_str()));
        match self.dice.0.random_range(0..20) {
            // In the bottom layer, the marker would delete the folders without an entry.
            0 if !self.is_bottom => self.add(Entry::file(&format!("{folder}{OPAQUE_MARKER}"))),
            1..4 if occupant.is_none() => {
                self.add(Entry::file(&format!("{folder}.wh.{name}")));
                self.occupants.insert(path, Occupant::Whiteout);
            }
            _ if occupant == Some(Occupant::Folder) => {}
            4..7 if !files.is_empty() => {
                let target = self.dice.pick(&files);
                let target = self.dice.spelling(target);
                self.add(Entry::new(EntryType::Link, &path, target));
                self.occupants.insert(path, Occupant::File);
            }
            _ => {
                let file = self.dice.file(&path, &["f", "/absent", "../g", &long_name]);
                self.add(file);
                self.occupants.insert(path, Occupant::File);
            }
        }
    }

    /// Returns the empty path or one that ends in a slash, and gives some of its folders an entry.
    fn choose_folder(&mut self) -> String {
        let long_name = "d".repeat(70);
        let mut folder = String::new();
        for _ in 0..self.dice.0.random_range(0..=3) {
            folder += self.dice.pick(&["a", "b", "c", &long_name, LISTED_FOLDER]);
            let previous = self.occupants.insert(folder.clone(), Occupant::Folder);
            let needs_entry = folder.contains(LISTED_FOLDER) && previous != Some(Occupant::Folder);
            folder.push('/');
            if needs_entry || self.dice.one_in(5) {
                self.add(Entry::folder(&folder));
            }
        }
        folder
    }

    fn add(&mut self, entry: Entry) {
        let passes_nothing_on = entry.kind.is_dir() && !entry.path.contains(LISTED_FOLDER);
        let mut entry = self.dice.with_metadata(entry);
        if passes_nothing_on {
            entry.mode &= !SETGID;
            entry.records.retain(|(key, _)| !key.contains("default"));
        }
        self.entries.push(entry);
    }
}

impl Dice {
    fn one_in(&mut self, count: u32) -> bool {
        self.0.random_ratio(1, count)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())]
    }

    fn spelling(&mut self, path: &str) -> String {
        format!("{}{path}", self.pick(&["", "", "./", "/"]))
    }

    /// Returns a regular file, a symbolic link to one of `targets`, a device or a FIFO.
    fn file(&mut self, path: &str, targets: &[&str]) -> Entry {
        match self.0.random_range(0..10) {
            0..3 => Entry::new(EntryType::Symlink, path, self.pick(targets)),
            3 => Entry::new(EntryType::Fifo, path, ""),
            // Linux reserves these major numbers for experiments, so they name no real device.
            4 => Entry {
                device: (self.pick(&[60, 240]), self.pick(&[0, 3, 70_000])),
                ..Entry::new(self.pick(&[EntryType::Char, EntryType::Block]), path, "")
            },
            _ => {
                let seed = self.0.random::<u64>().to_string();
                let content = noise(&seed, self.pick(&FILE_BYTES));
                Entry::new(EntryType::Regular, path, content)
            }
        }
    }

    fn wild_entry(&mut self) -> Entry {
        let folder = self.pick(&["", "", "a/", "a/", "b/", "a/a/", "a/b/"]);
        let name = self.pick(&["a", "b", "c"]);
        let path = format!("{folder}{name}");
        let targets = ["a", "/a", "b", "../a", "/a/b", ".", "/"];
        let entry = match self.0.random_range(0..16) {
            0 => Entry::file(&format!("{folder}{OPAQUE_MARKER}")),
            1 | 2 => Entry::file(&format!("{folder}.wh.{name}")),
            3 => Entry::new(EntryType::Link, &path, self.pick(&["c", "a/c", "b"])),
            4..10 => Entry::folder(&path),
            10 | 11 => Entry::new(EntryType::Symlink, &path, self.pick(&targets)),
            _ => self.file(&path, &targets),
        };
        self.with_metadata(entry)
    }

    fn with_metadata(&mut self, mut entry: Entry) -> Entry {
        entry.path = self.spelling(&entry.path);
        entry.is_gnu = self.one_in(3);
        entry.mode = self.0.random_range(0..=0o7777);
        entry.user = self.pick(&[0, 1, 1000, 3_000_000]);
        entry.group = self.pick(&[0, 2, 1000, 3_000_000]);
        entry.modified = self.pick(&[0, 1, 1_500_000_000, 5_000_000_000]);
        for (key, values) in [
            ("mtime", ["7.5", "1400000000.123456789", "9.0123456789"]),
            ("atime", ["3", "1600000000.25", "6000000000"]),
            ("uid", ["5", "70000", "2000000000"]),
            ("gid", ["6", "70000", "2000000000"]),
        ] {
            if self.one_in(6) {
                entry = entry.with_record(key, self.pick(&values));
            }
        }
        while self.one_in(3) {
            let (name, value) = self.pick(&ATTRIBUTES);
            entry = entry.with_attribute(name, value);
        }
        if self.one_in(10) {
            entry = entry.with_attribute("system.posix_acl_access", acl());
        }
        if entry.kind.is_dir() && self.one_in(10) {
            entry = entry.with_attribute("system.posix_acl_default", acl());
        }
        entry
    }
}
