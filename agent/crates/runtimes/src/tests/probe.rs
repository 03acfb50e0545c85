//! The probe's requests and its handling of the responses.

use darter_proxy::NodeCertificate;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// Simulates a ready agent whose upstreams are a registry and a file server. It presents the
/// certificate beside the configuration of `node`, or else one of its own.
async fn agent(node: &NodeFixture) -> (SocketAddr, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let file = node.folder.path().join("listener.pem");
    let task = tokio::spawn(async move {
        loop {
            let stream = listener.accept().await.unwrap().0;
            let saved = fs::read_to_string(&file).ok();
            let certificate = saved.and_then(NodeCertificate::parse);
            let certificate = certificate.unwrap_or(NodeCertificate::generate(&[]).unwrap());
            let Some(stream) = certificate.accept(stream).await else {
                continue;
            };
            let mut client = BufReader::new(stream);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n")
                && client.read_line(&mut head).await.is_ok_and(|n| n > 0)
            {}
            let found = !head.contains("ns=files.example") && !head.contains("/manifests/gone");
            let status = if found { "200 OK" } else { "404 Not Found" };
            let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
            // The check of the certificate sends no request.
            let _ = client.write_all(answer.as_bytes()).await;
        }
    });
    (address, AbortOnDropHandle::new(task))
}

#[tokio::test]
async fn web_servers_with_files_are_left_out() {
    let stage = NodeFixture::new();
    let (proxy, _first) = agent(&stage).await;
    let (admin, _second) = agent(&stage).await;
    let config = |registries: &str| {
        let listen = format!("proxy: {{listen: '{proxy}'}}\nadmin: {{listen: '{admin}'}}\n");
        stage.write(
            "/config.yaml",
            &format!("{listen}registries: {{{registries}}}\n"),
        );
    };
    let args = NodeConfigureArgs {
        force: false,
        ..stage.args(RuntimeKind::Containerd)
    };
    config("files.example: {}");
    assert_refused(
        configure(&args).await,
        "left out: files.example answers /v2/ with 404 Not Found",
    );
    config("files.example: {}, registry.example.org: {}");
    configure(&args).await.unwrap();
    assert!(stage.read(HOSTS).contains(&proxy.to_string()));
    assert!(
        !stage
            .root
            .rooted_path(Path::new("/etc/containerd/certs.d/files.example"))
            .exists()
    );
    // A host that is named explicitly must be a registry.
    let named = NodeConfigureArgs {
        registries: hosts(&["files.example"]),
        ..args.clone()
    };
    assert_refused(
        configure(&named).await,
        "files.example: /v2/ returned 404 Not Found",
    );
    // The image is probed even if there is nothing to write.
    let probe = |image: &str| NodeConfigureArgs {
        probe: Some(image.to_owned()),
        ..args.clone()
    };
    configure(&probe("registry.example.org/app:1"))
        .await
        .unwrap();
    assert_refused(
        configure(&probe("registry.example.org/app:gone")).await,
        "the manifest request returned 404",
    );
}

#[tokio::test]
async fn a_failing_registry_keeps_no_ca_from_a_runtime_that_already_uses_the_agent() {
    let node = NodeFixture::new();
    let (proxy, _first) = agent(&node).await;
    let (admin, _second) = agent(&node).await;
    let listen = format!("proxy: {{listen: '{proxy}'}}\nadmin: {{listen: '{admin}'}}\n");
    node.write("/config.yaml", &listen);
    let forced = NodeConfigureArgs {
        registries: hosts(&["a.example", "files.example"]),
        ..node.args(RuntimeKind::Containerd)
    };
    let probed = NodeConfigureArgs {
        force: false,
        ..forced.clone()
    };
    let adopted = || {
        let config = Config::load(&forced.config, std::iter::empty()).unwrap();
        config.imported_cas.by_server().len()
    };
    let file = "/etc/containerd/certs.d/a.example/ca.crt";
    let new_ca = || rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    node.write(file, &new_ca());
    assert_refused(configure(&probed).await, "nothing was written");
    assert_eq!(adopted(), 0);

    configure(&forced).await.unwrap();
    let renewed = new_ca();
    node.write(file, &renewed);
    configure(&probed).await.unwrap();
    assert_eq!(adopted(), 1);
    let line = renewed.lines().nth(1).unwrap();
    assert!(node.read("/node-cas.json").contains(line));
}

#[tokio::test]
async fn no_runtime_is_pointed_at_an_agent_without_the_certificate() {
    let [node, other] = [(); 2].map(|()| NodeFixture::new());
    let (address, _agent) = agent(&other).await;
    let (admin, _admin) = agent(&other).await;
    let listen = format!("proxy: {{listen: '{address}'}}\nadmin: {{listen: '{admin}'}}\n");
    node.write("/config.yaml", &listen);
    let before = node.everything();
    let args = NodeConfigureArgs {
        force: false,
        ..node.args(RuntimeKind::Containerd)
    };
    assert_refused(configure(&args).await, "does not present");
    assert_eq!(node.everything(), before);
}
