//! Runs an earlier program together with today's. Each function takes the two in that order.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;

use super::content::{IMAGE, MODEL, RULE, SampleContent};
use super::node::{PATIENCE, ReleaseNode};
use super::record;
use super::scene::ReleaseScene;
use super::source::NAMED;
use chaos_support::command::wait_for;
use chaos_support::daemon::Daemon;

/// The copies that the agents of one release may fetch at once. A busy machine causes a few
/// fallbacks.
const COPIES_MAX: f64 = 1.25;

/// A reader whose peer stalls fetches a piece from the source. This many are tolerated, each with
/// the largest default piece.
const FALLBACKS_MAX: u64 = 20;
const FALLBACK_BYTES: u64 = 4 << 20;

/// The longest pull of a small image. A request waits for about three seconds in a hand-over.
const PULL_TIME_MAX: Duration = Duration::from_secs(10);

const CONTENT_BYTES: u64 = 16 << 20;
const LARGE_BYTES: u64 = 2 << 30;
const NODES: usize = 4;

const SHARED_KINDS: [&str; 6] = [
    IMAGE,
    "get",
    RULE,
    "rule without a length",
    MODEL,
    "package",
];

pub(crate) async fn all(scene: &ReleaseScene, programs: [&Path; 2]) -> Result<String> {
    let alone = one_node(scene, programs).await?;
    let together = rolling(scene, programs).await?;
    Ok(format!("{alone}; {together}"))
}

/// Upgrades a node that has every kind of content, and rolls it back.
async fn one_node(scene: &ReleaseScene, [earlier, today]: [&Path; 2]) -> Result<String> {
    let mut node = ReleaseNode::new(scene, 1, &[])?;
    let cached = record::fill(scene, &mut node, earlier).await?;
    node.start(today).await?;
    record::check_history(scene, &node).await?;
    // A system test compares these kinds with the list of exceptions.
    let again = record::fetched_again(scene, &node, &cached).await?;
    // This rewrites the ledger of kept images in today's format.
    node.admin("DELETE /api/v1/kept/registry.example.org/a:1", "")
        .await?;
    node.start(earlier).await?;
    let lost = record::fetched_again(scene, &node, &cached).await?;
    ensure!(lost.is_empty(), "the rollback fetches {lost:?} again");
    node.stop().await?;
    Ok(format!(
        "the upgrade keeps {} of {} kinds of content, all but {again:?}, and the rollback all",
        cached.len() - again.len(),
        cached.len(),
    ))
}

/// Upgrades a cluster node by node while all of them pull, and rolls it back in the same way.
async fn rolling(scene: &ReleaseScene, [earlier, today]: [&Path; 2]) -> Result<String> {
    let mut nodes = cluster(scene, &[earlier; NODES]).await?;
    let kept = SampleContent::add(&scene.source, IMAGE, "kept twice", 1 << 20)?;
    let name = format!("{NAMED}/{}:1", kept.name);
    let keep = nodes[0].command(&["preheat", "--keep", "2", &name]);
    keep.output().await?;
    let load = PullLoad::default();
    let mut worst: f64 = 0.0;
    for (direction, program) in [("up", today), ("back", earlier)] {
        for at in 0..NODES {
            let predecessor = nodes[at].spawn(program)?;
            let handed_over = wait_for_exit(predecessor.context("no agent runs")?);
            tokio::select! {
                ended = handed_over => ended.with_context(|| nodes[at].log())?,
                failed = load.run(scene, &nodes) => failed?,
            }
            wait_for_members(&nodes).await?;
            load.pull_once(scene, &nodes).await?;
            try_join_all(nodes.iter().map(check_secret)).await?;
            if at + 1 == NODES / 2 {
                let tag = format!("mixed {direction}");
                worst = worst.max(share(scene, &nodes, &tag, 2.0 * COPIES_MAX).await?);
            }
        }
        share(scene, &nodes, direction, COPIES_MAX).await?;
        check_kept(&kept, &nodes).await?;
    }
    Ok(format!(
        "{} pulls during a rolling upgrade and rollback, the slowest in {:.1?}; a mixed cluster \
         fetches {} kinds at most {worst:.2} x",
        load.images.get() * NODES,
        load.slowest.get(),
        SHARED_KINDS.len(),
    ))
}

async fn wait_for_exit(agent: Daemon) -> Result<()> {
    let agent = RefCell::new(agent);
    let has_ended = || async { agent.borrow_mut().check().is_err() };
    wait_for("the end of the replaced agent", PATIENCE, has_ended).await
}

/// Pulls of new images on all nodes.
#[derive(Default)]
struct PullLoad {
    images: Cell<usize>,
    slowest: Cell<Duration>,
}

impl PullLoad {
    /// Returns only if a pull fails.
    async fn run(&self, scene: &ReleaseScene, nodes: &[ReleaseNode]) -> Result<()> {
        loop {
            self.pull_once(scene, nodes).await?;
        }
    }

    async fn pull_once(&self, scene: &ReleaseScene, nodes: &[ReleaseNode]) -> Result<()> {
        let number = self.images.replace(self.images.get() + 1);
        let image = SampleContent::add(&scene.source, IMAGE, &number.to_string(), 1 << 20)?;
        let began = Instant::now();
        try_join_all(nodes.iter().map(|node| image.fetch(node))).await?;
        let took = began.elapsed();
        ensure!(took <= PULL_TIME_MAX, "a pull takes {took:?}");
        self.slowest.set(self.slowest.get().max(took));
        Ok(())
    }
}

async fn cluster(scene: &ReleaseScene, programs: &[&Path]) -> Result<Vec<ReleaseNode>> {
    let numbers: Vec<u8> = (1..).take(programs.len()).collect();
    let start = async |(number, program): (&u8, &&Path)| {
        let mut node = ReleaseNode::new(scene, *number, &numbers)?;
        node.start(program).await.map(|()| node)
    };
    let nodes = try_join_all(numbers.iter().zip(programs).map(start)).await?;
    wait_for_members(&nodes).await.map(|()| nodes)
}

/// Waits until each node knows exactly those that run its program.
async fn wait_for_members(nodes: &[ReleaseNode]) -> Result<()> {
    let waits = nodes.iter().map(|node| {
        let alike = nodes.iter().filter(|other| other.program == node.program);
        node.wait_for_metric("darter_members", alike.count() as u64)
    });
    try_join_all(waits).await.map(drop)
}

async fn check_secret(node: &ReleaseNode) -> Result<()> {
    let (_, checks) = node.admin("GET /readyz?verbose", "").await?;
    ensure!(checks.contains("[+]secret"), "a false alarm:\n{checks}");
    Ok(())
}

/// Fetches new content of each kind on all nodes. Returns the most copies that one has cost.
async fn share(
    scene: &ReleaseScene,
    nodes: &[ReleaseNode],
    tag: &str,
    copies_max: f64,
) -> Result<f64> {
    let mut worst: f64 = 0.0;
    for kind in SHARED_KINDS {
        let content = SampleContent::add(&scene.source, kind, tag, CONTENT_BYTES)?;
        try_join_all(nodes.iter().map(|node| content.fetch(node))).await?;
        let copies = content.bytes.take_copies();
        ensure!(copies <= copies_max, "{copies} copies of {}", content.name);
        worst = worst.max(copies);
    }
    Ok(worst)
}

/// Fails unless two nodes keep the image, and all get it without its source.
async fn check_kept(image: &SampleContent, nodes: &[ReleaseNode]) -> Result<()> {
    let is_kept = || async {
        record::keeper_count(&nodes[0])
            .await
            .is_ok_and(|count| count >= 2)
    };
    wait_for("two keepers", PATIENCE, is_kept).await?;
    for node in nodes {
        ensure!(image.cost(node).await? == 0.0, "the kept image is lost");
    }
    Ok(())
}

/// Upgrades a node that has a file and a model of 2 GiB, and has a new peer fetch them.
pub(crate) async fn large(scene: &ReleaseScene, [earlier, today]: [&Path; 2]) -> Result<String> {
    let mut lines = Vec::new();
    for kind in [RULE, MODEL] {
        let mut nodes = cluster(scene, &[earlier]).await?;
        let content = SampleContent::add(&scene.source, kind, "large", LARGE_BYTES)?;
        let first = content.cost(&nodes[0]).await?;
        nodes[0].start(today).await?;
        let upgraded = content.cost(&nodes[0]).await?;
        let mut peer = ReleaseNode::new(scene, 2, &[1])?;
        peer.start(today).await?;
        nodes.push(peer);
        wait_for_members(&nodes).await?;
        let later = content.cost(&nodes[1]).await?;
        let fallbacks = nodes[1].metric("darter_fallbacks_total").await.unwrap_or(0);
        try_join_all(nodes.iter_mut().map(ReleaseNode::stop)).await?;
        let line = format!(
            "{kind} of 2 GiB: {first:.3} x at first, {upgraded:.3} x after the upgrade, \
             {later:.3} x for a peer after that; {fallbacks} fallbacks"
        );
        let forgiven = (fallbacks.min(FALLBACKS_MAX) * FALLBACK_BYTES) as f64 / LARGE_BYTES as f64;
        ensure!(upgraded == 0.0 && later <= forgiven, "{line}");
        lines.push(line);
    }
    Ok(lines.join("; "))
}
