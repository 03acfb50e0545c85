//! Clients see the registry's own responses, however they connect to the agent.

use std::net::SocketAddr;
use std::sync::Arc;

use darter_demo::image::DemoImage;
use darter_demo::registry::DemoRegistry;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::stage::{MIB, Stage, StagePlan, at_rate, log, metric};
use crate::wire::{self, RequestPath};

/// Method, path and headers.
type RequestSpec<'a> = (Method, &'a str, Vec<(&'static str, &'a str)>);

/// Compares statuses, headers and bodies with a cold and a warm cache.
#[tokio::test(start_paused = true)]
async fn responses_match_the_registry() {
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![3 * MIB + 5],
        ..StagePlan::default()
    })
    .await;
    let blob = stage.image.layers()[0].clone();
    let last = blob.length() - 1;
    let end = blob.length();
    let path = stage.blob_path(&blob.digest());
    let manifest = stage.manifest_path();
    let by_digest = format!(
        "/v2/{}/manifests/{}",
        stage.image.repository(),
        stage.image.manifest_digest()
    );
    let unknown = format!(
        "/v2/{}/blobs/sha256:{}",
        stage.image.repository(),
        "0".repeat(64)
    );
    let elsewhere = format!("/v2/else/where/blobs/{}", blob.digest());
    let ranges = [
        "bytes=0-0".to_owned(),
        "bytes=100-199".to_owned(),
        "bytes=262143-262144".to_owned(),
        "bytes=1000000-".to_owned(),
        "bytes=-5".to_owned(),
        format!("bytes={last}-"),
        format!("bytes=0-{last}"),
        format!("bytes=0-{}", end + 1000),
        format!("bytes={end}-"),
        format!("bytes={}-{}", end + 10, end + 20),
    ];
    let mut asked: Vec<RequestSpec<'_>> = vec![
        (Method::HEAD, &path, vec![]),
        (Method::GET, &manifest, vec![]),
        (Method::HEAD, &manifest, vec![]),
        (Method::GET, &by_digest, vec![]),
        (Method::GET, &unknown, vec![]),
        (Method::HEAD, &unknown, vec![]),
        (Method::GET, &elsewhere, vec![]),
        (Method::GET, "/v2/", vec![]),
        (Method::GET, "/v2/demo/app/tags/list", vec![]),
        (Method::POST, "/v2/demo/app/blobs/uploads/", vec![]),
        (Method::DELETE, &manifest, vec![]),
        (Method::GET, "/v2/no/such/manifests/latest", vec![]),
    ];
    asked.extend(
        ranges
            .iter()
            .map(|range| (Method::GET, path.as_str(), vec![("range", range.as_str())])),
    );
    asked.push((Method::GET, &path, vec![]));
    for round in ["cold", "warm"] {
        for (method, path, headers) in &asked {
            let case = format!("{round}: {method} {path} {headers:?}");
            let own = wire::send(&stage.direct(), method.clone(), path, headers).await;
            let agents = wire::send(&stage.through(0), method.clone(), path, headers).await;
            assert_eq!(agents.status, own.status, "{case}");
            // The agent generates its own 416 responses.
            let refused = own.status == StatusCode::RANGE_NOT_SATISFIABLE;
            for (name, value) in own.headers.iter().filter(|(name, _)| *name != "date") {
                let described = [
                    "content-length",
                    "content-type",
                    "docker-distribution-api-version",
                ];
                if refused && described.contains(&name.as_str()) {
                    continue;
                }
                assert_eq!(
                    agents.headers.get(name),
                    Some(value),
                    "{case}: {name} in {:?}",
                    agents.headers
                );
            }
            let own = own.whole().await;
            let agents = agents.whole().await;
            assert!(
                refused || own == agents,
                "{case}: {} bytes instead of {}",
                agents.len(),
                own.len()
            );
        }
    }
    // The requests for the blob's bytes filled the cache, so the second agent needs no registry.
    let before = stage.settled().await.blob_bytes();
    assert!(wire::get(&stage.through(1), &path, &[]).await.whole().await == blob.read(0..end));
    assert_eq!(stage.settled().await.blob_bytes(), before);
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_refused_like_a_registry_would() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let path = stage.blob_path(&stage.image.layers()[0].digest());
    for way in [stage.through(0), stage.way(0, stage.registry.address())] {
        for digest in [
            "sha256:abc",
            "sha256:",
            "nothing",
            &format!("sha256:{}", "Z".repeat(64)),
        ] {
            let refused = wire::get(&way, &format!("/v2/demo/app/blobs/{digest}"), &[]).await;
            assert_eq!(refused.status, StatusCode::BAD_REQUEST, "{digest}");
            let document: serde_json::Value =
                serde_json::from_slice(&refused.whole().await).unwrap();
            assert_eq!(document["errors"][0]["code"], "DIGEST_INVALID", "{digest}");
        }
    }
    // This matches docker-registry. The RFC would return the whole blob.
    for range in ["bytes=5-4", "bytes=x-", "items=0-1"] {
        let refused = wire::get(&stage.through(0), &path, &[("range", range)]).await;
        assert_eq!(refused.status, StatusCode::RANGE_NOT_SATISFIABLE, "{range}");
    }
    let long = "x".repeat(64 << 10);
    let refused = wire::get(&stage.through(0), &path, &[("x-long", &long)]).await;
    assert_eq!(refused.status, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
    assert_eq!(stage.registry.stats().blob_bytes(), 0);
}

/// Starts a second registry that the agents trust but do not hijack. The agents mirror the first.
async fn site(stage: &mut Stage) -> (DemoRegistry, DemoImage) {
    let image = DemoImage::new("other/app", "latest", &[MIB], 99);
    let tls = stage
        .authority
        .server_config(&stage.subnet.registry_ip().to_string())
        .unwrap();
    let site = stage.site(std::slice::from_ref(&image), Some(tls)).await;
    let main = stage.registry.address().to_string();
    let introduce = |config: &mut Value| {
        config["registries"][site.address().to_string()] = config["registries"][&main].clone();
        config["registry_mirror"] = json!({"remote": format!("https://{main}")});
    };
    stage.restart_all(introduce).await;
    (site, image)
}

/// The registry's manual recommends a self-signed CA certificate in the system trust store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_system_trust_store_may_hold_the_registry_certificate() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params =
        rcgen::CertificateParams::new(vec![stage.subnet.registry_ip().to_string()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap();
    let machines = stage.cluster.directory().join("ca-certificates.crt");
    std::fs::write(&machines, certificate.pem()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.into()],
            key.serialize_der().try_into().unwrap(),
        )
        .unwrap();
    let site = stage
        .site(std::slice::from_ref(&stage.image), Some(Arc::new(tls)))
        .await;

    let environment = [("SSL_CERT_FILE", machines.to_str().unwrap())];
    let named = |config: &mut Value| config["registries"][site.address().to_string()] = json!({});
    stage.restart(0, &environment, named).await;
    stage.ready().await;
    let blob = &stage.image.layers()[0];
    let path = format!("{}?ns={}", stage.blob_path(&blob.digest()), site.address());
    let reply = wire::get(&stage.mirror(0), &path, &[]).await;
    assert_eq!(reply.status, StatusCode::OK, "{}", stage.logs());
    assert!(reply.whole().await == blob.read(0..blob.length()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tunnels_are_opaque_unless_hijacked() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let (site, image) = site(&mut stage).await;
    let proxy = stage.agent(0).addresses().proxy;

    let trusts_site = stage.authority.client_config().unwrap();
    let own = wire::get(
        &RequestPath::To(site.address(), Some(trusts_site.clone())),
        "/v2/",
        &[],
    )
    .await;
    let tunnel = RequestPath::Tunnel {
        proxy,
        to: site.address(),
        tls: trusts_site,
    };
    let tunnelled = wire::get(&tunnel, "/v2/", &[]).await;
    assert_eq!(tunnelled.status, StatusCode::OK);
    assert!(
        own.certificate.is_some() && tunnelled.certificate == own.certificate,
        "the site's own certificate"
    );
    let layer = &image.layers()[0];
    let path = format!("/v2/other/app/blobs/{}", layer.digest());
    let passed = metric(stage.agent(0), "darter_passed_bytes_total").await;
    assert!(wire::get(&tunnel, &path, &[]).await.whole().await == layer.read(0..layer.length()));
    crate::wait::until("the tunnel's bytes are counted", async || {
        metric(stage.agent(0), "darter_passed_bytes_total").await >= passed + layer.length()
    })
    .await;
    assert_eq!(
        metric(stage.agent(0), "darter_client_sent_bytes_total").await,
        0,
        "none of it through the swarm"
    );

    let hijacked = wire::get(&stage.through(0), "/v2/", &[]).await;
    let direct = wire::get(&stage.direct(), "/v2/", &[]).await;
    assert_eq!(hijacked.status, StatusCode::OK);
    assert!(
        hijacked.certificate.is_some() && hijacked.certificate != direct.certificate,
        "the agent's certificate"
    );

    // If a client does not trust the agent, the log names the cure.
    let host = stage.registry.address();
    let tls = stage.authority.client_config().unwrap();
    let stranger = darter_tools::client::RegistryClient::direct(host, Some(tls)).with_proxy(proxy);
    assert!(
        stranger
            .request(Method::GET, "/v2/", http::HeaderMap::new())
            .await
            .is_err()
    );
    let line = async || {
        log(stage.agent(0))
            .lines()
            .any(|it| it.contains("does not trust this") && it.contains("node configure"))
    };
    crate::wait::until("it is told whom clients have to trust", line).await;
}

#[tokio::test(start_paused = true)]
async fn a_mirror_serves_the_requested_registry() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![4 * MIB],
        ..StagePlan::default()
    })
    .await;
    let (site, other) = site(&mut stage).await;
    let main = stage.registry.address().to_string();
    let second = site.address().to_string();
    let layer = stage.image.layers()[0].clone();
    let path = stage.blob_path(&layer.digest());
    for at in 0..2 {
        let mirror = stage.mirror(at);
        for ns in [
            String::new(),
            format!("?ns={main}"),
            format!("?ns={}", main.replace(':', "%3A")),
        ] {
            let manifest = wire::get(&mirror, &format!("{}{ns}", stage.manifest_path()), &[]).await;
            assert_eq!(
                manifest.header("docker-content-digest"),
                stage.image.manifest_digest().to_string(),
                "{ns}"
            );
            assert!(manifest.whole().await == stage.image.manifest());
            let blob = wire::get(&mirror, &format!("{path}{ns}"), &[]).await;
            assert_eq!(
                blob.header("docker-content-digest"),
                layer.digest().to_string(),
                "{ns}"
            );
            assert!(blob.whole().await == layer.read(0..layer.length()), "{ns}");
        }
        let theirs = &other.layers()[0];
        let path = format!("/v2/other/app/blobs/{}", theirs.digest());
        let blob = wire::get(&mirror, &format!("{path}?ns={second}"), &[]).await;
        assert!(blob.whole().await == theirs.read(0..theirs.length()));
        assert_eq!(
            wire::get(&mirror, &path, &[]).await.status,
            StatusCode::NOT_FOUND,
            "it is not the mirrored one's"
        );
        let odd = wire::get(&mirror, &format!("{path}?ns=a/b"), &[]).await;
        assert_eq!(odd.status, StatusCode::BAD_REQUEST);
    }
    let sent = &stage.registry.stats().blobs[&layer.digest()];
    assert_eq!(
        sent.body_bytes,
        layer.length(),
        "through the mirror, and once for both agents"
    );
    assert_eq!(
        site.stats().blobs[&other.layers()[0].digest()].body_bytes,
        other.layers()[0].length()
    );
}

/// CRI-O, podman and others do not name the registry, so the port selects it.
#[tokio::test(start_paused = true)]
async fn each_extra_port_mirrors_its_registry() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let other = DemoImage::new("other/app", "latest", &[2 * MIB], 99);
    let site = stage.site(std::slice::from_ref(&other), None).await;
    let remotes = [
        format!("https://{}", stage.registry.address()),
        format!("http://{}", site.address()),
    ];
    let mut ports = Vec::new();
    for at in 0..2 {
        let own = [65002, 65003]
            .map(|port| SocketAddr::new(stage.agent(at).addresses().proxy.ip(), port));
        let listeners =
            [0, 1].map(|mirror| json!({"listen": own[mirror], "remote": remotes[mirror]}));
        stage
            .restart(at, &[], |config| {
                config["registry_mirror"] = json!({"listeners": listeners})
            })
            .await;
        ports.push(own.map(|port| RequestPath::To(port, None)));
    }
    stage.ready().await;
    let layer = stage.image.layers()[0].clone();
    let theirs = other.layers()[0].clone();
    let blob = format!("/v2/other/app/blobs/{}", theirs.digest());
    for [first, second] in &ports {
        assert!(
            wire::get(first, &stage.manifest_path(), &[])
                .await
                .whole()
                .await
                == stage.image.manifest()
        );
        assert!(
            wire::get(second, "/v2/other/app/manifests/latest", &[])
                .await
                .whole()
                .await
                == other.manifest()
        );
        assert_eq!(
            wire::get(first, "/v2/other/app/manifests/latest", &[])
                .await
                .status,
            StatusCode::NOT_FOUND
        );
    }
    assert!(
        wire::get(&ports[0][1], &blob, &[]).await.whole().await == theirs.read(0..theirs.length())
    );
    site.stop().await;
    // A configured registry need not prove that it has the blob, so the other agent serves it. The
    // first port keeps working.
    assert!(
        wire::get(&ports[1][1], &blob, &[]).await.whole().await == theirs.read(0..theirs.length())
    );
    let own = wire::get(&ports[1][0], &stage.blob_path(&layer.digest()), &[]).await;
    assert!(own.whole().await == layer.read(0..layer.length()));
}

#[tokio::test(start_paused = true)]
async fn absolute_form_goes_to_the_swarm() {
    let stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![MIB, 5 * MIB],
        tls: false,
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    stage.sent_once().await;
}

#[tokio::test(start_paused = true)]
async fn a_registry_with_an_unknown_certificate_is_refused() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    stage
        .restart_all(|config| config["registries"] = json!({}))
        .await;
    for path in [
        stage.manifest_path(),
        stage.blob_path(&stage.image.layers()[0].digest()),
    ] {
        let refused = wire::get(&stage.through(0), &path, &[]).await;
        assert!(
            refused.status.is_server_error(),
            "{path}: {}",
            refused.status
        );
    }
    assert_eq!(
        (
            stage.registry.stats().manifest_requests,
            stage.registry.stats().blob_gets()
        ),
        (0, 0)
    );
}

/// v1 stored a whole layer before it sent the first byte.
#[tokio::test(start_paused = true)]
async fn the_first_byte_comes_long_before_the_last() {
    let registry = at_rate(4 * MIB);
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![10 * MIB],
        registry,
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].clone();
    let started = Instant::now();
    let mut reply = wire::get(&stage.through(0), &stage.blob_path(&layer.digest()), &[]).await;
    let first = reply.next().await.unwrap().unwrap();
    let to_first = started.elapsed();
    let sent = stage.sent(&layer).body_bytes;
    let rest = reply.whole().await;
    let to_last = started.elapsed();
    assert!([first, rest].concat() == layer.read(0..layer.length()));
    assert!(
        to_first * 3 < to_last,
        "the first byte after {to_first:?}, the last after {to_last:?}"
    );
    assert!(
        sent < layer.length() / 2,
        "{sent} bytes had left the registry by then"
    );
}

#[tokio::test(start_paused = true)]
async fn ten_clients_share_one_pull() {
    let registry = at_rate(16 * MIB);
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![10 * MIB],
        registry,
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].clone();
    let path = stage.blob_path(&layer.digest());
    let gets =
        (0..10).map(|_| async { wire::get(&stage.through(0), &path, &[]).await.whole().await });
    for bytes in join_all(gets).await {
        assert!(bytes == layer.read(0..layer.length()));
    }
    let sent = stage.settled().await.blobs[&layer.digest()].clone();
    assert_eq!(
        (sent.body_bytes, sent.repeated_bytes()),
        (layer.length(), 0)
    );
    assert_eq!(
        metric(stage.agent(0), "darter_client_sent_bytes_total").await,
        10 * layer.length()
    );
}
