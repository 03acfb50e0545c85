//! `Cache-Control` (RFC 9111, section 5.2). No other file interprets that header.

use http::HeaderMap;
use http::header::{CACHE_CONTROL, PRAGMA};

use crate::headers::list_elements;

/// darter's own directive for requests: the agent is the client's last resort, because the client
/// has tried the registry or must not. containerd sends it for the last host of a `hosts.toml` that
/// `darter node configure` has written, and gets no stale tag without it.
///
/// A header of its own would count as a credential, as every unknown header does.
pub const NO_FALLBACK_DIRECTIVE: &str = "darter-no-fallback";

/// What a request or a response allows a shared cache, such as the agent, to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheControl {
    /// The directive `no-cache`, without a value. In a request, it means that a stored response
    /// must not be used, not even after revalidation. That is stricter than RFC 9111, so that a
    /// client can make the agent fetch a damaged file anew. A copy that can be checked against a
    /// digest may still be served. In a response, the directive only implies `needs_revalidation`.
    pub no_cache: bool,
    /// A stored response may only be used after the upstream has revalidated it. This follows from
    /// `no-cache` without a value, `no-store`, `max-age=0` or `Pragma: no-cache`.
    pub needs_revalidation: bool,
    /// Nothing may be stored.
    pub no_store: bool,
    /// The response is for one user, and must not be shared.
    pub is_private: bool,
    /// Unless `is_private` or `no_store` is set too, the response may be shared although its
    /// request had credentials. RFC 9111, section 3.5, gives this effect to `s-maxage` and
    /// `must-revalidate` as well as to `public`.
    pub is_public: bool,
    /// The request has [`NO_FALLBACK_DIRECTIVE`].
    pub client_has_no_fallback: bool,
}

impl CacheControl {
    /// Parses the headers of a request or a response.
    #[must_use]
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let mut control = Self {
            // `Pragma: no-cache` is the HTTP/1.0 way to ask for revalidation.
            needs_revalidation: list_elements(headers, &PRAGMA)
                .any(|directive| directive == "no-cache"),
            ..Self::default()
        };
        for directive in list_elements(headers, &CACHE_CONTROL) {
            let (name, value) = directive.split_once('=').unwrap_or((&directive, ""));
            match (name.trim(), value.trim()) {
                ("no-cache", "") => control.no_cache = true,
                ("max-age", "0") => control.needs_revalidation = true,
                ("no-store", _) => control.no_store = true,
                ("private", _) => control.is_private = true,
                ("public" | "s-maxage" | "must-revalidate", _) => control.is_public = true,
                (NO_FALLBACK_DIRECTIVE, _) => control.client_has_no_fallback = true,
                _ => {}
            }
        }
        control.needs_revalidation |= control.no_cache || control.no_store;
        control
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_no_cache_directive_without_a_value_forbids_a_stored_response() {
        for (name, value, no_cache, needs_revalidation) in [
            (CACHE_CONTROL, "max-age=0, No-Cache", true, true),
            (CACHE_CONTROL, "max-age=0", false, true),
            (CACHE_CONTROL, "no-store", false, true),
            (CACHE_CONTROL, "max-age=60", false, false),
            (CACHE_CONTROL, "no-cache=\"set-cookie\"", false, false),
            (PRAGMA, "no-cache", false, true),
        ] {
            let control =
                CacheControl::from_headers(&HeaderMap::from_iter([(name, value.parse().unwrap())]));
            assert_eq!(
                (control.no_cache, control.needs_revalidation),
                (no_cache, needs_revalidation),
                "{value}"
            );
        }
    }
}
