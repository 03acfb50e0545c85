//! An artifact in a registry as a folder.

use std::io::Write as _;

use darter_common::image::OCI_MANIFEST;
use darter_testing::{FakeRegistry, ScriptedServer, said};
use flate2::write::GzEncoder;

use super::*;

const TITLE: &str = "org.opencontainers.image.title";

/// A registry that asks for a token, and gives one for `puller:right`.
struct Registry {
    content: Arc<FakeRegistry>,
    is_down: Arc<AtomicBool>,
    server: ScriptedServer,
}

impl Registry {
    async fn start(stage: &Stage) -> Self {
        let content = Arc::<FakeRegistry>::default();
        let is_down = Arc::<AtomicBool>::default();
        let state = (content.clone(), is_down.clone());
        let answer = move |seen: &SeenRequest| {
            let (content, is_down) = &state;
            let host = seen.header("host").unwrap();
            let challenge = format!("Bearer realm=\"http://{host}/token\",service=\"r\"");
            let response = match seen.header("authorization") {
                _ if is_down.load(Ordering::Relaxed) => reply(503, &[], b""),
                Some("Bearer granted") => content.respond(seen),
                Some("Basic cHVsbGVyOnJpZ2h0") if seen.path.starts_with("/token") => {
                    reply(200, &[], br#"{"token": "granted"}"#)
                }
                _ => reply(401, &[("www-authenticate", &challenge)], b""),
            };
            ScriptedReply::Say(said(seen, response))
        };
        let server = stage.origin(answer).await;
        Self {
            content,
            is_down,
            server,
        }
    }

    /// Pushes files, and a folder with `archive` as its tar, as oras does. Returns the name.
    fn push(&self, tag: &str, files: &Files, archive: &[u8]) -> String {
        let layer = |bytes: &[u8], annotations: Value| {
            self.content.add_blob("model", bytes);
            let kind = "application/vnd.oci.image.layer.v1.tar";
            json!({"mediaType": kind, "digest": digest("sha256", bytes), "size": bytes.len(), "annotations": annotations})
        };
        let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(archive).unwrap();
        let folder = json!({TITLE: "folder", "io.deis.oras.content.unpack": "true"});
        let files = files
            .iter()
            .map(|(path, bytes)| layer(bytes, json!({TITLE: path})));
        let layers: Value = files
            .chain([layer(&gzip.finish().unwrap(), folder)])
            .collect();
        let config = layer(b"{}", json!({}));
        let manifest = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers});
        let manifest = manifest.to_string().into_bytes();
        self.content.add_manifest("model", OCI_MANIFEST, &manifest);
        self.content.tag("model", tag, &manifest);
        format!("oci://{}/model:{tag}", self.server.address)
    }
}

fn tar<'a>(kind: tar::EntryType, files: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, bytes) in files {
        let mut header = tar::Header::new_ustar();
        // `set_path` would refuse `..`.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_entry_type(kind);
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        archive.append(&header, bytes).unwrap();
    }
    archive.into_inner().unwrap()
}

async fn get(stage: &Stage, source: &str, more: &[&str]) -> (bool, String) {
    let output = login(stage, "output");
    let proxy = stage.agent(0).addresses().proxy.to_string();
    let password = "Authorization: Basic cHVsbGVyOnJpZ2h0";
    let words = [
        "get",
        source,
        "--plain-http",
        "--notbs",
        "--agent",
        &proxy,
        "-H",
        password,
        "-o",
        output.to_str().unwrap(),
    ];
    darter(&[&words, more].concat(), &[]).await
}

#[tokio::test(start_paused = true)]
async fn nodes_share_an_artifacts_files_and_folders_and_a_late_one_needs_no_registry() {
    let (mut stage, hub) = start(3).await;
    let registry = Registry::start(&stage).await;
    let packed = bytes(7, 3 * MIB);
    let archived = [
        ("folder/weights", &packed[..]),
        ("./folder/a", b"a"),
        ("folder/left out", b"b"),
    ];
    let source = registry.push("v1", &hub.files, &tar(tar::EntryType::Regular, archived));
    let mut expected = hub.files.clone();
    expected.remove("onnx/model.onnx");
    expected.insert("folder/weights".to_owned(), packed);
    expected.insert("folder/a".to_owned(), b"a".to_vec());
    let entry = json!({"source": source, "login_file": login(&stage, "login"), "nodes": "gpu=a100", "exclude": ["onnx/", "* out"]});
    let host = registry.server.address.to_string();
    for at in [0, 1] {
        reconfigure(stage.agent(at), label);
    }
    stage
        .restart_all(|it| {
            it["hold"] = json!({"m": entry});
            it["registries"][&host] = json!({"insecure_http": true});
        })
        .await;
    ready_on(&stage, "m", 2).await;
    let received = stage.sum("darter_registry_received_bytes_total").await;
    assert!(received < length(&expected) * 105 / 100, "{received}");

    registry.is_down.store(true, Ordering::Relaxed);
    stage.restart(2, &[], label).await;
    ready_on(&stage, "m", 3).await;
    for at in 0..3 {
        assert!(read(&folder(&stage, at, "m")) == expected, "{at}");
        assert!(stored(&stage, at) < length(&expected) + MIB / 2, "{at}");
    }

    registry.is_down.store(false, Ordering::Relaxed);
    let (is_done, said) = get(
        &stage,
        &source,
        &["--exclude", "onnx/", "--exclude", "* out"],
    )
    .await;
    assert!(is_done, "{said}");
    assert!(read(&login(&stage, "output")) == expected);
}

#[tokio::test(start_paused = true)]
async fn an_archive_that_is_no_safe_folder_gives_none() {
    let (mut stage, _) = start(1).await;
    let registry = Registry::start(&stage).await;
    let host = registry.server.address.to_string();
    let files = Files::from([("taken".to_owned(), b"a".to_vec())]);
    for (kind, path, message) in [
        (tar::EntryType::Regular, "../outside", "a path with `..`"),
        (tar::EntryType::Symlink, "link", "a link or a device"),
        (tar::EntryType::Regular, "taken", "conflicts with another"),
    ] {
        let source = registry.push("v1", &files, &tar(kind, [(path, &b""[..])]));
        let entry = json!({"source": source, "login_file": login(&stage, "login")});
        stage
            .restart_all(|it| {
                it["hold"] = json!({"m": entry});
                it["registries"][&host] = json!({"insecure_http": true});
            })
            .await;
        says(&stage, "m", message).await;
        assert!(!folder(&stage, 0, "m").exists());

        let (is_done, said) = get(&stage, &source, &[]).await;
        assert!(!is_done && said.contains(message), "{said}");
        assert!(paths(&login(&stage, "output")).is_empty());
    }
}
