//! Pins a file's URL to a commit, so that a download which resumes cannot mix two versions.
//!
//! Directly, such clients resume at the storage's URL of one version. They send no validator.

use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use http::request::Parts;
use http::{Method, Uri};

use crate::endpoint::query_suffix;

/// The commit that a revision resolves to.
pub(super) const COMMIT: HeaderName = HeaderName::from_static("x-repo-commit");

/// Programs that follow the redirect of a GET by default, and resume at its target. Other programs
/// resume at the URL that they were given, and some follow no redirect.
const RESUME_AT_TARGET: [&str; 2] = ["Wget/", "aria2/"];

/// The first release 0.N of huggingface_hub that sends its token to a `Location` on the same host.
const KEEPS_TOKEN_FROM: u32 = 21;

/// Splits a file's path into its repository, its revision and the file's own path.
pub(super) fn split(path: &str) -> Option<(&str, &str, &str)> {
    let (repository, rest) = path.split_once("/resolve/")?;
    // The slashes of `refs/pr/1` need not be escaped.
    let slashes = if rest.starts_with("refs/") { 2 } else { 0 };
    let (end, _) = rest.match_indices('/').nth(slashes)?;
    Some((repository, &rest[..end], &rest[end + 1..]))
}

/// Returns whether a file's URL names a commit, and not a branch or tag that can move.
pub(super) fn is_at_commit(url: &Uri) -> bool {
    split(url.path()).is_some_and(|(_, revision, _)| is_commit(revision))
}

/// Returns the file's URL at the commit that the hub's response names.
pub(super) fn at_commit(url: &Uri, response: &HeaderMap) -> Option<Uri> {
    let commit = response.get(COMMIT)?.to_str().ok();
    let commit = commit.filter(|commit| is_commit(commit))?;
    let (repository, _, file) = split(url.path())?;
    let path = format!("{repository}/resolve/{commit}/{file}{}", query_suffix(url));
    let mut parts = url.clone().into_parts();
    parts.path_and_query = Some(path.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Returns the URL at which this client should download the file, unless that is the one requested.
pub(super) fn location(request: &Parts, response: &HeaderMap) -> Option<HeaderValue> {
    let program = request.headers.get(USER_AGENT);
    let program = program.and_then(|it| it.to_str().ok()).unwrap_or_default();
    let follows = if request.method == Method::HEAD {
        !(request.headers.contains_key(AUTHORIZATION) && drops_token(program))
    } else {
        RESUME_AT_TARGET.iter().any(|it| program.starts_with(it))
    };
    let pinned = at_commit(&request.uri, response).filter(|_| follows)?;
    (pinned != request.uri).then(|| pinned.to_string().try_into().ok())?
}

fn drops_token(program: &str) -> bool {
    let minor = program.split_once("hf_hub/0.").map(|(_, rest)| rest);
    let minor = minor.and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    minor.is_some_and(|minor| minor < KEEPS_TOKEN_FROM)
}

fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn clients_that_resume_at_a_location_get_the_commit() {
        let commit = "c".repeat(40);
        let response = HeaderMap::from_iter([(COMMIT, commit.parse().unwrap())]);
        let url = |revision: &str| format!("https://hub.example/o/m/resolve/{revision}/d/w?a=1");
        for (method, program, revision, is_pinned) in [
            ("HEAD", "unknown/None; hf_hub/1.9.2", "main", true),
            ("HEAD", "unknown/None; hf_hub/0.21.4", "refs%2Fpr%2F1", true),
            ("HEAD", "curl/8", "refs/pr/1", true),
            ("HEAD", "unknown/None; hf_hub/0.20.3", "main", false),
            ("HEAD", "curl/8", &commit, false),
            ("GET", "Wget/1.21.3", "main", true),
            ("GET", "Wget/1.21.3", &commit, false),
            ("GET", "curl/8", "main", false),
        ] {
            let request = Request::builder().method(method).uri(url(revision));
            let request = request.header(USER_AGENT, program);
            let request = request.header(AUTHORIZATION, "Bearer t").body(()).unwrap();
            assert_eq!(
                location(&request.into_parts().0, &response),
                is_pinned.then(|| url(&commit).parse().unwrap()),
                "{method} {program} {revision}"
            );
        }
    }
}
