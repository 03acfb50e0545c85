//! A Wikimedia node after `darter config import`: the Dragonfly v1 file selects the swarm's
//! traffic.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use bytes::Bytes;
use darter_demo::authority::CertificateAuthority;
use darter_demo::image::DemoImage;
use darter_demo::registry::DemoRegistry;
use http::{Method, StatusCode};
use rcgen::{CertificateParams, KeyPair};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::http2::Http2Client;
use crate::input::write;
use crate::stage::{MIB, Stage, StagePlan, metric, program};
use crate::wire;

/// Sends a GET as docker does on such a node: TLS to the proxy, CONNECT, TLS to the registry.
async fn get(
    stage: &Stage,
    at: usize,
    tls: &Arc<ClientConfig>,
    registry: &DemoRegistry,
    path: &str,
) -> (StatusCode, Bytes) {
    let proxy = stage.agent(at).addresses().proxy;
    let to = registry.address();
    let tls = TlsConnector::from(tls.clone());
    let stream = TcpStream::connect(proxy).await.unwrap();
    let mut stream = tls
        .connect(ServerName::IpAddress(proxy.ip().into()), stream)
        .await
        .unwrap();
    assert_eq!(
        stream.get_ref().1.alpn_protocol(),
        Some(&b"http/1.1"[..]),
        "Go sends CONNECT as HTTP/1.1"
    );
    assert_eq!(
        wire::ask_tunnel(&mut stream, &to.to_string()).await,
        StatusCode::OK
    );
    let stream = tls
        .connect(ServerName::IpAddress(to.ip().into()), stream)
        .await
        .unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let client = Http2Client::over(stream, to).await;
    let (head, bytes) = client.whole(client.request(&Method::GET, path)).await;
    (head.status, bytes)
}

/// The supernodes in the file no longer exist.
#[tokio::test(start_paused = true)]
async fn two_images_go_through_the_swarm_and_nothing_else_does() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let host = stage.subnet.registry_ip().to_string();
    let authority = CertificateAuthority::new("wikimedia", &[&host]).unwrap();
    let names = [
        "wikimedia/mediawiki",
        "restricted/mediawiki-multiversion",
        "wikimedia/mediawiki-services-parsoid",
        "python3",
    ];
    let images: Vec<_> = names
        .iter()
        .zip(20..)
        .map(|(name, seed)| DemoImage::new(name, "1", &[MIB + seed], seed))
        .collect();
    let registry = stage
        .site(&images, Some(authority.server_config(&host).unwrap()))
        .await;

    // One certificate for the proxy itself and for the registry's name.
    let folder = stage.cluster.directory().to_owned();
    let proxies = stage
        .agents()
        .iter()
        .map(|agent| agent.addresses().proxy.ip().to_string());
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(proxies.chain([host]).collect::<Vec<_>>())
        .unwrap()
        .self_signed(&key)
        .unwrap();
    let file = |name: &str, text: &str| {
        let path = folder.join(name);
        write(&path, text, 0o600);
        path.display().to_string()
    };
    let cert = file("dfdaemon.crt", &certificate.pem());
    let key = file("dfdaemon.key", &key.serialize_pem());
    let ca = file("wikimedia-ca.crt", authority.certificate_pem());
    let to = registry.address();
    let old = file(
        "dfdaemon.yml",
        &format!(
            r#"registry_mirror:
  remote: "https://{to}"
hostIp: 0.0.0.0
port: 65001
certpem: "{cert}"
keypem: "{key}"
proxies:
  - regx: "wikimedia/mediawiki/blobs/sha256.*"
    use_https: true
  - regx: "restricted/mediawiki-multiversion/blobs/sha256.*"
    use_https: true
hijack_https:
  cert: "{cert}"
  key: "{key}"
  hosts:
    - regx: "{to}"
      certs: ["{ca}"]
dfget_flags: ["--home", "/var/lib/dragonfly-dfdaemon/dfget", "--ip", "0.0.0.0", "--port", "15001"]
ratelimit: 100M
supernodes: ["dragonfly1001.eqiad.wmnet"]
"#
        ),
    );
    let imported = folder.join("imported.yaml");
    let import = Command::new(program())
        .args(["config", "import", &old, "--output"])
        .arg(&imported)
        .output()
        .unwrap();
    assert!(
        import.status.success(),
        "{}",
        String::from_utf8_lossy(&import.stderr)
    );
    let imported: Value = serde_saphyr::from_str(&fs::read_to_string(imported).unwrap()).unwrap();
    let take_over = |config: &mut Value| {
        for section in ["rules", "hijack", "registries", "registry_mirror"] {
            assert!(!imported[section].is_null(), "{imported}");
            config[section] = imported[section].clone();
        }
        // Keep the test's own ports and addresses.
        config["proxy"]["tls"] = imported["proxy"]["tls"].clone();
        assert_eq!(config["proxy"]["tls"], json!({"cert": cert, "key": key}));
    };
    stage.restart_all(take_over).await;

    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let mut tls = tls.with_root_certificates(roots).with_no_client_auth();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let tls = Arc::new(tls);
    for (image, through_swarm) in images.iter().zip([true, true, false, false]) {
        let layer = &image.layers()[0];
        for at in 0..2 {
            let before = metric(stage.agent(at), "darter_client_sent_bytes_total").await;
            let repository = image.repository();
            let digest = layer.digest();
            let manifest = get(
                &stage,
                at,
                &tls,
                &registry,
                &format!("/v2/{repository}/manifests/1"),
            )
            .await;
            assert!(manifest.0 == StatusCode::OK && manifest.1 == image.manifest());
            let blob = get(
                &stage,
                at,
                &tls,
                &registry,
                &format!("/v2/{repository}/blobs/{digest}"),
            )
            .await;
            assert!(
                blob.0 == StatusCode::OK && blob.1 == layer.read(0..layer.length()),
                "{repository}"
            );
            let sent = metric(stage.agent(at), "darter_client_sent_bytes_total").await - before;
            assert_eq!(
                sent,
                if through_swarm { layer.length() } else { 0 },
                "{repository}"
            );
        }
        let sent = registry.stats().blobs[&layer.digest()].body_bytes;
        assert_eq!(
            sent,
            layer.length() * if through_swarm { 1 } else { 2 },
            "{}",
            image.repository()
        );
    }
}
