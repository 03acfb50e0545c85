//! Tests the registry client against correct and faulty registries.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod certificates;
mod login;
mod proxied;
mod replies;
mod stored;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_testing::{
    ScriptedReply, ScriptedServer, SeenRequest, origin, reply, serve, upstream, upstream_with,
};
use darter_upstream::dial::DialError;
use darter_upstream::dial::proxies::Proxies;
use darter_upstream::*;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};

use certificates::{TestAuthority, dial_error, fetch};

use tokio::time::Instant;

const BLOB: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";
const LENGTH: u64 = BLOB.len() as u64;

async fn read_all(mut body: RangeBody) -> Result<Vec<u8>, UpstreamError> {
    let mut all = Vec::new();
    while let Some(part) = body.read(7).await? {
        assert!(!part.is_empty() && part.len() <= 7);
        all.extend_from_slice(&part);
    }
    Ok(all)
}

fn redirect(to: &str) -> ScriptedReply {
    ScriptedReply::Say(reply(307, &[("location", to)], b""))
}

const SECRETS: &[(&str, &str)] = &[
    ("authorization", "Bearer s3cret"),
    ("cookie", "session=s3cret"),
    ("x-registry-key", "s3cret"),
    ("proxy-authorization", "Basic s3cret"),
    ("user-agent", "docker/28"),
    ("range", "bytes=3-"),
    ("if-none-match", "\"e\""),
    ("accept-encoding", "gzip"),
    ("connection", "x-hop"),
    ("x-hop", "1"),
];

#[tokio::test]
async fn parts_are_fetched_with_the_clients_own_headers_and_counted() {
    let registry = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let (upstream, metrics) = upstream();
    let from = origin(&registry.url("/v2/a/blobs/b?x=1"), SECRETS);
    for range in [0..LENGTH, 0..1, 5..20, LENGTH - 1..LENGTH] {
        let body = upstream.fetch(&from, range.clone(), LENGTH).await.unwrap();
        assert_eq!(
            read_all(body).await.unwrap(),
            &BLOB[range.start as usize..range.end as usize]
        );
    }
    assert_eq!(metrics.registry_requests.get(), 4);
    assert_eq!(metrics.registry_bytes.get(), LENGTH + 1 + 15 + 1);
    let seen = &registry.seen()[2];
    assert_eq!(
        (seen.path.as_str(), seen.header("range")),
        ("/v2/a/blobs/b?x=1", Some("bytes=5-19"))
    );
    assert_eq!(seen.header("authorization"), Some("Bearer s3cret"));
    assert_eq!(seen.header("cookie"), Some("session=s3cret"));
    assert_eq!(seen.header("x-registry-key"), Some("s3cret"));
    assert_eq!(seen.header("user-agent"), Some("docker/28"));
    assert_eq!(seen.header("accept-encoding"), Some("identity"));
    for gone in [
        "proxy-authorization",
        "if-none-match",
        "x-hop",
        "connection",
    ] {
        assert_eq!(seen.header(gone), None, "{gone}");
    }
    // A fully read response leaves its connection reusable.
    assert_eq!(registry.connections(), 1);
}

// S25
#[tokio::test]
async fn credentials_are_not_sent_to_other_origins() {
    let back = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let home = back.url("/blob");
    let cdn = ScriptedServer::start(move |_| redirect(&home)).await;
    let next = cdn.url("/signed?s=1");
    // The registry redirects within itself first: that is still the same origin.
    let registry = ScriptedServer::start(move |seen| match seen.path.as_str() {
        "/v2/a/blobs/b" => redirect("/v2/other"),
        _ => redirect(&next),
    })
    .await;
    let (upstream, metrics) = upstream();
    let body = upstream
        .fetch(
            &origin(&registry.url("/v2/a/blobs/b"), SECRETS),
            2..9,
            LENGTH,
        )
        .await
        .unwrap();
    assert_eq!(read_all(body).await.unwrap(), &BLOB[2..9]);
    assert_eq!(metrics.registry_requests.get(), 4);
    for seen in registry.seen() {
        assert_eq!(seen.header("authorization"), Some("Bearer s3cret"));
    }
    for seen in [cdn.seen(), back.seen()].concat() {
        assert!(!format!("{seen:?}").contains("s3cret"), "{seen:?}");
        assert_eq!(seen.header("range"), Some("bytes=2-8"));
    }
}

#[tokio::test]
async fn credentials_do_not_come_back_with_a_redirect_to_the_first_origin() {
    let next = Arc::new(std::sync::OnceLock::<String>::new());
    let to = next.clone();
    let registry = ScriptedServer::start(move |seen| match seen.path.as_str() {
        "/blob" => serve(seen, BLOB, &[]),
        _ => redirect(to.get().unwrap()),
    })
    .await;
    let home = registry.url("/blob");
    let cdn = ScriptedServer::start(move |_| redirect(&home)).await;
    next.set(cdn.url("/signed")).unwrap();
    let (upstream, _) = upstream();
    let body = upstream
        .fetch(
            &origin(&registry.url("/v2/a/blobs/b"), SECRETS),
            0..9,
            LENGTH,
        )
        .await
        .unwrap();
    assert_eq!(read_all(body).await.unwrap(), &BLOB[..9]);
    let seen = registry.seen();
    assert_eq!(
        (seen.len(), seen[0].header("authorization")),
        (2, Some("Bearer s3cret"))
    );
    assert!(!format!("{:?}", seen[1]).contains("s3cret"));
}

// S2
#[tokio::test]
async fn redirects_pass_the_dial_filter_and_end() {
    let trap = ScriptedServer::start_at("127.0.0.2:0", None, |seen| serve(seen, BLOB, &[])).await;
    // If the filter failed, the trap would also get the requests for other hosts, as their proxy.
    let proxies = Proxies::read(|name| (name == "all_proxy").then(|| trap.url("")), &[]);
    let (upstream, _) = darter_testing::upstream_through(proxies, &[("127.0.0.1", <_>::default())]);
    for target in [
        "http://169.254.169.254/latest/meta-data",
        "http://[fd00:ec2::254]/",
        &trap.url("/"),
    ] {
        let to = target.to_owned();
        let registry = ScriptedServer::start(move |_| redirect(&to)).await;
        let error = upstream
            .fetch(&origin(&registry.url("/b"), SECRETS), 0..9, LENGTH)
            .await
            .unwrap_err();
        assert!(error.status() == 403, "{target}: {error}");
    }
    assert_eq!(trap.connections(), 0);

    let with_login = format!("http://u:p@{}/", trap.address);
    for (location, requests) in [("/b", 6), ("ftp://x/", 1), (&with_login, 1)] {
        let to = location.to_owned();
        let registry = ScriptedServer::start(move |_| redirect(&to)).await;
        let error = upstream
            .fetch(&origin(&registry.url("/b"), &[]), 0..9, LENGTH)
            .await
            .unwrap_err();
        assert!(
            matches!(error, UpstreamError::InvalidResponse(_)),
            "{location}: {error}"
        );
        assert_eq!(registry.seen().len(), requests, "{location}");
    }
}

#[tokio::test]
async fn an_expired_target_is_renewed_once() {
    for (lifetimes, succeeds) in [(1, true), (2, false)] {
        let cdn = ScriptedServer::start(move |seen| {
            match seen
                .path
                .strip_prefix('/')
                .unwrap()
                .parse::<usize>()
                .unwrap()
            {
                attempt if attempt < lifetimes => {
                    ScriptedReply::Say(reply(403, &[], b"<Error>expired</Error>"))
                }
                _ => serve(seen, BLOB, &[]),
            }
        })
        .await;
        let base = cdn.url("/");
        let count = std::sync::atomic::AtomicUsize::new(0);
        let registry = ScriptedServer::start(move |_| {
            redirect(&format!(
                "{base}{}",
                count.fetch_add(1, std::sync::atomic::Ordering::SeqCst)
            ))
        })
        .await;
        let (upstream, _) = upstream();
        match upstream
            .fetch(&origin(&registry.url("/b"), &[]), 0..9, LENGTH)
            .await
        {
            Ok(body) => assert_eq!((succeeds, read_all(body).await.unwrap().len()), (true, 9)),
            Err(UpstreamError::Refused {
                by_requested_server,
                ..
            }) => assert!(!succeeds && !by_requested_server),
            Err(error) => panic!("{error}"),
        }
        assert_eq!(registry.seen().len(), 2);
    }
}

#[tokio::test]
async fn requests_and_responses_are_forwarded() {
    let registry = ScriptedServer::start(|seen: &SeenRequest| match seen.method.as_str() {
        "PUT" => ScriptedReply::Say(reply(201, &[("location", "/done")], &seen.body)),
        _ => ScriptedReply::Say(reply(
            401,
            &[
                (
                    "www-authenticate",
                    "Bearer realm=\"https://auth.example.org/token\"",
                ),
                ("connection", "keep-alive, x-hop"),
                ("x-hop", "1"),
                ("proxy-authenticate", "Basic"),
                ("keep-alive", "timeout=5"),
                ("set-cookie", "a=b"),
            ],
            b"{\"errors\":[]}",
        )),
    })
    .await;
    let (upstream, _) = upstream();
    let mut request = Request::new(UpstreamRequestBody::empty());
    *request.uri_mut() = registry.url("/v2/?a=b%2Fc").parse().unwrap();
    *request.headers_mut() = origin("http://x/", SECRETS).headers;
    request
        .headers_mut()
        .insert("host", "elsewhere.example.org".parse().unwrap());
    let answer = upstream.send(request).await.unwrap();
    assert_eq!(answer.status(), StatusCode::UNAUTHORIZED);
    assert_eq!(
        answer.headers()["www-authenticate"],
        "Bearer realm=\"https://auth.example.org/token\""
    );
    assert_eq!(answer.headers()["set-cookie"], "a=b");
    for gone in ["connection", "x-hop", "proxy-authenticate", "keep-alive"] {
        assert!(!answer.headers().contains_key(gone), "{gone}");
    }
    assert_eq!(
        answer.into_body().collect().await.unwrap().to_bytes(),
        "{\"errors\":[]}"
    );
    let seen = registry.seen().remove(0);
    assert_eq!(seen.path, "/v2/?a=b%2Fc");
    // `Host` comes from the URL, not the header. Conditions and ranges are forwarded.
    assert_eq!(
        seen.header("host"),
        Some(registry.address.to_string().as_str())
    );
    assert_eq!(
        (seen.header("range"), seen.header("if-none-match")),
        (Some("bytes=3-"), Some("\"e\""))
    );
    assert_eq!(seen.header("accept-encoding"), Some("gzip"));
    assert_eq!(
        (seen.header("proxy-authorization"), seen.header("x-hop")),
        (None, None)
    );

    let mut request = Request::new(UpstreamRequestBody::new(Full::new(Bytes::from_static(
        BLOB,
    ))));
    *request.method_mut() = Method::PUT;
    *request.uri_mut() = registry.url("/v2/a/blobs/uploads/1").parse().unwrap();
    let answer = upstream.send(request).await.unwrap();
    // Redirects and locations are left to the client.
    assert_eq!(
        (answer.status(), &answer.headers()["location"]),
        (StatusCode::CREATED, &"/done".parse().unwrap())
    );
    assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), BLOB);
}

#[tokio::test]
async fn a_body_that_expects_consent_is_not_read_for_a_source_that_refuses_it() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/bucket/key", listener.local_addr().unwrap());
    let is_read = Arc::new(AtomicBool::new(false));
    let reading = is_read.clone();
    let body = Full::new(Bytes::from_static(BLOB)).map_frame(move |frame| {
        reading.store(true, Ordering::SeqCst);
        frame
    });
    let request = Request::put(url).header("expect", "100-continue");
    let refuse = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_u8().await.unwrap();
        stream.write_all(&reply(403, &[], b"")).await.unwrap();
        stream
    };
    let (upstream, _) = upstream();
    let sent = upstream.send(request.body(UpstreamRequestBody::new(body)).unwrap());
    let (response, _open) = tokio::join!(sent, refuse);
    assert_eq!(response.unwrap().status(), StatusCode::FORBIDDEN);
    assert!(!is_read.load(Ordering::SeqCst));
}

/// Measures how long `ask` waits for a response that never comes.
async fn time_until_timeout<T>(
    registry: &ScriptedServer,
    ask: impl Future<Output = T>,
) -> Duration {
    let mut ask = std::pin::pin!(ask);
    let asked = registry.seen().len() + 1;
    while registry.seen().len() < asked {
        tokio::select! {
            _ = &mut ask => panic!("it was answered"),
            () = tokio::task::yield_now() => {}
        }
    }
    // No more data will arrive, so the clock can jump to the next timer.
    tokio::time::pause();
    let began = Instant::now();
    ask.await;
    tokio::time::resume();
    began.elapsed()
}

#[tokio::test]
async fn a_registry_that_fetches_before_it_answers_is_waited_for() {
    let registry = ScriptedServer::start(|_| ScriptedReply::Hang(Vec::new())).await;
    let (upstream, _) = upstream();
    let from = origin(&registry.url("/v2/a/blobs/b"), &[]);
    let pass = |path: &str| {
        let mut request = Request::new(UpstreamRequestBody::empty());
        *request.uri_mut() = registry.url(path).parse().unwrap();
        upstream.send(request)
    };
    let minutes = |waited: Duration| (waited.as_secs() + 30) / 60;
    assert_eq!(
        minutes(time_until_timeout(&registry, upstream.fetch(&from, 0..9, LENGTH)).await),
        10
    );
    assert_eq!(
        minutes(time_until_timeout(&registry, pass("/v2/a/blobs/b")).await),
        10
    );
    // The client decides how long it waits for these too.
    assert_eq!(
        minutes(
            time_until_timeout(
                &registry,
                upstream.request_following_redirects(&Method::HEAD, &from, None)
            )
            .await
        ),
        10
    );
    assert_eq!(
        minutes(time_until_timeout(&registry, pass("/v2/a/manifests/1")).await),
        10
    );
}

// S29
#[tokio::test]
async fn connections_are_not_shared_between_credentials() {
    for (path, header, scheme) in [
        ("/b", "authorization", ""),
        ("/b", "authorization", "Basic "),
        ("/v2/files/b", "authorization", "Bearer "),
        ("/v2/app/manifests/1", "authorization", "Basic "),
        ("/v2/app/manifests/1", "authorization", "NTLM "),
        ("/v2/app/manifests/1", "cookie", "session="),
    ] {
        let registry = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
        let (upstream, _) = upstream();
        for who in ["a", "b", "a", "b", ""] {
            let login = format!("{scheme}{who}");
            let headers = Vec::from_iter((!who.is_empty()).then_some((header, &*login)));
            let body = upstream
                .fetch(&origin(&registry.url(path), &headers), 0..9, LENGTH)
                .await
                .unwrap();
            read_all(body).await.unwrap();
        }
        let mut by_connection = std::collections::BTreeMap::new();
        for seen in registry.seen() {
            let who = seen.header(header).map(str::to_owned);
            assert_eq!(
                *by_connection.entry(seen.connection).or_insert(who.clone()),
                who
            );
        }
        assert_eq!(by_connection.len(), 3);
    }
}

#[tokio::test]
async fn an_urgent_fetch_skips_the_queue() {
    let registry = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let (upstream, _) = upstream();
    let from = origin(&registry.url("/b"), &[]);
    let mut held = Vec::new();
    for _ in 0..FETCHES_MAX {
        held.push(upstream.fetch(&from, 0..9, LENGTH).await.unwrap());
    }
    let mut waiting = Box::pin(upstream.fetch(&from, 0..9, LENGTH));
    let body = tokio::select! {
        biased;
        _ = &mut waiting => panic!("there was no turn left"),
        body = upstream.fetch_without_queueing(&from, 9..12, LENGTH) => body.unwrap(),
    };
    assert_eq!(read_all(body).await.unwrap(), &BLOB[9..12]);
    assert_eq!(registry.seen().len(), FETCHES_MAX + 1);
    held.pop();
    assert!(waiting.await.is_ok());
}

#[tokio::test]
async fn a_closed_or_reset_idle_connection_is_retried() {
    for end in [ScriptedReply::Close, ScriptedReply::Reset] {
        let registry = ScriptedServer::start(move |seen| match seen.connection {
            0 if seen.path == "/second" => end(Vec::new()),
            _ => serve(seen, BLOB, &[]),
        })
        .await;
        let (upstream, _) = upstream();
        for path in ["/first", "/second"] {
            let body = upstream
                .fetch(&origin(&registry.url(path), &[]), 0..9, LENGTH)
                .await
                .unwrap();
            assert_eq!(read_all(body).await.unwrap(), &BLOB[..9]);
        }
        assert_eq!(registry.connections(), 2);
    }
}

// S3
#[tokio::test]
async fn a_private_ca_is_trusted_where_it_is_configured_and_nowhere_else() {
    let ca = TestAuthority::new();
    let right = ScriptedServer::start_at("127.0.0.1:0", Some(ca.server("localhost")), |seen| {
        serve(seen, BLOB, &[])
    })
    .await;
    let wrong = ScriptedServer::start_at(
        "127.0.0.1:0",
        Some(ca.server("other.example.org")),
        |seen| serve(seen, BLOB, &[]),
    )
    .await;

    assert_eq!(
        fetch(&[("localhost", ca.policy())], &right).await.unwrap(),
        &BLOB[..9]
    );
    let elsewhere = [
        ("localhost", ConnectionPolicy::default()),
        ("registry.example.org", ca.policy()),
    ];
    let error = fetch(&elsewhere, &right).await.unwrap_err();
    assert!(
        matches!(dial_error(&error), DialError::Untrusted { .. })
            && !error.error_class().is_outage_or_rate_limit(),
        "{error}"
    );
    let key = format!("registries.\"localhost:{}\".ca_file", right.address.port());
    assert!(
        dial_error(&error).to_string().contains(&key),
        "{}",
        dial_error(&error)
    );
    let error = fetch(&[("localhost", ca.policy())], &wrong)
        .await
        .unwrap_err();
    assert!(
        matches!(dial_error(&error), DialError::Tls { .. })
            && !error.error_class().is_outage_or_rate_limit(),
        "{error}"
    );
    assert!(wrong.seen().is_empty());
}

/// Other clients follow such redirects too. The credentials stay with the registry.
#[tokio::test]
async fn storage_may_use_plain_http() {
    let ca = TestAuthority::new();
    let storage = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let to = storage.url("/b");
    let registry =
        ScriptedServer::start_at("127.0.0.1:0", Some(ca.server("localhost")), move |_| {
            redirect(&to)
        })
        .await;
    let (upstream, _) = upstream_with(&[
        ("localhost", ca.policy()),
        ("127.0.0.1", ConnectionPolicy::default()),
    ]);
    let server = format!("https://localhost:{}", registry.address.port());
    let from = origin(
        &format!("{server}/v2/app/blobs/sha256:{}", "1".repeat(64)),
        SECRETS,
    );
    assert_eq!(
        read_all(upstream.fetch(&from, 0..9, LENGTH).await.unwrap())
            .await
            .unwrap(),
        &BLOB[..9]
    );
    assert_eq!(
        registry.seen()[0].header("authorization"),
        Some("Bearer s3cret")
    );
    assert!(!format!("{:?}", storage.seen()).contains("s3cret"));
    // Not even the check of a file takes its signed URL off TLS.
    let file = origin(&format!("{server}/file"), SECRETS);
    let error = upstream.get_range(&file, &(0..1)).await.err().unwrap();
    assert!(
        matches!(error, UpstreamError::InsecureRedirect) && storage.seen().len() == 1,
        "{error}"
    );
}

#[tokio::test]
async fn an_insecure_registry_is_asked_over_plain_http_under_any_scheme() {
    let registry = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let policy = ConnectionPolicy {
        insecure_http: true,
        ..ConnectionPolicy::default()
    };
    let (upstream, _) = upstream_with(&[(&registry.address.to_string(), policy)]);
    let url = format!("https://{}/b", registry.address);
    let body = upstream
        .fetch(&origin(&url, &[]), 0..9, LENGTH)
        .await
        .unwrap();
    assert_eq!(read_all(body).await.unwrap(), &BLOB[..9]);
    assert_eq!(
        upstream
            .server_of(&url.parse().unwrap())
            .unwrap()
            .to_string(),
        format!("http://{}", registry.address)
    );
}

#[tokio::test]
async fn parts_that_start_together_cost_the_source_one_request() {
    let storage = ScriptedServer::start(|seen| serve(seen, BLOB, &[])).await;
    let to = storage.url("/b?signature=1");
    let source = ScriptedServer::start(move |_| redirect(&to)).await;
    let (upstream, _) = upstream();
    let read = async |start| {
        let part = Some(FilePart {
            start,
            file_length: LENGTH,
        });
        let from = UpstreamRequest {
            part,
            ..origin(&source.url("/b"), SECRETS)
        };
        read_all(upstream.fetch(&from, 0..9, 9).await.unwrap())
            .await
            .unwrap()
    };
    let (first, second) = tokio::join!(read(0), read(9));
    assert_eq!([first, second].concat(), &BLOB[..18]);
    assert_eq!(source.seen().len(), 1);
}

/// Model hubs count requests. Authorization checks must still reach the upstream.
#[tokio::test]
async fn a_redirect_target_is_reused_until_it_refuses() {
    let refuses = Arc::new(AtomicBool::new(false));
    let refusing = refuses.clone();
    let storage = ScriptedServer::start(move |seen| {
        if refusing.swap(false, Ordering::SeqCst) {
            ScriptedReply::Say(reply(403, &[], b"expired"))
        } else {
            serve(seen, BLOB, &[])
        }
    })
    .await;
    let to = storage.url("/b?signature=1");
    let source = ScriptedServer::start(move |_| redirect(&to)).await;
    let (upstream, _) = upstream();
    let from = origin(&source.url("/b"), SECRETS);
    for (asked, refused) in [(1, false), (1, false), (2, true), (2, false)] {
        refuses.store(refused, Ordering::SeqCst);
        assert_eq!(
            read_all(upstream.fetch(&from, 0..9, LENGTH).await.unwrap())
                .await
                .unwrap(),
            &BLOB[..9]
        );
        assert_eq!(source.seen().len(), asked);
    }
    upstream.get_range(&from, &(0..1)).await.unwrap();
    assert_eq!(
        source.seen().len(),
        3,
        "what a client may have is the source's to say"
    );
    assert!(!format!("{:?}", storage.seen()).contains("s3cret"));
}

#[tokio::test]
async fn a_check_with_the_source_ends_its_remembered_redirect() {
    let storage = ScriptedServer::start(|seen| serve(seen, seen.path.as_bytes(), &[])).await;
    let is_replaced = Arc::new(AtomicBool::new(false));
    let base = storage.url("");
    let replaced = is_replaced.clone();
    let source = ScriptedServer::start(move |_| {
        redirect(&format!(
            "{base}/{}",
            u8::from(replaced.load(Ordering::SeqCst))
        ))
    })
    .await;
    let upstream = upstream().0;
    let from = origin(&source.url("/latest"), &[]);
    for expected in ["/0", "/1"] {
        upstream
            .request_following_redirects(&Method::HEAD, &from, None)
            .await
            .unwrap();
        let body = upstream.fetch(&from, 0..2, 2).await.unwrap();
        assert_eq!(read_all(body).await.unwrap(), expected.as_bytes());
        is_replaced.store(true, Ordering::SeqCst);
    }
}

#[tokio::test]
async fn a_checksum_is_verified_with_and_without_a_length() {
    for (framing, body) in [
        ("content-length: 3", "abc"),
        ("transfer-encoding: chunked", "3\r\nabc\r\n0\r\n\r\n"),
    ] {
        for (crc32, is_right) in [("NSRBwg==", true), ("AAAAAA==", false)] {
            let head = format!("HTTP/1.1 200 OK\r\nx-amz-checksum-crc32: {crc32}\r\n{framing}");
            let response = format!("{head}\r\n\r\n{body}").into_bytes();
            let store = ScriptedServer::start(move |_| ScriptedReply::Say(response.clone())).await;
            let request = origin(&store.url("/f"), &[]);
            let (upstream, _) = upstream();
            match read_all(upstream.fetch_unknown_length(&request).await.unwrap()).await {
                Ok(bytes) if is_right => assert_eq!(bytes, b"abc"),
                Err(UpstreamError::WrongChecksum) if !is_right => {}
                result => panic!("{framing}, {crc32}: {result:?}"),
            }
        }
    }
}
