//! Test registries and file servers that send scripted bytes, valid or not.
//!
//! This crate is internal: its items may change in any release.
//!
//! [`ScriptedServer`] is the server. [`FakeRegistry`] and [`FakeHub`] give it the responses of a
//! correct registry and a correct model hub, and [`serve`] those of a file server.
//! [`upstream`] creates a registry client that may connect to this machine. [`is_confined`] keeps a
//! test from reaching any other.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod answers;
mod clock;
mod confine;
mod hub;
mod registry;
mod server;

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderName, HeaderValue};

pub use answers::{digest, manifest, manifest_of_layer, part, right, said, serve};
pub use clock::{bound_jumps, bound_jumps_to, disable_pacing, frozen};
pub use confine::is_confined;
use darter_metrics::Metrics;
use darter_upstream::dial::proxies::Proxies;
use darter_upstream::{ConnectionPolicy, Upstream, UpstreamRequest, UpstreamSettings};
pub use hub::FakeHub;
pub use registry::{FakeRegistry, PushedImage, RegistryBug};
pub use server::{ScriptedReply, ScriptedServer, SeenRequest, reply};

/// Returns whether seeded tests play their long series, as they do in CI.
#[must_use]
pub fn is_long_run() -> bool {
    std::env::var_os("CI").is_some()
}

/// Returns a registry client that may connect to 127.0.0.1, and its metrics.
pub fn upstream() -> (Arc<Upstream>, Arc<Metrics>) {
    upstream_with(&[("127.0.0.1", ConnectionPolicy::default())])
}

/// Returns a registry client with these policies.
pub fn upstream_with(policies: &[(&str, ConnectionPolicy)]) -> (Arc<Upstream>, Arc<Metrics>) {
    upstream_through(Proxies::none(), policies)
}

/// Returns a registry client with these proxies and policies.
pub fn upstream_through(
    proxies: Proxies,
    policies: &[(&str, ConnectionPolicy)],
) -> (Arc<Upstream>, Arc<Metrics>) {
    let metrics = Arc::new(Metrics::default());
    let policies: BTreeMap<_, _> = policies
        .iter()
        .map(|(host, policy)| (host.parse().unwrap(), policy.clone()))
        .collect();
    let settings = UpstreamSettings {
        policies,
        ..UpstreamSettings::default()
    };
    (
        Arc::new(Upstream::with_proxies(proxies, settings, metrics.clone()).unwrap()),
        metrics,
    )
}

/// Builds a blob request from a URL and a client's headers.
pub fn origin(url: &str, headers: &[(&str, &str)]) -> UpstreamRequest {
    let headers = headers
        .iter()
        .map(|(name, value)| {
            (
                name.parse::<HeaderName>().unwrap(),
                HeaderValue::from_str(value).unwrap(),
            )
        })
        .collect();
    UpstreamRequest::new(url.parse().unwrap(), headers)
}
