//! The URLs that a registry names in its answer to a mirrored request, as the client has to ask for them.
//!
//! A client resolves what it reads against the URL that it asked, which is the agent's: a relative URL would lose the
//! registry, and whatever the client sends next, its credentials with it, would go to another. So each URL is resolved here. What
//! the same registry has is named as the client named it before; everything else is named in full, and what cannot be read
//! is left out.

use darter_upstream::{Upstream, resolve};
use http::Uri;
use http::header::{HeaderMap, HeaderName, HeaderValue, LINK, LOCATION};

use super::mirror::Mirrored;

/// Rewrites the headers of an answer that name URLs.
pub(super) fn translate(headers: &mut HeaderMap, mirrored: &Mirrored, upstream: &Upstream) {
    let named = |text: &str| named(text, mirrored, upstream);
    rewrite(headers, &LOCATION, named);
    rewrite(headers, &LINK, |text| link(text, named));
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

/// A URL as the client has to ask for it; none if it cannot be read.
fn named(text: &str, mirrored: &Mirrored, upstream: &Upstream) -> Option<String> {
    let url: Uri = resolve(&mirrored.url, text).ok()?;
    let same = matches!((upstream.origin_of(&url), upstream.origin_of(&mirrored.url)), (Ok(one), Ok(other)) if one == other);
    Some(
        same.then(|| mirrored.back(&url))
            .flatten()
            .unwrap_or_else(|| url.to_string()),
    )
}

/// The URLs of a `Link` header, which stand in angle brackets (RFC 8288); none if one of them cannot be read.
fn link(text: &str, named: impl Fn(&str) -> Option<String>) -> Option<String> {
    let (mut told, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('<') {
        let (url, after) = after.split_once('>')?;
        told.push_str(&format!("{before}<{}>", named(url)?));
        rest = after;
    }
    Some(told + rest)
}
