//! Digests, tasks, hosts and paths each have one spelling, so that no other party can read them
//! differently.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use darter_common::registry::RegistryPath;
use darter_common::server::Server;
use darter_config as config;
use darter_tracker::{Digest, TaskId};

pub(crate) fn check(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    if let Ok(digest) = text.parse::<Digest>() {
        assert_eq!(digest.to_string(), text);
        let bytes = postcard::to_vec(&digest).unwrap();
        assert_eq!(postcard::from_bytes(&bytes), Ok(digest));
    }
    comes_back::<TaskId>(text);
    comes_back::<config::HostPort>(text);
    comes_back::<config::HostPattern>(text);
    if let Ok(address) = Server::https(text) {
        assert_eq!(address.to_string().parse(), Ok(address));
    }
    path(text);
}

/// Checks that a parsed value survives a round trip.
fn comes_back<T: FromStr + Display + Debug + PartialEq>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        assert_eq!(value.to_string().parse().ok(), Some(value), "{text:?}");
    }
}

/// Checks that a blob or manifest path is exactly the canonical path of its name.
fn path(text: &str) {
    let Some(canonical) = RegistryPath::parse(text).and_then(|it| it.to_text()) else {
        return;
    };
    assert_eq!(text, canonical);
    let odd = ["//", "/./", "/../", "%", "\\", "?", "#", ";"];
    assert!(
        !odd.iter().any(|odd| text.contains(odd)),
        "{text:?} may be another path elsewhere"
    );
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let short = Digest::Sha256([0xab; 32]);
    let long = Digest::Sha512([0x0f; 64]);
    let file = TaskId::file([7; 32]);
    crate::corpus::texts([
        short.to_string(),
        long.to_string(),
        file.to_string(),
        file.digest().to_string(),
        format!("/v2/library/busybox/blobs/{short}"),
        format!("/v2/a.b_c__d---e/f0/blobs/{long}"),
        format!("/api/docker/hub/v2/a/b/blobs/{short}"),
        format!("/v2/blobs/blobs/manifests/{short}"),
        "/v2/a/b/manifests/v1.2-rc_3".to_owned(),
        "/v2/a/blobs/uploads/0a1b".to_owned(),
        "Registry.Example.ORG:443".to_owned(),
        "*.example.org:5000".to_owned(),
        "10.77.0.1:5000".to_owned(),
        "[0:0::1]:5000".to_owned(),
        "fd00::1".to_owned(),
    ])
}
