//! Agents without peers: no secret, a different secret or a different cluster ID.

use base64::Engine as _;
use serde_json::{Value, json};

use crate::input::write;
use crate::ports::listening;
use crate::stage::{MIB, Stage, StagePlan, admin, is_ready, log, metric, reconfigure, samples};
use crate::wait;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_secret_an_agent_is_a_proxy_only() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![MIB, 3 * MIB],
        ..StagePlan::default()
    })
    .await;
    let mut seen = Vec::new();
    for at in 0..2 {
        stage.agent_mut(at).stop().await;
        seen.push(log(stage.agent(at)).len());
        stage.restart(at, &[], without_secret).await;
    }
    for (agent, seen) in stage.agents().iter().zip(seen) {
        is_ready(agent).await;
        let own = agent.addresses();
        let open = [("tcp", own.proxy), ("tcp", own.admin)];
        assert_eq!(
            listening(agent.process_id().unwrap()),
            open.into(),
            "nothing listens for peers"
        );
        assert_eq!(metric(agent, "darter_members").await, 1);
        let log = log(agent);
        let warnings: Vec<&str> = log[seen..]
            .lines()
            .filter(|line| line.contains(" WARN "))
            .collect();
        assert!(
            warnings.len() == 1 && warnings[0].contains("secret_file is not set"),
            "{warnings:#?}"
        );
    }
    stage.pull_all().await;
    stage.pull_all().await;
    assert_eq!(
        stage.settled().await.blob_bytes(),
        2 * stage.image.blob_bytes(),
        "each for itself, and once"
    );
    assert_eq!(stage.sum("darter_peer_received_bytes_total").await, 0);
    assert_eq!(stage.sum("darter_fallbacks_total").await, 0);
}

/// Clusters on one network share nothing if either the ID or the secret differs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clusters_never_meet() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![2 * MIB],
        ..StagePlan::default()
    })
    .await;
    let other_secret = stage.cluster.directory().join("other-secret");
    write(
        &other_secret,
        &(base64::engine::general_purpose::STANDARD.encode([7; 32]) + "\n"),
        0o600,
    );
    for what in ["id", "secret"] {
        for at in 0..2 {
            let agent = stage.agent_mut(at);
            agent.stop().await;
            std::fs::remove_dir_all(agent.cache_dir()).unwrap();
        }
        let stranger = stage.agent(1);
        reconfigure(stranger, |config| match what {
            "id" => config["node"]["cluster"] = json!("elsewhere"),
            _ => {
                config["node"]["cluster"] = json!("demo");
                config["secret_file"] = json!(other_secret);
            }
        });
        let seen: Vec<usize> = stage
            .agents()
            .iter()
            .map(|agent| log(agent).len())
            .collect();
        let before = stage.registry.stats().blob_bytes();
        for at in 0..2 {
            stage.agent_mut(at).start().unwrap();
        }
        // The agents are each other's seeds, so each receives datagrams that it cannot decrypt.
        let mut pairs = Vec::new();
        for (agent, seen) in stage.agents().iter().zip(seen) {
            is_ready(agent).await;
            let series = "darter_gossip_dropped_total{reason=\"OtherCluster\"}";
            wait::until("datagrams of the other cluster come", async || {
                samples(agent)
                    .await
                    .get(series)
                    .is_some_and(|count| *count >= 2)
            })
            .await;
            assert_eq!(metric(agent, "darter_members").await, 1, "another {what}");
            let (_, health) = admin(agent, "/readyz?verbose").await.unwrap();
            assert!(health.contains("[-]secret the gossip"), "{health}");
            let log = log(agent);
            let told: Vec<&str> = log[seen..]
                .lines()
                .filter(|line| line.contains("another cluster"))
                .collect();
            assert_eq!(
                told.len(),
                1,
                "once a minute, however many datagrams come:\n{}",
                &log[seen..]
            );
            let (_, keys) = told[0].split_once("sealed under the unknown key ").unwrap();
            let (theirs, own) = keys.split_once("; this node's key ID is ").unwrap();
            pairs.push([theirs.to_owned(), own.split(' ').next().unwrap().to_owned()]);
        }
        // Both logs name the same two keys, so an operator can match them up.
        pairs[1].reverse();
        assert!(
            pairs[0] == pairs[1] && pairs[0][0] != pairs[0][1],
            "{pairs:?}"
        );
        stage.pull_all().await;
        let bytes = stage.registry.stats().blob_bytes() - before;
        assert_eq!(
            bytes,
            2 * stage.image.blob_bytes(),
            "another {what}: each for itself"
        );
        assert_eq!(stage.sum("darter_peer_received_bytes_total").await, 0);
        assert_eq!(stage.sum("darter_peer_sent_bytes_total").await, 0);
        assert_eq!(stage.sum("darter_members").await, 2);
    }
}

/// Removes the secret, which makes the agent a standalone proxy.
pub(crate) fn without_secret(config: &mut Value) {
    config.as_object_mut().unwrap().remove("secret_file");
}
