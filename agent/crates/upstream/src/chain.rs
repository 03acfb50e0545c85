//! The one loop that follows redirects. Its callers decide which ones to follow, and with which
//! credentials.

use std::ops::ControlFlow;

use http::header::LOCATION;
use http::{Response, Uri};

use crate::target::{is_redirect, resolve_location};

/// Maximum number of redirects. Registries use one, or two behind a global load balancer.
const REDIRECTS_MAX: usize = 5;

/// Sends `hop`, and each hop that `send` continues with, until `send` has a result.
///
/// # Errors
/// Those of `send`, and `too_many` after too many redirects.
pub async fn follow_chain<Hop, T, E, F>(
    mut hop: Hop,
    mut send: impl FnMut(Hop) -> F,
    too_many: E,
) -> Result<T, E>
where
    F: Future<Output = Result<ControlFlow<T, Hop>, E>>,
{
    for _ in 0..=REDIRECTS_MAX {
        match send(hop).await? {
            ControlFlow::Break(result) => return Ok(result),
            ControlFlow::Continue(next) => hop = next,
        }
    }
    Err(too_many)
}

/// Returns the URL that the response for `url` redirects to.
pub fn redirect_target<B>(url: &Uri, response: &Response<B>) -> Option<Uri> {
    if !is_redirect(response.status()) {
        return None;
    }
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    resolve_location(url, location).ok()
}
