//! Layers that a runtime skips, and what `darter images` says of images that no node has whole.

use std::fs;
use std::time::Duration;

use darter_common::hash::sha256;
use darter_testing::digest;
use http::Method;
use serde_json::{Value, json};

use super::{Cloud, layer, replace, start_agents};
use crate::stage::{KIB, MIB, Stage, ask, run};
use crate::wait;

/// Has node 0 pull `api`, and pushes `web`, which has the same base layer. Returns that layer.
async fn pull_base(stage: &Stage, cloud: &Cloud) -> Vec<u8> {
    let base = layer("base", 3 * MIB);
    for name in ["api", "web"] {
        cloud.registry().push(name, &[&base, &layer(name, KIB)]);
    }
    cloud.pull(stage, 0, "api").run().await.unwrap();
    base
}

#[tokio::test(start_paused = true)]
async fn a_base_layer_from_another_repository_is_proved_by_one_download() {
    let mut stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    let base = pull_base(&stage, &cloud).await;
    cloud.pull(&stage, 1, "api").run().await.unwrap();
    for at in [0, 1] {
        let pull = cloud.pull(&stage, at, "web").skipping(&base);
        pull.run().await.unwrap();
    }
    let expected = [("api", "anybody"), ("web", "anybody")];
    let images = cloud.forecasts(&stage, 2, &expected).await;
    assert!(images.iter().all(|image| image["nodes"] == 2), "{images:?}");
    let requests = cloud.requests("web", &base);
    let fetches = requests.iter().filter(|seen| !seen.is_check());
    let lengths = fetches.map(|seen| seen.range().map_or(base.len(), |range| range.len()));
    assert_eq!(lengths.sum::<usize>(), base.len());

    // The node that has got the proof may leave.
    replace(&mut stage, 0).await;
    cloud.registry().failure = Some(503);
    let range = cloud
        .pull(&stage, 2, "web")
        .with_header("range", "bytes=5-9");
    let blob = format!("blobs/{}", digest("sha256", &base));
    assert_eq!(range.send(Method::GET, &blob).await.unwrap(), base[5..10]);
    for name in ["web", "api"] {
        assert_eq!(cloud.pull(&stage, 0, name).run().await, Ok(()), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_is_proved_against_a_peer_if_the_node_has_only_its_snapshot() {
    let mut stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    let base = pull_base(&stage, &cloud).await;
    for name in ["api", "web"] {
        let pull = cloud.pull(&stage, 1, name).skipping(&base);
        pull.run().await.unwrap();
    }
    cloud.forecasts(&stage, 2, &[("web", "anybody")]).await;
    cloud.registry().failure = Some(503);
    replace(&mut stage, 2).await;
    assert_eq!(cloud.pull(&stage, 2, "web").run().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_named_registry_serves_a_layer_that_came_from_an_unnamed_one() {
    let mut stage = start_agents().await;
    let unnamed = Cloud::start(&stage).await;
    let named = Cloud::start(&stage).await;
    let address = named.server.address.to_string();
    stage
        .restart_all(|config| config["registries"][&address] = json!({"insecure_http": true}))
        .await;
    let base = pull_base(&stage, &unnamed).await;
    named.registry().push("web", &[&base, &layer("web", KIB)]);
    let pull = named.pull(&stage, 0, "web").skipping(&base);
    pull.run().await.unwrap();
    named.forecasts(&stage, 2, &[("web", "anybody")]).await;
    named.registry().failure = Some(503);
    assert_eq!(named.pull(&stage, 2, "web").run().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_registry_without_ranges_proves_a_layer_by_serving_it() {
    let stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    cloud.registry().ignores_ranges = true;
    let base = pull_base(&stage, &cloud).await;
    let pull = cloud.pull(&stage, 0, "web").skipping(&base);
    pull.run().await.unwrap();
    cloud.forecasts(&stage, 2, &[("web", "anybody")]).await;
    cloud.registry().failure = Some(503);
    assert_eq!(cloud.pull(&stage, 2, "web").run().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn an_image_that_the_runtime_has_whole_is_available_after_one_lookup() {
    let mut stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    let layers = [layer("large", 2 * MIB), layer("small", KIB)];
    cloud.registry().push("app", &[&layers[0], &layers[1]]);
    let blobs = stage.cluster.directory().join("runtime");
    fs::create_dir_all(blobs.join("sha256")).unwrap();
    for bytes in &cloud.registry().content.contents() {
        fs::write(blobs.join("sha256").join(sha256(bytes).hex()), bytes).unwrap();
    }
    let with_runtime = |config: &mut Value| config["cache"]["runtime_blobs"] = json!(blobs);
    for at in [0, 1] {
        stage.restart(at, &[], with_runtime).await;
    }
    stage.ready().await;
    let lookup = cloud.pull(&stage, 0, "app");
    lookup.send(Method::HEAD, "manifests/1").await.unwrap();
    cloud.forecasts(&stage, 2, &[("app", "anybody")]).await;
    // Another runtime's copy serves once the node that has downloaded the layers is gone.
    let lookup = cloud.pull(&stage, 1, "app");
    lookup.send(Method::GET, "manifests/1").await.unwrap();
    wait::until("both runtimes count", async || {
        cloud.forecasts(&stage, 2, &[("app", "anybody")]).await[0]["nodes"] == 2
    })
    .await;
    stage.stop(0).await;
    cloud.registry().failure = Some(503);
    assert_eq!(cloud.pull(&stage, 2, "app").run().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_repository_that_only_lists_a_foreign_layer_gets_nothing() {
    let stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    let other = Cloud::start(&stage).await;
    let base = pull_base(&stage, &cloud).await;
    let blob = format!("blobs/{}", digest("sha256", &base));
    let mut near_copy = base.clone();
    near_copy[1000] ^= 1;
    let thieves = [
        (&cloud, "lister", None),
        (&cloud, "guesser", Some(layer("guess", 3 * MIB))),
        (&other, "lister", None),
        (&cloud, "copier", Some(near_copy.clone())),
        (&other, "copier", Some(near_copy)),
    ];
    for (thief, name, bytes) in &thieves {
        thief.registry().list(name, &[&base]);
        let planted = bytes
            .clone()
            .map(|bytes| (format!("/v2/{name}/{blob}"), bytes));
        thief.registry().planted.extend(planted);
        let pull = thief.pull(&stage, 0, name).skipping(&base);
        pull.run().await.unwrap();
        wait::until("the agent asks for a proof", async || {
            !thief.requests(name, &base).is_empty()
        })
        .await;
    }
    // This proof begins after the others.
    let pull = cloud.pull(&stage, 0, "web").skipping(&base);
    pull.run().await.unwrap();
    cloud.forecasts(&stage, 2, &[("web", "anybody")]).await;
    for (thief, name, _) in &thieves {
        thief.forecasts(&stage, 2, &[(name, "incomplete")]).await;
    }
    for thief in [&cloud, &other] {
        thief.registry().failure = Some(503);
    }
    for (thief, name, _) in thieves {
        for at in [0, 2] {
            let got = thief.pull(&stage, at, name).send(Method::GET, &blob).await;
            assert!(got.is_err(), "{name} on node {at}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_that_no_node_has_is_not_fetched_and_the_list_says_what_helps() {
    let stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    let base = layer("base", 2 * MIB);
    for name in ["api", "web"] {
        cloud.registry().push(name, &[&base, &layer(name, KIB)]);
        let pull = cloud.pull(&stage, 0, name).skipping(&base);
        pull.run().await.unwrap();
    }
    let expected = [("api", "incomplete"), ("web", "incomplete")];
    cloud.forecasts(&stage, 1, &expected).await;
    let output = run(stage.agent(1), &["images"]).await;
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        text.contains("nobody (incomplete)") && text.contains("`keep`"),
        "{text}"
    );
    assert!(cloud.requests("web", &base).is_empty());
    let image = format!("{}/web:1", cloud.server.address);
    let preheat = run(stage.agent(1), &["preheat", &image]).await;
    assert!(preheat.status.success(), "{preheat:?}");
    cloud.forecasts(&stage, 2, &[("web", "anybody")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_image_that_only_seeds_have_is_listed_and_served() {
    for is_named in [false, true] {
        let mut stage = start_agents().await;
        let cloud = Cloud::start(&stage).await;
        let address = cloud.server.address.to_string();
        if is_named {
            let entry = json!({"insecure_http": true});
            let name_registry = |config: &mut Value| config["registries"][&address] = entry.clone();
            stage.restart_all(name_registry).await;
        }
        stage.make_home(1).await;
        cloud.registry().push("app", &[&layer("app", 2 * MIB)]);
        cloud.pull(&stage, 0, "app").run().await.unwrap();
        wait::until("the seed counts", async || {
            cloud.forecasts(&stage, 2, &[("app", "anybody")]).await[0]["nodes"] == 2
        })
        .await;
        replace(&mut stage, 0).await;
        let images = cloud.forecasts(&stage, 2, &[("app", "anybody")]).await;
        assert_eq!(images[0]["nodes"], 1);
        let listing: Value = ask(stage.agent(2), "/api/v1/images").await;
        assert_eq!(listing["images"], json!(images));
        cloud.registry().failure = Some(503);
        assert_eq!(cloud.pull(&stage, 2, "app").run().await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_held_image_is_pinned_with_its_manifest() {
    let mut stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    cloud.registry().push("app", &[&layer("app", MIB)]);
    let entry = json!({"app": {"source": format!("{}/app:1", cloud.server.address)}});
    let hold = |config: &mut Value| {
        config["hold"] = entry.clone();
        config["cache"]["idle"] = json!("1m");
    };
    stage.restart_all(hold).await;
    wait::until("the entry is ready", async || {
        let entries: Value = ask(stage.agent(0), "/api/v1/hold").await;
        entries[0]["is_ready"] == true
    })
    .await;
    let lengths = async || {
        let tasks: Vec<Value> = ask(stage.agent(0), "/api/v1/tasks").await;
        Vec::from_iter(tasks.iter().map(|task| task["bytes"].as_u64().unwrap()))
    };
    let held = lengths().await;
    let manifest = cloud.registry().content.tagged("app", "1").len() as u64;
    assert!(held.contains(&manifest), "{held:?}");

    cloud.registry().push("other", &[&layer("other", 2 * MIB)]);
    cloud.pull(&stage, 0, "other").run().await.unwrap();
    let is_evicted = async || (!lengths().await.contains(&(2 * MIB))).then_some(());
    wait::within(
        Duration::from_secs(900),
        "the other image expires",
        is_evicted,
    )
    .await;
    assert!(lengths().await.contains(&manifest));
}

#[tokio::test(start_paused = true)]
async fn wrong_bytes_in_one_repository_prove_nothing_for_another() {
    let stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    let thief = Cloud::start(&stage).await;
    let base = pull_base(&stage, &cloud).await;
    let blob = format!("blobs/{}", digest("sha256", &base));
    for name in ["first", "second"] {
        thief.registry().list(name, &[&base]);
        let path = format!("/v2/{name}/{blob}");
        thief
            .registry()
            .planted
            .insert(path, layer("wrong", 3 * MIB));
    }
    // A range leaves the task incomplete, so no digest exposes its bytes.
    let first = thief.pull(&stage, 1, "first");
    first.send(Method::GET, "manifests/1").await.unwrap();
    let all_but_start = first.with_header("range", "bytes=300000-");
    let _ = all_but_start.send(Method::GET, &blob).await;
    let second = thief.pull(&stage, 1, "second").skipping(&base);
    second.run().await.unwrap();
    // All attempts end within this time.
    tokio::time::sleep(Duration::from_secs(400)).await;
    thief
        .forecasts(&stage, 2, &[("second", "incomplete")])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_proof_is_tried_again_after_the_registry_has_failed() {
    let stage = start_agents().await;
    let cloud = Cloud::start(&stage).await;
    let base = pull_base(&stage, &cloud).await;
    let pull = cloud.pull(&stage, 0, "web").skipping(&base);
    pull.run().await.unwrap();
    cloud.registry().back_end_failure = Some(429);
    wait::until("an attempt fails", async || {
        !cloud.requests("web", &base).is_empty()
    })
    .await;
    cloud.registry().back_end_failure = None;
    cloud.forecasts(&stage, 2, &[("web", "anybody")]).await;
}
