//! Tests of [`CredentialProviders`] with shell scripts as providers, in virtual time.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use http::HeaderValue;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::advance;

use crate::plugin::{RUN_TIMEOUT, parse_duration};
use crate::provider::RECENT_AGE_MAX;
use crate::{CredentialProviders, Renewal};

const APP: &str = "r.example/team/app";
const API: &str = "credentialprovider.kubelet.k8s.io/v1";
const HOUR: Duration = Duration::from_secs(3600);

/// A node with providers that record their requests, and then run the file `NAME.sh`. In that file,
/// `$RUN` is the number of the run.
struct Node {
    dir: TempDir,
    /// Ends a blocking task. While that runs, tokio does not skip ahead to a provider's timeout.
    _clock_brake: oneshot::Sender<()>,
}

impl Node {
    fn new() -> Self {
        let (_clock_brake, released) = oneshot::channel();
        tokio::task::spawn_blocking(|| released.blocking_recv());
        let dir = tempfile::tempdir().unwrap();
        Self { dir, _clock_brake }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Installs a provider, and returns its entry. The program is a link to the shell, because a
    /// file that was just written cannot be run while another thread forks.
    fn install(&self, name: &str, script: &str) -> Value {
        symlink("/bin/sh", self.path(name)).unwrap();
        self.set_script(name, script);
        let start = r#"cd "$DIR"; cat >> requests; RUN=$(($(wc -l < requests))); . "./$0.sh""#;
        json!({
            "name": name,
            "apiVersion": API,
            "matchImages": ["*.example"],
            "defaultCacheDuration": "1h",
            "args": ["-c", start, name],
            "env": [{"name": "DIR", "value": self.dir.path()}, {"name": "KEY", "value": "s3cret"}],
        })
    }

    fn set_script(&self, name: &str, script: &str) {
        fs::write(self.path(&format!("{name}.sh")), script).unwrap();
    }

    fn load(&self, text: &str) -> CredentialProviders {
        fs::write(self.path("config"), text).unwrap();
        CredentialProviders::load(&self.path("config"), self.dir.path())
    }

    /// Loads one provider, named `p`.
    fn with_script(&self, script: &str) -> CredentialProviders {
        self.load(&config(&[self.install("p", script)]))
    }

    fn requests(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.path("requests")).unwrap_or_default();
        text.lines().map(|line| line.parse().unwrap()).collect()
    }

    fn runs(&self) -> usize {
        self.requests().len()
    }
}

fn config(providers: &[Value]) -> String {
    let version = "kubelet.config.k8s.io/v1";
    json!({"apiVersion": version, "kind": "CredentialProviderConfig", "providers": providers})
        .to_string()
}

fn changed(mut object: Value, changes: &Value) -> Value {
    for (key, value) in changes.as_object().unwrap() {
        object[key] = value.clone();
    }
    object
}

/// Returns a script that prints the usual response with `changes`. Its password is `$RUN`.
fn respond(changes: &Value) -> String {
    let usual = json!({
        "apiVersion": API,
        "kind": "CredentialProviderResponse",
        "cacheKeyType": "Registry",
        "auth": auth("*.example", "$RUN"),
    });
    format!("cat <<END\n{}\nEND\n", changed(usual, changes))
}

fn auth(key: &str, password: &str) -> Value {
    json!({key: {"username": "u", "password": password}})
}

fn basic(password: impl std::fmt::Display) -> HeaderValue {
    let encoded = STANDARD.encode(format!("u:{password}"));
    format!("Basic {encoded}").parse().unwrap()
}

/// Waits in real time.
async fn until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline);
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_provider_gets_the_request_and_both_environments() {
    let node = Node::new();
    let response = json!({"auth": auth("r.example", "$KEY $CARGO_PKG_NAME")});
    let providers = node.with_script(&respond(&response));
    assert!(providers.matches(APP) && !providers.matches("r.test/app"));
    assert_eq!(providers.password("r.test/app").await, None);
    // The callers are tasks.
    let task = tokio::spawn(async { (providers.password(APP).await, providers) });
    let (password, providers) = task.await.unwrap();
    let inherited = std::env::var("CARGO_PKG_NAME").unwrap_or_default();
    assert_eq!(password, Some(basic(format!("s3cret {inherited}"))));
    assert!(password.unwrap().is_sensitive());
    let request = json!({"apiVersion": API, "kind": "CredentialProviderRequest", "image": APP});
    assert_eq!(node.requests(), [request]);
    let debug = format!("{providers:?}");
    assert!(!debug.contains("s3cret") && !debug.contains("Basic"));
    assert_eq!(providers.problem(), None);
}

#[tokio::test(start_paused = true)]
async fn a_directory_has_yaml_and_json_of_all_versions() {
    let node = Node::new();
    let beta = "credentialprovider.kubelet.k8s.io/v1beta1";
    let response = json!({"apiVersion": beta, "auth": auth("r.example", "first")});
    let first = node.install("first", &respond(&response));
    let yaml = format!(
        "---\nkind: CredentialProviderConfig\napiVersion: kubelet.config.k8s.io/v1alpha1\n\
         providers:\n- name: first\n  apiVersion: {beta}\n  matchImages:\n  - \"*.example\"\n  \
         defaultCacheDuration: 1m\n  future: 1\n  args: {}\n  env: {}\n---\n",
        first["args"], first["env"]
    );
    let keys = changed(auth("r.example", "second"), &auth("r.example/b", "long"));
    let second = node.install("second", &respond(&json!({"auth": keys})));
    let optional = json!({"tokenAttributes": {"requireServiceAccount": false}});
    let required = json!({"tokenAttributes": {"requireServiceAccount": true}});
    let others = [
        changed(second, &optional),
        changed(node.install("skipped", "exit 1"), &required),
    ];
    fs::create_dir_all(node.path("d/folder.yaml")).unwrap();
    fs::write(node.path("d/1.yml"), yaml).unwrap();
    fs::write(node.path("d/2.json"), config(&others)).unwrap();
    fs::write(node.path("d/3.txt"), "{").unwrap();
    let providers = CredentialProviders::load(&node.path("d"), node.dir.path());
    assert_eq!(providers.problem(), None);
    assert_eq!(providers.password(APP).await, Some(basic("first")));
    assert_eq!(providers.password("r.example/b").await, Some(basic("long")));
    assert_eq!(node.runs(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_unusable_configuration_is_a_problem() {
    let node = Node::new();
    let entry = node.install("p", "");
    let with = |changes| config(&[changed(entry.clone(), &changes)]);
    let required = json!({"tokenAttributes": {"requireServiceAccount": true}});
    for (text, cause) in [
        (String::new(), "empty"),
        ("a: [s3cret".to_owned(), "neither JSON nor YAML"),
        ("kind: Pod\napiVersion: v1".to_owned(), "is not a Cred"),
        (" ".repeat(2 << 20), "longer than 1 MiB"),
        (config(&[]), "no provider"),
        (config(&[entry.clone(), entry.clone()]), "twice"),
        (with(required), "service account"),
        (with(json!({"name": "../p"})), "not a plain file name"),
        (with(json!({"name": "/bin/sh"})), "not a plain file name"),
        (with(json!({"name": ".."})), "not a plain file name"),
        (with(json!({"apiVersion": "v1"})), "apiVersion"),
        (with(json!({"matchImages": []})), "matchImages"),
        (with(json!({"matchImages": ["r:*"]})), "matchImages"),
        (with(json!({"defaultCacheDuration": "-1s"})), "negative"),
        (with(json!({"env": "KEY=s3cret"})), "wrong type"),
        (with(json!({"name": "absent"})), "provider.bin_dir"),
    ] {
        let providers = node.load(&text);
        let problem = providers.problem().unwrap();
        assert!(problem.contains(cause), "{cause}: {problem}");
        assert!(!problem.contains("s3cret"), "{problem}");
        assert_eq!(providers.password(APP).await, None);
    }
    let missing = CredentialProviders::load(&node.path("missing"), node.dir.path());
    assert!(missing.problem().unwrap().contains("cannot be read"));
    assert_eq!(node.runs(), 0);
}

#[test]
fn durations_are_read_as_go_prints_them() {
    for (text, nanos) in [
        ("0", 0),
        ("0s", 0),
        ("1.5µs", 1500),
        ("1h0m0s", 3_600_000_000_000),
        ("1.5h", 5_400_000_000_000),
        ("1m59.999999123s", 119_999_999_123),
    ] {
        let expected = Duration::from_nanos(nanos);
        assert_eq!(parse_duration(text), Some(expected), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_is_reused_within_its_scope() {
    for (scope, runs) in [("Image", 3), ("Registry", 2), ("Global", 1)] {
        let node = Node::new();
        let providers = node.with_script(&respond(&json!({"cacheKeyType": scope})));
        for repository in [APP, APP, "r.example/b", "s.example/b"] {
            assert!(providers.password(repository).await.is_some());
        }
        assert_eq!(node.runs(), runs, "{scope}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_is_reused_for_its_duration_or_the_default() {
    for (given, duration) in [(json!("2s"), Duration::from_secs(2)), (Value::Null, HOUR)] {
        let node = Node::new();
        let providers = node.with_script(&respond(&json!({"cacheDuration": given})));
        for password in [1, 1, 2] {
            assert_eq!(providers.password(APP).await, Some(basic(password)));
            advance(duration / 2).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_share_a_run_that_is_not_cached() {
    for duration in ["0s", "-1s"] {
        let node = Node::new();
        let providers = node.with_script(&respond(&json!({"cacheDuration": duration})));
        for run in 1..=2 {
            let callers = [APP, "r.example/b"].repeat(10).into_iter();
            let passwords = join_all(callers.map(|name| providers.password(name))).await;
            assert_eq!(passwords, vec![Some(basic(run)); 20]);
        }
        assert_eq!(providers.renew(APP, &basic(1)).await, Renewal::NotExpired);
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_password_is_renewed_once_for_all_callers() {
    let node = Node::new();
    let providers = node.with_script(&respond(&json!({})));
    let old = providers.password(APP).await.unwrap();
    assert_eq!(providers.renew(APP, &old).await, Renewal::NotExpired);
    for _ in 0..2 {
        advance(RECENT_AGE_MAX).await;
        let renewals = join_all((0..10).map(|_| providers.renew(APP, &old))).await;
        assert_eq!(renewals, vec![Renewal::Renewed(basic(2)); 10]);
    }
    assert_eq!(providers.password(APP).await, Some(basic(2)));
    for script in ["exit 1".to_owned(), respond(&json!({"auth": null}))] {
        node.set_script("p", &script);
        advance(RECENT_AGE_MAX).await;
        assert_eq!(providers.renew(APP, &basic(2)).await, Renewal::Unavailable);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lasting_refusal_runs_the_provider_once_in_five_seconds() {
    for (duration, password) in [("0s", "$RUN"), ("1h", "$RUN"), ("0s", "a"), ("1h", "a")] {
        let node = Node::new();
        let response = json!({"cacheDuration": duration, "auth": auth("r.example", password)});
        let providers = node.with_script(&respond(&response));
        for _ in 0..15 {
            let refused = providers.password(APP).await.unwrap();
            let mut renewal = providers.renew(APP, &refused).await;
            if let Renewal::Renewed(renewed) = &renewal {
                assert_ne!(renewed, refused);
                renewal = providers.renew(APP, renewed).await;
            }
            assert_eq!(renewal, Renewal::NotExpired);
            advance(Duration::from_secs(1)).await;
        }
        assert_eq!(node.runs(), 3, "{duration} {password}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_pauses_the_runs_for_its_registry() {
    let node = Node::new();
    let providers = node.with_script("echo starting >&2; echo no role >&2; exit 3");
    for repository in [APP, APP, "r.example/b"] {
        assert_eq!(providers.password(repository).await, None);
    }
    let problem = providers.problem().unwrap();
    let cause = "for r.example failed with exit status: 3 (no role)";
    assert!(problem.contains(cause), "{problem}");
    node.set_script("p", &respond(&json!({})));
    assert_eq!(providers.password("s.example/b").await, Some(basic(2)));
    assert_eq!(providers.problem(), None);
    assert_eq!(providers.password(APP).await, None);
    advance(RECENT_AGE_MAX).await;
    assert_eq!(providers.password(APP).await, Some(basic(3)));
}

#[tokio::test(start_paused = true)]
async fn a_problem_names_the_fault_and_no_password() {
    let node = Node::new();
    let providers = node.with_script("");
    let leak = respond(&json!({"auth": auth("r.example", "$KEY")}));
    let token = "$KEY".repeat(7);
    for (script, cause) in [
        ("echo $KEY".to_owned(), "not JSON"),
        (respond(&json!({"auth": "$KEY"})), "not JSON"),
        (respond(&json!({"cacheKeyType": "$KEY"})), "cacheKeyType"),
        (respond(&json!({"cacheDuration": "$KEY"})), "cacheDuration"),
        (respond(&json!({"kind": "$KEY"})), "its kind"),
        (respond(&json!({"apiVersion": "$KEY"})), "its apiVersion"),
        (format!("{leak}echo $KEY >&2; exit 1"), "exit status: 1"),
        (format!("exec >&2; {leak}exit 1"), "exit status: 1"),
        (format!("echo bad {token}. >&2; exit 1"), "bad [redacted]."),
        ("yes $KEY".to_owned(), "more than 1 MiB"),
    ] {
        node.set_script("p", &script);
        advance(RECENT_AGE_MAX).await;
        assert_eq!(providers.password(APP).await, None, "{script}");
        let problem = providers.problem().unwrap();
        assert!(problem.contains(cause), "{cause}: {problem}");
        assert!(!problem.contains("s3cret"), "{problem}");
    }
}

#[tokio::test(start_paused = true)]
async fn long_messages_do_not_block_a_provider() {
    let node = Node::new();
    let script = format!("head -c 3000000 /dev/zero >&2\n{}", respond(&json!({})));
    let providers = node.with_script(&script);
    assert_eq!(providers.password(APP).await, Some(basic(1)));
}

#[tokio::test(start_paused = true)]
async fn a_hung_provider_is_killed_with_its_children_after_its_caller_has_left() {
    let node = Node::new();
    let providers = node.with_script("sleep 600 & echo $! > new; mv new child; wait");
    tokio::select! {
        _ = providers.password(APP) => panic!("the provider hangs"),
        () = until(|| node.path("child").exists()) => {}
    }
    let child = fs::read_to_string(node.path("child")).unwrap();
    let is_running = || {
        let stat = fs::read_to_string(format!("/proc/{}/stat", child.trim()));
        stat.is_ok_and(|stat| !stat.contains(") Z "))
    };
    assert!(is_running());
    let (password, ()) = tokio::join!(providers.password(APP), advance(RUN_TIMEOUT));
    assert_eq!(password, None);
    assert!(providers.problem().unwrap().contains("within 60 s"));
    assert_eq!(node.runs(), 1);
    until(|| !is_running()).await;
}
