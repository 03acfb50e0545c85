//! Reads from an S3 store that checks signatures as S3 does, and conditions as MinIO once did.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use darter_demo::image::DemoBlob;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply, said, serve};
use futures_util::future::join_all;
use http::Method;
use serde_json::json;
use tokio::time::sleep;

use crate::stage::{KIB, MIB, Stage, StagePlan, log};
use crate::wire::{self, RequestPath, StreamingReply};

const OBJECT: &str = "/models/a%20b//c.safetensors";
const OBJECT_BYTES: u64 = 8 * MIB;
const FIRST_HALF: (&str, &str) = ("range", "bytes=0-4194303");
const SECOND_HALF: (&str, &str) = ("range", "bytes=4194304-8388607");
const DATE: &str = "20260101T000000Z";

fn content(version: u64) -> Bytes {
    DemoBlob::layer(version, OBJECT_BYTES).read(0..OBJECT_BYTES)
}

/// Returns a signature. Each user's secret is their name.
fn sign<'a>(secret: &str, request: [&'a str; 2], values: impl Iterator<Item = &'a str>) -> String {
    let text: Vec<_> = request.into_iter().chain(values).collect();
    blake3::hash(format!("{secret} {text:?}").as_bytes()).to_string()
}

#[derive(Default)]
struct Bucket {
    version: u64,
    /// Whether the object is under a KMS key, which the user `keyless` may not use.
    has_kms: bool,
    /// Whether it refuses to send content.
    is_busy: bool,
    /// Whether it refuses an unsigned request before it checks conditions.
    is_strict: bool,
    /// Whether its responses name a checksum.
    has_checksums: bool,
    /// Whether the object is overwritten after each request for its first byte.
    is_restless: bool,
    /// Whether it sends zeros in place of the object.
    damages: bool,
    /// The store's clock, in seconds after the date of all signatures.
    seconds: u64,
    /// The bytes of content that the store has begun to send.
    sent: u64,
}

impl Bucket {
    /// Returns the user whose signature a request has, and `None` for a wrong one.
    fn user(seen: &SeenRequest) -> Option<&str> {
        let Some(login) = seen.header("authorization") else {
            return Some("anonymous");
        };
        let [_, user, _, names, _, signature] = login.split(['=', ',']).collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let values = names.split(';').map(|it| seen.header(it).unwrap_or("none"));
        (sign(user, [&seen.method, &seen.path], values) == signature).then_some(user)
    }

    fn answer(&mut self, seen: &SeenRequest) -> ScriptedReply {
        let say = |status, headers: &[_], text: &str| {
            ScriptedReply::Say(said(seen, reply(status, headers, text.as_bytes())))
        };
        let tag = format!("\"{}\"", self.version);
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600 + self.seconds);
        let date = httpdate::fmt_http_date(now);
        let mut headers = vec![("etag", tag.as_str()), ("date", &date)];
        match Self::user(seen) {
            None => return say(403, &[], "SignatureDoesNotMatch"),
            Some("anonymous") if self.is_strict && !seen.path.starts_with("/public/") => {
                return say(403, &[], "AccessDenied");
            }
            _ if seen.header("if-none-match") == Some(&tag) => {
                return say(304, &[("x-amz-version-id", "null")], "");
            }
            Some("anonymous" | "outsider") => return say(403, &[], "AccessDenied"),
            Some("keyless") if self.has_kms && seen.method == "GET" => {
                return say(403, &[], "kms:Decrypt");
            }
            _ if seen.header("if-match").is_some_and(|it| it != tag) => {
                return say(412, &[], "PreconditionFailed");
            }
            _ if seen.method == "PUT" => {
                self.version = str::from_utf8(&seen.body).unwrap().parse().unwrap();
                return say(200, &[], "");
            }
            _ if !seen.path.contains(OBJECT) => return say(200, &[], "<ListBucketResult/>"),
            _ => {}
        }
        if self.is_busy && seen.method == "GET" {
            return say(503, &[("retry-after", "60")], "SlowDown");
        }
        headers.push(("x-amz-meta-owner", "us"));
        headers.extend(
            self.has_checksums
                .then_some(("x-amz-checksum-crc32", "AAAAAA==")),
        );
        headers.extend(
            self.has_kms
                .then_some(("x-amz-server-side-encryption", "aws:kms")),
        );
        if seen.method == "GET" {
            self.sent += seen.range().map_or(OBJECT_BYTES, |it| it.len() as u64);
        }
        let mut content = content(self.version);
        if self.damages {
            content = vec![0; content.len()].into();
        }
        self.version += u64::from(self.is_restless && seen.header("range") == Some("bytes=0-0"));
        serve(seen, &content, &headers)
    }
}

struct Scene {
    stage: Stage,
    store: ScriptedServer,
    bucket: Arc<Mutex<Bucket>>,
}

/// A user at an agent.
#[derive(Clone)]
struct Client {
    way: RequestPath,
    user: &'static str,
    secret: &'static str,
    signs_range: bool,
}

impl Client {
    /// Sends a request, and signs its headers.
    async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&'static str, &str)],
        body: &'static str,
    ) -> StreamingReply {
        let (RequestPath::To(host, _) | RequestPath::Absolute { to: host, .. }) = &self.way else {
            unreachable!("S3 clients use no tunnel here");
        };
        let host = host.to_string();
        let mut headers = headers.to_vec();
        if headers.iter().all(|(name, _)| *name != "host") {
            headers.push(("host", &host));
        }
        headers.extend([("x-amz-date", DATE), ("accept-encoding", "gzip")]);
        let signed = headers
            .iter()
            .filter(|it| self.signs_range || it.0 != "range");
        let (names, values): (Vec<_>, Vec<_>) = signed.copied().unzip();
        let login = format!(
            "AWS4-HMAC-SHA256 Credential={}, SignedHeaders={}, Signature={}",
            self.user,
            names.join(";"),
            sign(self.secret, [method.as_str(), path], values.into_iter())
        );
        headers.extend((self.user != "anonymous").then_some(("authorization", login.as_str())));
        wire::send_body(&self.way, method, path, &headers, body.into()).await
    }

    async fn get(&self, headers: &[(&'static str, &str)]) -> (u16, Bytes) {
        let reply = self.send(Method::GET, OBJECT, headers, "").await;
        (reply.status.as_u16(), reply.whole().await)
    }

    /// Reads the object as the aws command does.
    async fn download(&self) -> Vec<u8> {
        let head = self.send(Method::HEAD, OBJECT, &[], "").await;
        let read = async |range: (&'static str, &str)| {
            let headers = [range, ("if-match", head.header("etag"))];
            let reply = self.send(Method::GET, OBJECT, &headers, "").await;
            let sent = format!("{}/{OBJECT_BYTES}", range.1.replace('=', " "));
            assert_eq!(reply.header("content-range"), sent);
            assert_eq!(reply.header("x-amz-meta-owner"), "us");
            reply.whole().await
        };
        join_all([FIRST_HALF, SECOND_HALF].map(read)).await.concat()
    }
}

impl Scene {
    async fn start(agents: usize) -> Self {
        let mut stage = Stage::start(StagePlan {
            agents,
            layers: vec![KIB],
            tls: false,
            ..StagePlan::default()
        })
        .await;
        let bucket = Arc::new(Mutex::new(Bucket::default()));
        let served = bucket.clone();
        let store = stage
            .origin(move |seen| served.lock().unwrap().answer(seen))
            .await;
        stage
            .restart_all(|config| {
                config["endpoints"]["s3"] = json!(store.url(""));
                config["endpoints"]["pypi"] = json!(store.url("/index"));
                config["log"] = json!("trace");
            })
            .await;
        Self {
            stage,
            store,
            bucket,
        }
    }

    /// Returns a client that has agent 0 as its endpoint, or another as its proxy.
    fn client(&self, at: usize, user: &'static str) -> Client {
        let way = match at {
            0 => self.stage.mirror(at),
            _ => self.stage.way(at, self.store.address),
        };
        let secret = user;
        Client {
            way,
            user,
            secret,
            signs_range: true,
        }
    }

    /// Returns the copies that the store has sent since the last call.
    fn copies(&self) -> f64 {
        std::mem::take(&mut self.bucket.lock().unwrap().sent) as f64 / OBJECT_BYTES as f64
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_leaves_its_store_once_per_version_and_cut() {
    let scene = Scene::start(3).await;
    let mut clients = [(0, "ann"), (1, "bob"), (2, "cy")].map(|(at, user)| scene.client(at, user));
    // An absolute URL of the agent itself.
    clients[2].way = scene.stage.way(2, scene.stage.agent(2).addresses().proxy);
    for version in ["1", "2"] {
        let put = clients[0].send(Method::PUT, OBJECT, &[], version).await;
        assert_eq!(put.status, 200);
        let content = content(version.parse().unwrap());
        if version == "2" {
            // These agents still know the first version.
            let stale = clients[1].get(&[FIRST_HALF, ("if-match", "\"1\"")]).await;
            assert_eq!(stale, (412, "PreconditionFailed".into()));
            let (_, range) = clients[2].get(&[("range", "bytes=0-99999")]).await;
            assert!(range == content[..100_000]);
            scene.copies();
        }
        for read in join_all(clients.iter().map(Client::download)).await {
            assert!(read == content, "{}", scene.stage.logs());
        }
        assert_eq!(scene.copies(), 1.0, "{}", scene.stage.logs());
        for read in join_all(clients.iter().map(|it| it.get(&[]))).await {
            assert!(read == (200, content.clone()), "{}", scene.stage.logs());
        }
        assert!(scene.copies() < 1.03, "{}", scene.stage.logs());
    }
    for path in ["/models", "/models?list-type=2", "/"] {
        let listing = clients[0].send(Method::GET, path, &[], "").await;
        assert_eq!(listing.whole().await, "<ListBucketResult/>");
    }
    let seen = scene.store.seen();
    let connections = seen.iter().map(|it| it.connection).max().unwrap();
    assert!(connections < seen.len() / 2, "{connections} connections");
}

#[tokio::test(start_paused = true)]
async fn a_header_that_a_mesh_could_have_added_stays_if_it_is_signed() {
    let scene = Scene::start(1).await;
    let signed = [("baggage", "team=a"), ("x-envoy-max-retries", "2")];
    let read = scene.client(0, "ann").get(&signed).await;
    assert!(read == (200, content(0)), "{}", scene.stage.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_signature_is_logged() {
    let scene = Scene::start(2).await;
    let clients = [(0, "ann"), (1, "bob")].map(|(at, user)| scene.client(at, user));
    let put = clients[0].send(Method::PUT, OBJECT, &[], "1").await;
    assert_eq!(put.status, 200);
    for client in &clients {
        let stale = client.get(&[FIRST_HALF, ("if-match", "\"0\"")]).await;
        assert_eq!(stale.0, 412);
        assert!(client.download().await == content(1));
        assert!(client.get(&[]).await == (200, content(1)));
        let listing = client.send(Method::GET, "/models", &[], "").await;
        assert_eq!(listing.status, 200);
    }
    let seen = scene.store.seen();
    let logins = seen.iter().filter_map(|it| it.header("authorization"));
    let logs: String = scene.stage.agents().iter().map(log).collect();
    for signature in logins.filter_map(|it| it.rsplit('=').next()) {
        assert!(!logs.contains(signature), "{signature} in {logs}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_without_a_head_leaves_its_store_once_for_each_signer() {
    let scene = Scene::start(3).await;
    scene.bucket.lock().unwrap().is_strict = true;
    let read = async |at, user| {
        let answer = scene.client(at, user).get(&[FIRST_HALF]).await;
        sleep(Duration::from_secs(1)).await;
        answer
    };
    let half = content(0).slice(..4 * MIB as usize);
    for at in 0..3 {
        assert!(read(at, "ann").await == (206, half.clone()));
    }
    assert_eq!(scene.copies(), 0.5);
    // This store would answer the first with a 304.
    for user in ["outsider", "anonymous"] {
        assert!(read(1, user).await == (403, "AccessDenied".into()));
    }
    scene.bucket.lock().unwrap().version = 1;
    let half = content(1).slice(..4 * MIB as usize);
    for at in [2, 1] {
        assert!(read(at, "ann").await == (206, half.clone()));
    }
    assert_eq!(scene.copies(), 0.5);
    // A refusal on any node ends what the cluster knows of the signer.
    let guesser = Client {
        secret: "guessed",
        ..scene.client(0, "ann")
    };
    assert_eq!(guesser.get(&[FIRST_HALF]).await.0, 403);
    sleep(Duration::from_secs(1)).await;
    assert!(read(1, "ann").await == (206, half));
    assert_eq!(scene.copies(), 0.5);
}

#[tokio::test(start_paused = true)]
async fn a_first_range_is_not_shared_past_a_careless_store_or_a_checksum() {
    for is_strict in [false, true] {
        let scene = Scene::start(2).await;
        *scene.bucket.lock().unwrap() = Bucket {
            is_strict,
            has_checksums: is_strict,
            ..Bucket::default()
        };
        for at in 0..2 {
            assert_eq!(scene.client(at, "ann").get(&[FIRST_HALF]).await.0, 206);
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(scene.copies(), 1.0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_public_bucket_does_not_end_the_sharing_of_another() {
    let scene = Scene::start(2).await;
    scene.bucket.lock().unwrap().is_strict = true;
    for (path, copies) in [(&*format!("/public{OBJECT}"), 1.0), (OBJECT, 0.5)] {
        for client in [0, 1].map(|at| scene.client(at, "ann")) {
            let reply = client.send(Method::GET, path, &[FIRST_HALF], "").await;
            assert_eq!(reply.whole().await.len() as u64, 4 * MIB);
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(scene.copies(), copies, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_outdated_note_does_not_make_a_store_look_strict() {
    let scene = Scene::start(2).await;
    for (user, at, version) in [("ann", 0, 0), ("ann", 1, 1), ("bob", 0, 1), ("bob", 1, 1)] {
        scene.bucket.lock().unwrap().version = version;
        assert_eq!(scene.client(at, user).get(&[FIRST_HALF]).await.0, 206);
        assert_eq!(scene.copies(), 0.5, "{user} on {at}");
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_without_the_right_gets_the_stores_refusal() {
    let scene = Scene::start(2).await;
    scene.bucket.lock().unwrap().has_kms = true;
    for at in 0..2 {
        let ann = scene.client(at, "ann");
        assert!(ann.download().await == content(0));
        assert_eq!(ann.get(&[]).await.0, 200);
        let guesser = Client {
            secret: "guessed",
            ..ann.clone()
        };
        for (client, refusal) in [
            (guesser.clone(), "SignatureDoesNotMatch"),
            (scene.client(at, "anonymous"), "AccessDenied"),
            (scene.client(at, "outsider"), "AccessDenied"),
            (scene.client(at, "keyless"), "kms:Decrypt"),
        ] {
            client.send(Method::HEAD, OBJECT, &[], "").await;
            for headers in [&[FIRST_HALF][..], &[]] {
                let answer = client.get(headers).await;
                assert!(answer == (403, refusal.into()), "{refusal}: {}", answer.0);
            }
        }
        // The store would not see this signature.
        let hidden = [FIRST_HALF, ("connection", "authorization")];
        assert_eq!(guesser.get(&hidden).await.0, 403);
        // A signed name must not lead to another site at the store's address.
        let asked = scene.store.seen().len();
        let elsewhere = ann.get(&[("host", "console.example")]).await;
        assert_eq!(elsewhere.0, [403, 421][at]);
        assert_eq!(scene.store.seen().len(), asked);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_sends_the_rest_of_a_response_before_its_signature_expires() {
    let scene = Scene::start(1).await;
    // The agent stops using a signature 30 s before the end of its 15 minutes.
    let is_fetched = async || {
        scene
            .stage
            .sum("darter_registry_received_bytes_total")
            .await
            > 0
    };
    for (seconds, is_in_time) in [(880, false), (870, true)] {
        scene.bucket.lock().unwrap().seconds = seconds;
        let read = scene.client(0, "ann").get(&[]).await;
        assert!(read == (200, content(0)), "{}", scene.stage.logs());
        assert_eq!(is_fetched().await, is_in_time);
    }
    let sent = scene.stage.sum("darter_client_sent_bytes_total").await;
    assert_eq!(sent, 0);
}

#[tokio::test(start_paused = true)]
async fn the_stores_own_answers_reach_its_clients() {
    let scene = Scene::start(1).await;
    let ann = scene.client(0, "ann");
    ann.send(Method::HEAD, OBJECT, &[], "").await;
    scene.bucket.lock().unwrap().is_busy = true;
    assert_eq!(ann.get(&[FIRST_HALF]).await, (503, "SlowDown".into()));
    scene.bucket.lock().unwrap().is_busy = false;
    assert_eq!(ann.get(&[FIRST_HALF]).await.0, 206);

    let seeker = Client {
        signs_range: false,
        ..ann.clone()
    };
    let past_the_end = "bytes=8388608-8388700";
    seeker.get(&[("range", past_the_end)]).await;
    let last = scene.store.seen().pop().unwrap();
    assert_eq!(last.header("range"), Some(past_the_end));

    let upload = [("expect", "100-continue")];
    let outsider = scene.client(0, "outsider");
    let refused = outsider.send(Method::PUT, OBJECT, &upload, "1").await;
    assert_eq!(
        (refused.status.as_u16(), refused.header("connection")),
        (403, "close")
    );

    let key = "/bucket/v2/a/manifests/b?X-Amz-Credential=k&X-Amz-Signature=ab";
    wire::get(&ann.way, key, &[]).await;
    assert_eq!(scene.store.seen().pop().unwrap().path, key);

    // A presigned link of the index is no request for the store.
    let link = "/pypi/a.whl?X-Amz-Credential=k&X-Amz-Signature=ab";
    wire::get(&ann.way, link, &[]).await;
    assert!(
        scene
            .store
            .seen()
            .pop()
            .unwrap()
            .path
            .starts_with("/index/")
    );
}

#[tokio::test(start_paused = true)]
async fn an_overwrite_does_not_abort_an_object_that_boto3_reads_uncut() {
    let scene = Scene::start(1).await;
    let ann = Client {
        signs_range: false,
        ..scene.client(0, "ann")
    };
    assert_eq!(ann.get(&[FIRST_HALF]).await.0, 206);
    scene.bucket.lock().unwrap().is_restless = true;
    let read = ann.get(&[("user-agent", "Boto3/1")]).await;
    assert!(read == (200, content(1)), "{}", scene.stage.logs());
}

#[tokio::test(start_paused = true)]
async fn an_object_that_the_store_has_sent_damaged_reaches_no_later_client() {
    let scene = Scene::start(2).await;
    scene.bucket.lock().unwrap().damages = true;
    assert!(scene.client(0, "ann").get(&[]).await.1 != content(0));
    scene.bucket.lock().unwrap().damages = false;
    for at in [1, 0] {
        assert!(scene.client(at, "bob").get(&[]).await == (200, content(0)));
    }
}
