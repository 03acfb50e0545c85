//! What the latest release offered keeps working, and the files of every release open. The folders
//! beside this file are the records that the releases' own programs wrote; CONTRIBUTING.md says how.

use std::collections::BTreeSet;

use chaos_releases::ReleaseScene;
use chaos_releases::record::{ReleaseRecord, facts_of_today};

use crate::stage::{is_confined, program};

/// The commit of release 0.5.0.
const LATEST: &str = "e74602bb";

/// The facts of that release that no longer hold. Each has an upgrade step in CHANGELOG.md.
const BROKEN_FACTS: &[&str] = &["key unpack.enabled = false"];

/// The content that is fetched again, because false claims could reach its task: a release and the
/// kind. Each has an upgrade step in CHANGELOG.md.
const RENAMED_TASKS: &[(&str, &str)] = &[
    ("7d49ef7", "image of an unnamed registry"),
    ("2c327da", "image of an unnamed registry"),
    ("2c327da", "get --digest"),
    ("2c327da", "get --filter"),
    ("13a7c7a", "get with an unknown header"),
];

/// A busy machine can hide a fact for a moment, such as a member's name. One sighting proves it.
const OBSERVATIONS_MAX: usize = 3;

fn assert_listed(listed: impl Iterator<Item = String>, found: &BTreeSet<String>) {
    let listed = BTreeSet::from_iter(listed);
    let new = found - &listed;
    let mended = &listed - found;
    assert!(new.is_empty(), "no longer kept: {new:#?}");
    assert!(mended.is_empty(), "kept, though listed: {mended:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_keys_routes_fields_metrics_and_chart_values_are_kept() {
    if !is_confined().await {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let scene = ReleaseScene::start(directory.path()).await.unwrap();
    let records = ReleaseRecord::all().unwrap();
    let latest = records.iter().find(|record| record.commit == LATEST);
    let mut missing = latest.unwrap().facts().unwrap();
    for _ in 0..OBSERVATIONS_MAX {
        missing = &missing - &facts_of_today(&scene, &program()).await.unwrap();
        if missing.len() <= BROKEN_FACTS.len() {
            break;
        }
    }
    assert_listed(BROKEN_FACTS.iter().map(ToString::to_string), &missing);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_every_release_open_whole() {
    if !is_confined().await {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let scene = ReleaseScene::start(directory.path()).await.unwrap();
    let records = ReleaseRecord::all().unwrap();
    assert!(records.len() >= 6);
    let mut fetched = BTreeSet::new();
    for record in records {
        let commit = &record.commit;
        let again = record.open(&scene, &program()).await;
        let again = again.unwrap_or_else(|error| panic!("{commit}: {error:#}"));
        fetched.extend(again.iter().map(|kind| format!("{commit}: {kind}")));
    }
    let listed = RENAMED_TASKS.iter();
    assert_listed(
        listed.map(|(commit, kind)| format!("{commit}: {kind}")),
        &fetched,
    );
}
