//! Blob responses: status and content, authorization, and swarm failures.

use std::sync::Mutex;

use bytes::Bytes;
use darter_common::hash::sha256;
use darter_exchange::pull::PullError;
use darter_metrics::{FallbackLabel, FallbackReason};
use darter_testing::{ScriptedReply, reply};
use http::StatusCode;
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::support::{
    BLOB, HELLO, ProxySetup, RecordingRegistry, SwarmBehaviour, TIMEOUT, answer, blob_bytes,
    blob_path, hello, mirrored, request,
};

/// Returns the path of the registry's blob.
fn hello_path() -> String {
    format!("/v2/library/busybox/blobs/{}", sha256(HELLO))
}

#[tokio::test]
async fn a_blob_is_answered_as_the_registry_would() {
    let (registry, proxy) = mirrored().await;
    let digest = BLOB.to_string();
    for (range, status, content_range, bytes) in [
        (None, 200, None, 0..1500),
        (
            Some("bytes=500-1499"),
            206,
            Some("bytes 500-1499/1500"),
            500..1500,
        ),
        (
            Some("bytes=500-"),
            206,
            Some("bytes 500-1499/1500"),
            500..1500,
        ),
        (
            Some("bytes=-500"),
            206,
            Some("bytes 1000-1499/1500"),
            1000..1500,
        ),
        (
            Some("bytes=1000-5000"),
            206,
            Some("bytes 1000-1499/1500"),
            1000..1500,
        ),
        (Some("bytes=0-0"), 206, Some("bytes 0-0/1500"), 0..1),
        (Some("bytes=500-0"), 416, None, 0..0),
        (Some("bytes=2000-5000"), 416, Some("bytes */1500"), 0..0),
        (Some("lines=1-2"), 416, None, 0..0),
    ] {
        let headers: Vec<_> = range.iter().map(|range| ("range", *range)).collect();
        let (head, body) = proxy.get(&blob_path(), &headers).await;
        assert_eq!(head.status, status, "{range:?}");
        let text = |name: &str| {
            head.headers
                .get(name)
                .map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(text("content-range").as_deref(), content_range, "{range:?}");
        if head.status.is_success() {
            assert_eq!(&body[..], &blob_bytes()[bytes.clone()], "{range:?}");
            assert_eq!(
                text("content-length"),
                Some(bytes.len().to_string()),
                "{range:?}"
            );
            assert_eq!(text("accept-ranges").as_deref(), Some("bytes"));
            assert_eq!(
                text("docker-content-digest").as_deref(),
                Some(digest.as_str())
            );
            assert_eq!(text("etag"), Some(format!("\"{digest}\"")));
        }
    }
    assert!(
        registry.take().is_empty(),
        "nothing of this needs the registry"
    );
    assert_eq!(
        proxy.metrics.client_bytes.get(),
        1500 + 1000 + 1000 + 500 + 500 + 1
    );
}

#[tokio::test]
async fn conditional_and_unusual_requests_pass_through() {
    let (registry, proxy) = mirrored().await;
    for headers in [
        [("range", "bytes=-0"), ("x-a", "b")],
        [("range", "bytes=0-1"), ("if-range", "\"x\"")],
        [("if-none-match", "\"sha256:abc\""), ("x-a", "b")],
        [("if-match", "*"), ("x-a", "b")],
    ] {
        let (head, body) = proxy.get(&hello_path(), &headers).await;
        assert_eq!((head.status, &body[..]), (StatusCode::OK, HELLO));
        let seen = registry.one();
        for (name, value) in headers {
            assert_eq!(seen.headers[name], value);
        }
    }
    assert_eq!(proxy.opened(), 0);
    assert_eq!(proxy.metrics.forwarded_bytes.get(), 4 * 17);
}

#[tokio::test]
async fn multiple_ranges_are_served_together_or_forwarded() {
    let (registry, proxy) = mirrored().await;
    let (head, body) = proxy
        .get(&blob_path(), &[("range", "bytes=0-1,500-1099,-3")])
        .await;
    let text = |name: &str| head.headers[name].to_str().unwrap().to_owned();
    assert_eq!(
        (head.status, text("content-length")),
        (StatusCode::PARTIAL_CONTENT, body.len().to_string())
    );
    let content_type = text("content-type");
    let boundary = content_type
        .strip_prefix("multipart/byteranges; boundary=")
        .unwrap();
    let mut expected = Vec::new();
    for (part, range) in [0..2, 500..1100, 1497..1500].into_iter().enumerate() {
        let line = if part == 0 { "" } else { "\r\n" };
        let content_range = format!("bytes {}-{}/1500", range.start, range.end - 1);
        let kind = "application/octet-stream";
        expected.extend(
            format!(
                "{line}--{boundary}\r\nContent-Type: {kind}\r\n\
                 Content-Range: {content_range}\r\n\r\n"
            )
            .bytes(),
        );
        expected.extend_from_slice(&blob_bytes()[range]);
    }
    expected.extend(format!("\r\n--{boundary}--\r\n").bytes());
    assert!(body[..] == expected, "{}", String::from_utf8_lossy(&body));
    assert_eq!(
        (proxy.opened(), proxy.metrics.client_bytes.get()),
        (1, 2 + 600 + 3)
    );

    // Only the registry can answer a condition.
    registry.take();
    let conditional = [("range", "bytes=0-1,5-6"), ("if-range", "\"a\"")];
    proxy.get(&blob_path(), &conditional).await;
    assert_eq!(registry.one().header("range"), Some(conditional[0].1));

    // A single remaining range gets an ordinary partial response.
    let (head, body) = proxy
        .get(&blob_path(), &[("range", "bytes=0-1,1500-")])
        .await;
    assert_eq!(
        (head.status, &body[..]),
        (StatusCode::PARTIAL_CONTENT, &blob_bytes()[..2])
    );
    assert_eq!(head.headers["content-range"], "bytes 0-1/1500");
    assert_eq!(
        proxy
            .get(&blob_path(), &[("range", "bytes=1500-,1600-")])
            .await
            .0
            .status,
        416
    );

    // After this status, a snapshotter requests one range at a time.
    let many = format!("bytes={}", vec!["0-0"; 1025].join(","));
    assert_eq!(
        proxy.get(&blob_path(), &[("range", &many)]).await.0.status,
        StatusCode::BAD_REQUEST
    );
    for (granted, swarm) in [
        (false, SwarmBehaviour::Gives),
        (true, SwarmBehaviour::FailsToOpen),
    ] {
        let encoded = |seen: &_| {
            ScriptedReply::Say(answer(seen, 200, &[("content-encoding", "gzip")], HELLO))
        };
        let registry = RecordingRegistry::start(None, encoded).await;
        let proxy = ProxySetup {
            granted,
            swarm,
            ..ProxySetup::of(&registry)
        }
        .start()
        .await;
        assert_eq!(
            proxy
                .get(&blob_path(), &[("range", "bytes=0-1,4-5")])
                .await
                .0
                .status,
            StatusCode::OK
        );
        let forwarded = registry.take().pop().unwrap();
        assert_eq!(forwarded.header("range"), Some("bytes=0-1,4-5"));
    }
    assert!(registry.take().is_empty());
}

// S20: the swarm is not queried if the registry refuses the client.
#[tokio::test]
async fn a_refused_client_gets_the_registry_response() {
    const BEARER: &str = "Bearer realm=\"https://auth.example/token\"";
    let registry = RecordingRegistry::start(None, |seen| {
        let headers = [
            ("www-authenticate", BEARER),
            ("content-type", "application/json"),
        ];
        ScriptedReply::Say(answer(seen, 401, &headers, b"{\"errors\":[]}"))
    })
    .await;
    let proxy = ProxySetup {
        granted: false,
        ..ProxySetup::of(&registry)
    }
    .start()
    .await;
    for headers in [
        &[][..],
        &[("range", "bytes=9999-")],
        &[("range", "nonsense")],
    ] {
        let (head, body) = proxy.get(&blob_path(), headers).await;
        assert_eq!(head.status, 401);
        assert_eq!(head.headers["www-authenticate"], BEARER);
        assert_eq!(&body[..], b"{\"errors\":[]}");
    }
    assert_eq!((proxy.opened(), proxy.metrics.client_bytes.get()), (0, 0));

    let registry =
        RecordingRegistry::start(None, |_| ScriptedReply::Say(reply(500, &[], b""))).await;
    let proxy = ProxySetup {
        granted: false,
        ..ProxySetup::of(&registry)
    }
    .start()
    .await;
    assert_eq!(proxy.get(&blob_path(), &[]).await.0.status, 500);
    assert_eq!((proxy.opened(), registry.one().is_check()), (0, true));
}

#[tokio::test]
async fn blobs_without_length_or_bytes_pass_through() {
    for head_headers in [
        &[("content-length", "0")][..],
        &[("content-length", "17"), ("content-encoding", "gzip")],
    ] {
        let registry = RecordingRegistry::start(None, move |seen| {
            if seen.is_check() {
                ScriptedReply::Close(reply(200, head_headers, b""))
            } else {
                hello(seen)
            }
        })
        .await;
        let proxy = ProxySetup {
            granted: false,
            ..ProxySetup::of(&registry)
        }
        .start()
        .await;
        assert_eq!(&proxy.get(&hello_path(), &[]).await.1[..], HELLO);
        let seen = registry.take();
        assert!(seen.iter().map(|seen| seen.is_check()).eq([true, false]));
        assert!(seen.iter().all(|seen| {
            seen.path == hello_path() && seen.headers["host"] == "registry.example"
        }));
        // Content with the wrong digest never succeeds.
        assert_eq!(proxy.get(&blob_path(), &[]).await.0.status, 502);
        assert_eq!((proxy.opened(), registry.take().len()), (0, 2));
    }
}

#[tokio::test]
async fn an_early_swarm_failure_falls_back_to_the_registry() {
    let part = |_: &_| ScriptedReply::Say(reply(206, &[], HELLO));
    let registry = RecordingRegistry::start(None, part).await;
    for swarm in [
        SwarmBehaviour::FailsToOpen,
        SwarmBehaviour::FailsAtFirst,
        SwarmBehaviour::EndsAtFirst,
    ] {
        let proxy = ProxySetup {
            swarm,
            ..ProxySetup::of(&registry)
        }
        .start()
        .await;
        let headers = [("range", "bytes=0-99"), ("authorization", "Bearer t")];
        proxy.grant("http://registry.example:80", "library/busybox", &headers);
        let (head, body) = proxy.get(&blob_path(), &headers).await;
        assert_eq!((head.status.as_u16(), &body[..]), (206, HELLO));
        let seen = registry.one();
        assert_eq!(
            (&seen.headers["range"], &seen.headers["authorization"]),
            (&"bytes=0-99".parse().unwrap(), &"Bearer t".parse().unwrap())
        );
        let label = FallbackLabel {
            reason: FallbackReason::NoCache,
        };
        assert_eq!(proxy.metrics.fallbacks.get_or_create(&label).get(), 1);
    }
}

/// stargz takes a 206 to mean that this URL has the blob, and fails on a later redirect.
#[tokio::test]
async fn a_range_fallback_follows_redirects() {
    let storage = RecordingRegistry::start(None, |seen| {
        assert!(seen.header("range").is_some());
        ScriptedReply::Say(reply(206, &[], b"ab"))
    })
    .await;
    let moved =
        |_: &_| ScriptedReply::Say(reply(307, &[("location", "http://storage.example/x")], b""));
    let registry = RecordingRegistry::start(None, moved).await;
    let mut setup = ProxySetup {
        swarm: SwarmBehaviour::FailsToOpen,
        ..ProxySetup::of(&registry)
    };
    setup
        .hosts
        .insert("storage.example:80".into(), storage.server.address);
    let proxy = setup.start().await;
    for (range, status) in [
        (Some("bytes=0-1"), 206),
        (Some("bytes=-2"), 206),
        (None, 307),
    ] {
        let headers: Vec<_> = range.iter().map(|range| ("range", *range)).collect();
        let (head, body) = proxy.get(&blob_path(), &headers).await;
        assert_eq!(
            (head.status.as_u16(), body.len()),
            (status, if status == 206 { 2 } else { 0 }),
            "{range:?}"
        );
    }
    let ranges: Vec<_> = storage
        .take()
        .iter()
        .map(|seen| seen.headers["range"].clone())
        .collect();
    assert_eq!(ranges, ["bytes=0-1", "bytes=-2"]);
}

// A fallback to the registry would send the wrong bytes unchecked.
#[tokio::test]
async fn a_poisoned_blob_does_not_fall_back() {
    let registry = RecordingRegistry::start(None, hello).await;
    let proxy = ProxySetup {
        swarm: SwarmBehaviour::IsWrong,
        ..ProxySetup::of(&registry)
    }
    .start()
    .await;
    assert_eq!(
        proxy.get(&blob_path(), &[]).await.0.status,
        StatusCode::BAD_GATEWAY
    );
    assert_eq!((proxy.opened(), registry.take().len()), (1, 0));
}

#[tokio::test]
async fn a_failure_midway_cuts_the_connection() {
    let registry = RecordingRegistry::start(None, hello).await;
    for failure in [
        Some(Err(PullError::Stopping)),
        None,
        Some(Ok(Bytes::from(vec![2; 1001]))),
    ] {
        let (proxy, sender) = ProxySetup::of(&registry).start_slow().await;
        let answer = proxy.send(request("GET", &blob_path(), &[])).await;
        assert_eq!(
            (
                answer.status(),
                answer.headers()["content-length"].to_str().unwrap()
            ),
            (StatusCode::OK, "1500")
        );
        let mut body = answer.into_body();
        timeout(TIMEOUT, body.frame())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        if let Some(failure) = failure {
            sender.send(failure).await.unwrap();
        }
        drop(sender);
        let rest = timeout(TIMEOUT, body.collect()).await.unwrap();
        assert!(rest.is_err(), "a short body must not look whole");
    }
    assert!(registry.take().is_empty());
}

#[tokio::test]
async fn bytes_reach_the_client_while_others_are_awaited() {
    let registry = RecordingRegistry::start(None, hello).await;
    let (proxy, chunk_tx) = ProxySetup::of(&registry).start_slow().await;
    let mut body = proxy
        .send(request("GET", &blob_path(), &[]))
        .await
        .into_body();
    let first = timeout(TIMEOUT, body.frame())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(first.into_data().unwrap().len(), 500);
    chunk_tx.send(Ok(Bytes::from(vec![2; 1000]))).await.unwrap();
    assert_eq!(
        timeout(TIMEOUT, body.collect())
            .await
            .unwrap()
            .unwrap()
            .to_bytes()
            .len(),
        1000
    );
}

#[tokio::test(start_paused = true)]
async fn headers_do_not_wait_for_bytes_for_ever() {
    let registry = RecordingRegistry::start(None, hello).await;
    let (chunk_tx, chunk_rx) = mpsc::channel(2);
    let proxy = ProxySetup {
        swarm: SwarmBehaviour::Waits(Mutex::new(Some(chunk_rx))),
        ..ProxySetup::of(&registry)
    }
    .start()
    .await;
    let answer = proxy.send(request("GET", &blob_path(), &[])).await;
    assert_eq!(answer.status(), 200);
    chunk_tx.send(Ok(Bytes::from(blob_bytes()))).await.unwrap();
    assert_eq!(
        answer.into_body().collect().await.unwrap().to_bytes(),
        blob_bytes()
    );
}
