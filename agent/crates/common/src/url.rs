//! Shows URLs in logs, errors, traces and the admin port.
//!
//! Any part of a URL may be a secret, so nothing here searches for secrets. A URL is parsed, and
//! only the parts that are known to be names are shown. A text that does not parse is not shown.

use std::fmt::Display;

use percent_encoding::percent_decode_str;

use crate::bucket::BucketName;
use crate::hash::sha256;
use crate::host::HostPort;
use crate::image::ImageReference;
use crate::model::{self, Model};
use crate::registry::{API_ROOT_PATH, RegistryPath};

/// The placeholder for a text that is not shown.
pub const REDACTED: &str = "[redacted]";

/// The error for a URL that fails [`has_clear_host`].
pub const UNCLEAR_HOST_MESSAGE: &str = "expected a URL such as https://example.org/file. Write / as \
                                        %2F in a password, and @ as %40 in a path";

/// Stands for the omitted part of a path. A short hash of that part follows.
const ELLIPSIS: &str = "...";

/// These hex digits tell two folders apart, but are too few to confirm a guess of a secret.
const HASH_DIGITS: usize = 4;

/// The length of `safetensors`. The last part of a JSON Web Token is longer.
const EXTENSION_BYTES_MAX: usize = 11;

/// The longest file name without an extension that is shown, such as `kubectl`. It must consist of
/// small letters, which leaves too few combinations for a token.
const WORD_BYTES_MAX: usize = 8;

/// The parts of a URL that may be shown, or that say what is left out.
struct UrlParts<'a> {
    /// Includes `://`, and may be empty.
    scheme: &'a str,
    /// Includes the port, and is empty if the text is only a path.
    host: &'a str,
    path: &'a str,
    has_query: bool,
}

impl<'a> UrlParts<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let scheme_length = text
            .split_once("://")
            .filter(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()))
            .map_or(0, |(scheme, _)| scheme.len() + "://".len());
        let (scheme, rest) = text.split_at(scheme_length);
        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let host = authority.rsplit('@').next()?;
        let is_only_path = scheme.is_empty() && authority.is_empty();
        if !is_only_path && is_cut_off_login(&parse_host(host)?, rest) {
            return None;
        }
        let (path, after_path) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
        Some(Self {
            scheme,
            host,
            path,
            has_query: after_path.starts_with('?'),
        })
    }

    fn with_path(&self, path: &str) -> String {
        let Self { scheme, host, .. } = self;
        if self.has_query {
            format!("{scheme}{host}{path}?{REDACTED}")
        } else {
            format!("{scheme}{host}{path}")
        }
    }
}

/// Returns the host of a URL and the name of what it leads to: a file, an image or a model. The
/// rest of the path becomes a short hash, as in `https://files.example/...3fa9/app.zip`.
///
/// `url` is a whole URL, a host with a path, or a path. A result stays the same if it is redacted
/// again, so users can pass it to `darter why`.
#[must_use]
pub fn redact(url: impl Display) -> String {
    let url = url.to_string();
    let Some(parts) = UrlParts::parse(&url) else {
        return REDACTED.to_owned();
    };
    if parts.scheme == "https://" && url.starts_with(&format!("{}/", model::PUBLIC_HUB_URL)) {
        // The public hub's paths are names, and its errors link to them.
        return parts.with_path(parts.path);
    }
    parts.with_path(&shown_path(parts.path))
}

/// Like [`redact`], for a URL whose whole path is known to be a name: that of an S3 object, or the
/// root of a registry's API.
#[must_use]
pub fn redact_except_path(url: impl Display) -> String {
    let url = url.to_string();
    UrlParts::parse(&url).map_or(REDACTED.to_owned(), |parts| parts.with_path(parts.path))
}

/// Returns a value that a user has typed, such as an argument or a setting. It is redacted if it
/// may be meant as a URL.
#[must_use]
pub fn redact_if_url(text: &str) -> String {
    let may_be_url = text.contains(['@', '?', '&'])
        || text.contains("://")
        || text.starts_with("http:")
        || text.starts_with("https:");
    if may_be_url && !is_image_or_model(text) {
        redact(text)
    } else {
        text.to_owned()
    }
}

/// Redacts each word of a server's text that may repeat a part of the request's URL.
#[must_use]
pub fn redact_urls_in(text: &str) -> String {
    let shown_word = |word: &str| {
        let inner = word.trim_matches(|c: char| c.is_whitespace() || "\"'`()<>,.:;?".contains(c));
        if inner.contains(['/', '@', '=', '%']) && !is_image_or_model(inner) {
            let shown = if inner.contains('/') {
                redact(inner)
            } else {
                REDACTED.to_owned()
            };
            word.replacen(inner, &shown, 1)
        } else {
            word.to_owned()
        }
    };
    text.split_inclusive(char::is_whitespace)
        .map(shown_word)
        .collect()
}

/// Returns whether a URL has exactly one reading, with a valid host. Any other URL must not be
/// requested, because the errors of DNS and of connections would show its supposed host.
#[must_use]
pub fn has_clear_host(url: &str) -> bool {
    UrlParts::parse(url).is_some_and(|parts| !parts.host.is_empty())
}

/// Returns what [`redact`] shows of a path.
#[must_use]
pub fn shown_path(path: &str) -> String {
    let trimmed = path.trim_end_matches('/');
    let (omitted, name) = trimmed.split_at(start_of_name(trimmed));
    let final_slashes = &path[trimmed.len()..];
    let is_hash =
        |text: &str| text.len() == HASH_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let old_hash = omitted
        .strip_prefix('/')
        .and_then(|omitted| omitted.strip_prefix(ELLIPSIS));
    if omitted.is_empty() || old_hash.is_some_and(is_hash) {
        return path.to_owned();
    }
    let digest = sha256(omitted).to_string();
    let hash = &digest[digest.len() - HASH_DIGITS..];
    format!("/{ELLIPSIS}{hash}{name}{final_slashes}")
}

impl RegistryPath {
    /// Returns the repository's name with its `host`, for display, such as `example.org/app`. A
    /// prefix may hold a token, and is shortened as in [`shown_path`]. The prefix `/api` gives
    /// `example.org//api/v2/app`.
    #[must_use]
    pub fn display_repository(&self, host: &str) -> String {
        match shown_path(&self.prefix).as_str() {
            "" => format!("{host}/{}", self.name),
            prefix => format!("{host}/{prefix}{API_ROOT_PATH}/{}", self.name),
        }
    }
}

fn parse_host(text: &str) -> Option<HostPort> {
    // A URL may name an absolute host, or have an empty port.
    let text = text.replacen(".:", ":", 1);
    text.trim_end_matches(['.', ':']).parse().ok()
}

/// Returns whether a `/`, `?` or `#` in a login may have ended the URL's authority early, as in
/// `https://to/ken@files.example/f`. `rest` is the text after the supposed `host`.
fn is_cut_off_login(host: &HostPort, rest: &str) -> bool {
    let is_qualified = |host: &str| host.contains(['.', ':']) || host == "localhost";
    let begins_with_host = |text: &str| {
        text.split_once('/')
            .is_some_and(|(host, _)| is_qualified(host) && parse_host(host).is_some())
    };
    !is_qualified(&host.host) && rest.split('@').skip(1).any(begins_with_host)
}

fn is_image_or_model(text: &str) -> bool {
    text.parse::<ImageReference>().is_ok()
        || text.parse::<Model>().is_ok()
        || text.parse::<BucketName>().is_ok()
        || ImageReference::parse_artifact(text).is_ok()
}

/// Returns the offset from which a path names an image, a model or a file. That is the path's
/// length if it ends in no such name.
fn start_of_name(path: &str) -> usize {
    if let Some(registry_path) = RegistryPath::parse(path)
        && (registry_path.is_blob_or_manifest() || path == API_ROOT_PATH)
    {
        return registry_path.prefix.len();
    }
    let mut offsets = path.match_indices('/').map(|(offset, _)| offset);
    if let Some(offset) = offsets.find(|at| is_hub_path(&path[*at..])) {
        return offset;
    }
    match path.rsplit_once('/') {
        // After `&`, the last segment may be the end of a query whose `?` is missing.
        Some((folder, name)) if is_file_name(name) && !folder.contains('&') => folder.len(),
        _ => path.len(),
    }
}

/// Returns whether a path, relative to a model hub's URL, is that of a file or of an API call.
fn is_hub_path(path: &str) -> bool {
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let has_form = match segments[..] {
        [_, _, "resolve", _, _, ..] => true,
        [kind, _, _, "resolve", _, _, ..]
        | ["api", "resolve-cache", kind, _, ..]
        | ["api", kind, _, ..] => model::KINDS.contains(&kind),
        _ => false,
    };
    // A revision may have escaped slashes.
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    has_form && decoded.split('/').all(has_only_name_characters)
}

fn is_file_name(segment: &str) -> bool {
    let name = percent_decode_str(segment).decode_utf8_lossy();
    let has_form = match name.rsplit_once('.') {
        Some((_, extension)) => (1..=EXTENSION_BYTES_MAX).contains(&extension.len()),
        None => name.len() <= WORD_BYTES_MAX && name.bytes().all(|byte| byte.is_ascii_lowercase()),
    };
    has_form && has_only_name_characters(&name)
}

fn has_only_name_characters(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_alphanumeric() || "._-+~ ".contains(c))
}

#[cfg(test)]
mod tests;
