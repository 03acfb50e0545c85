//! Discovery and the manifests against a real API server and CoreDNS.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::lab::agent::{ADMIN_PORT, Agent, GOSSIP_PORT};
use crate::lab::cluster::{NO_REGISTRY, secret};
use crate::lab::command::wait_for;
use crate::lab::kubernetes::Kubernetes;
use crate::lab::world::World;

/// Endpoints of a large cluster. The controller puts up to a hundred into a slice.
const ENDPOINTS: usize = 1000;
const SLICE: usize = 100;

/// What an agent uses of one source.
const USED: usize = 256;

/// What is promised for a change while an agent is alone, and as much again for a busy machine.
const ACTED_ON: Duration = Duration::from_secs(4);

/// How long an agent may need to find a server that was away: it asks every 30 s then.
const BACK: Duration = Duration::from_secs(40);

/// A family of addresses that no host of the lab has.
#[derive(Clone, Copy)]
enum Family {
    V4,
    V6,
}

impl Family {
    fn address(self, at: usize) -> String {
        match self {
            Self::V4 => format!("10.78.{}.{}", at / 250, at % 250 + 1),
            Self::V6 => format!("fd00:78::{:x}", at + 1),
        }
    }
}

/// What the controller makes of that many agents: slices of the service.
fn slices(family: Family, endpoints: usize) -> Vec<Value> {
    let kind = if matches!(family, Family::V4) {
        "IPv4"
    } else {
        "IPv6"
    };
    let all: Vec<String> = (0..endpoints).map(|at| family.address(at)).collect();
    let slices = all.chunks(SLICE).enumerate();
    slices
        .map(|(at, part)| slice(&format!("darter-{}-{at}", kind.to_lowercase()), kind, part))
        .collect()
}

fn slice(name: &str, kind: &str, addresses: &[String]) -> Value {
    let endpoints = addresses
        .iter()
        .map(|address| json!({"addresses": [address], "conditions": {"ready": true}}));
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": kind,
        "metadata": {"name": name, "namespace": "kube-system", "labels": {"kubernetes.io/service-name": "darter"}},
        "ports": [{"name": "gossip", "port": GOSSIP_PORT, "protocol": "UDP"}],
        "endpoints": endpoints.collect::<Vec<_>>(),
    })
}

/// The members that an agent knows of, and the addresses that discovery names and where nobody is.
async fn shown(agent: &Agent) -> Result<Vec<Value>> {
    let url = format!("http://127.0.0.1:{ADMIN_PORT}/api/v1/members");
    Ok(serde_json::from_str(
        &agent
            .host
            .run("curl")
            .args(["-sS", "--fail", &url])
            .output()
            .await?,
    )?)
}

/// Waits until discovery has found exactly these, none of which answers.
async fn finds(agent: &Agent, expected: &[String], within: Duration) -> Result<()> {
    let expected = expected.iter().map(String::as_str).collect::<BTreeSet<_>>();
    let found = || async {
        let all = shown(agent).await.unwrap_or_default();
        let silent = all
            .iter()
            .filter(|member| member["state"] == "silent")
            .filter_map(|member| member["gossip"].as_str());
        let silent = silent.filter_map(|address| address.strip_suffix(&format!(":{GOSSIP_PORT}")));
        silent
            .map(|ip| ip.trim_matches(['[', ']']))
            .collect::<BTreeSet<_>>()
            == expected
    };
    wait_for(
        &format!("{} seeds on {}", expected.len(), agent.host.name),
        within,
        found,
    )
    .await
}

/// An agent on a host of its own, which finds others by `source` and stands where the Kubernetes node `node` does.
async fn agent(world: &mut World, node: &str, secret: &Path, source: Value) -> Result<Agent> {
    let host = world.host(node).await?;
    let config = json!({"secret_file": secret, "discovery": [source]});
    let mut agent = Agent::install(world, &host, NO_REGISTRY, &config).await?;
    agent.configure("node", &json!({"kubernetes_node": node}))?;
    agent.resume().await?;
    Ok(agent)
}

pub(super) async fn kubernetes(world: &mut World) -> Result<String> {
    let servers = world.host("kubernetes").await?;
    let mut cluster = Kubernetes::start(world, &servers).await?;
    let objects = cluster.install().await?;
    let zones = json!({"topology.kubernetes.io/zone": "eu-1a"});
    let node =
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1", "labels": zones}});
    cluster
        .apply(&[&slices(Family::V4, ENDPOINTS)[..], &[node]].concat())
        .await?;
    let all = |family: Family, count| (0..count).map(|at| family.address(at)).collect::<Vec<_>>();

    // With the rights and the credentials that a pod has.
    let secret = secret(world).await?;
    let source = json!({"service": "darter", "kubeconfig": cluster.account("agent").await?});
    let watching = agent(world, "n1", &secret, json!({"kubernetes": source})).await?;
    finds(&watching, &all(Family::V4, USED), ACTED_ON).await?;
    ensure!(
        shown(&watching).await?[0]["zone"] != 0,
        "the agent does not know its zone"
    );
    cluster.delete(&["endpointslices", "--all"]).await?;
    cluster.apply(&slices(Family::V4, 5)).await?;
    finds(&watching, &all(Family::V4, 5), ACTED_ON).await?;

    // All at once: a change that no watch tells, a server without the history since, and an account whose old tokens are void.
    cluster.kill().await?;
    watching.freeze(true)?;
    cluster.resume().await?;
    cluster.apply(&slices(Family::V4, 4)).await?;
    cluster.delete(&["serviceaccount", "darter"]).await?;
    cluster.install().await?;
    cluster.account("agent").await?;
    cluster.kill().await?;
    cluster.resume().await?;
    watching.freeze(false)?;
    finds(&watching, &all(Family::V4, 4), BACK).await?;
    cluster.apply(&slices(Family::V4, 3)).await?;
    finds(&watching, &all(Family::V4, 3), ACTED_ON).await?;

    // The same members by name: more than fit into an answer with their ports, and of the other family.
    let dns = cluster.dns(world)?;
    let name = json!({"name": "darter.kube-system.svc.cluster.local", "servers": [servers.address.to_string()]});
    let asking = agent(world, "n2", &secret, json!({"dns": name})).await?;
    finds(&asking, &all(Family::V4, 3), BACK).await?;
    cluster.apply(&slices(Family::V4, ENDPOINTS)).await?;
    finds(&asking, &all(Family::V4, USED), BACK).await?;
    cluster.delete(&["endpointslices", "--all"]).await?;
    cluster.apply(&slices(Family::V6, ENDPOINTS)).await?;
    finds(&asking, &all(Family::V6, USED), BACK).await?;

    // And then they are there. Alone, since who has to look among hundreds where nobody is may take minutes.
    cluster.delete(&["endpointslices", "--all"]).await?;
    let hosts = [&watching, &asking].map(|agent| agent.host.address.to_string());
    cluster
        .apply(&[slice("darter-real", "IPv4", &hosts)])
        .await?;
    let met = || async {
        shown(&watching)
            .await
            .is_ok_and(|all| all.iter().any(|member| member["state"] == "alive"))
    };
    wait_for("the two agents to meet", BACK, met).await?;
    dns.stop().await?;
    Ok(format!(
        "{objects} objects are taken; {ENDPOINTS} endpoints are found through the API server and through CoreDNS"
    ))
}
