//! Rewrites the URLs in a registry's response to a mirrored request.
//!
//! A client resolves relative URLs against the agent's URL, which loses the registry. Its next
//! request, with its credentials, could then go to a different registry. This module therefore
//! resolves every URL. URLs on the same registry are mapped back to the client's form, others
//! become absolute, and invalid ones are dropped.

use darter_upstream::{Upstream, resolve};
use http::Uri;
use http::header::{HeaderMap, HeaderName, HeaderValue, LINK, LOCATION};

use super::mirror::MirroredRequest;

/// Rewrites the response headers that contain URLs.
pub(super) fn translate(headers: &mut HeaderMap, mirrored: &MirroredRequest, upstream: &Upstream) {
    let client_url = |text: &str| client_url(text, mirrored, upstream);
    // Without a host, the client keeps the login in its URL and any gateway in front of the agent.
    rewrite(headers, &LOCATION, |text| {
        let url = client_url(text)?;
        let path = url.strip_prefix(mirrored.agent_origin());
        Some(
            path.filter(|path| path.starts_with('/'))
                .unwrap_or(&url)
                .to_owned(),
        )
    });
    rewrite(headers, &LINK, |text| rewrite_link(text, client_url));
}

fn rewrite(
    headers: &mut HeaderMap,
    name: &HeaderName,
    translated: impl Fn(&str) -> Option<String>,
) {
    if !headers.contains_key(name) {
        return;
    }
    let values: Vec<HeaderValue> = headers
        .get_all(name)
        .iter()
        .filter_map(|value| HeaderValue::try_from(translated(value.to_str().ok()?)?).ok())
        .collect();
    headers.remove(name);
    for value in values {
        headers.append(name, value);
    }
}

/// Returns the URL that the client must request, or `None` if `text` is invalid.
fn client_url(text: &str, mirrored: &MirroredRequest, upstream: &Upstream) -> Option<String> {
    let url: Uri = resolve(&mirrored.url, text).ok()?;
    let same = matches!(
        (upstream.origin_of(&url), upstream.origin_of(&mirrored.url)),
        (Ok(one), Ok(other)) if one == other
    );
    Some(
        same.then(|| mirrored.to_agent_url(&url))
            .flatten()
            .unwrap_or_else(|| url.to_string()),
    )
}

/// Rewrites the URLs in angle brackets of a `Link` header (RFC 8288). Returns `None` if any is
/// invalid.
fn rewrite_link(text: &str, client_url: impl Fn(&str) -> Option<String>) -> Option<String> {
    let (mut rewritten, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('<') {
        let (url, after) = after.split_once('>')?;
        rewritten.push_str(&format!("{before}<{}>", client_url(url)?));
        rest = after;
    }
    Some(rewritten + rest)
}
