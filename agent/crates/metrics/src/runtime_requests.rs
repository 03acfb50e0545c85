//! Records which container runtime has asked this agent for images of which registry. That is the
//! only proof that a runtime pulls through the agent, because the runtime may not follow what its
//! configuration files say.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

use lru::LruCache;
use serde::{Deserialize, Serialize};

use darter_common::lock::lock;
use darter_common::runtime::Runtime;

/// The limit on recorded pairs of a runtime and a registry, which is needed because clients choose
/// the registries. At the limit, the pair whose latest request is oldest is evicted.
const PAIRS_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// The latest request of one runtime for one registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeRequest {
    /// The runtime that has sent it.
    pub runtime: Runtime,
    /// The registry, as image names spell it.
    pub registry: String,
    /// The time of its arrival, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl RuntimeRequest {
    /// Returns whether the request has arrived at `time` or later.
    #[must_use]
    pub fn has_arrived_since(&self, time: SystemTime) -> bool {
        self.at_ms >= unix_ms(time)
    }
}

/// The latest requests of all runtimes, and the mirrors at which CRI-O signs in with credentials.
#[derive(Debug)]
pub struct RuntimeRequests {
    /// The time of each runtime's latest request for each registry.
    latest_unix_ms: Mutex<LruCache<(Runtime, String), u64>>,
    /// The agent's mirror addresses, by port, at which CRI-O's latest sign-in had credentials.
    /// CRI-O does not send a pod's pull secret to a mirror, so these credentials are configured for
    /// the whole node. `darter status` warns of them, because they let every pod on the node pull
    /// private images without a pull secret.
    mirrors_with_credentials: Mutex<BTreeMap<u16, SocketAddr>>,
}

impl Default for RuntimeRequests {
    fn default() -> Self {
        Self {
            latest_unix_ms: Mutex::new(LruCache::new(PAIRS_MAX)),
            mirrors_with_credentials: Mutex::default(),
        }
    }
}

impl RuntimeRequests {
    /// Records a request that arrives now.
    pub fn record(&self, runtime: Runtime, registry: String) {
        lock(&self.latest_unix_ms).put((runtime, registry), unix_ms(SystemTime::now()));
    }

    /// Forgets all requests. After `darter node configure --undo`, they no longer prove that a
    /// runtime pulls through the agent.
    pub fn forget(&self) {
        lock(&self.latest_unix_ms).clear();
    }

    /// Records that CRI-O signs in at `mirror`, an address at which the agent mirrors a registry. A
    /// sign-in without credentials is an anonymous one.
    pub fn record_sign_in(&self, mirror: SocketAddr, has_credentials: bool) {
        let mut mirrors = lock(&self.mirrors_with_credentials);
        if has_credentials {
            let address = SocketAddr::new(mirror.ip().to_canonical(), mirror.port());
            mirrors.insert(mirror.port(), address);
        } else {
            mirrors.remove(&mirror.port());
        }
    }

    /// Returns the addresses of the mirrors for which CRI-O has credentials.
    #[must_use]
    pub fn mirrors_with_credentials(&self) -> Vec<SocketAddr> {
        lock(&self.mirrors_with_credentials)
            .values()
            .copied()
            .collect()
    }

    /// Returns the latest request of each runtime for each registry, newest first.
    #[must_use]
    pub fn latest_per_runtime_and_registry(&self) -> Vec<RuntimeRequest> {
        let pairs = lock(&self.latest_unix_ms);
        let requests = pairs
            .iter()
            .map(|((runtime, registry), at_ms)| RuntimeRequest {
                runtime: *runtime,
                registry: registry.clone(),
                at_ms: *at_ms,
            });
        requests.collect()
    }
}

fn unix_ms(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
