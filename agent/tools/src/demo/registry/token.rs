//! Bearer tokens as registries give them: JSON web tokens (RFC 7519) that say when they end. Nobody signs these.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Request;
use http::header::HOST;
use serde::{Deserialize, Serialize};

use super::Shared;

/// Where tokens are given.
pub(super) const PATH: &str = "/token";

#[derive(Serialize, Deserialize)]
struct Claims {
    /// Milliseconds from the registry's start to the making of the token.
    made: u64,
    /// Its end for others, in seconds since 1970.
    exp: u64,
}

/// A token server's answer.
pub(super) fn make(started: Instant, life: Duration) -> String {
    let end = SystemTime::now() + life;
    let exp = end.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let claims = serde_json::json!(Claims {
        made: started.elapsed().as_millis() as u64,
        exp
    })
    .to_string();
    let token = format!("e30.{}.", URL_SAFE_NO_PAD.encode(claims));
    serde_json::json!({"token": token}).to_string()
}

/// Whether an `Authorization` holds a token that is still good.
pub(super) fn is_good(given: Option<&str>, life: Duration, started: Instant) -> bool {
    let claims = given.and_then(|given| given.strip_prefix("Bearer ")?.split('.').nth(1));
    let claims = claims.and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    let claims = claims.and_then(|claims| serde_json::from_slice::<Claims>(&claims).ok());
    claims.is_some_and(|claims| {
        started
            .elapsed()
            .saturating_sub(Duration::from_millis(claims.made))
            < life
    })
}

/// What the registry asks for.
pub(super) fn challenge<B>(shared: &Shared, request: &Request<B>) -> String {
    if shared.options.token_life.is_none() || request.uri().path() == PATH {
        return "Basic realm=\"demo registry\"".to_owned();
    }
    let scheme = if shared.options.tls.is_some() {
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
