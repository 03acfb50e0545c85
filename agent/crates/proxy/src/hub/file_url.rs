//! Parses the URL of a file on a model hub, `/REPOSITORY/resolve/REVISION/FILE`, and puts the
//! commit in place of its branch or tag, so that a download which resumes cannot mix two versions.
//!
//! Without the agent, a client such as huggingface_hub or wget follows the hub's redirect, and
//! resumes at the redirect's target, a URL on the hub's storage server that names one version. The
//! client sends no validator, such as `If-Range`. The agent does not pass that redirect on, so it
//! must itself redirect the client to a URL whose content cannot change: the file's URL at the
//! commit.

pub(super) use darter_common::model::is_commit;
use darter_common::quirks::{Quirk, Quirks};
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, HeaderMap, HeaderName, RANGE};
use http::{Method, Uri};

use crate::client_request::ClientRequest;
use crate::endpoint::query_suffix;

/// The hub's header with the commit that the requested branch or tag resolves to.
pub(super) const COMMIT_HEADER: HeaderName = HeaderName::from_static("x-repo-commit");

/// A header that huggingface_hub adds to every request.
const TRACE_ID_HEADER: HeaderName = HeaderName::from_static("x-amzn-trace-id");

/// Splits a file's path into its repository and what follows `/resolve/`. An organisation or a
/// repository may be called `resolve` too, and then the second `/resolve/` is the separator.
pub(super) fn split_repository(path: &str) -> Option<(&str, &str)> {
    let split_at_resolve = |(slash_index, _)| {
        Some((
            &path[..slash_index],
            path[slash_index..].strip_prefix("/resolve/")?,
        ))
    };
    let mut splits = path.match_indices('/').filter_map(split_at_resolve);
    // A `/resolve/` belongs to the repository's name if another follows at once, as in
    // `/org/resolve/resolve/main/f`. It also belongs to the name if it begins the path or follows a
    // type of repository, such as `datasets`. Examples are `/resolve/model/resolve/main/f` and
    // `/datasets/resolve/data/resolve/main/f`.
    let is_part_of_name = |(repository, rest): &(&str, &str)| {
        let last_segment = repository.rsplit('/').next().unwrap_or_default();
        rest.starts_with("resolve/")
            || ["", "datasets", "spaces", "kernels"].contains(&last_segment)
    };
    let first = splits.next()?;
    match splits.next() {
        Some(second) if is_part_of_name(&first) => Some(second),
        _ => Some(first),
    }
}

/// Splits a URL's path into the repository, the revision (a branch, tag or commit) and the file's
/// path within the repository.
pub(super) fn split_file_path(path: &str) -> Option<(&str, &str, &str)> {
    let (repository, rest) = split_repository(path)?;
    // A revision such as `refs/pr/1` may appear in the URL with its two slashes unescaped.
    let slashes_in_revision = if rest.starts_with("refs/") { 2 } else { 0 };
    let (revision_end, _) = rest.match_indices('/').nth(slashes_in_revision)?;
    Some((repository, &rest[..revision_end], &rest[revision_end + 1..]))
}

/// Returns whether a file's URL names a commit, and not a branch or tag that can move.
pub(super) fn is_at_commit(url: &Uri) -> bool {
    split_file_path(url.path()).is_some_and(|(_, revision, _)| is_commit(revision))
}

/// Returns the commit that the hub's response names.
pub(super) fn named_commit(response_headers: &HeaderMap) -> Option<&str> {
    let commit = response_headers.get(COMMIT_HEADER)?.to_str().ok()?;
    is_commit(commit).then_some(commit)
}

/// Returns the file's URL at the commit that the hub's response names.
pub(super) fn url_at_named_commit(url: &Uri, response_headers: &HeaderMap) -> Option<Uri> {
    let commit = named_commit(response_headers)?;
    let (repository, _, file) = split_file_path(url.path())?;
    let path = format!("{repository}/resolve/{commit}/{file}{}", query_suffix(url));
    let mut parts = url.clone().into_parts();
    parts.path_and_query = Some(path.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Returns the path on the agent to which the client should be redirected. It leads to the file at
/// the commit that the hub's response names. Returns `None` if there is no such path, if this
/// request is already for that commit's URL, or if the client would not resume there.
pub(super) fn redirect_to_commit_if_needed(
    client_request: &ClientRequest,
    response_headers: &HeaderMap,
) -> Option<String> {
    let commit_url = url_at_named_commit(client_request.url(), response_headers)?;
    if commit_url == *client_request.url()
        || !resumes_at_redirect_target(
            &client_request.method,
            client_request.quirks,
            client_request.headers(),
        )
    {
        return None;
    }
    // `link_map` translates the hub's URLs into the agent's paths, such as those below `/hf`.
    let path_at_endpoint = client_request
        .link_map
        .as_ref()
        .and_then(|links| links.to_agent_path(&commit_url));
    // A client that uses the agent as an HTTP proxy has no `link_map`, because it uses the hub's
    // own paths.
    let path = path_at_endpoint.unwrap_or_else(|| {
        format!(
            "{}{}",
            commit_url.path(),
            query_suffix(&client_request.requested_url)
        )
    });
    // A client would read a path that begins with two slashes as the URL of another host.
    (!path.starts_with("//")).then_some(path)
}

/// Returns whether the client might append this response to an earlier, partial download from the
/// same branch. Such a client must get no stale response, which could be from an older commit than
/// that download. The same holds for a client that the user may run again to resume, even if this
/// request has no `Range`: the later run would append newer bytes to the stale ones.
pub(super) fn may_mix_commits(client_request: &ClientRequest) -> bool {
    let resumes = client_request.has_any_header(&[RANGE])
        || client_request.quirks.has(Quirk::ResumesInLaterProcess);
    resumes && client_request.is_get() && !is_at_commit(client_request.url())
}

/// Returns a file's repository: the part of `path` that precedes `/resolve/`, or all of `path` if
/// it has no `/resolve/`.
pub(super) fn repository(path: &str) -> &str {
    split_repository(path).map_or(path, |(repository, _)| repository)
}

/// Returns whether this client follows a redirect, and would resume at its target.
fn resumes_at_redirect_target(
    method: &Method,
    quirks: Quirks,
    request_headers: &HeaderMap,
) -> bool {
    if method == Method::GET {
        return quirks.has(Quirk::ResumesAtRedirectTarget);
    }
    // The request is a HEAD. huggingface_hub sends one before each download, and then downloads
    // from the URL that the HEAD has led to.
    if quirks.has(Quirk::HuggingFaceHub) {
        // huggingface_hub 0.20.3 follows a relative redirect, but then downloads the file without
        // its token, so it is not redirected if it has a token. `DropsTokenOnRedirect` covers all
        // versions before 0.21.
        // <https://github.com/huggingface/huggingface_hub/blob/v0.20.3/src/huggingface_hub/file_download.py>
        return !(quirks.has(Quirk::DropsTokenOnRedirect)
            && request_headers.contains_key(AUTHORIZATION));
    }
    // A program that uses huggingface_hub can replace the library's `User-Agent`, so that the quirk
    // `HuggingFaceHub` is not detected. The two headers below still reveal the library, because
    // version 2.8.0 sends them with the HEAD for a file.
    // <https://github.com/huggingface/huggingface_hub/blob/v2.8.0/src/huggingface_hub/file_download.py>
    request_headers.contains_key(TRACE_ID_HEADER)
        && request_headers
            .get(ACCEPT_ENCODING)
            .is_some_and(|coding| coding == "identity")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn an_organisation_or_a_repository_may_be_called_resolve() {
        for repository in [
            "/o/m",
            "/gpt2",
            "/o/resolve",
            "/resolve/m",
            "/datasets/resolve/m",
        ] {
            let path = format!("{repository}/resolve/main/resolve/w");
            assert_eq!(
                split_file_path(&path),
                Some((repository, "main", "resolve/w"))
            );
        }
    }

    #[test]
    fn clients_that_resume_at_a_redirect_target_are_redirected_to_the_commit() {
        let commit = "c".repeat(40);
        let response_headers = HeaderMap::from_iter([(COMMIT_HEADER, commit.parse().unwrap())]);
        let url = |revision: &str| format!("https://hub.example/o/m/resolve/{revision}/d/w?a=1");
        for (method, user_agent, revision, is_redirected) in [
            ("HEAD", "unknown/None; hf_hub/1.9.2", "main", true),
            ("HEAD", "unknown/None; hf_hub/0.21.4", "refs%2Fpr%2F1", true),
            ("HEAD", "hf_hub/2.8.0", "refs/pr/1", true),
            ("HEAD", "unknown/None; hf_hub/0.20.3", "main", false),
            ("HEAD", "hf_hub/2.8.0", &commit, false),
            ("GET", "Wget/1.21.3", "main", true),
            ("GET", "Wget/1.21.3", &commit, false),
            ("GET", "curl/8", "main", false),
        ] {
            let request = Request::builder().method(method).uri(url(revision));
            let request = request.header("user-agent", user_agent);
            let request = request.header(AUTHORIZATION, "Bearer t").body(()).unwrap();
            let (request, ()) = request.into_parts();
            assert_eq!(
                url_at_named_commit(&request.uri, &response_headers).filter(
                    |commit_url| *commit_url != request.uri
                        && resumes_at_redirect_target(
                            &request.method,
                            Quirks::from_headers(&request.headers),
                            &request.headers
                        )
                ),
                is_redirected.then(|| url(&commit).parse().unwrap()),
                "{method} {user_agent} {revision}"
            );
        }
    }
}
