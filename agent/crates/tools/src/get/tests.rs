//! Tests of whole calls against stub upstreams and a stub agent.

#![allow(clippy::unwrap_used, clippy::panic)]

mod ways;

use std::sync::{Arc, Mutex};

use clap::Parser as _;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply};

use super::output::OutputError;
use super::transfer::{BypassReason, FetchedFile, TransferEvent};
use super::*;
use std::time::{Duration, Instant};

/// The outcome of a call.
struct CallResult {
    got: Result<FetchedFile, TransferError>,
    events: Vec<String>,
    meter: TransferMeter,
}

/// A program with the shared options.
#[derive(clap::Parser)]
struct OptionsProgram {
    #[command(flatten)]
    options: GetOptions,
}

fn options(line: &str) -> GetOptions {
    // These tests must not contact a real local agent.
    let line = if line.contains("--agent") {
        line.to_owned()
    } else {
        format!("--agent none {line}")
    };
    OptionsProgram::try_parse_from(["get"].into_iter().chain(line.split_whitespace()))
        .unwrap()
        .options
}

/// Downloads `url` to `path`.
async fn fetch(url: &str, path: &Path, line: &str) -> CallResult {
    let options = options(line);
    let meter = TransferMeter::default();
    let events = Mutex::new(Vec::new());
    let source: SourceUrl = url.parse().unwrap();
    let on_event = |event: &TransferEvent<'_>| events.lock().unwrap().push(event.log_text());
    let context = GetContext::new(&source, &options, "").unwrap();
    let got = context
        .fetch(
            &context.request_for(&source.url),
            &OutputPath::new(path).unwrap(),
            &meter,
            &on_event,
        )
        .await;
    CallResult {
        got,
        events: events.into_inner().unwrap(),
        meter,
    }
}

/// Returns the start of a request's range.
fn from(seen: &SeenRequest) -> Option<usize> {
    seen.header("range")?
        .strip_prefix("bytes=")?
        .strip_suffix('-')?
        .parse()
        .ok()
}

/// Returns the response of an upstream with this version of a file.
fn answer(file: &[u8], tag: &str, seen: &SeenRequest) -> Vec<u8> {
    if seen.header("range") == Some("bytes=0-16383") {
        let range = format!("bytes 0-16383/{}", file.len());
        return reply(206, &[("content-range", &range)], &file[..16384]);
    }
    match from(seen).filter(|from| *from < file.len() && seen.header("if-range") == Some(tag)) {
        Some(from) => {
            let range = format!("bytes {from}-{}/{}", file.len() - 1, file.len());
            reply(
                206,
                &[("etag", tag), ("content-range", &range)],
                &file[from..],
            )
        }
        None => reply(200, &[("etag", tag)], file),
    }
}

/// A source of one file.
async fn source(file: Arc<[u8]>) -> ScriptedServer {
    ScriptedServer::start(move |seen| ScriptedReply::Say(answer(&file, "\"1\"", seen))).await
}

fn file(bytes: usize) -> Arc<[u8]> {
    (0..bytes).map(|at| (at * 31 % 251) as u8).collect()
}

/// Waits until a partial file has enough bytes or its writer has finished.
async fn until(path: &Path, holds: impl Fn(&std::fs::File) -> bool) {
    let part = path.with_file_name("f.darter-part");
    let waited = async {
        while !std::fs::File::open(&part).is_ok_and(|part| holds(&part)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), waited)
        .await
        .unwrap();
}

#[tokio::test]
async fn files_of_any_size_come_with_the_callers_headers() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    for bytes in [0, 1, (4 << 20) + 1] {
        let file = file(bytes);
        let body = file.clone();
        let origin = ScriptedServer::start(move |seen| {
            let let_in = seen.header("x-key") == Some("k");
            ScriptedReply::Say(if let_in {
                answer(&body, "\"1\"", seen)
            } else {
                reply(403, &[], b"")
            })
        })
        .await;
        let refused = fetch(&origin.url("/f"), &path, "").await;
        assert!(matches!(
            refused.got,
            Err(TransferError::Upstream {
                bypass: BypassReason::NoAgent,
                ..
            })
        ));
        let ran = fetch(&origin.url("/f"), &path, "-H X-Key:k").await;
        assert_eq!(ran.got.unwrap().bytes, bytes as u64);
        assert!(std::fs::read(&path).unwrap() == *file, "{bytes}");
    }
}

#[tokio::test]
async fn a_source_that_breaks_off_is_asked_for_the_rest() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let file = file(1 << 20);
    let body = file.clone();
    let origin = ScriptedServer::start(move |seen| {
        let whole = answer(&body, "\"1\"", seen);
        if from(seen).is_none() {
            ScriptedReply::Close(whole[..whole.len() / 2].to_vec())
        } else {
            ScriptedReply::Say(whole)
        }
    })
    .await;
    let ran = fetch(&origin.url("/f"), &path, "").await;
    assert_eq!(ran.got.unwrap().bytes, 1 << 20);
    assert!(std::fs::read(&path).unwrap() == *file);
    let asked: Vec<_> = origin.seen().iter().map(from).collect();
    assert!(
        matches!(asked[..], [None, Some(at)] if at > 500_000),
        "{asked:?}"
    );
}

#[tokio::test]
async fn a_resumed_response_that_ends_early_is_resumed_again() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let file = file(1000);
    let body = file.clone();
    let upstream = ScriptedServer::start(move |seen| {
        let whole = answer(&body, "\"1\"", seen);
        match from(seen) {
            None => ScriptedReply::Close(whole[..whole.len() - 600].to_vec()),
            Some(400) => {
                let head = "HTTP/1.1 206 Partial Content\r\netag: \"1\"\r\n\
                            content-range: bytes 400-999/1000\r\n\r\n";
                ScriptedReply::Close([head.as_bytes(), &body[400..700]].concat())
            }
            Some(_) => ScriptedReply::Say(whole),
        }
    })
    .await;
    fetch(&upstream.url("/f"), &path, "").await.got.unwrap();
    assert!(std::fs::read(&path).unwrap() == *file);
    let starts: Vec<_> = upstream.seen().iter().map(from).collect();
    assert_eq!(starts, [None, Some(400), Some(700)]);
}

/// Drops a call midway, as Ctrl-C would, then runs another against an upstream that now has `tag`.
/// Returns the requested ranges.
async fn interrupted(
    first: Vec<u8>,
    second: Arc<[u8]>,
    tag: &'static str,
    path: &Path,
) -> Vec<Option<usize>> {
    let body = second.clone();
    let origin = ScriptedServer::start(move |seen| match seen.path.as_str() {
        "/f?try=1" => ScriptedReply::Hang(first.clone()),
        _ => ScriptedReply::Say(answer(&body, tag, seen)),
    })
    .await;
    let first = origin.url("/f?try=1");
    let second_url = origin.url("/f?try=2");
    tokio::select! {
        _ = fetch(&first, path, "-f try") => panic!("it has no end"),
        () = until(path, |part| part.metadata().unwrap().len() == 500_000) => {}
    }
    assert!(!path.exists());
    // The first call's thread holds the file briefly, then deletes it unless it is resumable.
    let part = path.with_file_name("f.darter-part");
    while part.exists() && std::fs::File::open(&part).is_ok_and(|part| part.try_lock().is_err()) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let ran = fetch(&second_url, path, "-f try").await;
    assert_eq!(ran.got.unwrap().bytes, second.len() as u64);
    assert!(std::fs::read(path).unwrap() == *second);
    origin.seen().iter().map(from).collect()
}

#[tokio::test]
async fn the_next_call_resumes_and_never_mixes_versions() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let old = file(1_000_000);
    let new = file(999_999);
    let half = |headers: &[(&str, &str)]| {
        let whole = reply(200, headers, &old);
        whole[..whole.len() - 500_000].to_vec()
    };
    let tagged = half(&[("etag", "\"1\"")]);
    assert_eq!(
        interrupted(tagged.clone(), old.clone(), "\"1\"", &path).await,
        [None, None, Some(500_000)]
    );
    std::fs::remove_file(&path).unwrap();
    // A rebuild has kept the length and the validator.
    let rebuilt = old.iter().map(|byte| !byte).collect();
    assert_eq!(
        interrupted(tagged.clone(), rebuilt, "\"1\"", &path).await,
        [None, None, None]
    );
    std::fs::remove_file(&path).unwrap();
    assert_eq!(
        interrupted(tagged, new.clone(), "\"2\"", &path).await,
        [None, None, Some(500_000)]
    );
    std::fs::remove_file(&path).unwrap();
    // There is no validator, or only a weak one.
    assert_eq!(
        interrupted(half(&[]), old.clone(), "\"1\"", &path).await,
        [None, None]
    );
    std::fs::remove_file(&path).unwrap();
    assert_eq!(
        interrupted(half(&[("etag", "W/\"1\"")]), old.clone(), "\"1\"", &path).await,
        [None, None]
    );
}

#[tokio::test]
async fn a_wrong_digest_is_a_failure_and_leaves_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let origin = source(file(1000)).await;
    for wrong in [
        format!("-m {}", "0".repeat(32)),
        format!("--digest sha256:{}", "0".repeat(64)),
    ] {
        let ran = fetch(&origin.url("/f"), &path, &wrong).await;
        assert!(
            matches!(
                ran.got,
                Err(TransferError::Output(OutputError::WrongHashOrLength(_)))
            ),
            "{wrong}"
        );
        assert_eq!(
            std::fs::read_dir(folder.path()).unwrap().count(),
            0,
            "{wrong}"
        );
    }
}

#[tokio::test]
async fn credentials_are_only_sent_to_their_host() {
    let folder = tempfile::tempdir().unwrap();
    let storage = source(file(1000)).await;
    let there = storage.url("/stored?sig=1");
    let origin = ScriptedServer::start(move |_| {
        ScriptedReply::Say(reply(302, &[("location", &there)], b""))
    })
    .await;
    let netrc = folder.path().join("netrc");
    std::fs::write(
        &netrc,
        "machine 127.0.0.1 login user password secret\ndefault login wrong",
    )
    .unwrap();
    let plain = origin.url("/f");
    let file = format!("--netrc-file {}", netrc.display());
    for (url, line) in [
        (plain.replace("http://", "http://user:secret@"), ""),
        (plain, &file),
    ] {
        let ran = fetch(
            &url,
            &folder.path().join("f"),
            &format!("-H X-Key:k {line}"),
        )
        .await;
        assert_eq!(ran.got.unwrap().bytes, 1000);
        let first = origin.seen();
        let then = storage.seen();
        let first = first.last().unwrap();
        let then = then.last().unwrap();
        assert_eq!(
            (first.header("authorization"), first.header("x-key")),
            (Some("Basic dXNlcjpzZWNyZXQ="), Some("k"))
        );
        assert!(then.header("authorization").is_none() && then.header("x-key").is_none());
    }
}

#[tokio::test]
async fn the_caller_can_trust_a_private_ca_or_skip_verification() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("f");
    let authority =
        darter_demo::authority::CertificateAuthority::new("CA", &["localhost"]).unwrap();
    let ca = folder.path().join("ca.crt");
    std::fs::write(&ca, authority.certificate_pem()).unwrap();
    let tls = authority.server_config("localhost").unwrap().into();
    let origin = ScriptedServer::start_at("127.0.0.1:0", Some(tls), |seen| {
        ScriptedReply::Say(answer(b"abc", "\"1\"", seen))
    })
    .await;
    let agent = source(file(3)).await;
    let refused = fetch(&origin.url("/f"), &path, "").await.got.unwrap_err();
    assert!(refused.to_string().contains("--cacerts"), "{refused}");
    for line in [
        format!("--cacerts {}", ca.display()),
        "--insecure".to_owned(),
    ] {
        // An agent cannot make these connections, so it is bypassed.
        let ran = fetch(
            &origin.url("/f"),
            &path,
            &format!("{line} --agent {}", agent.address),
        )
        .await;
        assert_eq!(ran.got.unwrap().bypass, Some(BypassReason::Asked), "{line}");
        std::fs::remove_file(&path).unwrap();
    }
    assert_eq!(agent.connections(), 0);
}

#[tokio::test]
async fn an_index_is_fetched_recursively_and_only_once() {
    let folder = tempfile::tempdir().unwrap();
    let origin = ScriptedServer::start(|seen| {
        let html = [("content-type", "text/html; charset=utf-8")];
        let file = [
            ("last-modified", "Mon, 21 Dec 2020 12:00:00 GMT"),
            ("date", "Mon, 21 Dec 2026 12:00:00 GMT"),
        ];
        let said = match seen.path.as_str() {
            "/pool/" => reply(
                200,
                &html,
                br#"<a href="../">..</a><a href="a%20b">a b</a><a href="sub/">sub/</a>"#,
            ),
            "/pool/sub/" => reply(
                200,
                &html,
                br#"<a href="c">c</a><a href="/pool/a%20b">again</a><a href="/x">x</a>"#,
            ),
            "/pool/a%20b" | "/pool/sub/c" => reply(200, &file, b"abc"),
            _ => reply(404, &[], b""),
        };
        // A HEAD has the length and no body.
        ScriptedReply::Say(if seen.method == "HEAD" {
            said[..said.len() - 3].to_vec()
        } else {
            said
        })
    })
    .await;
    let line = format!("-o {}", folder.path().join("out").display());
    let gets = || {
        origin
            .seen()
            .iter()
            .filter(|seen| seen.method == "GET" && !seen.path.ends_with('/'))
            .count()
    };
    for round in 1..=2 {
        let (source, options): (SourceUrl, _) =
            (origin.url("/pool").parse().unwrap(), options(&line));
        let context = GetContext::new(&source, &options, "").unwrap();
        let code = index::run(context, &source.url, DisplayMode::Silent).await;
        assert_eq!(format!("{code:?}"), format!("{:?}", ExitCode::SUCCESS));
        assert_eq!(
            std::fs::read(folder.path().join("out/a b")).unwrap(),
            b"abc"
        );
        assert_eq!(
            std::fs::read(folder.path().join("out/sub/c")).unwrap(),
            b"abc"
        );
        assert_eq!(gets(), 2, "round {round}");
    }
    assert!(
        origin
            .seen()
            .iter()
            .all(|seen| seen.path.starts_with("/pool/"))
    );
}

#[tokio::test]
async fn a_wrong_password_aborts_a_directory_download() {
    let folder = tempfile::tempdir().unwrap();
    let origin = ScriptedServer::start(|seen| {
        let html = [("content-type", "text/html")];
        let links = br#"<a href="a">a</a><a href="b">b</a><a href="c">c</a>"#;
        ScriptedReply::Say(if seen.path == "/pool/" {
            reply(200, &html, links)
        } else {
            reply(401, &[], b"")
        })
    })
    .await;
    // Without credentials there is no lockout risk, and other files may be public.
    for (line, refused) in [("-H Authorization:Basic", 1), ("", 6)] {
        let line = format!("-o {} {line}", folder.path().join("out").display());
        let (source, options): (SourceUrl, _) =
            (origin.url("/pool").parse().unwrap(), options(&line));
        let before = origin.seen().len();
        let code = index::run(
            GetContext::new(&source, &options, "").unwrap(),
            &source.url,
            DisplayMode::Silent,
        )
        .await;
        assert_eq!(format!("{code:?}"), format!("{:?}", ExitCode::FAILURE));
        assert_eq!(origin.seen().len() - before - 1, refused, "{line}");
    }
}
