//! A bucket's prefix as a folder, by `hold`, `preheat` and `get`.

use std::os::unix::fs::PermissionsExt as _;

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::store::{KEY_ID, ObjectStore, below};
use super::*;

const SECRET: &str = "s3cret";

fn version(seed: u64) -> Files {
    let files = [
        ("config.json", seed.to_string().into_bytes()),
        ("empty", Vec::new()),
        ("docs/a b+ü%.html", bytes(1, MIB / 8)),
        ("a.safetensors", bytes(10 + seed, MIB)),
        ("b.safetensors", bytes(20 + seed, 5 * MIB + 1)),
    ];
    files.map(|(name, bytes)| (name.to_owned(), bytes)).into()
}

fn key(id: &str) -> [(&str, &str); 2] {
    [("AWS_ACCESS_KEY_ID", id), ("AWS_SECRET_ACCESS_KEY", SECRET)]
}

/// Returns an entry whose login file has `login_text`.
fn entry_with(stage: &Stage, store: &ObjectStore, source: &str, login_text: &str) -> Value {
    let file = login(stage, &digest("sha256", login_text.as_bytes()));
    fs::write(&file, login_text).unwrap();
    json!({"source": source, "endpoint": store.server.url("/"), "login_file": file, "keep_old": "1h"})
}

fn entry(stage: &Stage, store: &ObjectStore, prefix: &str, id: &str) -> Value {
    let lines = key(id).map(|(name, value)| format!("{name}={value}\n"));
    entry_with(
        stage,
        store,
        &format!("s3://models/{prefix}"),
        &lines.concat(),
    )
}

fn google_key() -> String {
    let key = KeyPair::generate(KeySize::Rsa2048).unwrap();
    let key = STANDARD.encode(key.as_der().unwrap().as_ref());
    let label = "PRIVATE KEY-----";
    json!({
        "type": "service_account",
        "private_key": format!("-----BEGIN {label}\n{key}\n-----END {label}\n"),
        "private_key_id": "1",
        "client_email": format!("{KEY_ID}@example.org"),
    })
    .to_string()
}

#[tokio::test(start_paused = true)]
async fn nodes_share_one_copy_of_each_clouds_bucket_and_a_late_one_needs_no_source() {
    let (mut stage, _) = start(3).await;
    let store = ObjectStore::start(&stage).await;
    let sas =
        format!("AZURE_STORAGE_ACCOUNT=team\nAZURE_STORAGE_SAS_TOKEN=?sv=1&sr=c&sig={KEY_ID}");
    let mut entries = json!({
        "s3": entry(&stage, &store, "s3", KEY_ID),
        "gs": entry_with(&stage, &store, "gs://models/gs/", &google_key()),
        "az": entry_with(&stage, &store, "az://models/az/", &sas),
    });
    let clouds = [("s3", version(1)), ("gs", version(2)), ("az", version(3))];
    for (name, files) in &clouds {
        store.put(&format!("{name}/"), files);
        entries[name]["nodes"] = json!("gpu=a100");
    }
    let markers = ["s3/", "s3/docs/", "s3/no files/"].map(|key| (key.to_owned(), Vec::new()));
    store.put("", &markers.into());
    store.put("s3-other/", &version(4));
    for at in [0, 1] {
        reconfigure(stage.agent(at), label);
    }
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    for (name, _) in &clouds {
        ready_on(&stage, name, 2).await;
    }
    let once = 3 * length(&version(1));
    let copies = stage.sum("darter_registry_received_bytes_total").await as f64 / once as f64;
    assert!((0.98..=1.02).contains(&copies), "{copies}");

    store.change(|objects| objects.is_down = true);
    entries["stranger"] = entry(&stage, &store, "s3", "other");
    reconfigure(stage.agent(0), |it| it["hold"] = entries.clone());
    stage.restart(0, &[], |_| {}).await;
    stage.restart(2, &[], label).await;
    for (name, files) in &clouds {
        ready_on(&stage, name, 3).await;
        for at in 0..3 {
            assert!(read(&folder(&stage, at, name)) == *files, "{name} on {at}");
        }
    }
    assert!(stored(&stage, 1).max(stored(&stage, 2)) < once + MIB);
    says(&stage, "stranger", "503").await;
    assert!(!folder(&stage, 0, "stranger").exists());
}

#[tokio::test(start_paused = true)]
async fn a_prefix_that_changes_during_the_download_gives_no_mixed_folder() {
    let (mut stage, _) = start(1).await;
    let store = ObjectStore::start(&stage).await;
    let output = login(&stage, "output");
    let endpoint = store.server.url("/");
    let mut grown = version(1);
    grown.insert("added".to_owned(), b"late".to_vec());
    for (prefix, next) in [("replaced/", version(2)), ("grown/", grown)] {
        let change_at_next_read = || {
            store.change(|objects| {
                objects.by_key = below(prefix, &version(1));
                objects.overwrite_on_read = below(prefix, &next);
            });
        };
        change_at_next_read();
        let entries = json!({"m": entry(&stage, &store, prefix, KEY_ID)});
        stage.restart_all(|it| it["hold"] = entries.clone()).await;
        ready_on(&stage, "m", 1).await;
        assert!(read(&folder(&stage, 0, "m")) == next, "{prefix}");

        change_at_next_read();
        let source = format!("s3://models/{prefix}");
        let words = [
            "get",
            &source,
            "--endpoint",
            &endpoint,
            "--agent",
            "none",
            "-o",
            output.to_str().unwrap(),
        ];
        let (is_done, said) = darter(&words, &key(KEY_ID)).await;
        assert!(is_done && said.contains("starting over"), "{said}");
        assert!(read(&output) == next, "{prefix}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollback_needs_no_bucket_and_identical_files_are_stored_once() {
    let (mut stage, _) = start(1).await;
    let store = ObjectStore::start(&stage).await;
    let mut second = version(1);
    second.insert("config.json".to_owned(), b"2".to_vec());
    store.put("v1/", &version(1));
    store.put("v2/", &second);
    for (prefix, files, is_down) in [
        ("v1/", version(1), false),
        ("v2/", second, false),
        ("v1/", version(1), true),
    ] {
        store.change(|objects| objects.is_down = is_down);
        let entries = json!({"m": entry(&stage, &store, prefix, KEY_ID)});
        stage.restart_all(|it| it["hold"] = entries.clone()).await;
        ready_on(&stage, "m", 1).await;
        assert!(read(&folder(&stage, 0, "m")) == files, "{prefix}");
        assert_eq!(view(&stage, "m").await["bytes"], length(&files));
        assert!(stored(&stage, 0) < length(&files) + MIB / 2);
    }
}

#[tokio::test(start_paused = true)]
async fn get_reads_what_a_preheat_has_fetched() {
    let (stage, _) = start(2).await;
    let store = ObjectStore::start(&stage).await;
    store.put("v1/", &version(1));
    let endpoint = store.server.url("/");
    let [admin, proxy] = [
        stage.agent(0).addresses().admin,
        stage.agent(1).addresses().proxy,
    ]
    .map(|address| address.to_string());
    let output = login(&stage, "output");
    let with_store = async |words: &[&str]| {
        let words = [words, &["--endpoint", &endpoint]].concat();
        let (is_done, said) = darter(&words, &key(KEY_ID)).await;
        assert!(is_done, "{said}");
    };
    with_store(&["preheat", "s3://models/v1", "--admin", &admin]).await;
    let fetched = stage.sum("darter_registry_received_bytes_total").await;
    assert!(fetched > 6 * MIB);

    let get = ["get", "--agent", &proxy, "--notbs", "-o"];
    let only_weights = [
        output.to_str().unwrap(),
        "s3://models/v1",
        "--include",
        "*.safetensors",
    ];
    with_store(&[&get[..], &only_weights].concat()).await;
    let one = output.join("config.json");
    with_store(
        &[
            &get[..],
            &[one.to_str().unwrap(), "s3://models/v1/config.json"],
        ]
        .concat(),
    )
    .await;
    let mut expected = version(1);
    expected.retain(|path, _| path.ends_with(".safetensors") || path == "config.json");
    assert!(read(&output) == expected);
    assert_eq!(
        stage.sum("darter_registry_received_bytes_total").await,
        fetched
    );
}

#[tokio::test(start_paused = true)]
async fn bad_input_gets_a_clear_error_and_stores_nothing() {
    let (stage, _) = start(1).await;
    let store = ObjectStore::start(&stage).await;
    store.put("v1/", &version(1));
    store.put("dots/../", &version(1));
    let endpoint = store.server.url("/");
    let output = login(&stage, "output");
    let refused = [
        key("other")[0],
        key("other")[1],
        ("AWS_SESSION_TOKEN", SECRET),
    ];
    let accepted = key(KEY_ID);
    for (source, variables, message) in [
        ("s3://models/v2/", &accepted[..], "has no files"),
        ("s3://models/dots/", &accepted, "cannot be a file's"),
        ("s3://models/v1/", &refused, "403 Forbidden (AccessDenied)"),
        ("s3://models/v1/", &[], "No credentials were sent"),
        ("s3://models/v1/", &accepted[..1], "incomplete or malformed"),
        ("az://models/v1/", &[], "AZURE_STORAGE_ACCOUNT"),
    ] {
        let words = [
            "get",
            source,
            "--endpoint",
            &endpoint,
            "--agent",
            "none",
            "-o",
            output.to_str().unwrap(),
        ];
        let (is_done, said) = darter(&words, variables).await;
        assert!(
            !is_done && said.contains(message) && !said.contains(SECRET),
            "{said}"
        );
        assert!(!output.exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_metadata_service_is_asked_only_if_the_entry_says_so() {
    let (mut stage, _) = start(1).await;
    let store = ObjectStore::start(&stage).await;
    store.put("v1/", &version(1));
    let credentials = json!({"AccessKeyId": KEY_ID, "SecretAccessKey": SECRET, "Token": "t", "Expiration": "2099-01-01T00:00:00Z"});
    let answer = move |seen: &SeenRequest| {
        let body = if seen.path.ends_with("/role") {
            credentials.to_string()
        } else {
            "role".to_owned()
        };
        ScriptedReply::Say(reply(200, &[], body.as_bytes()))
    };
    let service = stage.origin(answer).await;
    let service_url = service.url("");
    let variables = [("AWS_EC2_METADATA_SERVICE_ENDPOINT", service_url.as_str())];
    for (may_ask, text) in [(false, "No credentials were sent"), (true, "ready at")] {
        let entry = json!({"source": "s3://models/v1/", "endpoint": store.server.url("/"), "metadata_service": may_ask});
        stage
            .restart(0, &variables, |it| it["hold"] = json!({"m": entry}))
            .await;
        stage.ready().await;
        says(&stage, "m", text).await;
        assert_eq!(service.seen().is_empty(), !may_ask);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_preheat_sends_the_agents_key_only_to_the_agents_store() {
    let (mut stage, _) = start(1).await;
    let own = ObjectStore::start(&stage).await;
    let other = ObjectStore::start(&stage).await;
    let own_url = own.server.url("");
    let variables = [&key(KEY_ID)[..], &[("AWS_ENDPOINT_URL", &own_url)]].concat();
    stage.restart(0, &variables, |_| {}).await;
    stage.ready().await;
    let admin = stage.agent(0).addresses().admin.to_string();
    for (store, gets_key) in [(&own, true), (&other, false)] {
        store.put("v1/", &version(1));
        let endpoint = store.server.url("/");
        let words = [
            "preheat",
            "s3://models/v1/",
            "--admin",
            &admin,
            "--endpoint",
            &endpoint,
        ];
        let (is_done, said) = darter(&words, &[]).await;
        assert_eq!(is_done, gets_key, "{said}");
        assert_eq!(
            store.server.seen()[0].header("authorization").is_some(),
            gets_key
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_gives_no_older_version_for_a_damaged_one_and_nothing_under_deny() {
    let (mut stage, _) = start(1).await;
    let store = ObjectStore::start(&stage).await;
    let hold = |prefix| json!({"m": entry(&stage, &store, prefix, KEY_ID)});
    let [latest, other] = ["latest/", "other/"].map(hold);
    store.put("other/", &version(3));
    for (entries, number) in [(&other, 3), (&latest, 1), (&latest, 2)] {
        store.put("latest/", &version(number));
        stage.restart_all(|it| it["hold"] = entries.clone()).await;
        refreshed(&stage).await;
        assert!(read(&folder(&stage, 0, "m")) == version(number));
    }
    store.change(|objects| objects.is_down = true);
    let path = folder(&stage, 0, "m").join("a.safetensors");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    fs::write(path, "cut").unwrap();
    for (entries, policy) in [(&latest, "seen"), (&other, "deny")] {
        stage
            .restart_all(|it| {
                it["hold"] = entries.clone();
                it["when_registry_down"] = json!(policy);
            })
            .await;
        says(&stage, "m", "503").await;
        assert!(!folder(&stage, 0, "m").exists(), "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_was_edited_in_place_is_fetched_again() {
    let (mut stage, _) = start(1).await;
    let store = ObjectStore::start(&stage).await;
    store.put("v1/", &version(1));
    let entries = json!({"m": entry(&stage, &store, "v1/", KEY_ID)});
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    ready_on(&stage, "m", 1).await;
    for name in ["config.json", "a.safetensors"] {
        let path = folder(&stage, 0, "m").join(name);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        fs::write(&path, "edited").unwrap();
        let is_repaired = async || (fs::read(&path).ok()? == version(1)[name]).then_some(());
        wait::within(READY_MAX, name, is_repaired).await;
    }
}
