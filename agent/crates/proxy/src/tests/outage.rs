//! When the cluster serves stale responses for a registry, and to whom. These tests run in virtual
//! time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::hash::sha256;
use darter_common::headers::STALE_RESPONSE_HEADER;
use darter_config::WhenRegistryDown::{self, Allow, Seen};
use darter_testing::{ScriptedReply, SeenRequest};
use tokio::time::{Instant, advance, sleep};

use super::support::{
    BLOB, BLOB_DIGEST, IMAGE, ProxySetup, RecordingRegistry, RunningProxy, SwarmBehaviour, answer,
    blob_bytes, bound_clock_jumps, exchange, manifest, request,
};

type Headers<'a> = &'a [(&'a str, &'a str)];
type Trouble = Box<dyn FnMut(&SeenRequest) -> Option<ScriptedReply> + Send>;

const ALICE: Headers = &[("authorization", "Basic alice")];
const BOB: Headers = &[("authorization", "Basic bob")];
const STRANGER: Headers = &[("authorization", "Basic stranger")];
const PAGE: Headers = &[("content-type", "text/html")];
const CHALLENGE: Headers = &[("www-authenticate", "Basic realm=\"r\"")];

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A registry for alice and bob, whose repositories all have the tags 1 and 2.
struct Scene {
    registry: RecordingRegistry,
    proxy: RunningProxy,
    trouble: Arc<Mutex<Trouble>>,
}

fn image(tag: &str) -> String {
    manifest() + if tag.ends_with('2') { " " } else { "" }
}

fn say(seen: &SeenRequest, status: u16, headers: Headers) -> Option<ScriptedReply> {
    Some(ScriptedReply::Say(answer(seen, status, headers, b"")))
}

fn healthy(seen: &SeenRequest) -> Vec<u8> {
    let is_user = matches!(seen.header(ALICE[0].0), Some("Basic alice" | "Basic bob"));
    match &seen.path {
        _ if !is_user => answer(seen, 401, CHALLENGE, b""),
        path if path.contains("/manifests/") => answer(
            seen,
            200,
            &[("content-type", IMAGE)],
            image(path).as_bytes(),
        ),
        _ => answer(seen, 200, &[BLOB_DIGEST], &blob_bytes()),
    }
}

impl Scene {
    async fn empty(policy: WhenRegistryDown, credentials_outage_ttl: Option<Duration>) -> Self {
        bound_clock_jumps();
        let trouble = Arc::new(Mutex::new(Box::new(|_: &SeenRequest| None) as Trouble));
        let shared = trouble.clone();
        let registry = RecordingRegistry::start(None, move |seen| {
            shared.lock().unwrap()(seen).unwrap_or_else(|| ScriptedReply::Say(healthy(seen)))
        })
        .await;
        let mut blobs = BTreeMap::from(
            ["1", "2"]
                .map(image)
                .map(|body| (sha256(&body), body.into())),
        );
        blobs.insert(BLOB, blob_bytes().into());
        let mut setup = ProxySetup::of(&registry);
        setup.granted = false;
        setup.swarm = SwarmBehaviour::Images(blobs, false.into());
        setup.settings.when_registry_down = policy.into();
        setup.settings.credentials_outage_ttl = credentials_outage_ttl;
        Self {
            proxy: setup.start().await,
            registry,
            trouble,
        }
    }

    /// Alice has pulled `app:1`.
    async fn start(policy: WhenRegistryDown) -> Self {
        let scene = Self::empty(policy, None).await;
        scene.prepare("app:1", ALICE).await;
        scene
    }

    /// Pulls from the registry, and lets its grants run out.
    async fn prepare(&self, image: &str, client: Headers<'_>) {
        assert_eq!(self.pull(image, client).await, "200");
        sleep(SECOND).await;
        advance(60 * SECOND).await;
    }

    fn set(&self, trouble: impl FnMut(&SeenRequest) -> Option<ScriptedReply> + Send + 'static) {
        *self.trouble.lock().unwrap() = Box::new(trouble);
    }

    /// Returns the manifest's status, and the verdict if it is stale. After a 200, its layer
    /// must be served too.
    async fn pull(&self, image: &str, client: Headers<'_>) -> String {
        let (name, tag) = image.split_once(':').unwrap();
        let path = format!("/v2/{name}/manifests/{tag}");
        let response = exchange(self.proxy.dial().await, request("GET", &path, client));
        let (head, _) = response.await.unwrap().into_parts();
        if head.status == 200 {
            let layer = format!("/v2/{name}/blobs/{BLOB}");
            assert_eq!(self.proxy.get(&layer, client).await.1, blob_bytes());
        }
        let status = head.status.as_str();
        match head
            .headers
            .get(STALE_RESPONSE_HEADER)
            .map(|value| value.to_str().unwrap())
        {
            Some(mark) => format!("{status} {}", mark.split_once("; age=").unwrap().0),
            None => status.to_owned(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_registry_answers_after_a_hiccup() {
    let scene = Scene::start(Allow).await;
    for statuses in [&[503][..], &[502, 504, 500]] {
        for headers in [&[][..], &[("retry-after", "1")]] {
            let mut left = VecDeque::from(statuses.to_vec());
            scene.set(move |seen| {
                if seen.is_probe() {
                    say(seen, *left.front()?, headers)
                } else {
                    say(seen, left.pop_front()?, headers)
                }
            });
            assert_eq!(scene.pull("app:1", ALICE).await, "200", "{statuses:?}");
        }
    }
    let mut hang = Some(ScriptedReply::Hang(Vec::new()));
    scene.set(move |seen| hang.take_if(|_| !seen.is_probe()));
    assert_eq!(scene.pull("app:1", ALICE).await, "200");
}

#[tokio::test(start_paused = true)]
async fn without_an_offer_the_client_gets_the_first_failure_or_a_late_answer() {
    let scene = Scene::start(Seen).await;
    scene.registry.take();
    scene.set(|seen| say(seen, 502, &[]));
    assert_eq!(scene.pull("app:2", ALICE).await, "502");
    scene.registry.one();
    scene.set(|seen| {
        seen.path
            .ends_with("/2")
            .then(|| ScriptedReply::Late(90 * SECOND, healthy(seen)))
    });
    assert_eq!(scene.pull("app:2", ALICE).await, "200");
}

#[tokio::test(start_paused = true)]
async fn only_the_first_pull_waits_for_a_registry_that_hangs() {
    let scene = Scene::start(Seen).await;
    scene.prepare("other:1", ALICE).await;
    scene.set(|_| Some(ScriptedReply::Hang(Vec::new())));
    for (image, seconds) in [("app:1", 20..22), ("app:1", 0..3), ("other:1", 0..3)] {
        let began = Instant::now();
        assert_eq!(scene.pull(image, ALICE).await, "200 down");
        assert!(seconds.contains(&began.elapsed().as_secs()), "{seconds:?}");
    }
    scene.set(|_| None);
    assert_eq!(scene.pull("app:1", ALICE).await, "200");
}

#[tokio::test(start_paused = true)]
async fn a_slow_tag_is_waited_for() {
    let scene = Scene::start(Seen).await;
    let slow = |seen: &SeenRequest| ScriptedReply::Late(23 * SECOND, healthy(seen));
    scene.set(move |seen| seen.path.contains("/manifests/").then(|| slow(seen)));
    assert_eq!(scene.pull("app:1", ALICE).await, "200");
}

#[tokio::test(start_paused = true)]
async fn a_registry_whose_storage_hangs_is_down_for_the_logins_that_it_accepts() {
    let scene = Scene::start(Seen).await;
    scene.set(|seen| (seen.path.contains("/app/")).then(|| ScriptedReply::Hang(Vec::new())));
    let last_resort = [ALICE[0], ("cache-control", "darter-no-fallback")];
    for (client, seconds) in [(&last_resort[..], 20..25), (ALICE, 120..125)] {
        let began = Instant::now();
        let resolve = request("HEAD", "/v2/app/manifests/1", client);
        let response = exchange(scene.proxy.dial().await, resolve).await.unwrap();
        assert_eq!(response.status(), 200);
        assert!(seconds.contains(&began.elapsed().as_secs()), "{seconds:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn containerd_gets_a_stale_tag_only_as_its_last_resort() {
    let scene = Scene::start(Seen).await;
    let client = [ALICE[0], ("user-agent", "containerd/v2.2.0")];
    let status = async |prefix: &str| {
        let resolve = request("HEAD", &format!("{prefix}/v2/app/manifests/1"), &client);
        scene.proxy.send(resolve).await.status()
    };
    scene.set(|_| Some(ScriptedReply::Close(Vec::new())));
    assert!(status("").await.is_server_error());
    assert_eq!(status("/last-resort").await, 200);
    // A file without TLS may lack the last entry, and containerd would get this error too.
    scene.set(|seen| say(seen, 503, &[]));
    assert_eq!(status("").await, 200);
}

#[tokio::test(start_paused = true)]
async fn under_a_rate_limit_the_last_resort_gets_only_public_images() {
    let scene = Scene::start(Allow).await;
    scene.set(|seen| {
        let mut anybody = seen.clone();
        let alice = ALICE[0].1.parse().unwrap();
        anybody.headers.insert(ALICE[0].0, alice);
        (seen.path.contains("/public/")).then(|| ScriptedReply::Say(healthy(&anybody)))
    });
    scene.prepare("public:1", &[]).await;
    scene.set(|seen| say(seen, 429, &[]));
    let last_resort = [ALICE[0], ("cache-control", "darter-no-fallback")];
    assert_eq!(scene.pull("public:1", ALICE).await, "429");
    assert_eq!(scene.pull("public:1", &last_resort).await, "200 limiting");
    assert_eq!(scene.pull("app:1", &last_resort).await, "429");
}

#[tokio::test(start_paused = true)]
async fn a_working_registry_authorizes_each_request() {
    let scene = Scene::empty(Seen, None).await;
    assert_eq!(scene.pull("app:1", ALICE).await, "200");
    let layer = format!("/v2/app/blobs/{BLOB}");
    scene.set(|seen| say(seen, 404, &[]).filter(|_| seen.path.contains("/blobs/")));
    assert_eq!(scene.proxy.get(&layer, ALICE).await.0.status, 404);
    scene.set(|seen| say(seen, 401, CHALLENGE));
    let by_digest = format!("/v2/app/manifests/{}", sha256(image("1")));
    assert_eq!(scene.proxy.get(&by_digest, ALICE).await.0.status, 401);
}

#[tokio::test(start_paused = true)]
async fn a_login_that_has_read_no_layer_gets_only_its_manifest() {
    let scene = Scene::start(Seen).await;
    scene.prepare("app:2", ALICE).await;
    scene.set(|seen| say(seen, 403, &[]).filter(|_| seen.path.contains("/blobs/")));
    let status = async |path: &str| scene.proxy.get(path, BOB).await.0.status;
    assert_eq!(status("/v2/app/manifests/1").await, 200);
    sleep(SECOND).await;
    scene.set(|seen| say(seen, 502, &[]));
    assert_eq!(status("/v2/app/manifests/1").await, 200);
    assert_eq!(status("/v2/app/manifests/2").await, 502);
    assert_eq!(status(&format!("/v2/app/blobs/{BLOB}")).await, 502);
}

#[tokio::test(start_paused = true)]
async fn a_list_of_referrers_makes_no_image_public() {
    let scene = Scene::start(Seen).await;
    let index = [("content-type", "application/vnd.oci.image.index.v1+json")];
    scene.set(move |seen| {
        let list = answer(seen, 200, &index, br#"{"schemaVersion":2,"manifests":[]}"#);
        (seen.path.contains("/referrers/")).then_some(ScriptedReply::Say(list))
    });
    let referrers = format!("/v2/app/referrers/{}", sha256(image("1")));
    assert_eq!(scene.proxy.get(&referrers, &[]).await.0.status, 200);
    sleep(SECOND).await;
    scene.set(|seen| say(seen, 502, &[]));
    assert_eq!(scene.pull("app:1", STRANGER).await, "502");
}

#[tokio::test(start_paused = true)]
async fn a_failure_that_a_client_can_cause_is_no_outage() {
    let scene = Scene::start(Allow).await;
    for status in [429, 500, 503] {
        scene.set(move |seen| {
            say(seen, status, &[]).filter(|_| status == 429 || seen.header(ALICE[0].0).is_some())
        });
        assert_eq!(scene.pull("app:1", STRANGER).await, status.to_string());
        assert_eq!(scene.pull("app:1", ALICE).await, status.to_string());
    }
    sleep(2 * SECOND).await;
    scene.set(|seen| say(seen, 503, &[]));
    assert_eq!(scene.pull("app:1", STRANGER).await, "200 down");
}

#[tokio::test(start_paused = true)]
async fn a_registry_that_is_back_before_its_retry_after_resolves_the_tag() {
    let scene = Scene::start(Seen).await;
    scene.set(|seen| say(seen, 429, &[("retry-after", "100")]));
    for _ in 0..2 {
        assert_eq!(scene.pull("app:1", ALICE).await, "429");
    }
    scene.set(|_| None);
    assert_eq!(scene.pull("app:1", ALICE).await, "200");
}

#[tokio::test(start_paused = true)]
async fn without_an_offer_a_hasty_retry_waits_out_a_short_pause() {
    let scene = Scene::start(Seen).await;
    scene.set(|seen| say(seen, 429, &[("retry-after", "3")]));
    assert_eq!(scene.pull("app:2", ALICE).await, "429");
    scene.set(|_| None);
    assert_eq!(scene.pull("app:2", ALICE).await, "200");
}

#[tokio::test(start_paused = true)]
async fn an_odd_request_withdraws_nothing() {
    let scene = Scene::start(Seen).await;
    for status in [400, 403, 404, 406, 431] {
        scene.set(move |seen| {
            say(seen, status, PAGE).filter(|_| seen.header("tracestate").is_some())
        });
        let odd = [ALICE[0], ("tracestate", "odd")];
        assert_eq!(scene.pull("app:1", &odd).await, status.to_string());
    }
    scene.set(|seen| say(seen, 502, &[]));
    assert_eq!(scene.pull("app:1", ALICE).await, "200 down");
}

#[tokio::test(start_paused = true)]
async fn a_gateway_in_the_place_of_the_registry_is_an_outage() {
    for status in [404, 403, 200] {
        let scene = Scene::start(Seen).await;
        scene.set(move |seen| say(seen, status, PAGE));
        assert_eq!(scene.pull("app:1", ALICE).await, "200 down", "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_registry_that_refuses_everybody_is_not_down() {
    for status in [401, 403, 404] {
        let scene = Scene::empty(Seen, None).await;
        scene.set(move |seen| say(seen, status, PAGE).filter(|_| seen.is_probe()));
        scene.prepare("app:1", ALICE).await;
        for status in [status, 502] {
            scene.set(move |seen| say(seen, status, PAGE));
            assert_eq!(scene.pull("app:1", ALICE).await, status.to_string());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejected_password_ends_the_login_but_a_closed_repository_does_not() {
    for (refused, other) in [("/v2/", "502"), ("/v2/app/", "200 down")] {
        let scene = Scene::start(Seen).await;
        scene.prepare("other:1", ALICE).await;
        scene.set(move |seen| say(seen, 401, CHALLENGE).filter(|_| seen.path.contains(refused)));
        assert_eq!(scene.pull("app:1", ALICE).await, "401");
        scene.set(|seen| say(seen, 502, &[]));
        assert_eq!(scene.pull("app:1", ALICE).await, "502");
        assert_eq!(scene.pull("other:1", ALICE).await, other);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_refusal_counts() {
    for delay in [6 * SECOND, 25 * SECOND] {
        let scene = Scene::start(Seen).await;
        scene.set(move |seen| {
            seen.header(ALICE[0].0)?;
            Some(ScriptedReply::Late(
                delay,
                answer(seen, 401, CHALLENGE, b""),
            ))
        });
        assert_eq!(scene.pull("app:1", ALICE).await, "401");
        sleep(delay).await;
        scene.set(|seen| say(seen, 502, &[]));
        assert_eq!(scene.pull("app:1", ALICE).await, "502");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_keeps_its_own_images_unless_the_operator_bounds_that() {
    for (credentials_outage_ttl, days, own) in [
        (None, 0, "200 down"),
        (None, 400, "200 down"),
        (Some(7 * DAY), 6, "200 down"),
        (Some(7 * DAY), 8, "502"),
    ] {
        let scene = Scene::empty(Seen, credentials_outage_ttl).await;
        scene.prepare("app:1", ALICE).await;
        scene.prepare("app:2", BOB).await;
        advance(days * DAY).await;
        scene.set(|seen| say(seen, 502, &[]));
        assert_eq!(scene.pull("app:1", ALICE).await, own, "{days}");
        assert_eq!(scene.pull("app:2", ALICE).await, "502", "{days}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_registry_that_is_back_but_slow_is_waited_for() {
    for hangs in [false, true] {
        for (client, expected) in [(STRANGER, "401"), (ALICE, "200")] {
            let scene = Scene::start(Allow).await;
            scene.set(move |seen| {
                if hangs {
                    Some(ScriptedReply::Hang(Vec::new()))
                } else {
                    say(seen, 502, &[])
                }
            });
            assert_eq!(scene.pull("app:1", ALICE).await, "200 down");
            advance(100 * SECOND).await;
            sleep(3 * SECOND).await;
            scene.set(|seen| Some(ScriptedReply::Late(2 * SECOND, healthy(seen))));
            assert_eq!(scene.pull("app:1", client).await, expected, "{hangs}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn allow_covers_a_registry_without_its_storage() {
    let scene = Scene::start(Allow).await;
    scene.prepare("other:1", BOB).await;
    for (status, expected) in [(503, "503"), (500, "200 down")] {
        scene.set(move |seen| say(seen, status, &[]).filter(|_| !seen.path.ends_with("/v2/")));
        assert_eq!(scene.pull("app:1", BOB).await, expected);
        assert_eq!(scene.pull("app:1", STRANGER).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn one_answer_through_a_gateway_does_not_make_its_404_usual() {
    let scene = Scene::start(Seen).await;
    scene.set(|seen| say(seen, 404, PAGE).filter(|_| !seen.path.contains("/other/")));
    for _ in 0..2 {
        assert_eq!(scene.pull("app:1", ALICE).await, "200 down");
        scene.prepare("other:1", ALICE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_hiccup_in_the_test_of_a_password_ends_no_login() {
    let scene = Scene::start(Seen).await;
    let mut hiccups = vec![429, 503];
    scene.set(move |seen| {
        if seen.path.contains("/typo/") {
            say(seen, 401, CHALLENGE)
        } else {
            say(seen, hiccups.pop()?, &[])
        }
    });
    assert_eq!(scene.pull("typo:1", ALICE).await, "401");
    scene.set(|seen| say(seen, 502, &[]));
    assert_eq!(scene.pull("app:1", ALICE).await, "200 down");
}

#[tokio::test(start_paused = true)]
async fn allow_covers_a_new_password_that_a_registry_without_its_storage_accepts() {
    let scene = Scene::start(Allow).await;
    scene.set(|seen| {
        say(seen, 500, &[])
            .filter(|_| seen.path.contains("/app/") && seen.header(ALICE[0].0).is_some())
    });
    assert_eq!(scene.pull("app:1", BOB).await, "200 down");
    assert_eq!(scene.pull("app:1", STRANGER).await, "500");
}

#[tokio::test(start_paused = true)]
async fn a_stranger_gets_no_layer_once_the_registry_is_back() {
    let layer = format!("/v2/app/blobs/{BLOB}");
    let scene = Scene::start(Allow).await;
    let end = Instant::now() + SECOND / 2;
    scene
        .set(move |seen| say(seen, 503, &[("retry-after", "30")]).filter(|_| Instant::now() < end));
    assert_ne!(scene.proxy.get(&layer, STRANGER).await.1, blob_bytes());

    let scene = Scene::start(Allow).await;
    scene.set(|_| Some(ScriptedReply::Hang(Vec::new())));
    assert_eq!(scene.pull("app:1", ALICE).await, "200 down");
    advance(100 * SECOND).await;
    sleep(3 * SECOND).await;
    scene.set(|seen| Some(ScriptedReply::Late(SECOND / 2, healthy(seen))));
    assert_ne!(scene.proxy.get(&layer, STRANGER).await.1, blob_bytes());
}
