//! The node's certificate, by which a runtime recognises the agent.

use darter_proxy::NodeCertificate;

use super::*;

const KEY: &str = "/cache/listener.pem";
const COPY: &str = "/etc/containerd/certs.d/registry.example.org/darter-agent.pem";

fn node() -> NodeFixture {
    let node = NodeFixture::new();
    node.write("/config.yaml", &format!("{CONFIG}cache: {{dir: /cache}}"));
    node.write("/cache/epoch", "");
    node
}

/// Returns what a runtime must trust to accept the agent.
fn agents_certificate(node: &NodeFixture) -> String {
    tls::pem(NodeCertificate::parse(node.read(KEY)).unwrap().der())
}

#[tokio::test]
async fn each_runtime_trusts_the_agents_certificate_even_after_the_cache_is_lost() {
    let node = node();
    let crio_copy = "/etc/containers/certs.d/127.0.0.1:65001/darter.crt";
    for runtime in [RuntimeKind::Containerd, RuntimeKind::Crio] {
        configure(&node.args(runtime)).await.unwrap();
    }
    let certificate = agents_certificate(&node);
    assert_eq!(node.read(COPY), certificate);
    assert_eq!(node.read(crio_copy), certificate);
    for key in [KEY, "/listener.pem"] {
        assert_eq!(node.root.mode(Path::new(key)), Some(0o600));
    }
    fs::remove_file(node.root.rooted_path(Path::new(KEY))).unwrap();
    configure(&node.args(RuntimeKind::Containerd))
        .await
        .unwrap();
    assert_eq!(agents_certificate(&node), certificate);
}

#[tokio::test]
async fn a_new_address_gets_a_new_certificate() {
    let node = node();
    let args = node.args(RuntimeKind::Containerd);
    configure(&args).await.unwrap();
    let listen = "\nproxy: {listen: '127.0.0.2:65001'}";
    node.write("/config.yaml", &(node.read("/config.yaml") + listen));
    let undo = NodeConfigureArgs {
        undo: true,
        ..args.clone()
    };
    configure(&undo).await.unwrap();
    configure(&args).await.unwrap();
    let certificate = NodeCertificate::parse(node.read(KEY)).unwrap();
    assert!(certificate.names([127, 0, 0, 2].into()));
    assert_eq!(node.read(COPY), agents_certificate(&node));
}

#[test]
fn a_plain_entry_keeps_its_settings_and_gets_tls() {
    let node = node();
    let entry = "[host.'http://127.0.0.1:65001']\ndial_timeout = '1s'\nskip_verify = true\n\
        override_path = true\n";
    node.write(HOSTS, &format!("# ours\n{entry}"));
    node.run(RuntimeKind::Containerd, CONFIG, &[]).unwrap();
    let text = node.read(HOSTS);
    let expected =
        format!("# ours\n[host.\"{AGENT}\"]\ndial_timeout = '1s'\nca = \"{COPY_FILE}\"\n");
    assert!(text.starts_with(&expected), "{text}");
    assert!(!text.contains("http://"), "{text}");
}

#[tokio::test]
async fn an_undo_leaves_a_certificate_that_containerd_still_needs() {
    let node = node();
    configure(&node.args(RuntimeKind::Containerd))
        .await
        .unwrap();
    node.write(HOSTS, &(node.read(HOSTS) + "# edited\n"));
    assert_refused(
        record::undo_unedited(&node.root, RuntimeKind::Containerd, &[]),
        "changed since",
    );
    assert_eq!(node.read(COPY), agents_certificate(&node));

    // k3s goes on using the files that it has generated.
    let k3s = self::node();
    k3s.write("/etc/rancher/k3s/k3s.yaml", "");
    configure(&k3s.args(RuntimeKind::Containerd)).await.unwrap();
    k3s.undo(RuntimeKind::Containerd).unwrap();
    let copy = k3s.read("/etc/rancher/k3s/darter-agent.pem");
    assert_eq!(copy, agents_certificate(&k3s));
}
