//! The kubelet's credential provider, and the short-lived passwords of the node identity.
//!
//! The provider is a shell script, which can reach neither the world nor its clock. So a password
//! states its own expiry, which the script reads from a file that the player keeps current.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::Duration;

use darter_common::clock::WallTime;
use serde_json::{Map, Value, json};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::layout::{Layout, Site};
use crate::users::{User, UserSecret};

/// Files in a cluster's directory.
pub(crate) const CONFIG_FILE: &str = "provider.json";
pub(crate) const EXPIRY_FILE: &str = "expiry";

/// The directory of the provider's program, which is the shell.
pub(crate) const BIN_DIR: &str = "/bin";

/// ECR's figure. Its provider has the kubelet cache a password for half of that.
const PASSWORD_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// A password's serial number is its expiry in seconds times this, plus the number of the call.
/// The script takes its process ID for that, which is below 2^22.
const CALLS_MAX: usize = 10_000_000;

/// The time that may pass on the paused clock before it stops for a program that has started.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The real time between two looks at a running program.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The most looks at one program, so that the agent's timeout can end one that hangs.
const POLLS_MAX: usize = 10_000;

/// Returns the serial number of the password that this call gets at `time`.
pub(crate) fn password_serial(time: WallTime, call: usize) -> usize {
    seconds(time.plus(PASSWORD_LIFETIME)) * CALLS_MAX + call
}

pub(crate) fn has_expired(serial: usize) -> bool {
    serial / CALLS_MAX <= seconds(WallTime::now())
}

fn seconds(time: WallTime) -> usize {
    time.since(WallTime::default()).as_secs() as usize
}

/// Returns the kubelet's `CredentialProviderConfig`. Each response has a password for every cloud
/// registry, so that an agent can send one to the wrong host.
pub(crate) fn config(layout: &Layout, dir: &Path) -> Value {
    let entry = |site: Site| {
        let user = User::Identity;
        let password = UserSecret::prefix(user, site) + "$((serial + $$))";
        let login = json!({"username": user.login_name(), "password": password});
        (layout.address(site).to_string(), login)
    };
    let auth: Map<_, _> = layout.clouds().map(entry).collect();
    let images: Vec<_> = auth.keys().cloned().collect();
    let version = "credentialprovider.kubelet.k8s.io/v1";
    let response = json!({
        "apiVersion": version,
        "kind": "CredentialProviderResponse",
        "cacheKeyType": "Registry",
        "cacheDuration": format!("{}s", PASSWORD_LIFETIME.as_secs() / 2),
        "auth": auth,
    });
    let response = response.to_string().replace('"', "\\\"");
    let script = format!("read -r request; read -r serial < \"$0\"; echo \"{response}\"");
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1",
        "kind": "CredentialProviderConfig",
        "providers": [{
            "name": "sh",
            "args": ["-c", script, dir.join(EXPIRY_FILE)],
            "apiVersion": version,
            "matchImages": images,
            "defaultCacheDuration": "0s",
        }],
    })
}

/// Stops the paused clock while a program that this thread has started is running. The clock would
/// otherwise race past the agent's timeout for it. Never returns.
#[allow(clippy::disallowed_methods, reason = "the polls must take real time")]
pub(crate) async fn hold_clock_for_programs() {
    let children = File::open("/proc/thread-self/children").unwrap();
    let is_running = |children: &File| children.read_at(&mut [0], 0).is_ok_and(|count| count > 0);
    loop {
        sleep(WATCH_INTERVAL).await;
        if is_running(&children) {
            let children = children.try_clone().unwrap();
            let polls = (0..POLLS_MAX).take_while(move |_| is_running(&children));
            // The clock does not jump while a blocking task runs.
            let wait = spawn_blocking(|| polls.for_each(|_| thread::sleep(POLL_INTERVAL)));
            wait.await.unwrap();
        }
    }
}
