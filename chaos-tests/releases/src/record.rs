//! The record of a release: a folder that is named after its commit.
//!
//! | file | content |
//! |---|---|
//! | `surface.txt` | commands, flags, keys, routes, JSON fields and metrics |
//! | `values.yaml` | the chart's values |
//! | `files.txt` | the packed files of one node: its cache, and those of `node configure` |
//! | `cached.txt` | the kinds of content in that cache |
//!
//! Only the latest release keeps the first two.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::content::{IMAGE, KINDS, PRIVATE_IMAGE, RULE, SampleContent, UNNAMED_IMAGE};
use super::node::{PATIENCE, ReleaseNode};
use super::scene::ReleaseScene;
use super::source::NAMED;
use super::{configure, hold, outage, surface, tree};
use chaos_support::command::{Invocation, wait_for};

/// The folder of all records, and the chart's values, below the root of the source tree.
const RECORDS: &str = "agent/tests/system/released";
const VALUES: &str = "deploy/chart/values.yaml";

/// The length of most content. Agents pass shorter files through.
const SMALL_BYTES: u64 = 80 << 10;

/// Content that takes more than a request to cache.
const LARGE: &str = "file above 1 GiB";
const PARTIAL: &str = "partial layer";
const BORROWED: &str = "layer of the container runtime";
const KEPT: &str = "kept image";
const MIDSTATES: &str = "layer with midstates";
const SKIMMED: &str = "layer of which a short range was read";

/// The length of [`LARGE`].
const LARGE_BYTES: u64 = 1025 << 20;

/// The pieces of [`PARTIAL`] have 256 KiB. Its source stalls after three of four.
const PARTIAL_BYTES: u64 = 1 << 20;

/// The length of [`MIDSTATES`], which has four such pieces.
const MIDSTATES_BYTES: u64 = 1 << 20;

/// The length of [`SKIMMED`], and the range that is read. It includes one piece of 256 KiB.
const SKIMMED_BYTES: u64 = 4 << 20;
const SKIMMED_RANGE: Range<u64> = 200_000..530_000;

/// The length of a journal with the proofs of three pieces, and of four. Midstates follow them.
const PARTIAL_JOURNAL_BYTES: u64 = 32 + 3 * 164;
const WHOLE_JOURNAL_BYTES: u64 = 32 + 4 * 164;

/// An agent requests samples of a cached blob from an unnamed registry, up to this share.
const SAMPLES_MAX: f64 = 0.5;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn add(scene: &ReleaseScene, kind: &str) -> Result<SampleContent> {
    match kind {
        LARGE => SampleContent::add(&scene.source, RULE, kind, LARGE_BYTES),
        PARTIAL => SampleContent::add(&scene.source, IMAGE, kind, PARTIAL_BYTES),
        MIDSTATES => SampleContent::add(&scene.source, IMAGE, kind, MIDSTATES_BYTES),
        SKIMMED => SampleContent::add(&scene.source, IMAGE, kind, SKIMMED_BYTES),
        hold::FOLDER | hold::IMAGE => hold::add(scene, kind),
        UNNAMED_IMAGE => SampleContent::add(&scene.source, kind, "", 2 << 20),
        BORROWED | KEPT => SampleContent::add(&scene.source, IMAGE, kind, SMALL_BYTES),
        _ => SampleContent::add(&scene.source, kind, "", SMALL_BYTES),
    }
}

/// Writes the record of `program`, whose name must end in `-COMMIT`.
pub(crate) async fn write(scene: &ReleaseScene, program: &Path) -> Result<String> {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let (_, commit) = name.rsplit_once('-').context("name it darter-COMMIT")?;
    let git = |args: &[&str]| Invocation::new("git").arg("-C").arg(root()).args(args);
    git(&["cat-file", "commit", commit]).output().await?;
    let facts = surface::of(scene, program).await?;
    let mut node = ReleaseNode::new(scene, 1, &[])?;
    let cached = fill(scene, &mut node, program).await?;
    let folder = root().join(RECORDS).join(commit);
    fs::create_dir_all(&folder)?;
    let lines = Vec::from_iter(facts).join("\n") + "\n";
    fs::write(folder.join("surface.txt"), lines)?;
    fs::write(folder.join("files.txt"), tree::pack(&node.directory)?)?;
    fs::write(folder.join("cached.txt"), cached.join("\n") + "\n")?;
    let values = git(&["show", &format!("{commit}:{VALUES}")]);
    fs::write(folder.join("values.yaml"), values.output().await?)?;
    Ok(format!("wrote {RECORDS}/{commit}"))
}

/// Has `program` write every file that it can. Returns the kinds of content that it has cached.
pub(crate) async fn fill(
    scene: &ReleaseScene,
    node: &mut ReleaseNode,
    program: &Path,
) -> Result<Vec<&'static str>> {
    let borrowed = add(scene, BORROWED)?.bytes;
    let runtime = node.directory.join("runtime/sha256");
    let file = runtime.join(borrowed.digest().hex());
    let bytes: Vec<_> = borrowed.chunks(0..borrowed.length).collect();
    fs::write(&file, bytes.concat())?;
    node.start(program).await?;
    node.wait_for_metric("darter_runtime_blobs", 1).await?;
    for kind in KINDS.into_iter().chain([PRIVATE_IMAGE]) {
        add(scene, kind)?.cost(node).await?;
    }
    let kept = format!("{NAMED}/{}:1", add(scene, KEPT)?.name);
    let keep = node.command(&["preheat", "--keep", "1", &kept]);
    keep.output().await?;
    let layer = add(scene, MIDSTATES)?;
    layer.cost(node).await?;
    add(scene, SKIMMED)?
        .fetch_range(node, SKIMMED_RANGE)
        .await?;
    for kind in hold::KINDS {
        hold::declare(scene, node, kind)?;
    }
    node.start(program).await?;
    for kind in hold::KINDS {
        hold::wait_until_ready(node, kind).await?;
    }
    // The largest pieces make the shortest journal.
    node.piece_size = "16MiB";
    node.start(program).await?;
    add(scene, LARGE)?.cost(node).await?;
    node.piece_size = "auto";
    node.start(program).await?;
    interrupt(scene, node).await?;
    let others = [BORROWED, KEPT, PRIVATE_IMAGE, SKIMMED, LARGE, PARTIAL];
    let mut cached = [&KINDS[..], &hold::KINDS, &others].concat();
    // Only some processors compute midstates.
    if has_midstates(node, &layer)? {
        cached.push(MIDSTATES);
    }
    configure::apply(node).await?;
    Ok(cached)
}

fn has_midstates(node: &ReleaseNode, layer: &SampleContent) -> Result<bool> {
    let name = layer.bytes.digest().hex();
    let journal = format!("cache/blobs/sha256/{}/{name}.pieces", &name[..2]);
    Ok(node.directory.join(journal).metadata()?.len() > WHOLE_JOURNAL_BYTES)
}

/// Kills an agent in the middle of a layer, after it has saved the address of node 2.
async fn interrupt(scene: &ReleaseScene, node: &mut ReleaseNode) -> Result<()> {
    let mut other = ReleaseNode::new(scene, 2, &[1])?;
    other.start(&node.program).await?;
    let cache = node.directory.join("cache");
    let is_saved = || async { cache.join("members").exists() };
    wait_for("the saved members", PATIENCE, is_saved).await?;
    other.stop().await?;
    node.wait_for_metric("darter_members", 1).await?;

    let content = add(scene, PARTIAL)?;
    let stall_at = &content.bytes.stall_at;
    stall_at.store(PARTIAL_BYTES / 4 * 3, Ordering::SeqCst);
    let name = content.bytes.digest().hex();
    let journal = cache.join(format!("partial/sha256/{name}.journal"));
    let is_written =
        || async { fs::metadata(&journal).is_ok_and(|file| file.len() >= PARTIAL_JOURNAL_BYTES) };
    tokio::select! {
        ended = content.fetch(node) => anyhow::bail!("the layer did not stall: {ended:?}"),
        written = wait_for("three pieces", PATIENCE, is_written) => written?,
    }
    node.kill().await
}

/// Requests the `cached` content from a running agent. Returns the kinds that it fetches again.
pub(crate) async fn fetched_again(
    scene: &ReleaseScene,
    node: &ReleaseNode,
    cached: &[&str],
) -> Result<Vec<String>> {
    let mut again = Vec::new();
    for kind in cached {
        let content = add(scene, kind)?;
        let is_cached = match *kind {
            LARGE => {
                let length = content.bytes.length;
                for range in [0..2 << 20, length - (2 << 20)..length - 1] {
                    content.fetch_range(node, range).await?;
                }
                content.bytes.take_copies() == 0.0
            }
            PARTIAL => content.cost(node).await? <= 0.25,
            SKIMMED => content.cost(node).await? <= 15.0 / 16.0,
            UNNAMED_IMAGE => content.cost(node).await? < SAMPLES_MAX,
            hold::FOLDER | hold::IMAGE => hold::is_whole(node, kind, &content).await?,
            KEPT => {
                let is_kept = || async { keeper_count(node).await.is_ok_and(|count| count == 1) };
                let kept = wait_for("a keeper", PATIENCE, is_kept).await;
                kept.is_ok() && content.cost(node).await? == 0.0
            }
            _ => content.cost(node).await? == 0.0,
        };
        if !is_cached {
            again.push((*kind).to_owned());
        }
    }
    Ok(again)
}

/// Returns the most nodes that keep one image.
pub(crate) async fn keeper_count(node: &ReleaseNode) -> Result<u64> {
    let (_, listing) = node.admin("GET /api/v1/images", "").await?;
    let listing: Value = serde_json::from_str(&listing)?;
    let images = listing["images"].as_array().into_iter().flatten();
    let counts = images.filter_map(|image| image["kept"].as_u64());
    Ok(counts.max().unwrap_or(0))
}

/// The record of one release.
#[derive(Debug)]
pub struct ReleaseRecord {
    /// The release's commit.
    pub commit: String,
    folder: PathBuf,
}

impl ReleaseRecord {
    /// Returns the records in the source tree.
    ///
    /// # Errors
    /// Fails if their folder is unreadable.
    pub fn all() -> Result<Vec<Self>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(root().join(RECORDS))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                let commit = entry.file_name().to_string_lossy().into_owned();
                let folder = entry.path();
                records.push(Self { commit, folder });
            }
        }
        Ok(records)
    }

    /// Returns the release's facts, in the form of [`facts_of_today`].
    ///
    /// # Errors
    /// Fails if the record is unreadable.
    pub fn facts(&self) -> Result<BTreeSet<String>> {
        let text = fs::read_to_string(self.folder.join("surface.txt"))?;
        let mut facts: BTreeSet<String> = text.lines().map(str::to_owned).collect();
        let values = fs::read_to_string(self.folder.join("values.yaml"))?;
        facts.extend(surface::settings("value", &values)?);
        Ok(facts)
    }

    /// Runs `program` on the release's files. Returns the kinds of content that it fetches again.
    ///
    /// # Errors
    /// Fails if the program loses or sets aside a file, forgets the saved members, its history, a
    /// held entry or what an outage needs, or cannot undo `node configure`.
    pub async fn open(&self, scene: &ReleaseScene, program: &Path) -> Result<Vec<String>> {
        let mut node = ReleaseNode::new(scene, 1, &[])?;
        let packed = fs::read_to_string(self.folder.join("files.txt"))?;
        tree::unpack(&packed, &node.directory)?;
        let journals = read_journals(&node.directory)?;
        let cached = fs::read_to_string(self.folder.join("cached.txt"))?;
        let cached = Vec::from_iter(cached.lines());
        let held = hold::StoredEntries::declare(scene, &mut node, &cached)?;
        let own_key = outage::own_key(&node).ok();
        let has_history = node.directory.join("cache/history").exists();
        // Only the saved members lead to this node.
        let mut other = ReleaseNode::new(scene, 2, &[])?;
        tokio::try_join!(other.start(program), node.start(program))?;
        node.wait_for_metric("darter_members", 2).await?;
        let (_, tasks) = node.admin("GET /api/v1/tasks", "").await?;
        let opened = serde_json::from_str::<Vec<Value>>(&tasks)?.len();
        ensure!(
            opened == journals.len() && read_journals(&node.directory)? == journals,
            "{opened} of {} tasks are open, or a journal has changed\n{}",
            journals.len(),
            node.log()
        );
        configure::check_adopted(&node).await?;
        if has_history {
            check_history(scene, &node).await?;
        }
        held.check(&node).await?;
        let again = fetched_again(scene, &node, &cached).await?;
        // A peer gets the midstates with the pieces, and a held file from its folder.
        for kind in [MIDSTATES, hold::FOLDER] {
            if cached.contains(&kind) {
                let copies = add(scene, kind)?.cost(&other).await?;
                ensure!(copies == 0.0, "a peer fetches the {kind} from its source");
            }
        }
        if let Some(own_key) = own_key {
            ensure!(outage::own_key(&node)? == own_key, "the node has a new key");
        }
        tokio::try_join!(other.kill(), node.kill())?;
        if again.iter().any(|kind| kind == UNNAMED_IMAGE) {
            node.names_both = true;
            node.start(program).await?;
            let copies = add(scene, UNNAMED_IMAGE)?.cost(&node).await?;
            ensure!(copies == 0.0, "naming a registry does not reopen its blobs");
            node.kill().await?;
        }

        configure::undo(&node).await?;
        for name in tree::list(&node.directory)? {
            let is_set_aside = name.extension().is_some_and(|it| it == "unreadable");
            ensure!(!is_set_aside, "there is {}", name.display());
        }
        if cached.contains(&PRIVATE_IMAGE) {
            let images = [add(scene, IMAGE)?, add(scene, PRIVATE_IMAGE)?];
            outage::pull(scene, &packed, program, &images).await?;
        }
        Ok(again)
    }
}

/// Fails unless the running agent reports what [`fill`] has pulled.
pub(crate) async fn check_history(scene: &ReleaseScene, node: &ReleaseNode) -> Result<()> {
    let layer = add(scene, IMAGE)?.bytes.digest().hex();
    let (_, pulls) = node.admin("GET /api/v1/pulls", "").await?;
    ensure!(pulls.contains(&layer), "a pull is forgotten: {pulls}");
    let (_, sources) = node.admin("GET /api/v1/sources", "").await?;
    let fetched = serde_json::from_str::<Value>(&sources)?["registry_bytes"].as_u64();
    ensure!(
        fetched > Some(LARGE_BYTES),
        "traffic is forgotten: {sources}"
    );
    Ok(())
}

fn read_journals(directory: &Path) -> Result<Vec<Vec<u8>>> {
    let mut names = tree::list(directory)?;
    names.retain(|it| {
        it.extension()
            .is_some_and(|it| it == "journal" || it == "pieces")
    });
    let read = |name| Ok(fs::read(directory.join(name))?);
    names.into_iter().map(read).collect()
}

/// Returns the facts of `program` and of the chart in the source tree, one per line.
///
/// # Errors
/// Fails if the program does not run, or cannot pull an image.
pub async fn facts_of_today(scene: &ReleaseScene, program: &Path) -> Result<BTreeSet<String>> {
    let mut facts = surface::of(scene, program).await?;
    let values = fs::read_to_string(root().join(VALUES))?;
    facts.extend(surface::settings("value", &values)?);
    Ok(facts)
}
