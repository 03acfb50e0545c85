//! Tests of downloads through the agent and the fallback to the upstream.

use super::*;

/// Starts an upstream and an agent that responds with `by_agent`.
async fn both(
    file: Arc<[u8]>,
    by_agent: impl Fn(&SeenRequest) -> ScriptedReply + Send + Sync + 'static,
) -> (ScriptedServer, ScriptedServer, String) {
    let origin = source(file).await;
    let agent = ScriptedServer::start(by_agent).await;
    let line = format!("--agent {}", agent.address);
    (origin, agent, line)
}

#[tokio::test]
async fn the_agent_receives_the_file_mark_and_serves_the_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let body = file(300_000);
    let status = ScriptedServer::start(|_| {
        let said =
            br#"{"task":"t","bytes":300000,"held":300000,"from_peers":200000,"from_source":100000}"#;
        ScriptedReply::Say(reply(200, &[], said))
    })
    .await;
    let progress = status.url("/api/v1/tasks/t");
    let given = body.clone();
    let (origin, agent, line) = both(body.clone(), move |_| {
        ScriptedReply::Say(reply(
            200,
            &[("etag", "\"1\""), ("darter-progress", &progress)],
            &given,
        ))
    })
    .await;
    // https also uses the absolute URL, so only the agent connects to the upstream.
    let url = origin.url("/f?v=1&Sig=x").replace("http://", "https://");
    let ran = fetch(
        &url,
        &path,
        &format!("{line} -f Sig&Expires -i a&b -H X-Key:k"),
    )
    .await;
    assert_eq!(
        ran.got.unwrap(),
        FetchedFile {
            bytes: 300_000,
            bypass: None
        }
    );
    assert!(std::fs::read(&path).unwrap() == *body);
    assert_eq!(
        ran.meter
            .last_report()
            .and_then(progress::AgentPullReport::peer_percent),
        Some(66)
    );
    let seen = &agent.seen()[0];
    assert_eq!(
        (seen.path.as_str(), seen.header("host")),
        (url.as_str(), Some(&*origin.address.to_string()))
    );
    assert_eq!(
        seen.header("darter-file"),
        Some("filter=Sig%26Expires&identifier=a%26b")
    );
    assert_eq!((seen.header("x-key"), origin.connections()), (Some("k"), 0));
}

#[tokio::test]
async fn any_agent_failure_resumes_from_the_source() {
    let body = file(1_000_000);
    let half = |tag: &str| {
        let whole = reply(200, &[("etag", tag)], &file(1_000_000));
        whole[..whole.len() - 500_000].to_vec()
    };
    let same = half("\"1\"");
    let other = half("\"0\"");
    let stalled = half("\"1\"");
    type Case = (
        &'static str,
        Box<dyn Fn() -> ScriptedReply + Send + Sync>,
        BypassReason,
        Option<usize>,
    );
    let cases: [Case; 5] = [
        (
            "refuses",
            Box::new(|| ScriptedReply::Say(reply(502, &[], b"no"))),
            BypassReason::Refused,
            None,
        ),
        (
            "is none",
            Box::new(|| ScriptedReply::Close(b"SSH-2.0\r\n".to_vec())),
            BypassReason::Unreached,
            None,
        ),
        (
            "breaks off",
            Box::new(move || ScriptedReply::Close(same.clone())),
            BypassReason::Broken,
            Some(500_000),
        ),
        (
            "has another version",
            Box::new(move || ScriptedReply::Close(other.clone())),
            BypassReason::Broken,
            Some(500_000),
        ),
        (
            "stalls",
            Box::new(move || ScriptedReply::Hang(stalled.clone())),
            BypassReason::Broken,
            Some(500_000),
        ),
    ];
    for (what, by_agent, bypass, from_byte) in cases {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        let (origin, _agent, line) = both(body.clone(), move |_| by_agent()).await;
        let started = Instant::now();
        let ran = fetch(&origin.url("/f"), &path, &line).await;
        assert!(
            started.elapsed() < Duration::from_secs(15),
            "{what}: within seconds"
        );
        assert_eq!(
            ran.got.unwrap(),
            FetchedFile {
                bytes: 1_000_000,
                bypass: Some(bypass)
            },
            "{what}: {:?}",
            ran.events
        );
        assert!(std::fs::read(&path).unwrap() == *body, "{what}");
        assert_eq!(
            origin.seen().iter().map(from).collect::<Vec<_>>(),
            [from_byte],
            "{what}"
        );
        // There is no fallback if the user forbids it.
        std::fs::remove_file(&path).unwrap();
        if what != "stalls" {
            let ran = fetch(&origin.url("/f"), &path, &format!("{line} --notbs")).await;
            assert!(
                matches!(ran.got, Err(TransferError::FallbackForbidden { .. })),
                "{what}"
            );
            assert_eq!((path.exists(), origin.seen().len()), (false, 1), "{what}");
        }
    }
}

/// A wrong password is not retried, because that may lock an account.
#[tokio::test]
async fn a_relayed_refusal_is_not_retried_at_the_source() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let own = [
        ("content-type", "text/plain; charset=utf-8"),
        ("x-content-type-options", "nosniff"),
    ];
    let [by_agent, by_cdn] = [
        "darter; error=http_request_denied",
        "cdn; error=http_request_denied",
    ]
    .map(|value| [("proxy-status", value)]);
    type Case<'a> = (u16, &'a [(&'a str, &'a str)], &'a [u8], usize);
    let cases: [Case<'_>; 7] = [
        (401, &[("www-authenticate", "Basic")], b"who?", 0),
        (403, &[], b"", 0),
        (403, &own, b"403 Forbidden\n", 0),
        (429, &[], b"slowly", 0),
        (403, &by_cdn, b"denied", 0),
        (403, &by_agent, b"any text", 1),
        // The agent may resolve the upstream's name differently.
        (404, &[], b"", 1),
    ];
    for (status, headers, said, asked) in cases {
        let answer = reply(status, headers, said);
        // The text arrives after the head.
        let step = answer.len() - said.len();
        let (origin, agent, line) = both(file(3), move |_| ScriptedReply::Dribble {
            bytes: answer.clone(),
            step,
            pause: Duration::from_millis(10),
        })
        .await;
        let ran = fetch(
            &origin.url("/f"),
            &path,
            &format!("{line} -H Authorization:Basic"),
        )
        .await;
        assert_eq!(
            (agent.seen().len(), origin.seen().len()),
            (1, asked),
            "{status}: {:?}",
            ran.got
        );
        if asked == 0 {
            let Err(
                error @ TransferError::Upstream {
                    bypass: BypassReason::Refused,
                    ..
                },
            ) = ran.got
            else {
                panic!("{status}")
            };
            assert!(
                error
                    .to_string()
                    .starts_with(&format!("127.0.0.1 answered {status}")),
                "{error}"
            );
        }
    }
    // Azure's signatures only cover the user's request, and the agent requests its own ranges.
    let (origin, _agent, line) = both(file(3), |_| ScriptedReply::Say(reply(403, &[], b""))).await;
    fetch(
        &origin.url("/f"),
        &path,
        &format!("{line} -H Authorization:SharedKey"),
    )
    .await
    .got
    .unwrap();
    assert_eq!(origin.seen().len(), 1);
}

#[tokio::test]
async fn corrupt_data_from_the_agent_falls_back_to_the_source() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let (origin, _agent, line) = both(b"abc"[..].into(), |_| {
        ScriptedReply::Say(reply(200, &[], b"abd"))
    })
    .await;
    let ran = fetch(
        &origin.url("/f"),
        &path,
        &format!("{line} -m 900150983cd24fb0d6963f7d28e17f72"),
    )
    .await;
    assert_eq!(
        ran.got.unwrap(),
        FetchedFile {
            bytes: 3,
            bypass: Some(BypassReason::Wrong)
        }
    );
    assert_eq!(std::fs::read(&path).unwrap(), b"abc");
}

#[tokio::test]
async fn an_agent_below_the_minimum_rate_is_abandoned() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let (origin, _agent, line) = both(file(1_000_000), |_| ScriptedReply::Dribble {
        bytes: reply(200, &[("etag", "\"1\"")], &file(1_000_000)),
        step: 1000,
        pause: Duration::from_millis(100),
    })
    .await;
    let ran = fetch(&origin.url("/f"), &path, &format!("{line} --minrate 64K")).await;
    assert_eq!(ran.got.unwrap().bypass, Some(BypassReason::Broken));
    assert!(
        ran.events
            .iter()
            .any(|event| event.contains("slower than --minrate")),
        "{:?}",
        ran.events
    );
}

#[tokio::test]
async fn the_rate_limit_is_enforced() {
    let folder = tempfile::tempdir().unwrap();
    let origin = source(file(2 << 20)).await;
    for limit in [
        "-s 2M",
        &format!(
            "--totallimit 2M --home {}",
            folder.path().join("home").display()
        ),
    ] {
        let started = Instant::now();
        fetch(&origin.url("/f"), &folder.path().join("f"), limit)
            .await
            .got
            .unwrap();
        let took = started.elapsed().as_secs_f64();
        assert!(
            (0.9..10.0).contains(&took),
            "{limit}: {took} s for one second's bytes"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_the_source_is_waited_for() {
    // The clock does not advance by itself while the file's writer runs.
    let ticker = tokio::spawn(async {
        loop {
            tokio::time::advance(Duration::from_millis(5)).await;
        }
    });
    for (has_begun, seconds, survives) in [(false, 5, true), (true, 20, true), (false, 20, false)] {
        for trouble in [reply(502, &[], b""), reply(503, &[], b""), Vec::new()] {
            let first = std::sync::OnceLock::new();
            let origin = ScriptedServer::start(move |seen| {
                if first
                    .get_or_init(tokio::time::Instant::now)
                    .elapsed()
                    .as_secs()
                    < seconds
                {
                    ScriptedReply::Close(trouble.clone())
                } else {
                    ScriptedReply::Say(answer(&file(1000), "\"1\"", seen))
                }
            })
            .await;
            let agent = ScriptedServer::start(move |seen| {
                if has_begun {
                    ScriptedReply::Close(answer(&file(1000), "\"1\"", seen)[..500].to_vec())
                } else {
                    ScriptedReply::Say(reply(502, &[], b""))
                }
            })
            .await;
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("f");
            let ran = fetch(
                &origin.url("/f"),
                &path,
                &format!("--agent {}", agent.address),
            )
            .await;
            let is_whole = std::fs::read(&path).is_ok_and(|bytes| bytes == *file(1000));
            assert_eq!(
                is_whole, survives,
                "{has_begun}, {seconds} s: {:?}",
                ran.got
            );
        }
    }
    ticker.abort();
}
