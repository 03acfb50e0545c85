//! Access control for the admin port. The same rule covers reads and writes:
//!
//! | | without `admin.token_file` | with it |
//! |---|---|---|
//! | [`PUBLIC_PATHS`] | any client | any client |
//! | `/metrics`, unless `admin.public_metrics` is false | any client | any client |
//! | everything else | privileged clients | clients with the token |
//!
//! A *privileged client* runs on this host as root, or as the agent's user or a member of its group
//! (see [`Caller`]). Its `Host` header must have an IP address or an allowed name of this host (see
//! [`HostNames`]). That excludes a web page that uses DNS rebinding to point its own name at this
//! host. If such a page connects over loopback, `/metrics` is not public for it either.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_config::HostNames;
use darter_proxy::clients::{Caller, is_loopback};
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, StatusCode};

/// The paths that the kubelet and the Harbor registry probe. They are public because the kubelet's
/// probes send no credentials, and the kubelet kills an agent that refuses them. The details of
/// the health checks in `/readyz` reveal members and hosts, so a client gets them only if it passes
/// `check_even_if_public`.
const PUBLIC_PATHS: [&str; 4] = [
    "/livez",
    "/readyz",
    "/_ping",
    super::jobs::HARBOR_HEALTH_PATH,
];

pub(super) const METRICS_PATH: &str = "/metrics";

/// The access settings from the configuration.
#[derive(Clone, Debug)]
pub struct AdminAccess {
    /// The token that clients must present. Without one, only privileged clients have access to
    /// the paths that are not public.
    pub token: Option<Arc<str>>,
    /// Whether any client may read the metrics.
    pub public_metrics: bool,
    /// The names that clients may use for this host.
    pub allowed_host_names: HostNames,
}

/// A client's connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct AdminClient {
    /// The address that the client connected from.
    pub(super) address: SocketAddr,
    /// The address of this host that the client connected to.
    pub(super) local_ip: IpAddr,
    pub(super) caller: Caller,
}

/// The reason that a client is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AccessDenied {
    #[error(
        "send the token from admin.token_file, as a Bearer token or as the password of any user"
    )]
    TokenRequired,
    #[error(
        "only local clients have access; remote clients need a token, set with admin.token_file in \
         the agent's configuration"
    )]
    RemoteClient,
    #[error("only root and the agent's user or group have access: use sudo, or join that group")]
    OtherUser,
    #[error(
        "unknown host name: add it to node.host_names in the agent's configuration, or use an IP \
         address"
    )]
    UnknownHostName,
}

impl AccessDenied {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::TokenRequired => StatusCode::UNAUTHORIZED,
            Self::RemoteClient | Self::OtherUser | Self::UnknownHostName => StatusCode::FORBIDDEN,
        }
    }

    /// Returns a challenge if the token would let the client in. A challenge is allowed with any
    /// status (RFC 9110, section 11.6.1).
    pub(super) fn challenge(self) -> Option<[(HeaderName, &'static str); 1]> {
        (self == Self::TokenRequired).then_some([(WWW_AUTHENTICATE, "Basic realm=\"darter\"")])
    }
}

impl AdminAccess {
    /// Checks whether a client may access a path.
    pub(super) fn check(
        &self,
        path: &str,
        headers: &HeaderMap,
        client: AdminClient,
    ) -> Result<(), AccessDenied> {
        if PUBLIC_PATHS.contains(&path) {
            Ok(())
        } else {
            self.check_even_if_public(path, headers, client)
        }
    }

    /// Checks access without the exemption for [`PUBLIC_PATHS`]. The exemption for public metrics
    /// still applies.
    pub(super) fn check_even_if_public(
        &self,
        path: &str,
        headers: &HeaderMap,
        client: AdminClient,
    ) -> Result<(), AccessDenied> {
        let is_loopback_client = is_loopback(client.address.ip());
        let is_same_host = is_loopback_client
            || client.address.ip().to_canonical() == client.local_ip.to_canonical();
        // A client on this host that uses an unknown host name may be a browser, in a DNS rebinding
        // attack.
        let may_be_rebinding =
            is_same_host && !self.allowed_host_names.is_host_header_allowed(headers);
        // For public metrics, the host name is checked only over loopback. At this host's other
        // addresses, remote clients may read the metrics with any `Host` header, so the check would
        // protect nothing.
        if path == METRICS_PATH && self.public_metrics && !(is_loopback_client && may_be_rebinding)
        {
            return Ok(());
        }
        if let Some(token) = &self.token {
            return if has_token(headers, token) {
                Ok(())
            } else {
                Err(AccessDenied::TokenRequired)
            };
        }
        if !is_same_host {
            return Err(AccessDenied::RemoteClient);
        }
        if client.caller == Caller::Stranger {
            return Err(AccessDenied::OtherUser);
        }
        if may_be_rebinding {
            return Err(AccessDenied::UnknownHostName);
        }
        Ok(())
    }
}

/// Returns whether the request presents `token`. The comparison takes constant time.
fn has_token(headers: &HeaderMap, token: &str) -> bool {
    let presented = headers
        .get(AUTHORIZATION)
        .and_then(|value| extract_token(value.to_str().ok()?));
    presented.is_some_and(|presented| {
        verify_slices_are_equal(presented.as_bytes(), token.as_bytes()).is_ok()
    })
}

/// Extracts the token from an `Authorization` header: a Bearer token, or the password of any user.
fn extract_token(authorization: &str) -> Option<String> {
    let (scheme, value) = authorization.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.trim().to_owned());
    }
    let user_and_password = String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok()?;
    let (_, password) = user_and_password.split_once(':')?;
    scheme
        .eq_ignore_ascii_case("basic")
        .then(|| password.to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use http::header::HOST;

    use super::*;

    const TOKEN: &str = "0123456789abcdef";
    const PUBLIC_METRICS: bool = true;
    const PRIVATE_METRICS: bool = false;
    const NO_AUTHORIZATION: &str = "";

    /// Returns the status that a client gets, without and with a configured token.
    fn statuses(
        public_metrics: bool,
        path: &str,
        (client_ip, host_header): (&str, &str),
        authorization: &str,
    ) -> [u16; 2] {
        let mut headers = HeaderMap::from_iter([(HOST, host_header.parse().unwrap())]);
        if !authorization.is_empty() {
            headers.insert(AUTHORIZATION, authorization.parse().unwrap());
        }
        let client = AdminClient {
            address: SocketAddr::new(client_ip.parse().unwrap(), 9),
            local_ip: "10.0.0.1".parse().unwrap(),
            caller: Caller::Privileged,
        };
        [None, Some(TOKEN.into())].map(|token| {
            let access = AdminAccess {
                token,
                public_metrics,
                allowed_host_names: HostNames::new("node-7", &[]),
            };
            access
                .check(path, &headers, client)
                .map_or_else(|refusal| refusal.status().as_u16(), |()| 200)
        })
    }

    #[test]
    fn access_follows_the_table_for_each_path_and_client() {
        // Each pair has a client's address, and the `Host` header that the client sends.
        let loopback = ("127.0.0.1", "127.0.0.1:15003");
        let same_host = ("10.0.0.1", "node-7:15003");
        let remote = ("10.0.0.9", "10.0.0.1:15003");
        let remote_by_name = ("10.0.0.9", "darter.kube-system.svc:15003");
        let rebound = ("127.0.0.1", "rebound.example:15003");
        let rebound_on_lan = ("10.0.0.1", "rebound.example:15003");
        for path in [
            "/",
            "/api/v1/tasks",
            "/api/v1/events",
            "/env",
            "/preheats",
            "/preheats/1",
            "/nothing",
        ] {
            for (client, expected) in [
                (loopback, [200, 401]),
                (("::1", "localhost:15003"), [200, 401]),
                (("::ffff:127.0.0.1", "localhost"), [200, 401]),
                (same_host, [200, 401]),
                (remote, [403, 401]),
                (remote_by_name, [403, 401]),
                (rebound, [403, 401]),
                (rebound_on_lan, [403, 401]),
            ] {
                assert_eq!(
                    statuses(PUBLIC_METRICS, path, client, NO_AUTHORIZATION),
                    expected,
                    "{path} {client:?}"
                );
            }
        }
        for (client, expected) in [
            (loopback, [200; 2]),
            (remote, [200; 2]),
            (remote_by_name, [200; 2]),
            (rebound, [403, 401]),
        ] {
            assert_eq!(
                statuses(PUBLIC_METRICS, "/metrics", client, NO_AUTHORIZATION),
                expected,
                "{client:?}"
            );
        }
        assert_eq!(
            (
                statuses(PRIVATE_METRICS, "/metrics", loopback, NO_AUTHORIZATION),
                statuses(PRIVATE_METRICS, "/metrics", remote, NO_AUTHORIZATION)
            ),
            ([200, 401], [403, 401])
        );
        for path in PUBLIC_PATHS {
            assert_eq!(
                (
                    statuses(PUBLIC_METRICS, path, rebound, NO_AUTHORIZATION),
                    statuses(PRIVATE_METRICS, path, remote_by_name, NO_AUTHORIZATION)
                ),
                ([200; 2], [200; 2]),
                "{path}"
            );
        }
    }

    #[test]
    fn another_local_user_gets_only_health_and_metrics_without_the_token() {
        let client = AdminClient {
            address: "127.0.0.1:9".parse().unwrap(),
            local_ip: "127.0.0.1".parse().unwrap(),
            caller: Caller::Stranger,
        };
        let headers = HeaderMap::from_iter([
            (HOST, "127.0.0.1".parse().unwrap()),
            (AUTHORIZATION, format!("Bearer {TOKEN}").parse().unwrap()),
        ]);
        let check = |token: Option<&str>, path| {
            let access = AdminAccess {
                token: token.map(Arc::from),
                public_metrics: true,
                allowed_host_names: HostNames::default(),
            };
            access.check(path, &headers, client)
        };
        assert_eq!(check(None, "/readyz"), Ok(()));
        assert_eq!(check(None, "/metrics"), Ok(()));
        assert_eq!(check(None, "/api/v1/images"), Err(AccessDenied::OtherUser));
        assert_eq!(check(Some(TOKEN), "/api/v1/images"), Ok(()));
    }

    #[test]
    fn the_token_is_accepted_as_bearer_or_password() {
        let basic_auth =
            |password: &str| format!("Basic {}", STANDARD.encode(format!("harbor:{password}")));
        for (authorization, status) in [
            (format!("Bearer {TOKEN}"), 200),
            (basic_auth(TOKEN), 200),
            (basic_auth("0123456789abcdeF"), 401),
            ("Bearer 0123456789abcde".to_owned(), 401),
            ("Digest x".to_owned(), 401),
        ] {
            for client in [
                ("10.0.0.9", "darter.example"),
                ("127.0.0.1", "127.0.0.1"),
                ("127.0.0.1", "darter.example"),
            ] {
                let [_, with_token] = statuses(PUBLIC_METRICS, "/preheats", client, &authorization);
                assert_eq!(with_token, status, "{client:?} {authorization}");
            }
        }
    }
}
