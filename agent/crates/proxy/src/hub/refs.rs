//! The responses of the hub's API that name commits: a repository's branches and tags, and the
//! description of a *revision*, which is a branch, a tag or a commit.

use std::fmt;

use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::{Value, json};

use super::file_url;
use super::resource::DEFAULT_BRANCH;

/// In an outage, the agent serves a saved list of branches and tags, and updates their commits from
/// newer facts. This is the number of names in one list that are recorded as facts, and updated
/// from them. One message between members can ask for that many facts. Any further name keeps the
/// commit that the saved list has.
const NAMES_MAX: usize = 32;

/// The keys of the lists in the hub's response.
const KINDS: [&str; 2] = ["branches", "tags"];

/// The key of an entry's commit.
const TARGET: &str = "targetCommit";

/// The hub's list of branches and tags.
pub(super) struct HubRefs(pub(super) Value);

impl HubRefs {
    /// Returns `None` if the body is not JSON, or has no `names_with_commits`.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let refs = Self(serde_json::from_slice(body).ok()?);
        let has_targets = !refs.names_with_commits().is_empty();
        has_targets.then_some(refs)
    }

    /// Builds a list whose only branch is `main`, at `commit`.
    pub(super) fn with_only_main(commit: &str) -> Self {
        let main = json!({"name": DEFAULT_BRANCH, "ref": format!("refs/heads/{DEFAULT_BRANCH}"), TARGET: commit});
        Self(json!({"branches": [main], "tags": [], "converts": []}))
    }

    /// Returns the names of branches and tags with their commits, `main` first. A name that looks
    /// like a commit is left out, because its fact would replace the fact about that commit.
    pub(super) fn names_with_commits(&self) -> Vec<(String, String)> {
        let Self(document) = self;
        let lists = KINDS.iter().filter_map(|kind| document[kind].as_array());
        let mut targets: Vec<_> = lists
            .flatten()
            .filter_map(|entry| entry["name"].as_str().zip(entry[TARGET].as_str()))
            .filter(|(name, commit)| file_url::is_commit(commit) && !file_url::is_commit(name))
            .collect();
        targets.sort_by_key(|(name, _)| (*name != DEFAULT_BRANCH, *name));
        // A name that is both a branch and a tag is left out. Only the hub knows which one it
        // means.
        let unique = targets
            .chunk_by(|(left, _), (right, _)| left == right)
            .filter_map(|same_name| match same_name {
                [(name, commit)] => Some(((*name).to_owned(), (*commit).to_owned())),
                _ => None,
            });
        unique.take(NAMES_MAX).collect()
    }

    /// Moves a listed branch or tag to `commit`, or removes it if `commit` is `None`.
    pub(super) fn move_or_remove(&mut self, name: &str, commit: Option<&str>) {
        let Self(document) = self;
        for kind in KINDS {
            let Some(Value::Array(entries)) = document.get_mut(kind) else {
                continue;
            };
            match (
                entries.iter().position(|entry| entry["name"] == name),
                commit,
            ) {
                (Some(at), Some(commit)) => entries[at][TARGET] = commit.into(),
                (Some(at), None) => drop(entries.remove(at)),
                (None, _) => {}
            }
        }
    }
}

/// Returns the commit in a revision's description. The start of the document is enough, because the
/// long list of files comes after the commit.
pub(super) fn described_commit(start: &[u8]) -> Option<String> {
    let mut commit = None;
    // The visitor stops at the commit, so the deserialiser reports an error even on success.
    let visitor = CommitVisitor {
        commit: &mut commit,
    };
    let _ = serde_json::Deserializer::from_slice(start).deserialize_map(visitor);
    commit
}

/// Reads a JSON object up to its key `sha`.
struct CommitVisitor<'a> {
    commit: &'a mut Option<String>,
}

impl<'de> Visitor<'de> for CommitVisitor<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a revision's description")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            if key == "sha" {
                *self.commit = map.next_value()?;
                break;
            }
            map.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}
