//! A pod keeps the first revision of a held model while its branch moves, and while the release is
//! rolled back, upgraded and uninstalled.
//!
//! `claim` checks which pods may mount the model, and that they cannot write to it.

mod claim;
mod repository;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use self::claim::{CLAIM, MOUNT_PATH};
use self::repository::{NUMBER_FILE, Repository, UNWANTED_FILE};
use super::release::{NAME, Release, push_agent};
use super::site::{DEADLINE, Site, until};
use super::users::{self, NAMESPACE, Residents};
use crate::lab::world::World;
use chaos_support::command::Invocation;

/// The only node.
const NODE: &str = "n1";

/// The name of the entry of `hold`.
const ENTRY: &str = "llama";

/// The pod that mounts the first revision.
const KEEPER: &str = "keeper";

/// The pod that starts while the chart is uninstalled.
const LATECOMER: &str = "latecomer";

/// How often the branch moves before the rollback, and again after it.
const MOVES: usize = 5;

/// The number of the last revision. The first has the number 0.
const LAST: usize = 2 * MOVES;

/// The kinds of the objects that a claim consists of.
const KINDS: &str = "pvc,pv,validatingadmissionpolicies,validatingadmissionpolicybindings,\
    mutatingadmissionpolicies,mutatingadmissionpolicybindings";

pub(super) async fn play(world: &mut World, site: &mut Site) -> Result<String> {
    site.set_config_path()?;
    // A changed ConfigMap reaches a pod at this interval, which defaults to a minute.
    let kubelet = json!({"syncFrequency": "5s"});
    site.add_node(world, NODE, &kubelet).await?;
    push_agent(world, site, &world.darter, NAME).await?;
    let mut repository = Repository::start(world).await?;

    site.step("install, and add the entry")?;
    let mut release = Release::new(world, site)?;
    release.values["config"]["endpoints"]["hf"] = json!(repository.url());
    // With the chart's `min_free`, `hold` would find no room on a well-filled machine.
    release.values["config"]["cache"] = json!({"min_free": "1%"});
    release.deploy(site, "install").await?;
    let agents = release.uids(site).await?;
    release.values["hold"] = json!({ENTRY: {
        "source": "hf://org/model",
        "include": ["*.txt", "model.*"],
        "exclude": ["*.bin"],
        "namespaces": [NAMESPACE],
    }});
    release.deploy(site, "upgrade").await?;
    wait_for_hold(site, &release).await?;

    site.step("mount the first revision")?;
    claim::check_admission(world, site).await?;
    let mut residents = Residents::default();
    site.cluster.apply(&[claim::kserve_pod(KEEPER)]).await?;
    residents.add(site, KEEPER, 1).await?;
    check_files(site, KEEPER, 0).await?;
    claim::check_read_only(site, KEEPER, "main").await?;
    move_branch(site, &release, &mut repository).await?;

    site.step("roll back")?;
    release.roll_back(site).await?;
    wait_until_entry_is_gone(site, &release).await?;
    check_claim_is_bound(site).await?;
    check_files(site, KEEPER, 0).await?;
    claim::check_admission(world, site).await?;

    site.step("upgrade again, in a cluster with mutating policies")?;
    site.cluster.enable_mutating_policies().await?;
    release.deploy(site, "upgrade").await?;
    wait_for_hold(site, &release).await?;
    move_branch(site, &release, &mut repository).await?;
    let newcomer = claim::start_unrestricted_pod(world, site).await?;
    check_files(site, newcomer, LAST).await?;
    users::delete(site, newcomer).await?;

    site.step("wait for the unused revisions to go")?;
    wait_for_revisions(site, &[0, LAST]).await?;
    check_files(site, KEEPER, 0).await?;
    residents.check_unharmed(site).await?;
    let same_agents = release.uids(site).await? == agents;
    ensure!(same_agents, "a change of hold replaced the agent's pod");

    site.step("uninstall, and install again")?;
    release.uninstall(site).await?;
    site.cluster.apply(&[claim::kserve_pod(LATECOMER)]).await?;
    Residents::default().add(site, LATECOMER, 1).await?;
    check_files(site, LATECOMER, LAST).await?;
    users::delete(site, LATECOMER).await?;
    release.deploy(site, "install").await?;
    wait_for_hold(site, &release).await?;
    check_files(site, KEEPER, 0).await?;
    residents.check_unharmed(site).await?;

    site.step("delete the pod, and then the claim")?;
    users::delete(site, KEEPER).await?;
    wait_for_revisions(site, &[LAST]).await?;
    check_claim_cannot_move(site, &release).await?;
    delete_claim(site).await?;
    Ok(format!(
        "after {LAST} moves of the branch and a rollback, the node has two revisions, and one \
         once the pod has gone; no pod could write"
    ))
}

/// Has the node check its entry with the hub, and waits until it holds the newest revision.
async fn wait_for_hold(site: &Site, release: &Release) -> Result<()> {
    let wait = release.darter(site, NODE, &["hold", "--wait", "2m"]);
    let said = wait.await?.output().await?;
    ensure!(said.contains(ENTRY), "darter hold printed {said:?}");
    Ok(())
}

/// Waits until the agent follows a configuration without entries.
async fn wait_until_entry_is_gone(site: &Site, release: &Release) -> Result<()> {
    let wait = release.darter(site, NODE, &["hold", "--wait", "2m"]);
    let said = wait.await?.output().await?;
    ensure!(said.contains("no entries"), "darter hold printed {said:?}");
    Ok(())
}

/// Moves the branch [`MOVES`] times. The node fetches each revision.
async fn move_branch(site: &Site, release: &Release, repository: &mut Repository) -> Result<()> {
    for _ in 0..MOVES {
        repository.push();
        wait_for_hold(site, release).await?;
    }
    Ok(())
}

/// Checks that a pod sees the selected files of one revision, and no other file.
async fn check_files(site: &Site, pod: &str, revision: usize) -> Result<()> {
    let mut expected = repository::files(revision);
    expected.remove(UNWANTED_FILE);
    let find = claim::exec(site, pod, "main").args(["find", MOUNT_PATH, "-type", "f"]);
    let found = find.output().await?;
    ensure!(
        found.lines().count() == expected.len(),
        "{pod} sees the files {found:?}"
    );
    for (path, content) in expected {
        let cat = claim::exec(site, pod, "main").arg("cat");
        let read = cat.arg(format!("{MOUNT_PATH}/{path}")).output().await?;
        ensure!(
            read == content,
            "{path} in {pod} is not of revision {revision}"
        );
    }
    Ok(())
}

/// Waits until the node's disk has the files of just these revisions.
async fn wait_for_revisions(site: &Site, expected: &[usize]) -> Result<()> {
    let expected = BTreeSet::from_iter(expected.iter().copied());
    let what = format!("the revisions {expected:?}");
    let waited = until(&what, || async {
        revisions(site).await.is_ok_and(|found| found == expected)
    });
    let waited = waited.await;
    let found = revisions(site).await?;
    waited.with_context(|| format!("the node has the revisions {found:?}"))
}

/// Returns the numbers of the revisions on the node's disk.
async fn revisions(site: &Site) -> Result<BTreeSet<usize>> {
    let node = site.nodes.first().context("no node")?;
    let find = Invocation::new("find").arg(node.folder.join("var/lib/darter/folders"));
    let find = find.args(["-path", &format!("*/{NUMBER_FILE}")]);
    let numbers = find.args(["-exec", "cat", "{}", "+"]).output().await?;
    Ok(numbers.lines().map(str::parse).collect::<Result<_, _>>()?)
}

async fn check_claim_is_bound(site: &Site) -> Result<()> {
    let claims = site.list(NAMESPACE, "pvc").await?;
    let is_bound = claims.iter().any(|claim| {
        claim["metadata"]["name"] == CLAIM
            && claim["metadata"]["deletionTimestamp"].is_null()
            && claim["status"]["phase"] == "Bound"
    });
    ensure!(is_bound, "the claims are {claims:?}");
    Ok(())
}

/// Checks that the chart refuses another directory for an existing claim, and names the remedy.
async fn check_claim_cannot_move(site: &Site, release: &Release) -> Result<()> {
    let upgrade = release.helm(site, "upgrade")?;
    let upgrade = upgrade.arg("--set=config.cache.dir=/var/lib/kubelet/darter");
    let said = upgrade.finish().await?.stderr;
    let remedy = format!("delete pvc/{CLAIM} pv/darter.{ENTRY}.{NAMESPACE}");
    ensure!(said.contains(&remedy), "helm upgrade printed {said:?}");
    Ok(())
}

/// Deletes the claim as the chart's README says, and checks that none of its objects stays.
async fn delete_claim(site: &Site) -> Result<()> {
    let label = format!("darter-hold={ENTRY}");
    let delete = ["delete", KINDS, "-A", "-l", &label];
    let delete = site.cluster.kubectl(&delete).within(DEADLINE);
    delete.output().await?;
    let left = site.list(NAMESPACE, KINDS).await?;
    ensure!(left.is_empty(), "these objects stay: {left:?}");
    Ok(())
}
