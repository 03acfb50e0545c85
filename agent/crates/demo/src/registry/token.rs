//! Bearer tokens like a registry's: JSON web tokens (RFC 7519) with an expiry, but unsigned.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darter_common::clock::WallTime;
use http::Request;
use http::header::HOST;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::RegistryState;

/// The path of the demo registry's token service.
pub(super) const PATH: &str = "/token";

#[derive(Serialize, Deserialize)]
struct DemoClaims {
    /// The issue time, in milliseconds since the registry started. The registry computes a token's
    /// age from this, and ignores `exp`.
    #[serde(rename = "made")]
    issued_at_millis: u64,
    /// The expiry, in seconds since 1970. Only clients read it.
    exp: u64,
}

/// Returns the body of a token service's response, with a new token.
pub(super) fn new_token_response_body(registry_started_at: Instant, lifetime: Duration) -> String {
    let expires_at = SystemTime::from(WallTime::now()) + lifetime;
    let exp = expires_at
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    let claims = serde_json::json!(DemoClaims {
        issued_at_millis: registry_started_at.elapsed().as_millis() as u64,
        exp
    })
    .to_string();
    // `e30` is the token's empty header `{}` in base64. The signature after the last dot is empty.
    let token = format!("e30.{}.", URL_SAFE_NO_PAD.encode(claims));
    serde_json::json!({"token": token}).to_string()
}

/// Returns whether an `Authorization` header has an unexpired token.
pub(super) fn is_valid(
    authorization: Option<&str>,
    lifetime: Duration,
    registry_started_at: Instant,
) -> bool {
    let claims = authorization
        .and_then(|authorization| authorization.strip_prefix("Bearer ")?.split('.').nth(1));
    let claims = claims.and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    let claims = claims.and_then(|claims| serde_json::from_slice::<DemoClaims>(&claims).ok());
    let Some(claims) = claims else {
        return false;
    };
    let age = registry_started_at
        .elapsed()
        .saturating_sub(Duration::from_millis(claims.issued_at_millis));
    age < lifetime
}

/// Returns the `WWW-Authenticate` challenge. Without a `token_lifetime`, the registry uses no
/// tokens, and asks for a password (`Basic`). A challenge of the token service is always `Basic`
/// too.
pub(super) fn challenge<B>(registry: &RegistryState, request: &Request<B>) -> String {
    if registry.options.token_lifetime.is_none() || request.uri().path() == PATH {
        return "Basic realm=\"demo registry\"".to_owned();
    }
    let scheme = if registry.options.tls.is_some() {
        "https"
    } else {
        "http"
    };
    let host = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    format!("Bearer realm=\"{scheme}://{host}{PATH}\",service=\"demo registry\"")
}
