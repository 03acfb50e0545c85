//! The entries of `hold` in a record: a model in a folder, and an image that stays in the cache.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::content::{self, MODEL, MODEL_FILE, SampleContent};
use super::node::{PATIENCE, ReleaseNode};
use super::scene::ReleaseScene;
use super::source::NAMED;
use super::tree;
use chaos_support::command::wait_for;

pub(crate) const FOLDER: &str = "held folder";
pub(crate) const IMAGE: &str = "held image";
pub(crate) const KINDS: [&str; 2] = [FOLDER, IMAGE];

const ROUTE: &str = "GET /api/v1/hold";

/// The default of `cache.folders`, below a node's directory.
const FOLDERS: &str = "cache/folders";

/// The length of an entry's content. Agents share no file under 64 KiB.
const CONTENT_BYTES: u64 = 80 << 10;

/// The entries of an unpacked record, before an agent opens them.
pub(crate) struct StoredEntries {
    /// Each kind with its content, which counts what a starting agent fetches.
    entries: Vec<(&'static str, SampleContent)>,
    /// The packed [`FOLDERS`], if there are entries.
    files: Option<String>,
}

impl StoredEntries {
    /// Declares the entries among the `cached` kinds. An agent removes those that it does not list.
    pub(crate) fn declare(
        scene: &ReleaseScene,
        node: &mut ReleaseNode,
        cached: &[&str],
    ) -> Result<Self> {
        let mut entries = Vec::new();
        for kind in KINDS.into_iter().filter(|kind| cached.contains(kind)) {
            entries.push((kind, declare(scene, node, kind)?));
        }
        let files = (!entries.is_empty()).then(|| tree::pack(&node.directory.join(FOLDERS)));
        let files = files.transpose()?;
        Ok(Self { entries, files })
    }

    /// Fails unless the running agent holds each entry as it is stored. An agent that rebuilds an
    /// entry from its cache costs the source nothing, so the files are compared too.
    pub(crate) async fn check(&self, node: &ReleaseNode) -> Result<()> {
        for (kind, content) in &self.entries {
            let is_whole = is_whole(node, kind, content).await?;
            ensure!(is_whole, "the {kind} is fetched again\n{}", node.log());
        }
        if let Some(before) = &self.files {
            let after = tree::pack(&node.directory.join(FOLDERS))?;
            // An agent adds the hub's documents to a folder, and lists them in the entry's record.
            let record = format!("/{}/record ", entry_name(FOLDER));
            let mut stored = before.lines().filter(|line| !line.contains(&record));
            let is_unchanged = stored.all(|line| after.lines().any(|now| now == line));
            ensure!(is_unchanged, "{FOLDERS} had\n{before}and has\n{after}");
        }
        Ok(())
    }
}

/// Adds the content of one of the [`KINDS`] to the source.
pub(crate) fn add(scene: &ReleaseScene, kind: &str) -> Result<SampleContent> {
    let base = if kind == FOLDER {
        MODEL
    } else {
        content::IMAGE
    };
    SampleContent::add(&scene.source, base, kind, CONTENT_BYTES)
}

/// Adds an entry to the source, and to the configuration of the node's next start.
pub(crate) fn declare(
    scene: &ReleaseScene,
    node: &mut ReleaseNode,
    kind: &str,
) -> Result<SampleContent> {
    let content = add(scene, kind)?;
    let source = match kind {
        FOLDER => format!("hf://org/{}", content.name),
        _ => format!("{NAMED}/{}:1", content.name),
    };
    let entry = json!({"source": source, "nodes": "all", "folder": kind == FOLDER});
    node.hold.insert(entry_name(kind).to_owned(), entry);
    Ok(content)
}

/// Waits until the node has asked the entry's source once more, and holds its revision.
pub(crate) async fn wait_until_ready(node: &ReleaseNode, kind: &str) -> Result<()> {
    let name = entry_name(kind);
    let began = Instant::now();
    let is_ready = || async {
        let age = began.elapsed().as_millis();
        let line = format!("{ROUTE}?name={name}&age_max_ms={age}");
        let (_, body) = node.admin(&line, "").await.unwrap_or_default();
        let entries: Vec<Value> = serde_json::from_str(&body).unwrap_or_default();
        let entry = entries.iter().find(|entry| entry["name"] == name);
        entry.is_some_and(|entry| entry["ready"].as_u64() > Some(0))
    };
    let waited = wait_for(&format!("the {kind}"), PATIENCE, is_ready).await;
    waited.with_context(|| node.log())
}

/// Returns whether the node holds and serves an entry, without any of its bytes from the source.
pub(crate) async fn is_whole(
    node: &ReleaseNode,
    kind: &str,
    content: &SampleContent,
) -> Result<bool> {
    wait_until_ready(node, kind).await?;
    if kind == FOLDER {
        let folder = node.directory.join(FOLDERS).join(entry_name(kind));
        let bytes = fs::read(folder.join(MODEL_FILE))?;
        let is_right = bytes.len() as u64 == content.bytes.length && content.bytes.has(0, &bytes);
        ensure!(is_right, "the {kind} has wrong bytes");
    }
    Ok(content.bytes.take_copies() == 0.0 && content.cost(node).await? == 0.0)
}

fn entry_name(kind: &str) -> &str {
    kind.trim_start_matches("held ")
}
