//! The node's client certificate: which clients get its rights, and which servers see it.

use std::sync::Arc;

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply};
use darter_upstream::{ClientCertificate, ConnectionPolicy, UpstreamRequest};
use http::{HeaderMap, Method};
use rustls::server::WebPkiClientVerifier;

use super::support::{
    ProxySetup, RecordingRegistry, RunningProxy, TestCa, blob_path, hello, request, trusting,
};
use crate::identify::inbound::Inbound;
use crate::settings::EndpointSettings;

const TAGS: &str = "/v2/app/tags/list";

/// Starts a server that requires a client certificate, and a proxy with one for its first name.
async fn start() -> (ScriptedServer, RunningProxy) {
    let ca = TestCa::new();
    let own = ca.certificate(&["registry.example", "other.example"]);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let roots = Arc::new(trusting(&[&ca.pair.chain[0]]));
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients.build().unwrap())
        .with_single_cert(own.chain, own.key)
        .unwrap();
    let answer = |seen: &SeenRequest| match seen.path.strip_prefix("/to/") {
        Some(host) => {
            let url = format!("https://{host}/");
            ScriptedReply::Say(reply(307, &[("location", &url)], b""))
        }
        None => hello(seen),
    };
    let server = ScriptedServer::start_at("127.0.0.1:0", Some(Arc::new(tls).into()), answer).await;
    let mut setup = ProxySetup::of(&RecordingRegistry::start(None, hello).await);
    let hosts = [
        "registry.example:443",
        "registry.example:5000",
        "other.example:443",
    ];
    setup.hosts = hosts.map(|it| (it.to_owned(), server.address)).into();
    setup.settings.mirror.remote = Some("https://registry.example".into());
    let hub = EndpointSettings {
        url: "https://registry.example".parse().unwrap(),
        is_url_configured: true,
    };
    setup.settings.endpoints = vec![(crate::hub::paths::ENDPOINT, hub)];
    let node = ca.certificate(&["node"]);
    let policy = ConnectionPolicy {
        ca_certificates: ca.pair.chain.clone(),
        client_certificate: ClientCertificate::new(&node.chain, &node.key),
        ..ConnectionPolicy::default()
    };
    setup.policies = vec![("registry.example", policy)];
    setup.granted = false;
    setup.reuses_grants = true;
    (server, setup.start().await)
}

fn with_certificate(proxy: &RunningProxy, url: &str) -> UpstreamRequest {
    let mut request = UpstreamRequest::new(url.parse().unwrap(), HeaderMap::new());
    let upstream = &proxy.proxy.pipeline.services().upstream;
    request.auth.certificate =
        upstream.client_certificate_for(&"https://registry.example".parse().unwrap());
    request
}

#[tokio::test]
async fn only_clients_on_the_node_have_the_certificates_rights() {
    let (server, proxy) = start().await;
    let pods = proxy.for_pods().await;
    let client = with_certificate(&proxy, "https://registry.example");
    let marked = client.headers_to_hash_or_seal();
    let (name, value) = marked.iter().next().unwrap();
    let mark = [(name.as_str(), value.to_str().unwrap())];
    proxy.grant_to("https://registry.example:443", "library/busybox", &client);
    for path in [TAGS, &blob_path()] {
        assert_eq!(proxy.get(path, &[]).await.0.status, 200);
        let served = server.seen().len();
        let (gateway, _) = proxy.get(path, &[("via", "1.1 nginx")]).await;
        assert!(gateway.status.is_server_error(), "{path}");
        for headers in [&[][..], &mark] {
            let (head, _) = pods.get(&format!("/hf{path}"), headers).await;
            assert!(!head.status.is_success(), "{path}");
            let (head, _) = request("GET", path, headers).into_parts();
            let remote = proxy
                .proxy
                .pipeline
                .serve(head, None, &Inbound::default(), None)
                .await;
            assert!(remote.status().is_server_error(), "{path}");
        }
        assert_eq!(server.seen().len(), served);
    }
    assert_eq!(proxy.opened(), 1);
    assert!(
        server
            .seen()
            .iter()
            .all(|it| !it.headers.contains_key("darter-client-certificate"))
    );
}

#[tokio::test]
async fn no_other_server_sees_the_certificate() {
    let (_server, proxy) = start().await;
    let upstream = &proxy.proxy.pipeline.services().upstream;
    for (url, is_shown) in [
        ("https://registry.example/to/registry.example", true),
        ("https://registry.example/to/other.example", false),
        ("https://registry.example:5000/", false),
    ] {
        let answer = upstream
            .request_following_redirects(&Method::GET, &with_certificate(&proxy, url), None)
            .await;
        assert_eq!(answer.is_ok(), is_shown, "{url}");
    }
}
