//! Nodes hold the images, models and files that their configuration names.

mod artifacts;
mod buckets;
mod config_map;
mod hub;
mod mounts;
mod numbers;
mod order;
mod pull_secret;
mod revisions;
mod rights;
mod store;
mod versions;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use darter_testing::{ScriptedReply, SeenRequest, digest, manifest, reply, serve};
use http::StatusCode;
use serde_json::{Value, json};

use self::hub::{Files, ModelHub, SOURCE, TOKEN, WEIGHTS, bytes};
use crate::stage::{
    LocalLog, MIB, Stage, StagePlan, ask, command, is_ready, metric, outside, private, program,
    reconfigure, run, samples,
};
use crate::{wait, wire};

/// Longer than the first retries after a refusal.
const READY_MAX: Duration = Duration::from_secs(120);

/// Starts agents with a private registry and a hub. The weights are shared in parts.
async fn start(agents: usize) -> (Stage, ModelHub) {
    let stage = Stage::start(StagePlan {
        agents,
        layers: vec![MIB, 8 * MIB],
        tls: false,
        registry: private(),
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        built_in_limits: BuiltInLimits {
            unsplit_file_bytes_max: 2 * MIB,
            part_bytes: MIB,
            ..BuiltInLimits::DEFAULT
        },
        ..StagePlan::default()
    })
    .await;
    let hub = ModelHub::start(&stage).await;
    for (name, text) in [
        ("token", TOKEN),
        ("login", "puller:right"),
        ("wrong", "puller:wrong"),
    ] {
        fs::write(login(&stage, name), text).unwrap();
    }
    for agent in stage.agents() {
        reconfigure(agent, |it| {
            it["endpoints"] = json!({"hf": hub.server.url("/")})
        });
    }
    (stage, hub)
}

fn login(stage: &Stage, name: &str) -> PathBuf {
    stage.cluster.directory().join(name)
}

fn model(stage: &Stage) -> Value {
    json!({"source": SOURCE, "folder": true, "login_file": login(stage, "token"), "refresh": "10s"})
}

fn image(stage: &Stage, login_name: &str) -> Value {
    let repository = stage.image.repository();
    let tag = stage.image.tag();
    let source = format!("{}/{repository}:{tag}", stage.registry.address());
    json!({"source": source, "login_file": login(stage, login_name)})
}

/// Returns a model and an image for the nodes with the label `gpu=a100`.
fn for_gpus(stage: &Stage) -> Value {
    let mut entries = json!({"model": model(stage), "app": image(stage, "login")});
    for name in ["model", "app"] {
        entries[name]["nodes"] = json!("gpu=a100");
    }
    entries
}

fn label(config: &mut Value) {
    config["node"]["labels"] = json!({"gpu": "a100"});
}

fn folder(stage: &Stage, at: usize, name: &str) -> PathBuf {
    stage.agent(at).cache_dir().join("folders").join(name)
}

/// Returns the paths of the files below a directory.
fn paths(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let below = |it: fs::DirEntry| match it.file_type() {
        Ok(kind) if kind.is_dir() => paths(&it.path()),
        _ => vec![it.path()],
    };
    entries.flat_map(below).collect()
}

fn read(folder: &Path) -> Files {
    let name = |path: &Path| {
        path.strip_prefix(folder)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned()
    };
    paths(folder)
        .iter()
        .map(|it| (name(it), fs::read(it).unwrap()))
        .collect()
}

/// Returns the bytes of all files in an agent's directory, each counted once.
fn stored(stage: &Stage, at: usize) -> u64 {
    let files = paths(&stage.agent(at).cache_dir());
    let files = files.iter().filter_map(|it| it.symlink_metadata().ok());
    BTreeMap::from_iter(files.map(|it| (it.ino(), it.len())))
        .values()
        .sum()
}

fn length(files: &Files) -> u64 {
    files.values().map(|it| it.len() as u64).sum()
}

/// Runs `darter` with only these variables, and returns whether it has succeeded, and what it has said.
async fn darter(words: &[&str], variables: &[(&str, &str)]) -> (bool, String) {
    let mut darter = command(program());
    darter
        .args(words)
        .env_clear()
        .envs(variables.iter().copied());
    let output = outside(darter.output()).await.unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), said)
}

async fn view(stage: &Stage, name: &str) -> Value {
    let views: Vec<Value> = ask(stage.agent(0), "/api/v1/hold").await;
    views.into_iter().find(|it| it["name"] == name).unwrap()
}

/// Waits until an entry is ready on `nodes` nodes, and selects no other.
async fn ready_on(stage: &Stage, name: &str, nodes: usize) {
    says(
        stage,
        name,
        &format!(r#""is_ready":true,"name":"{name}","nodes":{nodes}"#),
    )
    .await;
}

/// Has all nodes look at their sources, and waits until they are ready again.
async fn refreshed(stage: &Stage) {
    let began = tokio::time::Instant::now();
    wait::until("the entries are refreshed", async || {
        let path = format!("/api/v1/hold?age_max_ms={}", began.elapsed().as_millis());
        let views: Vec<Value> = ask(stage.agent(0), &path).await;
        views.iter().all(|it| it["is_ready"] == true)
    })
    .await;
}

async fn says(stage: &Stage, name: &str, text: &str) {
    let began = tokio::time::Instant::now();
    wait::within(2 * READY_MAX, text, async || {
        let view = view(stage, name).await;
        let sorted = BTreeMap::from_iter(view.as_object().unwrap());
        let has_text = serde_json::to_string(&sorted).unwrap().contains(text);
        assert!(
            has_text || began.elapsed() < READY_MAX,
            "{text}: {view}\n{}",
            stage.logs()
        );
        has_text.then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_labelled_nodes_share_one_copy_and_a_late_one_needs_no_source() {
    let (mut stage, hub) = start(4).await;
    let entries = for_gpus(&stage);
    for at in [1, 2] {
        reconfigure(stage.agent(at), label);
    }
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    for name in ["model", "app"] {
        ready_on(&stage, name, 2).await;
    }
    let once = length(&hub.files) + stage.image.blob_bytes();
    let copies = stage.sum("darter_registry_received_bytes_total").await as f64 / once as f64;
    assert!((0.98..=1.02).contains(&copies), "{copies}");
    for at in [1, 2] {
        assert!(read(&folder(&stage, at, "model")) == hub.files);
        let ready = samples(stage.agent(at)).await;
        assert_eq!(ready[r#"darter_hold_ready{entry="model"}"#], 1);
    }
    assert!(stored(&stage, 0) < MIB / 2 && stored(&stage, 3) < MIB / 2);

    hub.set_down(true);
    let unused = stage.site(&[], None).await;
    std::mem::replace(&mut stage.registry, unused).stop().await;
    stage.restart(3, &[], label).await;
    for name in ["model", "app"] {
        ready_on(&stage, name, 3).await;
    }
    assert!(read(&folder(&stage, 3, "model")) == hub.files);
    for name in ["model", "app"] {
        says(&stage, name, "but its source is down").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_folder_is_the_only_copy_and_serves_those_with_the_right() {
    let (mut stage, hub) = start(2).await;
    let mut entry = model(&stage);
    entry["nodes"] = json!("gpu=a100");
    reconfigure(stage.agent(0), label);
    stage
        .restart_all(|it| it["hold"] = json!({"model": entry}))
        .await;
    ready_on(&stage, "model", 1).await;
    stage.restart_all(|_| {}).await;
    ready_on(&stage, "model", 1).await;
    let token = format!("Bearer {TOKEN}");
    for (at, (name, bytes)) in [0, 1]
        .into_iter()
        .flat_map(|at| hub.files.iter().map(move |it| (at, it)))
    {
        let way = stage.mirror(at);
        let path = format!("/hf/org/model/resolve/main/{name}");
        assert_eq!(
            wire::get(&way, &path, &[]).await.status,
            StatusCode::FORBIDDEN
        );
        let response = wire::get(&way, &path, &[("authorization", &token)]).await;
        assert!(response.whole().await == bytes, "{name}");
    }
    assert_eq!(stage.sum("darter_registry_received_bytes_total").await, 0);
    stage.stop(0).await;
    let copies = stored(&stage, 0) as f64 / length(&hub.files) as f64;
    assert!((1.0..1.01).contains(&copies), "{copies}");
}

#[tokio::test(start_paused = true)]
async fn a_new_revision_leaves_the_old_files_and_shares_the_unchanged_ones() {
    let (mut stage, hub) = start(1).await;
    let entry = model(&stage);
    stage
        .restart_all(|it| it["hold"] = json!({"model": entry}))
        .await;
    ready_on(&stage, "model", 1).await;
    let link = folder(&stage, 0, "model");
    let mounted = link.canonicalize().unwrap();
    let mut files = hub.files.clone();
    files.insert("onnx/model.onnx".to_owned(), bytes(9, MIB));
    files.remove("empty");
    hub.push(&files);
    says(&stage, "model", "ready at 1aaaaaa").await;
    assert!(read(&link) == files && read(&mounted) == hub.files);
    for name in [WEIGHTS, "tokenizer.json", "config.json"] {
        let [new, old] = [&link, &mounted].map(|it| it.join(name).metadata().unwrap());
        assert_eq!(
            (new.ino(), new.mode() & 0o777),
            (old.ino(), 0o444),
            "{name}"
        );
    }

    stage
        .restart(0, &[], |it| it["hold"]["model"]["keep_old"] = json!("0s"))
        .await;
    let most = length(&files) + MIB / 4;
    wait::until("the old revision goes", async || stored(&stage, 0) < most).await;
    assert!(read(&link) == files && !mounted.exists());
}

#[tokio::test(start_paused = true)]
async fn a_folder_outlasts_a_new_name_or_login_but_no_other_source_or_revision() {
    let (mut stage, hub) = start(1).await;
    let entry = model(&stage);
    stage
        .restart_all(|it| it["hold"] = json!({"model": entry}))
        .await;
    ready_on(&stage, "model", 1).await;
    let link = folder(&stage, 0, "model");
    let mounted = link.canonicalize().unwrap();
    stage
        .restart_all(|it| it["hold"]["model"]["source"] = json!("hf://org/other"))
        .await;
    says(&stage, "model", "the name is wrong").await;
    assert!(!link.exists() && read(&mounted) == hub.files);
    stage
        .restart_all(|it| it["hold"]["model"]["source"] = json!(SOURCE))
        .await;
    ready_on(&stage, "model", 1).await;
    assert_eq!(link.canonicalize().unwrap(), mounted);

    stage
        .restart_all(|it| it["hold"]["model"]["login_file"] = Value::Null)
        .await;
    says(
        &stage,
        "model",
        "it keeps its last revision: the name is wrong, or the login",
    )
    .await;
    assert!(read(&link) == hub.files);
    stage
        .restart_all(|it| it["hold"]["model"]["source"] = json!(format!("{SOURCE}@v2")))
        .await;
    says(&stage, "model", "the login has no access").await;
    assert!(!link.exists() && read(&mounted) == hub.files);

    let inode = |folder: &Path| folder.metadata().unwrap().ino();
    let before = inode(&mounted);
    let asked = hub.storage.seen().len();
    stage
        .restart_all(|it| it["hold"] = json!({"renamed": entry}))
        .await;
    ready_on(&stage, "renamed", 1).await;
    assert_eq!(inode(&folder(&stage, 0, "renamed")), before);
    assert!(
        !link.exists()
            && hub.storage.seen()[asked..]
                .iter()
                .all(SeenRequest::is_check)
    );
}

#[tokio::test(start_paused = true)]
async fn a_tag_is_followed_without_a_pull_of_the_quota() {
    let (mut stage, _hub) = start(1).await;
    let versions = [1, 2].map(|seed| {
        let layer = bytes(seed, MIB);
        (
            manifest([(&digest("sha256", &layer), &layer)].into_iter()),
            layer,
        )
    });
    let roots = versions
        .each_ref()
        .map(|(manifest, _)| digest("sha256", manifest));
    let version = Arc::new(AtomicUsize::new(0));
    let tagged = roots.clone();
    let current = version.clone();
    let answer = move |seen: &SeenRequest| {
        let at = current.load(Ordering::Relaxed);
        let kind = ("content-type", "application/vnd.oci.image.manifest.v1+json");
        let quota = ("docker-ratelimit-source", "192.0.2.1");
        match seen.path.contains("/manifests/") {
            true if at == 2 && seen.method == "HEAD" => serve(
                seen,
                b"{}",
                &[kind, ("docker-content-digest", &digest("sha256", b"gone"))],
            ),
            _ if at == 2 => ScriptedReply::Say(reply(404, &[], b"")),
            true => serve(
                seen,
                &versions[at].0,
                &[kind, quota, ("docker-content-digest", &tagged[at])],
            ),
            false if seen.path.ends_with(&digest("sha256", b"{}")) => serve(seen, b"{}", &[]),
            false => serve(seen, &versions[at].1, &[]),
        }
    };
    let site = stage.origin(answer).await;
    let entry = json!({"source": format!("{}/app:1", site.address)});
    stage
        .restart_all(|it| it["hold"] = json!({"app": entry}))
        .await;
    let pulls = || site.seen().iter().filter(|it| it.method == "GET").count();
    for (at, root) in roots.iter().enumerate() {
        version.store(at, Ordering::Relaxed);
        refreshed(&stage).await;
        says(&stage, "app", &format!("ready at {}", &root[7..14])).await;
        let before = pulls();
        refreshed(&stage).await;
        assert_eq!(pulls(), before);
    }
    version.store(2, Ordering::Relaxed);
    ask::<Value>(stage.agent(0), "/api/v1/hold?age_max_ms=0&name=app").await;
    says(&stage, "app", "it keeps its last revision").await;
}

#[tokio::test(start_paused = true)]
async fn an_image_that_the_registry_blocks_is_not_ready() {
    let (mut stage, _hub) = start(1).await;
    let layer = bytes(1, MIB);
    let manifest = manifest([(&digest("sha256", &layer), &layer)].into_iter());
    let is_blocked = Arc::new(AtomicBool::new(false));
    let has_scanner_objected = is_blocked.clone();
    let answer = move |seen: &SeenRequest| {
        let kind = ("content-type", "application/vnd.oci.image.manifest.v1+json");
        let root = digest("sha256", &manifest);
        match seen.path.contains("/manifests/") {
            true if seen.method == "GET" && has_scanner_objected.load(Ordering::Relaxed) => {
                ScriptedReply::Say(reply(403, &[], b""))
            }
            true => serve(seen, &manifest, &[kind, ("docker-content-digest", &root)]),
            false if seen.path.ends_with(&digest("sha256", b"{}")) => serve(seen, b"{}", &[]),
            false => serve(seen, &layer, &[]),
        }
    };
    let site = stage.origin(answer).await;
    let entry = json!({"source": format!("{}/app:1", site.address), "refresh": "10s"});
    stage
        .restart_all(|it| it["hold"] = json!({"app": entry}))
        .await;
    ready_on(&stage, "app", 1).await;
    is_blocked.store(true, Ordering::Relaxed);
    says(&stage, "app", r#""is_ready":false"#).await;
    says(&stage, "app", "403").await;
    is_blocked.store(false, Ordering::Relaxed);
    ready_on(&stage, "app", 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_file_without_a_version_is_fetched_once() {
    let (mut stage, _hub) = start(1).await;
    let data = bytes(7, MIB);
    let site = stage.origin(move |seen| serve(seen, &data, &[])).await;
    let entry = json!({"source": site.url("/set.bin"), "folder": true});
    stage
        .restart_all(|it| it["hold"] = json!({"data": entry}))
        .await;
    ready_on(&stage, "data", 1).await;
    let asked = site.seen().len();
    refreshed(&stage).await;
    assert_eq!(site.seen().len(), asked);
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_fails_says_why_and_harms_no_other() {
    let (mut stage, hub) = start(1).await;
    let log = LocalLog::capture("darter=info");
    let mut unknown = model(&stage);
    let mut anonymous = model(&stage);
    unknown["source"] = json!("hf://org/typo");
    anonymous["login_file"] = Value::Null;
    let entries = json!({
        "model": model(&stage), "app": image(&stage, "login"), "unknown": unknown,
        "anonymous": anonymous, "refused": image(&stage, "wrong"),
        "no-secret": image(&stage, "missing"), "malformed": {"source": "hf://model"},
    });
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    for name in ["model", "app"] {
        ready_on(&stage, name, 1).await;
    }
    for name in ["unknown", "anonymous", "refused"] {
        says(
            &stage,
            name,
            "the name is wrong, or the login has no access",
        )
        .await;
        assert!(!folder(&stage, 0, name).exists());
    }
    says(&stage, "no-secret", "missing cannot be used").await;
    says(&stage, "malformed", "hf://ORG/MODEL").await;
    assert!(!log.text().is_empty() && !log.text().contains(TOKEN));

    for name in [
        "../escaped",
        "/escaped",
        "a/../../escaped",
        "config.json/escaped",
    ] {
        let mut files = hub.files.clone();
        files.insert(name.to_owned(), b"text".to_vec());
        hub.push(&files);
        stage.restart(0, &[], |_| {}).await;
        stage.ready().await;
        says(&stage, "model", "it keeps its last revision").await;
        assert!(read(&folder(&stage, 0, "model")) == hub.files);
        assert!(
            !paths(stage.cluster.directory())
                .iter()
                .any(|it| it.ends_with("escaped"))
        );
    }

    fs::write(login(&stage, "wrong"), "puller:right").unwrap();
    ready_on(&stage, "refused", 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_does_not_fit_takes_no_space() {
    let (mut stage, _hub) = start(1).await;
    let entries = json!({"model": model(&stage), "app": image(&stage, "login")});
    let change = |config: &mut Value| {
        config["hold"] = entries.clone();
        config["cache"]["max_size"] = json!("16MiB");
        config["cache"]["min_free"] = json!("1000TiB");
    };
    stage.restart_all(change).await;
    says(&stage, "model", "too little space").await;
    // The check of the login reads one piece.
    let fetched = stage.sum("darter_registry_received_bytes_total").await;
    assert!(
        fetched <= MIB && paths(&folder(&stage, 0, ".darter/files")).is_empty(),
        "{fetched}"
    );
    stage
        .restart_all(|it| it["cache"]["min_free"] = json!("1MiB"))
        .await;
    says(&stage, "app", "cache.max_size").await;
    ready_on(&stage, "model", 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_entry_and_one_whose_files_are_there_need_no_space() {
    let (mut stage, hub) = start(1).await;
    let entry = model(&stage);
    let mut refused = model(&stage);
    refused["login_file"] = Value::Null;
    stage
        .restart_all(|it| {
            it["hold"] = json!({"refused": refused});
            it["cache"]["min_free"] = json!("1000TiB");
        })
        .await;
    says(&stage, "refused", "the login has no access").await;

    let mut files = hub.files.clone();
    files.retain(|name, _| name == WEIGHTS);
    hub.push(&files);
    stage
        .restart_all(|it| {
            it["hold"] = json!({"model": entry});
            it["cache"]["min_free"] = json!("1MiB");
        })
        .await;
    ready_on(&stage, "model", 1).await;
    stage
        .restart_all(|it| {
            it["hold"]["canary"] = entry.clone();
            it["cache"]["min_free"] = json!("1000TiB");
        })
        .await;
    ready_on(&stage, "canary", 1).await;
    assert!(read(&folder(&stage, 0, "canary")) == files);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_revision_frees_its_space() {
    let (mut stage, hub) = start(1).await;
    let entry = model(&stage);
    stage
        .restart_all(|it| it["hold"] = json!({"model": entry}))
        .await;
    ready_on(&stage, "model", 1).await;
    let mut files = hub.files.clone();
    files.insert("added".to_owned(), bytes(9, MIB));
    let too_long_for_the_disk = vec!["a".repeat(250); 20].join("/");
    files.insert(too_long_for_the_disk, bytes(10, MIB));
    hub.push(&files);
    says(&stage, "model", "it keeps its last revision").await;
    assert_eq!(
        samples(stage.agent(0)).await[r#"darter_hold_ready{entry="model"}"#],
        0
    );
    let most = length(&hub.files) + MIB / 2;
    assert!(stored(&stage, 0) > most);
    hub.pop();
    ready_on(&stage, "model", 1).await;
    wait::until("the space is free", async || stored(&stage, 0) < most).await;
}

#[tokio::test(start_paused = true)]
async fn removing_an_entry_or_a_label_frees_the_space() {
    let (mut stage, _hub) = start(2).await;
    let mut entries = for_gpus(&stage);
    let data = bytes(7, 3 * MIB);
    let served = data.clone();
    let site = stage
        .origin(move |seen| serve(seen, &served, &[("etag", "\"1\"")]))
        .await;
    entries["data"] = json!({"source": site.url("/set.bin"), "folder": true, "nodes": "gpu=a100"});
    // If this test runs in a container, the agents cannot see whether the folders are mounted.
    let pid_namespace = fs::read_link("/proc/self/ns/pid").unwrap();
    if pid_namespace.as_os_str() != "pid:[4026531836]" {
        entries["model"]["keep_old"] = json!("0s");
        entries["data"]["keep_old"] = json!("0s");
    }
    let change = |config: &mut Value| {
        label(config);
        config["hold"] = entries.clone();
    };
    stage.restart_all(change).await;
    for name in ["model", "app", "data"] {
        ready_on(&stage, name, 2).await;
    }
    assert!(fs::read(folder(&stage, 1, "data/set.bin")).unwrap() == data);
    fs::write(folder(&stage, 0, "notes"), "the operator's").unwrap();
    stage.restart(0, &[], |it| it["hold"] = json!({})).await;
    stage
        .restart(1, &[], |it| it["node"]["labels"] = json!({}))
        .await;
    for at in 0..2 {
        wait::until("the space is free", async || stored(&stage, at) < MIB / 2).await;
        assert!(folder(&stage, at, "model").symlink_metadata().is_err());
    }
    assert!(folder(&stage, 0, "notes").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_leave_no_half_folder_and_a_command_waits_for_the_whole() {
    let (mut stage, hub) = start(1).await;
    let entries = json!({"model": model(&stage), "typo": {"source": "hf://org/typo"}});
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    let link = folder(&stage, 0, "model");
    let mut revisions = vec![hub.files.clone()];
    for round in 1..=6 {
        let mut files = hub.files.clone();
        files.insert(WEIGHTS.to_owned(), bytes(100 + round, 6 * MIB));
        hub.push(&files);
        revisions.push(files);
        stage.kill(0).await;
        let asked = hub.storage.seen().len();
        assert!(
            !link.exists() || revisions.contains(&read(&link)),
            "{round}"
        );
        stage.launch(0).await;
        wait::until("it downloads", async || hub.storage.seen().len() > asked).await;
    }
    // The last request may have come from the killed agent.
    is_ready(stage.agent(0)).await;
    says(&stage, "model", "ready at 6aaaaaa").await;
    assert!(read(&link) == revisions[6]);
    hub.push(&hub.files);
    let ready = run(stage.agent(0), &["hold", "model", "--wait", "1m"]).await;
    assert!(read(&link) == hub.files);
    let text = String::from_utf8_lossy(&ready.stdout);
    assert!(
        ready.status.success() && text.contains("ready on 1 of 1 nodes"),
        "{ready:?}"
    );
    let late = run(stage.agent(0), &["hold", "--wait", "1s"]).await;
    let text = String::from_utf8_lossy(&late.stdout);
    assert!(
        late.status.code() == Some(1) && text.contains("typo) is ready on 0 of 1"),
        "{late:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_preheat_takes_the_same_selectors() {
    let (mut stage, _hub) = start(3).await;
    reconfigure(stage.agent(2), label);
    stage.restart_all(|_| {}).await;
    let data = bytes(7, MIB);
    let site = stage
        .origin(move |seen| serve(seen, &data, &[("etag", "\"1\"")]))
        .await;
    let words = ["preheat", &site.url("/set.bin"), "--nodes", "gpu=a100"];
    let output = run(stage.agent(0), &words).await;
    assert!(output.status.success(), "{output:?}");
    for (at, bytes) in [(1, 0), (2, MIB)] {
        assert_eq!(
            metric(stage.agent(at), "darter_peer_received_bytes_total").await,
            bytes
        );
    }
}
