//! The store's index matches the disk after any sequence of operations.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

/// An operation on one blob or on the whole store.
#[derive(Clone, Copy, Debug)]
enum StoreOperation {
    /// The blob is pulled completely.
    Store(usize),
    /// A pull ends after its first piece.
    Begin(usize),
    Use(usize),
    Remove(usize),
    Discard(usize),
    /// The blob's files are deleted externally.
    Lose(usize),
    /// Time passes.
    Sweep(u64),
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<StoreOperation>> {
    let one = || 0..5_usize;
    let step = prop_oneof![
        3 => one().prop_map(StoreOperation::Store),
        2 => one().prop_map(StoreOperation::Begin),
        1 => one().prop_map(StoreOperation::Use),
        1 => one().prop_map(StoreOperation::Remove),
        1 => one().prop_map(StoreOperation::Discard),
        1 => one().prop_map(StoreOperation::Lose),
        1 => (0..90_u64).prop_map(StoreOperation::Sweep),
        1 => Just(StoreOperation::Restart),
    ];
    prop::collection::vec(step, 1..25)
}

/// Returns the length of each data file, by path.
fn files(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    let mut folders = vec![dir.join("partial"), dir.join("blobs")];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_dir() {
                folders.push(entry.path());
            } else if entry.path().extension().is_none() {
                found.insert(entry.path(), entry.metadata().unwrap().len());
            }
        }
    }
    found
}

/// Compares the index with the files. No job may be running.
fn compare(dir: &Path, store: &Store) -> Result<(), TestCaseError> {
    let index = lock(&store.index);
    let known: BTreeMap<PathBuf, u64> = index
        .values()
        .map(|blob| {
            let content = TestContent {
                bytes: Vec::new(),
                task: *blob.task(),
                geometry: *blob.geometry(),
            };
            (
                path(dir, &content, blob.with_state(|state| state.area)),
                blob.geometry().length(),
            )
        })
        .collect();
    drop(index);
    let there = files(dir);
    prop_assert_eq!(&known, &there);
    // A partial blob counts in full only until it is trimmed.
    let held = |(_, geometry, held): (TaskId, Geometry, Bitmap)| {
        held.iter()
            .map(|it| u64::from(geometry.piece_length(it)))
            .sum::<u64>()
    };
    let bounds = store.tasks().into_iter().map(held).sum()..=there.values().sum::<u64>();
    prop_assert!(bounds.contains(&store.health().used_bytes));
    prop_assert!(store.health().used_bytes <= 9 * PIECE, "over the limit");
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn index_matches_disk_after_any_operations(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let contents: Vec<TestContent> =
                (0..5).map(|at| TestContent::new((u64::from(at) + 1) * PIECE - 7, at)).collect();
            let open = || {
                let settings = StoreSettings {
                    max_size: DiskSpace::Bytes(9 * PIECE),
                    idle_timeout: Duration::from_secs(60),
                    ..settings(dir.path())
                };
                Store::open(settings, Arc::default()).unwrap()
            };
            let mut store = open();
            for step in steps {
                match step {
                    StoreOperation::Store(at) => drop(contents[at].store(&store).await),
                    StoreOperation::Begin(at) => {
                        let blob = contents[at].begin(&store);
                        contents[at].write(&blob, 0).await;
                    }
                    StoreOperation::Use(at) => drop(store.find(&contents[at].task)),
                    StoreOperation::Remove(at) => drop(store.remove_unless_in_use(&contents[at].task)),
                    StoreOperation::Discard(at) => store.discard(&contents[at].task),
                    StoreOperation::Lose(at) => {
                        for area in [CacheArea::Partial, CacheArea::Blobs] {
                            drop(std::fs::remove_file(path(dir.path(), &contents[at], area)));
                        }
                    }
                    StoreOperation::Sweep(seconds) => {
                        store.sweep_at(Instant::now() + Duration::from_secs(seconds))
                    }
                    StoreOperation::Restart => {
                        store.close().await;
                        drop(store);
                        store = open();
                    }
                }
                wait_for_jobs(&store.context).await;
                // A sweep detects external deletions.
                store.sweep_at(Instant::now());
                compare(dir.path(), &store)?;
            }
            Ok::<_, TestCaseError>(())
        })?;
    }
}
