//! Everything that a release offered keeps working. The folders beside this file are the records
//! that the releases' own programs wrote; CONTRIBUTING.md says how.

// These programs only have to compile. Each continues the one before it.
#[allow(dead_code, deprecated, unused_imports)]
mod api_13a7c7a;
#[allow(dead_code, deprecated, unused_imports)]
mod api_2c327da;
#[allow(dead_code, deprecated, unused_imports)]
mod api_7d49ef7;
#[allow(dead_code, deprecated, unused_imports)]
mod api_8915ef9d;
#[allow(dead_code, deprecated, unused_imports)]
mod api_afafc563;

use std::collections::BTreeSet;

use chaos_releases::ReleaseScene;
use chaos_releases::record::{ReleaseRecord, facts_of_today};

use crate::stage::{is_confined, program};

/// Each released commit, and its name in the headings of docs/upgrading.md.
const RELEASES: [(&str, &str); 5] = [
    ("7d49ef7", "the first 0.1.0"),
    ("2c327da", "0.1.0"),
    ("13a7c7a", "0.2.0"),
    ("afafc563", "0.3.0"),
    ("8915ef9d", "0.4.0"),
];

/// The facts that no longer hold: a release, the fact, and the words for it in docs/upgrading.md.
const CHANGED_DEFAULTS: [(&str, &str, &str); 24] = [
    (
        "2c327da",
        r#"value config.cache.min_free = "25%""#,
        "it is 17%",
    ),
    (
        "13a7c7a",
        r#"value config.cache.min_free = "25%""#,
        "it is 17%",
    ),
    ("2c327da", r#"key cache.min_free = "25%""#, "it is 17%"),
    ("13a7c7a", r#"key cache.min_free = "25%""#, "it is 17%"),
    (
        "7d49ef7",
        r#"key cache.min_free = "15%""#,
        "`cache.min_free`",
    ),
    // The defaults have this key as a comment. The agents of these tests set it.
    (
        "7d49ef7",
        "key registry_mirror.remote",
        "`registry_mirror.remote`",
    ),
    (
        "7d49ef7",
        r#"key registry_mirror.remote = "https://index.docker.io""#,
        "applies only to docker",
    ),
    (
        "13a7c7a",
        r#"value resources.limits.memory = "1Gi""#,
        "memory limit is now 2 GiB",
    ),
    ("afafc563", r#"key login_ttl = "24h""#, "it is null now"),
    ("2c327da", r#"key drain = "4s""#, "it is 10m now"),
    ("2c327da", "value gracePeriodSeconds = 75", "is 615"),
    ("13a7c7a", r#"key drain = "4s""#, "it is 10m now"),
    ("13a7c7a", "value gracePeriodSeconds = 75", "is 615"),
    (
        "13a7c7a",
        "value updateStrategy.rollingUpdate",
        "maxUnavailable",
    ),
    (
        "13a7c7a",
        "value updateStrategy.rollingUpdate.maxUnavailable",
        "maxUnavailable",
    ),
    (
        "13a7c7a",
        r#"value updateStrategy.rollingUpdate.maxUnavailable = "10%""#,
        "maxUnavailable",
    ),
    ("afafc563", r#"key drain = "4s""#, "it is 10m now"),
    ("afafc563", "value gracePeriodSeconds = 75", "is 615"),
    (
        "afafc563",
        "value updateStrategy.rollingUpdate",
        "maxUnavailable",
    ),
    (
        "afafc563",
        "value updateStrategy.rollingUpdate.maxUnavailable",
        "maxUnavailable",
    ),
    (
        "afafc563",
        r#"value updateStrategy.rollingUpdate.maxUnavailable = "10%""#,
        "maxUnavailable",
    ),
    (
        "13a7c7a",
        r#"value priorityClassName = "system-node-critical""#,
        "`priorityClassName`",
    ),
    (
        "afafc563",
        r#"value priorityClassName = "system-node-critical""#,
        "`priorityClassName`",
    ),
    (
        "8915ef9d",
        r#"value priorityClassName = "system-node-critical""#,
        "`priorityClassName`",
    ),
];

/// The content that is fetched again, because false claims could reach its task: a release, the
/// kind, and the words for it in docs/upgrading.md.
const RENAMED_TASKS: [(&str, &str, &str); 5] = [
    ("7d49ef7", "image of an unnamed registry", "does not name"),
    ("2c327da", "image of an unnamed registry", "does not name"),
    ("2c327da", "get --digest", "`darter get --digest`"),
    ("2c327da", "get --filter", "`darter get --filter`"),
    ("13a7c7a", "get with an unknown header", "`darter get -H`"),
];

/// A busy machine can hide a fact for a moment, such as a member's name. One sighting proves it.
const OBSERVATIONS_MAX: usize = 3;

/// Asserts that the breaks `found` per release are exactly the exceptions, and that operators are
/// told of each.
fn assert_explained(exceptions: &[(&str, &str, &str)], found: &BTreeSet<(String, String)>) {
    let page = include_str!("../../../docs/upgrading.md");
    let mut expected = BTreeSet::new();
    for (commit, broken, words) in exceptions {
        let (_, release) = RELEASES.iter().find(|(known, _)| known == commit).unwrap();
        // The steps of a release include those of all later ones, which follow them.
        let (_, steps) = page.split_once(&format!("## From {release}")).unwrap();
        assert!(steps.contains(words), "{commit} has no step for {words}");
        expected.insert(((*commit).to_owned(), (*broken).to_owned()));
    }
    let new = found - &expected;
    let mended = &expected - found;
    assert!(new.is_empty(), "no longer kept: {new:#?}");
    assert!(mended.is_empty(), "kept, though listed: {mended:#?}");
}

fn records() -> Vec<ReleaseRecord> {
    let records = ReleaseRecord::all().unwrap();
    assert!(records.len() >= 5);
    records
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_keys_routes_fields_metrics_and_chart_values_are_kept() {
    if !is_confined().await {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let scene = ReleaseScene::start(directory.path()).await.unwrap();
    let mut missing = BTreeSet::new();
    for record in records() {
        let facts = record.facts().unwrap().into_iter();
        missing.extend(facts.map(|fact| (record.commit.clone(), fact)));
    }
    for _ in 0..OBSERVATIONS_MAX {
        let today = facts_of_today(&scene, &program()).await.unwrap();
        missing.retain(|(_, fact)| !today.contains(fact));
        if missing.len() <= CHANGED_DEFAULTS.len() {
            break;
        }
    }
    assert_explained(&CHANGED_DEFAULTS, &missing);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_every_release_open_whole() {
    if !is_confined().await {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let scene = ReleaseScene::start(directory.path()).await.unwrap();
    let mut fetched = BTreeSet::new();
    for record in records() {
        let again = record.open(&scene, &program()).await;
        let again = again.unwrap_or_else(|error| panic!("{}: {error:#}", record.commit));
        fetched.extend(again.into_iter().map(|kind| (record.commit.clone(), kind)));
    }
    assert_explained(&RENAMED_TASKS, &fetched);
}
