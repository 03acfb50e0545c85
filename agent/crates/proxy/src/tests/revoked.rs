//! Revocation of access to a cached blob: after a minute, the client cannot read a single byte.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_testing::{ScriptedReply, reply, serve};
use http::StatusCode;
use http_body_util::BodyExt as _;

use super::support::{
    BLOB_DIGEST, ProxySetup, RecordingRegistry, blob_bytes, blob_path, bound_clock_jumps, request,
};

/// Lifetime of a grant.
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn a_revoked_client_gets_nothing_after_a_minute() {
    bound_clock_jumps();
    let revoked = Arc::new(AtomicBool::new(false));
    let ended = revoked.clone();
    let registry = RecordingRegistry::start(None, move |seen| match seen.header("authorization") {
        Some("Basic alice") if !ended.load(Ordering::SeqCst) => {
            serve(seen, &blob_bytes(), &[BLOB_DIGEST])
        }
        Some("Basic carol") => serve(seen, &blob_bytes(), &[BLOB_DIGEST]),
        _ => ScriptedReply::Say(reply(403, &[], b"")),
    })
    .await;
    let proxy = ProxySetup {
        granted: false,
        ..ProxySetup::of(&registry)
    }
    .start()
    .await;
    let get = async |who: &str, range: Option<&str>| -> (StatusCode, Bytes) {
        let mut headers = vec![("authorization", who)];
        headers.extend(range.map(|range| ("range", range)));
        let (head, body) = proxy.get(&blob_path(), &headers).await;
        (head.status, body)
    };

    assert_eq!(
        get("Basic alice", None).await,
        (StatusCode::OK, blob_bytes().into())
    );
    revoked.store(true, Ordering::SeqCst);
    tokio::time::advance(MINUTE - Duration::from_secs(1)).await;
    assert_eq!(
        get("Basic alice", Some("bytes=1-1")).await.0,
        StatusCode::PARTIAL_CONTENT,
        "it was allowed to"
    );
    tokio::time::advance(Duration::from_secs(1)).await;
    let opened = proxy.opened();
    for range in [
        None,
        Some("bytes=0-0"),
        Some("bytes=1499-1499"),
        Some("bytes=-1"),
        Some("bytes=7-"),
    ] {
        assert_eq!(
            get("Basic alice", range).await,
            (StatusCode::FORBIDDEN, Bytes::new()),
            "{range:?}"
        );
    }
    assert_eq!(proxy.opened(), opened, "not even begun");
    // Other clients are unaffected.
    assert_eq!(
        get("Basic carol", None).await,
        (StatusCode::OK, blob_bytes().into())
    );
}

#[tokio::test(start_paused = true)]
async fn a_revoked_client_begins_no_new_download_with_a_range() {
    bound_clock_jumps();
    let if_range = ("if-range", "\"other\"");
    for headers in [
        &[("range", "bytes=0-")][..],
        &[("range", "bytes=0-0")],
        &[("range", "bytes=9-9,0-0")],
        &[("range", "bytes=-9999")],
        &[("range", "bytes=1-,1-")],
        &[("range", "bytes=9-"), if_range],
    ] {
        let revoked = Arc::new(AtomicBool::new(false));
        let ended = revoked.clone();
        let registry = RecordingRegistry::start(None, move |seen| {
            if ended.load(Ordering::SeqCst) {
                return ScriptedReply::Say(reply(403, &[], b""));
            }
            serve(seen, &blob_bytes(), &[BLOB_DIGEST])
        })
        .await;
        let mut setup = ProxySetup::of(&registry);
        setup.granted = false;
        let proxy = setup.start().await;
        let login = [("authorization", "Basic alice")];
        assert_eq!(
            proxy.get(&blob_path(), &login).await.0.status,
            StatusCode::OK
        );
        revoked.store(true, Ordering::SeqCst);
        let (head, _) = proxy.get(&blob_path(), &[&login, headers].concat()).await;
        assert_eq!(head.status, StatusCode::FORBIDDEN, "{headers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_logins_token_lasts_only_as_long_as_its_pull() {
    bound_clock_jumps();
    let revoked = Arc::new(AtomicBool::new(false));
    let ended = revoked.clone();
    let registry = RecordingRegistry::start(None, move |seen| match seen.header("authorization") {
        Some("Bearer t") => serve(seen, &blob_bytes(), &[BLOB_DIGEST]),
        Some("Basic alice") if !ended.load(Ordering::SeqCst) => {
            ScriptedReply::Say(reply(200, &[], br#"{"token":"t"}"#))
        }
        _ => {
            let challenge = "Bearer realm=\"http://registry.example/token\"";
            ScriptedReply::Say(reply(401, &[("www-authenticate", challenge)], b""))
        }
    })
    .await;
    let mut setup = ProxySetup::of(&registry);
    setup.granted = false;
    let (proxy, chunks) = setup.start_slow().await;
    let token = proxy.proxy.pipeline.services().realm_keys.substitute_token(
        &"http://registry.example:80".parse().unwrap(),
        Some(&"Basic alice".parse().unwrap()),
    );
    let token = format!("Bearer {}", token.unwrap());
    let send = |method| proxy.send(request(method, &blob_path(), &[("authorization", &token)]));

    let download = send("GET").await;
    assert_eq!(download.status(), StatusCode::OK);
    revoked.store(true, Ordering::SeqCst);
    tokio::time::advance(MINUTE).await;
    assert_eq!(send("HEAD").await.status(), StatusCode::OK);

    tokio::time::advance(MINUTE / 2).await;
    chunks.send(Ok(vec![1; 1000].into())).await.unwrap();
    download.collect().await.unwrap();
    tokio::time::advance(MINUTE / 2).await;
    assert_eq!(send("HEAD").await.status(), StatusCode::OK);

    tokio::time::advance(MINUTE).await;
    for method in ["GET", "HEAD"] {
        assert_eq!(send(method).await.status(), StatusCode::UNAUTHORIZED);
    }
}
