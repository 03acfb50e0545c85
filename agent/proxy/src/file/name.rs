//! Decides which file requests share a task, by HTTP's rules for shared caches (RFC 9111, 3).
//!
//! A client's description of a file grants no access. Its digest, identifier and filter are all
//! part of the task name, so different values or a different URL lead to a different task.

use darter_tracker::TaskId;
use darter_upstream::{BlobOrigin, Credential, FileVersion};
use http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, ETAG, HeaderMap, HeaderName, HeaderValue, LAST_MODIFIED, VARY,
};

use super::FileHints;
use super::signed::is_signature;
use crate::claim;

/// Domain separator for these task names.
const CONTEXT: &str = "darter: one version of a file";

/// Returns the task for a file with the response headers `answer`, or `None` if the file must not
/// be shared or could change undetected. A file of unknown length is split into segments, so its
/// digest is ignored.
pub(super) fn of(
    origin: &BlobOrigin,
    said: &FileHints,
    answer: &HeaderMap,
    length: Option<u64>,
) -> Option<TaskId> {
    let directives = CacheDirectives::of(answer);
    if directives.any(&["no-store", "private"]) {
        return None;
    }
    let digest = said.digest.filter(|_| length.is_some());
    let version = origin.version.as_ref().map(FileVersion::value);
    // The digest detects changes that a weak validator misses.
    let version = match (version, digest) {
        (None, None) => return None,
        (None, Some(_)) => answer
            .get(ETAG)
            .or(answer.get(LAST_MODIFIED))
            .map_or(b"".as_slice(), HeaderValue::as_bytes),
        (Some(version), _) => version.as_bytes(),
    };
    let mut name = NameHasher(blake3::Hasher::new_derive_key(CONTEXT));
    name.part(filtered(&origin.url.to_string(), &said.filter).as_bytes());
    name.part(said.identifier.as_bytes());
    name.part(version);
    name.part(&length.unwrap_or_default().to_le_bytes());
    for header in list(answer, &VARY) {
        // The agent always requests the file unencoded, whatever the client accepts.
        if header == ACCEPT_ENCODING.as_str() {
            continue;
        }
        // `*` means that the response depends on more than the request headers.
        let header: HeaderName = header.parse().ok().filter(|_| header != "*")?;
        name.part(header.as_str().as_bytes());
        origin
            .headers
            .get_all(header)
            .iter()
            .for_each(|value| name.part(value.as_bytes()));
        name.part(b"");
    }
    let credential = Credential::named(&origin.headers);
    let is_for_all = directives.any(&["public", "s-maxage", "must-revalidate"]);
    if credential != Credential::named(&HeaderMap::new()) && !is_for_all {
        // Share only among clients with the same credentials.
        name.part(credential.as_bytes());
    }
    if !said.is_by_rule && !said.filter.is_empty() {
        let mut filter = said.filter.clone();
        filter.sort_unstable();
        name.part(filter.join("&").as_bytes());
    }
    if let Some(digest) = digest {
        if let Some(claimed) = claim::claimed(digest, &name.0) {
            return Some(claimed);
        }
        name.part(digest.as_bytes());
    }
    Some(TaskId::file(*name.0.finalize().as_bytes()))
}

struct NameHasher(blake3::Hasher);

impl NameHasher {
    /// Adds a length-prefixed part, so that different lists of parts never hash alike.
    fn part(&mut self, part: &[u8]) {
        self.0
            .update(&(part.len() as u64).to_le_bytes())
            .update(part);
    }
}

/// The directives of `Cache-Control`, without arguments.
struct CacheDirectives(Vec<String>);

impl CacheDirectives {
    fn of(answer: &HeaderMap) -> Self {
        let name = |directive: String| {
            directive
                .split('=')
                .next()
                .unwrap_or_default()
                .trim()
                .to_owned()
        };
        Self(list(answer, &CACHE_CONTROL).map(name).collect())
    }

    fn any(&self, names: &[&str]) -> bool {
        self.0
            .iter()
            .any(|directive| names.contains(&directive.as_str()))
    }
}

/// Returns the elements of a list header, in lower case.
pub(super) fn list(headers: &HeaderMap, name: &HeaderName) -> impl Iterator<Item = String> {
    let values = headers
        .get_all(name)
        .iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()).to_lowercase());
    let all: Vec<String> = values.collect();
    let members = all
        .iter()
        .flat_map(|value| value.split(','))
        .map(|member| member.trim().to_owned());
    members
        .filter(|member| !member.is_empty())
        .collect::<Vec<_>>()
        .into_iter()
}

/// Returns the name in `name=value`.
fn parameter(pair: &str) -> &str {
    pair.split('=').next().unwrap_or_default()
}

/// Removes the query parameters that do not identify the file.
fn filtered(url: &str, filter: &[String]) -> String {
    let Some((path, query)) = url.split_once('?') else {
        return url.to_owned();
    };
    let names = query.split('&').map(parameter);
    let is_told = |pair: &&str| !filter.iter().any(|name| name == parameter(pair));
    let told: Vec<&str> = query.split('&').filter(is_told).collect();
    let left: Vec<&str> = told
        .iter()
        .copied()
        .filter(|pair| !is_signature(names.clone(), parameter(pair)))
        .collect();
    // A client can make any URL look signed, so the name must differ from the plain URL's. A URL
    // cannot contain a space.
    let signed = if left.len() < told.len() {
        "signed "
    } else {
        ""
    };
    if left.is_empty() {
        format!("{signed}{path}")
    } else {
        format!("{signed}{path}?{}", left.join("&"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use darter_tracker::Digest;

    use super::*;

    const URL: &str = "https://models.example/weights?v=2&Expires=1&Signature=a";

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
            .collect()
    }

    fn named(
        url: &str,
        client: &[(&'static str, &'static str)],
        answer: &[(&'static str, &'static str)],
    ) -> Option<TaskId> {
        let mut answer = headers(answer);
        answer.entry("etag").or_insert("\"1\"".parse().unwrap());
        let said = FileHints {
            filter: signed(),
            is_by_rule: true,
            ..FileHints::default()
        };
        said_of(&said, url, client, &answer)
    }

    fn signed() -> Vec<String> {
        vec!["Expires".into(), "Signature".into()]
    }

    fn said_of(
        said: &FileHints,
        url: &str,
        client: &[(&'static str, &'static str)],
        answer: &HeaderMap,
    ) -> Option<TaskId> {
        let version = FileVersion::of(answer);
        let origin = BlobOrigin {
            url: url.parse().unwrap(),
            headers: headers(client),
            version,
            part: None,
        };
        of(&origin, said, answer, Some(1 << 20))
    }

    #[test]
    fn a_digest_is_of_its_source_and_opens_nothing_elsewhere() {
        let digest = Digest::Sha256([7; 32]);
        let said = |digest| FileHints {
            digest: Some(digest),
            ..FileHints::default()
        };
        let strong = headers(&[("etag", "\"1\"")]);
        let name = |url: &str, client: &[_], answer: &HeaderMap| {
            said_of(&said(digest), url, client, answer)
        };
        let usual = name(URL, &[], &strong).unwrap();
        assert_eq!(usual.content(), Some(digest));
        assert_ne!(usual, TaskId::blob(digest));
        let others = [
            name("https://models.example/public", &[], &strong),
            name(URL, &[], &headers(&[("etag", "\"2\"")])),
            name(URL, &[], &headers(&[("etag", "W/\"1\"")])),
            name(URL, &[("authorization", "Bearer a")], &strong),
            name(URL, &[("authorization", "Bearer b")], &strong),
            name(URL, &[], &HeaderMap::new()),
            said_of(&said(Digest::Sha256([8; 32])), URL, &[], &strong),
        ];
        let all: BTreeSet<TaskId> = others
            .into_iter()
            .map(Option::unwrap)
            .chain([usual])
            .collect();
        assert_eq!(all.len(), 8);
        for kept in ["private", "no-store"] {
            let answer = headers(&[("etag", "\"1\""), ("cache-control", kept)]);
            assert_eq!(name(URL, &[], &answer), None, "{kept}");
        }
    }

    #[test]
    fn a_url_that_looks_signed_is_no_plain_one() {
        let answer = headers(&[("etag", "\"1\"")]);
        let name = |url: &str| said_of(&FileHints::default(), url, &[], &answer).unwrap();
        let signed = name("https://files.example/get?sv=1&sr=public&sig=1");
        assert_ne!(signed, name("https://files.example/get"));
        assert_eq!(
            signed,
            name("https://files.example/get?sig=2&sv=1&sr=public")
        );
    }

    #[test]
    fn what_a_client_says_of_its_url_counts_for_those_who_say_the_same() {
        let answer = headers(&[("etag", "\"1\"")]);
        let said = |filter: &[&str], is_by_rule| {
            let filter = filter.iter().map(|name| (*name).to_owned()).collect();
            let said = FileHints {
                filter,
                is_by_rule,
                ..FileHints::default()
            };
            said_of(
                &said,
                "https://files.example/get?file=private&File=public",
                &[],
                &answer,
            )
        };
        let plain = said_of(
            &FileHints::default(),
            "https://files.example/get?file=private",
            &[],
            &answer,
        );
        assert_ne!(
            said(&["File"], false),
            plain,
            "a server may have read the other one"
        );
        assert_eq!(said(&["File"], true), plain, "the operator knows");
        assert_eq!(said(&["File", "a"], false), said(&["a", "File"], false));
    }

    #[test]
    fn what_may_differ_has_another_name() {
        let usual = named(URL, &[], &[]).unwrap();
        for same in [
            named(
                "https://models.example/weights?Signature=b&v=2&Expires=2",
                &[],
                &[],
            ),
            named(
                URL,
                &[
                    ("user-agent", "pip"),
                    ("accept-encoding", "gzip"),
                    ("range", "bytes=1-"),
                ],
                &[],
            ),
            named(
                URL,
                &[],
                &[
                    ("vary", "Accept-Encoding"),
                    ("cache-control", "max-age=0, no-cache"),
                ],
            ),
            named(
                URL,
                &[("authorization", "Bearer a")],
                &[("cache-control", "Public, max-age=60")],
            ),
        ] {
            assert_eq!(same, Some(usual));
        }
        let others = [
            named("http://models.example/weights?v=2", &[], &[]),
            named("https://models.example/weights?v=3", &[], &[]),
            named("https://models.example/weights", &[], &[]),
            named(URL, &[], &[("etag", "\"2\"")]),
            named(URL, &[("authorization", "Bearer a")], &[]),
            named(URL, &[("authorization", "Bearer b")], &[]),
            named(URL, &[("cookie", "a=b")], &[]),
            named(URL, &[], &[("vary", "Accept, X-Flavour")]),
            named(
                URL,
                &[("accept", "text/html")],
                &[("vary", "Accept, X-Flavour")],
            ),
        ];
        let mut names: Vec<TaskId> = others
            .into_iter()
            .map(Option::unwrap)
            .chain([usual])
            .collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), 10);
    }

    #[test]
    fn what_is_for_one_or_may_change_unnoticed_is_not_shared() {
        for answer in [
            ("cache-control", "private"),
            ("cache-control", "max-age=5, NO-STORE"),
            ("cache-control", "private=\"x-user\""),
            ("vary", "Accept, *"),
            ("etag", "W/\"1\""),
        ] {
            assert_eq!(named(URL, &[], &[answer]), None, "{answer:?}");
        }
    }
}
