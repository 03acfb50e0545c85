//! One run of one contestant, in its own world.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::args::{Contestant, RolloutMode, RolloutSettings};
use super::contestants::Team;
use super::course::{RolloutCourse, slow_rate};
use super::disk;
use super::entrant::Entrant;
use super::figures::{LinkRates, Measured, Times, extend, rounded};
use super::usage::UsageMeter;
use crate::lab::client::{ClientPulls, CompletedPull, all_but, wait_until};
use crate::lab::cluster::LabCluster;
use crate::lab::cpu::Tree;
use crate::lab::image::LabImage;
use crate::lab::netns::seconds;
use crate::lab::world::World;
use chaos_support::memory;
use chaos_support::metrics::MetricsSnapshot;

/// Lead time for the client processes to start: a fixed part and a part per node.
const LEAD: Duration = Duration::from_millis(500);
const LEAD_PER_NODE: Duration = Duration::from_millis(25);

/// The time by which the slow host starts before the others.
const HEAD_START: Duration = Duration::from_secs(1);

/// A run's deadline, as a multiple of the time that the registry alone would need for all nodes,
/// plus slack.
const DEADLINE_FACTOR: f64 = 2.0;
const DEADLINE_SLACK: Duration = Duration::from_secs(60);

/// The pause before a run, in which daemons finish their start and a holder announces its blobs.
/// The rivals do not report either.
const SETTLE: Duration = Duration::from_secs(3);

/// The node that has the image in `warm` mode.
const HOLDER: usize = 0;

/// The time of the kill as a fraction of the bound, well inside the pull.
const KILL_AT: f64 = 0.4;

/// The default wave size: a quarter of the default nodes, about as many as Kubernetes replaces at
/// once.
const WAVE: usize = 4;

/// The number of agents to kill or uplinks to slow down.
const PICKED: usize = 2;

/// Runs an entrant in a fresh `world` and returns the fields of its output line. `run` counts from
/// 0.
pub(crate) async fn play(
    world: &mut World,
    settings: &RolloutSettings,
    image: &LabImage,
    entrant: &Entrant,
    run: usize,
) -> Result<Value> {
    if settings.mode == RolloutMode::Disk {
        return disk::play(world, settings, image, entrant.contestant, &entrant.program).await;
    }
    let mut course = RolloutCourse::set(world, settings, image).await?;
    if entrant.contestant == Contestant::Kraken {
        // Its origin does not accept OCI manifests from the registry.
        course.use_docker_manifest().await?;
    }
    let containerd = settings.client.containerd();
    let mut team = Team::ready(
        entrant.contestant,
        &entrant.program,
        containerd,
        world,
        &course,
    )
    .await?;
    let slow = if settings.mode == RolloutMode::Slow {
        slow_nodes(settings.nodes, run)
    } else {
        Vec::new()
    };
    let mut nodes = 0..settings.nodes;
    if settings.mode == RolloutMode::Warm {
        let first = team.client(&course, HOLDER, None, false)?;
        CompletedPull::by(first)
            .await
            .context("the neighbour that is to have the image")?;
        nodes.start = HOLDER + 1;
    }
    if !settings.unshaped {
        course.shape(settings, &slow).await?;
    }
    let bytes = wanted_bytes(settings, &course);
    let links = links(settings, &nodes, &slow);
    // containerd stores a layer twice more: as a blob and unpacked.
    let copies = nodes.len() as u64 * if containerd.is_some() { 3 } else { 1 };
    tokio::time::sleep(SETTLE).await;
    memory::touch(bytes.saturating_mul(copies)).await?;

    let traffic_before = course.count().await?;
    let agents_before = team.cluster.metrics().await?;
    let pids = team.pids()?;
    let on_nodes = UsageMeter::start(&pids.nodes)?;
    let on_hub = UsageMeter::start(&pids.hub)?;
    let containerds = UsageMeter::start(&pids.containerds)?;
    let tree = Tree::now()?;
    let mut rng = StdRng::seed_from_u64(settings.seed.rotate_left(32) ^ run as u64);
    let mut pulls = Vec::new();
    let mut victims = Vec::new();
    let mut slow_host_pull = None;
    let wave = if settings.mode == RolloutMode::Rolling {
        settings.wave.unwrap_or(WAVE)
    } else {
        nodes.len()
    };
    for wave in waves(nodes, wave) {
        let (mut running, at) = start(settings, &course, &team, wave, &mut rng)?;
        if entrant.killed {
            wait_until(at + Duration::from_secs_f64(links.fluid_bound(bytes) * KILL_AT)).await;
            victims = kill(&mut team.cluster, &mut rng).await?;
        }
        running.finish(all_but(&victims)).await?;
        let is_slow_host = |node| Some(node) == settings.slow_host_node();
        slow_host_pull = running.finished(is_slow_host).pop();
        pulls.extend(running.finished(|node| !victims.contains(&node) && !is_slow_host(node)));
    }
    let own_share = tree.busy_since()?;
    let machine_share = tree.machine_busy_since()?;
    let on_nodes = on_nodes.read();
    let on_hub = on_hub.read();
    let containerds = containerds.read();
    let traffic = course.count().await?.since(&traffic_before);
    let gained = gained(&agents_before, team.cluster.metrics().await?);

    let times = times(&pulls)?;
    let last_start = times.iter().map(|times| times.began).fold(0.0, f64::max);
    let rolling = settings.mode == RolloutMode::Rolling;
    let measured = Measured {
        times,
        from_own_start: rolling,
        // Each wave starts when the previous one ends, so the links set no bound.
        bound: (!rolling && !settings.unshaped).then(|| links.bound(bytes, last_start)),
        wanted_bytes: bytes,
        traffic,
        holder: (settings.mode == RolloutMode::Warm).then_some(HOLDER),
        nodes: on_nodes,
        hub: (!pids.hub.is_empty()).then_some(on_hub),
        containerds: containerd.map(|_| containerds),
        peer_bytes: (!gained.is_empty())
            .then(|| gained.values().map(MetricsSnapshot::bytes_from_peers).sum()),
        own_share,
        machine_share,
    };
    let mut line = measured.json();
    if let Some(pull) = slow_host_pull {
        line["slow_host_s"] = json!(rounded(pull.took.as_secs_f64()));
    }
    if settings.unshaped {
        // Such a run is meant to fill the cores.
        line["busy"] = Value::Null;
    }
    extend(
        &mut line,
        found(settings, &gained, &slow, &victims, course.image.bytes()),
    );
    Ok(line)
}

/// Spawns clients that start together or within the spread, and returns the start time too.
fn start(
    settings: &RolloutSettings,
    course: &RolloutCourse,
    team: &Team,
    nodes: Range<usize>,
    rng: &mut StdRng,
) -> Result<(ClientPulls, SystemTime)> {
    let at = SystemTime::now() + LEAD + LEAD_PER_NODE * u32::try_from(nodes.len())?;
    let direct = seconds(
        course.image.bytes(),
        f64::from(
            settings
                .registry_rate
                .min(settings.rate)
                .min(settings.hub_rate()),
        ),
    );
    let deadline =
        DEADLINE_SLACK + Duration::from_secs_f64(direct * settings.nodes as f64 * DEADLINE_FACTOR);
    let deadline = settings.timeout.map_or(deadline, Duration::from_secs);
    let partial = settings.mode == RolloutMode::Partial;
    let clients = nodes.map(|node| {
        let mut own = at + Duration::from_millis(rng.random_range(0..=settings.spread));
        if let Some(slow_host) = settings.slow_host_node() {
            own = if node == slow_host {
                at
            } else {
                own + HEAD_START
            };
        }
        Ok((
            node,
            team.client(course, node, Some(own), partial)?
                .within(deadline),
        ))
    });
    let named = !partial && team.reports_blobs();
    Ok((
        ClientPulls::begin(
            clients.collect::<Result<_>>()?,
            named.then_some(&course.image),
        )?,
        at,
    ))
}

/// Kills the agent that has fetched the most from the registry, and one other.
async fn kill(cluster: &mut LabCluster, rng: &mut StdRng) -> Result<Vec<usize>> {
    let fetched: Vec<u64> = cluster
        .metrics()
        .await?
        .values()
        .map(MetricsSnapshot::bytes_from_registry)
        .collect();
    let victims = victims(&fetched, rng).context("nobody has fetched anything by now")?;
    cluster.kill(&victims).await?;
    Ok(victims)
}

/// Returns the number of bytes that a client requests.
fn wanted_bytes(settings: &RolloutSettings, course: &RolloutCourse) -> u64 {
    match course.image.blobs.as_slice() {
        [config, .., last] if settings.mode == RolloutMode::Partial => config.bytes + last.bytes,
        _ => course.image.bytes(),
    }
}

fn links(settings: &RolloutSettings, nodes: &Range<usize>, slow: &[usize]) -> LinkRates {
    let up = |node| {
        f64::from(if slow.contains(&node) {
            slow_rate(settings)
        } else {
            settings.rate
        })
    };
    // In `warm` mode the source is a neighbour, not the registry.
    let source = if settings.mode == RolloutMode::Warm {
        settings.rate
    } else {
        settings.registry_rate
    };
    LinkRates {
        source: f64::from(source),
        down: f64::from(settings.rate),
        ups: nodes.clone().map(up).collect(),
    }
}

/// Picks a different pair in each run, so that every node, and thus every fetcher, is slow at some
/// point.
fn slow_nodes(nodes: usize, run: usize) -> Vec<usize> {
    (0..PICKED)
        .map(|index| (run * PICKED + index) % nodes)
        .collect()
}

fn waves(nodes: Range<usize>, wave: usize) -> Vec<Range<usize>> {
    nodes
        .clone()
        .step_by(wave.max(1))
        .map(|first| first..(first + wave).min(nodes.end))
        .collect()
}

/// Picks the top fetcher and one other node. Returns `None` if nothing has been fetched.
fn victims(fetched: &[u64], rng: &mut StdRng) -> Option<Vec<usize>> {
    let (first, _) = fetched
        .iter()
        .enumerate()
        .filter(|(_, bytes)| **bytes > 0)
        .max_by_key(|(_, bytes)| **bytes)?;
    let others: Vec<usize> = (0..fetched.len()).filter(|node| *node != first).collect();
    Some(vec![first, *others.choose(rng)?])
}

/// Converts the pulls' times to seconds since the first one started.
fn times(pulls: &[CompletedPull]) -> Result<Vec<Times>> {
    let first = pulls
        .iter()
        .map(|pulled| pulled.began)
        .min()
        .context("nobody finished")?;
    let of_one = |pulled: &CompletedPull| {
        let began = pulled
            .began
            .duration_since(first)
            .unwrap_or_default()
            .as_secs_f64();
        // Skip the config blob, whose latency does not matter.
        let first_byte = pulled
            .blobs
            .get(1)
            .map(|blob| blob.first_byte.as_secs_f64());
        let arrivals = pulled
            .blobs
            .iter()
            .map(|blob| blob.requested + blob.first_byte);
        Times {
            began,
            ended: began + pulled.took.as_secs_f64(),
            first_byte,
            first_any_byte: arrivals.min().map(|first| first.as_secs_f64()),
        }
    };
    Ok(pulls.iter().map(of_one).collect())
}

/// Returns the increase of each surviving agent's metrics during the run.
fn gained(
    before: &BTreeMap<usize, MetricsSnapshot>,
    after: BTreeMap<usize, MetricsSnapshot>,
) -> BTreeMap<usize, MetricsSnapshot> {
    after
        .into_iter()
        .map(|(node, now)| (node, now.since(&before[&node])))
        .collect()
}

/// Returns the figures that only agents report, and the injected faults.
fn found(
    settings: &RolloutSettings,
    gained: &BTreeMap<usize, MetricsSnapshot>,
    slow: &[usize],
    victims: &[usize],
    image_bytes: u64,
) -> Value {
    let mut found = json!({});
    let names = |nodes: &[usize]| {
        json!(
            nodes
                .iter()
                .map(|node| format!("h{}", node + 1))
                .collect::<Vec<_>>()
        )
    };
    if !slow.is_empty() {
        found["slow_nodes"] = names(slow);
    }
    if !victims.is_empty() {
        found["killed"] = names(victims);
    }
    if gained.is_empty() {
        return found;
    }
    found["fallbacks"] = json!(gained.values().map(MetricsSnapshot::fallbacks).sum::<u64>());
    if settings.zones.is_some() {
        let crossed = |gain: &MetricsSnapshot| gain.total("darter_cross_zone_received_bytes_total");
        let bytes: u64 = gained.values().map(crossed).sum();
        found["cross_zone_bytes"] = json!(bytes);
        found["cross_zone_share"] = json!(rounded(bytes as f64 / image_bytes as f64));
    }
    let events = |gain: &MetricsSnapshot| gain.total("darter_node_events_total");
    found["loop_events"] = json!(gained.values().map(events).sum::<u64>());
    found["loop_s"] = json!(rounded(
        gained.values().map(MetricsSnapshot::loop_seconds).sum()
    ));
    found["fetchers"] = json!(
        gained
            .values()
            .filter(|gain| gain.bytes_from_registry() > 0)
            .count()
    );
    if !slow.is_empty() {
        let of_slow = slow.iter().filter_map(|node| gained.get(node));
        found["slow_nodes_fetched_bytes"] = json!(
            of_slow
                .map(MetricsSnapshot::bytes_from_registry)
                .sum::<u64>()
        );
    }
    if settings.mode == RolloutMode::Partial {
        // Unread bytes are those that an agent received but did not send to the client.
        let unread = |gain: &MetricsSnapshot| {
            (gain.bytes_from_peers() + gain.bytes_from_registry())
                .saturating_sub(gain.total("darter_client_sent_bytes_total"))
        };
        let all: Vec<f64> = gained
            .values()
            .map(|gain| unread(gain) as f64 / image_bytes as f64)
            .collect();
        found["unread_share_of_image_per_node"] =
            json!(rounded(all.iter().sum::<f64>() / all.len() as f64));
        found["unread_share_of_image_worst"] =
            json!(rounded(all.iter().copied().fold(0.0, f64::max)));
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::lab::client::ReceivedBlob;

    #[test]
    fn everybody_is_slow_once() {
        let all: BTreeSet<usize> = (0..8).flat_map(|run| slow_nodes(16, run)).collect();
        assert_eq!(all, (0..16).collect());
        assert_eq!(slow_nodes(5, 2), [4, 0], "an odd number goes round");
    }

    #[test]
    fn the_last_wave_is_what_is_left() {
        assert_eq!(waves(0..10, 4), [0..4, 4..8, 8..10]);
        assert_eq!(waves(0..5, 4), [0..4, 4..5]);
    }

    #[test]
    fn a_fetcher_dies_and_somebody_else() {
        for run in 0..20 {
            let picked = victims(&[0, 5, 9, 0], &mut StdRng::seed_from_u64(run)).unwrap();
            assert!(
                picked[0] == 2 && picked[1] != 2 && picked[1] < 4,
                "{picked:?}"
            );
        }
        assert_eq!(victims(&[0, 0], &mut StdRng::seed_from_u64(1)), None);
        assert_eq!(victims(&[3], &mut StdRng::seed_from_u64(1)), None);
    }

    #[test]
    fn times_begin_with_the_first_client() {
        let pulled = |began, took, first_byte| {
            let received = |seconds| ReceivedBlob {
                digest: String::new(),
                bytes: 0,
                requested: Duration::from_secs(1),
                first_byte: Duration::from_secs(seconds),
                longest_gap: Duration::ZERO,
            };
            let began = UNIX_EPOCH + Duration::from_secs(began);
            CompletedPull {
                blobs: vec![received(99), received(first_byte)],
                began,
                took: Duration::from_secs(took),
            }
        };
        let times = times(&[pulled(105, 7, 2), pulled(103, 4, 1)]).unwrap();
        assert_eq!(
            times[0],
            Times {
                began: 2.0,
                ended: 9.0,
                first_byte: Some(2.0),
                first_any_byte: Some(3.0)
            }
        );
        assert_eq!(
            times[1],
            Times {
                began: 0.0,
                ended: 4.0,
                first_byte: Some(1.0),
                first_any_byte: Some(2.0)
            }
        );
    }

    #[test]
    fn what_an_agent_had_before_and_who_died_does_not_count() {
        let agent = |peers: u64| {
            MetricsSnapshot::parse(&format!("darter_peer_received_bytes_total {peers}\n"))
        };
        let gained = gained(
            &[(0, agent(10)), (1, agent(0))].into(),
            [(0, agent(15))].into(),
        );
        assert_eq!(
            gained
                .into_iter()
                .map(|(node, gain)| (node, gain.bytes_from_peers()))
                .collect::<Vec<_>>(),
            [(0, 5)]
        );
    }
}
