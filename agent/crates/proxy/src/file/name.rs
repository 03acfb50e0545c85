//! Decides which file requests share a task, by HTTP's rules for shared caches (RFC 9111, 3).
//!
//! A *name* here is the hash that identifies a task.
//!
//! `darter get` can describe a file with three *hints* (`FileHints`): a digest, an identifier and a
//! filter. The *identifier* is any text with which the user tells files with the same URL apart,
//! and a *filter* lists the query parameters that do not identify the file. A filter may also come
//! from the operator's `rules`, and a digest from a package index.
//!
//! Hints grant no access. Every hint that the agent uses, except the operator's filter, is part of
//! the task name, so different values lead to a different task.

use darter_common::cache_control::CacheControl;
use darter_common::headers::list_elements;
use darter_facts::possession::per_upstream_task;
use darter_swarm::hash;
use darter_tracker::TaskId;
use darter_upstream::{FileVersion, UpstreamRequest};
use http::header::{
    ACCEPT_ENCODING, COOKIE, ETAG, HeaderMap, HeaderName, HeaderValue, LAST_MODIFIED, VARY,
};

use crate::client_request::FileHints;
use crate::signed::is_signature_parameter;

/// The domain separator for the task names of files.
const FILE_VERSION_CONTEXT: &str = "darter: one version of a file";

/// Returns the task for a file with the response headers `response`, or `None` if the file must not
/// be shared. A file whose `length` is unknown is shared in segments. `hints.digest` is then
/// ignored, because no single segment has the whole file's digest.
///
/// `request.version` must be the strong validator of `response`, if that has one.
pub(crate) fn for_version(
    request: &UpstreamRequest,
    hints: &FileHints,
    response: &HeaderMap,
    length: Option<u64>,
) -> Option<TaskId> {
    let cache_control = CacheControl::from_headers(response);
    // Google Cloud Storage calls each object private that is not public.
    let is_object = hints.object_bytes.is_some();
    if cache_control.no_store || cache_control.is_private && !is_object {
        return None;
    }
    let digest = length.and(hints.digest);
    let strong_validator = request.version.as_ref().map(FileVersion::value);
    // Without a strong validator, the file is shared only if it has a digest, which detects the
    // changes that a weak validator misses. The agent checks a SHA-256 digest. It leaves the check
    // of a SHA-512 digest to the client.
    let version = match (strong_validator, digest) {
        (None, None) => return None,
        (None, Some(_)) => response
            .get(ETAG)
            .or(response.get(LAST_MODIFIED))
            .map_or(b"".as_slice(), HeaderValue::as_bytes),
        (Some(validator), _) => validator.as_bytes(),
    };
    let strips_signature = true;
    let mut url = strip_parameters(&request.url.to_string(), &hints.filter, strips_signature);
    // Unless the caller has named a file, a digest can only come from a link in a package index.
    let is_package_with_digest = digest.is_some() && !hints.is_named_as_file;
    // pip 26.3.1 escapes `+` and `!` in the links of an index, and uv does not. Both must get the
    // same task.
    // <https://github.com/pypa/pip/blob/26.3.1/src/pip/_internal/models/link.py>
    if is_package_with_digest {
        url = url.replace('+', "%2B").replace('!', "%21");
    }
    let length = length.unwrap_or_default();
    let mut name = NameHasher::for_version(&url, hints, version, length);
    if is_object {
        name.add_field(b"object");
    }
    // `headers_to_hash_or_seal` shows a delegation as an `Authorization` header, so that `Vary:
    // Authorization` covers it too.
    name.add_varying_headers(&request.headers_to_hash_or_seal(), response)?;
    let mut hashed_request = request.clone();
    // Load balancers give each client a cookie of its own, but a package with a digest is the same
    // whatever the cookie. So the cookie's value is left out of the credentials' hash. Each such
    // client proves its access with a GET (see `access`).
    if is_package_with_digest && hashed_request.headers.contains_key(COOKIE) {
        hashed_request
            .headers
            .insert(COOKIE, HeaderValue::from_static("any"));
    }
    // Each node has its own token for a bucket, and proves its access with a GET too.
    if hashed_request.has_credentials() && !is_object {
        name.add_field(hashed_request.credential_hash().as_bytes());
    }
    // A client's own filter may hide a parameter that selects the file, so only clients with the
    // same filter share a task. An operator's filter is trusted.
    if !hints.is_operator_filter && !hints.filter.is_empty() {
        let mut filter = hints.filter.clone();
        filter.sort_unstable();
        name.add_field(filter.join("&").as_bytes());
    }
    if let Some(digest) = digest {
        // The digest is only a claim, so the task is also tied to all that has been hashed above. A
        // task ID has room for a SHA-256 digest, so that pulls can check the bytes against it. A
        // SHA-512 digest does not fit, so `per_upstream_task` returns `None` for it, and it is only
        // hashed into the name.
        if let Some(task_with_digest) = per_upstream_task(digest, &name.hasher) {
            return Some(task_with_digest);
        }
        name.add_field(digest.as_bytes());
    }
    Some(name.task())
}

/// Returns the task for a file whose URL redirects. `destinations` has the target of each redirect
/// in the chain. nginx makes an `ETag` from a file's size and modification time, so the files at
/// two destinations may have the same `ETag`. `task`, which comes from `for_version`, would not
/// tell those files apart.
pub(super) fn after_redirects(task: TaskId, destinations: &[String]) -> TaskId {
    let hasher = blake3::Hasher::new_derive_key("darter: a file behind redirects");
    let mut name = NameHasher { hasher };
    name.add_field(task.to_string().as_bytes());
    for destination in destinations {
        name.add_field(destination.as_bytes());
    }
    name.task()
}

/// Returns the task for a file whose first and last bytes differ from those cached under `task`.
pub(super) fn with_ends<'a>(task: TaskId, ends: impl Iterator<Item = &'a Vec<u8>>) -> TaskId {
    let hasher = blake3::Hasher::new_derive_key("darter: a file with these ends");
    let mut name = NameHasher { hasher };
    name.add_field(task.to_string().as_bytes());
    for end in ends {
        name.add_field(end);
    }
    name.task()
}

/// Returns a name that depends only on the request's URL and credentials, and so is the same for
/// all versions of a file. No content is stored under this name. It is only a key, for example for
/// the time at which the upstream last granted the file to a member.
pub(crate) fn all_versions_key(request: &UpstreamRequest) -> TaskId {
    let hasher = blake3::Hasher::new_derive_key("darter: any version of a file");
    let mut name = NameHasher { hasher };
    name.add_field(request.url.to_string().as_bytes());
    name.add_field(request.credential_hash().as_bytes());
    name.task()
}

/// Builds a task name. Cached files are stored under these names, so the hashed bytes must never
/// change.
pub(super) struct NameHasher {
    pub(super) hasher: blake3::Hasher,
}

impl NameHasher {
    /// Starts the name of one version of a file.
    pub(super) fn for_version(url: &str, hints: &FileHints, version: &[u8], length: u64) -> Self {
        let mut name = Self {
            hasher: blake3::Hasher::new_derive_key(FILE_VERSION_CONTEXT),
        };
        name.add_field(url.as_bytes());
        name.add_field(hints.identifier.as_bytes());
        name.add_field(version);
        name.add_field(&length.to_le_bytes());
        name
    }

    /// Adds the next field.
    pub(super) fn add_field(&mut self, bytes: &[u8]) {
        hash::add_field(&mut self.hasher, bytes);
    }

    /// Adds the client's headers that the response's `Vary` lists. Returns `None` for `Vary: *` or
    /// an invalid header name, because such a response cannot be shared.
    pub(super) fn add_varying_headers(
        &mut self,
        client_headers: &HeaderMap,
        response: &HeaderMap,
    ) -> Option<()> {
        // The agent always requests the file unencoded, whatever the client accepts.
        for header in list_elements(response, &VARY).filter(|name| name != ACCEPT_ENCODING.as_str())
        {
            if header == "*" {
                return None;
            }
            let header: HeaderName = header.parse().ok()?;
            self.add_field(header.as_str().as_bytes());
            for value in client_headers.get_all(header) {
                self.add_field(value.as_bytes());
            }
            // An empty field ends this header's values.
            self.add_field(b"");
        }
        Some(())
    }

    pub(super) fn task(&self) -> TaskId {
        TaskId::file(*self.hasher.finalize().as_bytes())
    }
}

/// Returns the name in `name=value`.
fn parameter_name(pair: &str) -> &str {
    pair.split('=').next().unwrap_or_default()
}

/// Removes the query parameters that `filter` names. With `strips_signature`, it also removes the
/// parameters of a signature. If it has removed such a parameter, the result has the prefix
/// `signed `, and is no longer a URL.
pub(super) fn strip_parameters(url: &str, filter: &[String], strips_signature: bool) -> String {
    let Some((path, query)) = url.split_once('?') else {
        return url.to_owned();
    };
    // Whether a parameter belongs to a signature depends on the other parameters of the query.
    let all_names = query.split('&').map(parameter_name);
    let is_unfiltered = |pair: &&str| !filter.iter().any(|name| name == parameter_name(pair));
    let unfiltered: Vec<&str> = query.split('&').filter(is_unfiltered).collect();
    let remaining: Vec<&str> = unfiltered
        .iter()
        .copied()
        .filter(|pair| {
            !strips_signature || !is_signature_parameter(all_names.clone(), parameter_name(pair))
        })
        .collect();
    // A client can add the parameters of a signature to any URL, and the server may then send
    // another file. That file must not get the task of the URL without those parameters. No real
    // URL has the prefix below, because a URL cannot contain a space.
    let prefix = if remaining.len() < unfiltered.len() {
        "signed "
    } else {
        ""
    };
    if remaining.is_empty() {
        format!("{prefix}{path}")
    } else {
        format!("{prefix}{path}?{}", remaining.join("&"))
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

    /// Returns the task under an operator's filter. `client` and `response` are the headers of the
    /// request and of the response. The response has an `ETag` by default.
    fn task_with_operator_filter(
        url: &str,
        client: &[(&'static str, &'static str)],
        response: &[(&'static str, &'static str)],
    ) -> Option<TaskId> {
        let mut response = headers(response);
        response.entry("etag").or_insert("\"1\"".parse().unwrap());
        let hints = FileHints {
            filter: signature_parameter_names(),
            is_operator_filter: true,
            ..FileHints::default()
        };
        task_for(&hints, url, client, &response)
    }

    fn signature_parameter_names() -> Vec<String> {
        vec!["Expires".into(), "Signature".into()]
    }

    fn task_for(
        hints: &FileHints,
        url: &str,
        client: &[(&'static str, &'static str)],
        response: &HeaderMap,
    ) -> Option<TaskId> {
        let version = FileVersion::from_response(response);
        let request = UpstreamRequest {
            version,
            ..UpstreamRequest::new(url.parse().unwrap(), headers(client))
        };
        for_version(&request, hints, response, Some(1 << 20))
    }

    #[test]
    fn a_digest_is_scoped_to_its_url_version_and_credentials() {
        let digest = Digest::Sha256([7; 32]);
        let hints = |digest| FileHints {
            digest: Some(digest),
            ..FileHints::default()
        };
        let strong = headers(&[("etag", "\"1\"")]);
        let name = |url: &str, client: &[_], response: &HeaderMap| {
            task_for(&hints(digest), url, client, response)
        };
        let base_task = name(URL, &[], &strong).unwrap();
        assert_eq!(base_task.content(), Some(digest));
        assert_ne!(base_task, TaskId::blob(digest));
        let others = [
            name("https://models.example/public", &[], &strong),
            name(URL, &[], &headers(&[("etag", "\"2\"")])),
            name(URL, &[], &headers(&[("etag", "W/\"1\"")])),
            name(URL, &[("authorization", "Bearer a")], &strong),
            name(URL, &[("authorization", "Bearer b")], &strong),
            name(URL, &[], &HeaderMap::new()),
            task_for(&hints(Digest::Sha256([8; 32])), URL, &[], &strong),
        ];
        let all: BTreeSet<TaskId> = others
            .into_iter()
            .map(Option::unwrap)
            .chain([base_task])
            .collect();
        assert_eq!(all.len(), 8, "all tasks must differ");
        for directive in ["private", "no-store"] {
            let response = headers(&[("etag", "\"1\""), ("cache-control", directive)]);
            assert_eq!(name(URL, &[], &response), None, "{directive}");
        }
    }

    #[test]
    fn a_package_is_one_task_however_its_installer_spells_it() {
        let response = headers(&[("etag", "\"1\"")]);
        for digest in [Some(Digest::Sha256([7; 32])), None] {
            let hints = FileHints {
                digest,
                ..FileHints::default()
            };
            let [uv, pip] = ["https://i/+f/a-1!2.whl", "https://i/%2Bf/a-1%212.whl"]
                .map(|url| task_for(&hints, url, &[], &response));
            assert_eq!(uv == pip, digest.is_some());
        }
    }

    #[test]
    fn signed_and_plain_urls_have_different_tasks() {
        let response = headers(&[("etag", "\"1\"")]);
        let name = |url: &str| task_for(&FileHints::default(), url, &[], &response).unwrap();
        // `sv`, `sr` and `sig` form one of Azure's shared access signatures.
        let signed = name("https://files.example/get?sv=1&sr=public&sig=1");
        assert_ne!(signed, name("https://files.example/get"));
        assert_eq!(
            signed,
            name("https://files.example/get?sig=2&sv=1&sr=public")
        );
    }

    #[test]
    fn a_client_filter_is_part_of_the_task_name() {
        let response = headers(&[("etag", "\"1\"")]);
        let task_with_filter = |filter: &[&str], is_operator_filter| {
            let filter = filter.iter().map(|name| (*name).to_owned()).collect();
            let hints = FileHints {
                filter,
                is_operator_filter,
                ..FileHints::default()
            };
            task_for(
                &hints,
                "https://files.example/get?file=private&File=public",
                &[],
                &response,
            )
        };
        let unfiltered_task = task_for(
            &FileHints::default(),
            "https://files.example/get?file=private",
            &[],
            &response,
        );
        let from_client = false;
        let from_operator = true;
        // The server may select the file by `File`, which the filter hides.
        assert_ne!(
            task_with_filter(&["File"], from_client),
            unfiltered_task,
            "a client's filter is not trusted"
        );
        assert_eq!(
            task_with_filter(&["File"], from_operator),
            unfiltered_task,
            "an operator's filter is trusted"
        );
        assert_eq!(
            task_with_filter(&["File", "a"], from_client),
            task_with_filter(&["a", "File"], from_client)
        );
    }

    #[test]
    fn files_that_may_differ_have_different_tasks() {
        let base_task = task_with_operator_filter(URL, &[], &[]).unwrap();
        for same in [
            task_with_operator_filter(
                "https://models.example/weights?Signature=b&v=2&Expires=2",
                &[],
                &[],
            ),
            task_with_operator_filter(
                URL,
                &[
                    ("user-agent", "pip"),
                    ("accept-encoding", "gzip"),
                    ("range", "bytes=1-"),
                ],
                &[],
            ),
            task_with_operator_filter(
                URL,
                &[],
                &[
                    ("vary", "Accept-Encoding"),
                    ("cache-control", "max-age=0, no-cache"),
                ],
            ),
        ] {
            assert_eq!(same, Some(base_task));
        }
        let public = |token| {
            task_with_operator_filter(
                URL,
                &[("authorization", token)],
                &[("cache-control", "Public, max-age=60")],
            )
        };
        assert_ne!(public("Bearer a"), public("Bearer b"));
        let others = [
            task_with_operator_filter("http://models.example/weights?v=2", &[], &[]),
            task_with_operator_filter("https://models.example/weights?v=3", &[], &[]),
            task_with_operator_filter("https://models.example/weights", &[], &[]),
            task_with_operator_filter(URL, &[], &[("etag", "\"2\"")]),
            task_with_operator_filter(URL, &[("authorization", "Bearer a")], &[]),
            task_with_operator_filter(URL, &[("authorization", "Bearer b")], &[]),
            task_with_operator_filter(URL, &[("cookie", "a=b")], &[]),
            task_with_operator_filter(URL, &[], &[("vary", "Accept, X-Flavour")]),
            task_with_operator_filter(
                URL,
                &[("accept", "text/html")],
                &[("vary", "Accept, X-Flavour")],
            ),
        ];
        let mut names: Vec<TaskId> = others
            .into_iter()
            .map(Option::unwrap)
            .chain([base_task])
            .collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), 10, "all tasks must differ");
    }

    #[test]
    fn private_or_unversioned_files_are_not_shared() {
        for response in [
            ("cache-control", "private"),
            ("cache-control", "max-age=5, NO-STORE"),
            ("cache-control", "private=\"x-user\""),
            ("vary", "Accept, *"),
            ("etag", "W/\"1\""),
        ] {
            assert_eq!(
                task_with_operator_filter(URL, &[], &[response]),
                None,
                "{response:?}"
            );
        }
    }
}
