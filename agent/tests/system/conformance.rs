//! Runs the conformance suite directly and through agents, and expects the same verdict for every
//! case.
//!
//! These tests use an in-memory registry. The lab case `conformance` uses Debian's docker-registry.

use std::net::SocketAddr;
use std::sync::Arc;

use chaos_conformance::{
    CaseOutcome, CaseVerdict, ContentOrigin, RegistryTarget, differences, run,
};
use darter_demo::authority::CertificateAuthority;
use darter_demo::image::DemoImage;
use darter_demo::registry::{DemoRegistry, RegistryOptions};
use darter_testing::{FakeRegistry, RegistryBug, ScriptedServer};
use http::Uri;
use serde_json::{Value, json};
use tokio_rustls::TlsAcceptor;

use crate::stage::{KIB, Stage, StagePlan, written_at_once};
use crate::unruly::checked;

fn url(scheme: &str, address: SocketAddr) -> Uri {
    format!("{scheme}://{address}").parse().unwrap()
}

async fn verdicts(target: &RegistryTarget, seed: &str, repository: &str) -> Vec<CaseVerdict> {
    let subject = ContentOrigin::Pushed {
        seed: seed.to_owned(),
        repository: repository.to_owned(),
    };
    run(target, &subject).await.unwrap()
}

/// Starts an HTTP and an HTTPS registry with shared content at the stage's address.
async fn registries(stage: &Stage) -> (ScriptedServer, ScriptedServer) {
    let store = Arc::new(FakeRegistry::default());
    let plain = Arc::clone(&store);
    let secure = store;
    let host = stage.subnet.registry_ip().to_string();
    let tls = TlsAcceptor::from(stage.authority.server_config(&host).unwrap());
    let secure = ScriptedServer::start_at(&format!("{host}:0"), Some(tls), move |seen| {
        secure.answer(seen)
    })
    .await;
    (stage.origin(move |seen| plain.answer(seen)).await, secure)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_matches_the_registry_in_each_case() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![64 * KIB],
        overrides: written_at_once(),
        ..StagePlan::default()
    })
    .await;
    let (plain, secure) = registries(&stage).await;
    let main = stage.registry.address().to_string();
    let introduce = |config: &mut Value| {
        config["registries"][plain.address.to_string()] = json!({"insecure_http": true});
        config["registries"][secure.address.to_string()] = config["registries"][&main].clone();
        config["hijack"]["hosts"] = json!([secure.address.to_string()]);
        config["registry_mirror"] = json!({"remote": format!("https://{}", secure.address)});
    };
    stage.restart_all(introduce).await;

    let trusts_registry = stage.authority.client_config().unwrap();
    let proxy = |at: usize| Some(url("http", stage.agent(at).addresses().proxy));
    let direct = RegistryTarget::direct(url("https", secure.address), Arc::clone(&trusts_registry));
    let own = verdicts(&direct, "00000000", "a/0").await;
    assert!(
        own.iter()
            .all(|verdict| verdict.outcome == CaseOutcome::Conforms),
        "{own:#?}"
    );

    let by_url = RegistryTarget {
        proxy: proxy(0),
        ..RegistryTarget::direct(url("http", plain.address), Arc::clone(&trusts_registry))
    };
    let hijacked = RegistryTarget {
        proxy: proxy(1),
        tls: stage.agent(1).client_tls_config(),
        ..direct.clone()
    };
    let mirror = RegistryTarget::direct(
        url("http", stage.agent(0).addresses().proxy),
        Arc::clone(&trusts_registry),
    );
    let by_namespace = RegistryTarget {
        namespace: Some(secure.address.to_string()),
        ..mirror.clone()
    };
    // The last two push blobs that the agents have already cached to another repository.
    for (way, target, seed, repository) in [
        ("absolute form", &by_url, "00000001", "a/1"),
        ("CONNECT", &hijacked, "00000002", "a/2"),
        ("mirror", &mirror, "00000003", "a/3"),
        ("mirror with a namespace", &by_namespace, "00000004", "a/4"),
        ("CONNECT, warm", &hijacked, "00000001", "a/5"),
        ("mirror, warm", &mirror, "00000002", "a/6"),
    ] {
        let before = stage.sum("darter_client_sent_bytes_total").await;
        let mut differences = differences(&own, &verdicts(target, seed, repository).await);
        // For multiple ranges this registry returns the whole blob and the agent returns the parts.
        // Both conform.
        differences.retain(|difference| !difference.contains("range-several"));
        assert!(
            differences.is_empty(),
            "{way}:\n{}\n{}",
            differences.join("\n"),
            stage.logs()
        );
        let after = stage.sum("darter_client_sent_bytes_total").await;
        assert!(
            after > before + (1 << 20),
            "{way}: blobs bypassed the swarm"
        );
    }
    for agent in stage.agents() {
        crate::wait::until("something is kept", async || {
            checked(&agent.cache_dir().join("blobs")) > 0
        })
        .await;
    }
}

/// The read-only mode is for third-party registries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_existing_image_is_only_read() {
    let image = DemoImage::new("some/app", "latest", &[100, 600 * KIB], 1);
    let registry = DemoRegistry::start(std::slice::from_ref(&image), RegistryOptions::default())
        .await
        .unwrap();
    let authority = CertificateAuthority::new("nobody", &["localhost"]).unwrap();
    let target = RegistryTarget::direct(
        url("http", registry.address()),
        authority.client_config().unwrap(),
    );
    let there = ContentOrigin::There("some/app".to_owned(), "latest".to_owned());
    let verdicts = run(&target, &there).await.unwrap();
    let outcomes = verdicts
        .iter()
        .filter(|verdict| matches!(verdict.outcome, CaseOutcome::Violates(_)));
    assert_eq!(outcomes.count(), 0, "{verdicts:#?}");
    assert!(
        verdicts
            .iter()
            .any(|verdict| verdict.case == "blob" && verdict.outcome == CaseOutcome::Conforms)
    );
    let mut asked = verdicts
        .iter()
        .flat_map(|verdict| &verdict.answers)
        .map(|answer| &answer.asked);
    assert!(asked.all(|asked| asked.starts_with("GET ") || asked.starts_with("HEAD ")));
}

/// Checks the suite itself, which is useless if it passes everything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registry_violations_are_detected() {
    let authority = CertificateAuthority::new("nobody", &["localhost"]).unwrap();
    for (bug, cases) in [
        (RegistryBug::None, &[][..]),
        (
            RegistryBug::Range,
            &[
                "range-first-bytes",
                "range-middle",
                "range-open-end",
                "range-suffix",
                "range-past-the-end",
            ],
        ),
        (RegistryBug::Order, &["blob-chunk-out-of-order"]),
        (
            RegistryBug::ErrorFormat,
            &[
                "manifest-unknown",
                "blob-unknown",
                "digest-malformed",
                "tags-of-nothing",
                "no-manifest",
            ],
        ),
        (
            RegistryBug::Deletion,
            &["delete-tag", "delete-manifest", "delete-blob"],
        ),
    ] {
        let store = FakeRegistry::new(bug);
        let registry = ScriptedServer::start(move |seen| store.answer(seen)).await;
        let target = RegistryTarget::direct(
            url("http", registry.address),
            authority.client_config().unwrap(),
        );
        let verdicts = verdicts(&target, "00000000", "a/0").await;
        let wrong = |verdict: &&CaseVerdict| matches!(verdict.outcome, CaseOutcome::Violates(_));
        let found: Vec<_> = verdicts
            .iter()
            .filter(wrong)
            .map(|verdict| verdict.case.as_str())
            .collect();
        assert!(
            cases.iter().all(|case| found.contains(case)),
            "{bug:?}: {found:?}"
        );
        assert!(bug != RegistryBug::None || found.is_empty(), "{found:?}");
        // The comparison of two runs detects the fault as well.
        let sound = FakeRegistry::default();
        let sound = ScriptedServer::start(move |seen| sound.answer(seen)).await;
        let sound = RegistryTarget::direct(
            url("http", sound.address),
            authority.client_config().unwrap(),
        );
        let own = self::verdicts(&sound, "00000001", "a/1").await;
        assert_eq!(
            differences(&own, &verdicts).is_empty(),
            bug == RegistryBug::None,
            "{bug:?}"
        );
    }
}
