//! The client side of the distribution specification's token authentication.

use std::collections::BTreeMap;
use std::time::Duration;

use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use serde_json::Value;
use tokio::time::timeout;

use crate::credentials_file::is_header_safe_for_client;
use crate::error::{UpstreamError, error_class_of};
use crate::headers::retain_headers;
use crate::refusal::buffer_response;

/// Timeout for the body of a token service's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a token service's response.
pub const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Returns the URL at which to request a token without a scope, if the response has a Bearer
/// challenge. Such a token gives access to no repository, and only proves the credentials.
#[must_use]
pub fn url_without_scope(response: &HeaderMap) -> Option<Uri> {
    realm_url(&challenge_parameters(response)?, &["service"])
}

/// Returns the URL at which to request a token for the scope of the response's Bearer challenge. If
/// the challenge has no scope, the URL asks to pull from `repository`, or has no scope either if
/// `repository` is empty.
pub(crate) fn url_for_pull(response: &HeaderMap, repository: &str) -> Option<Uri> {
    let mut parameters = challenge_parameters(response)?;
    if !repository.is_empty() {
        let scope = parameters.entry("scope".to_owned());
        scope.or_insert(format!("repository:{repository}:pull"));
    }
    realm_url(&parameters, &["service", "scope"])
}

/// Returns whether a Bearer challenge reports this error (RFC 6750, 3.1).
#[must_use]
pub fn challenge_has_error(response: &HeaderMap, code: &str) -> bool {
    let parameters = challenge_parameters(response).unwrap_or_default();
    parameters.get("error").is_some_and(|error| error == code)
}

/// Returns the realm of a challenge, with its parameters of these `names` in the query.
fn realm_url(params: &BTreeMap<String, String>, names: &[&str]) -> Option<Uri> {
    let realm = params.get("realm")?;
    let separator = if realm.contains('?') { '&' } else { '?' };
    let pairs = names
        .iter()
        .filter_map(|name| Some((name, params.get(*name)?)));
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish();
    format!("{realm}{separator}{query}").parse().ok()
}

/// Returns the `Authorization` that a token service has issued, or `None` if it refuses.
pub(crate) async fn from_response(
    response: Response<Incoming>,
) -> Result<Option<HeaderValue>, UpstreamError> {
    let status = response.status();
    if matches!(status.as_u16(), 401 | 403) {
        return Ok(None);
    }
    // The token service is down, or asks for a pause.
    if let Some(error_class) = error_class_of(&response).filter(|class| class.is_outage()) {
        let Some(retry_after) = error_class.pause() else {
            return Err(UpstreamError::ServerErrorStatus(status));
        };
        let mut for_client = None;
        if status == StatusCode::TOO_MANY_REQUESTS {
            let mut response = buffer_response(response).await;
            // The client will treat these headers as the registry's. The credentials may be the
            // operator's or the node's, so headers such as `Set-Cookie` must not reach it.
            retain_headers(response.headers_mut(), is_header_safe_for_client);
            for_client = Some(Box::new(response));
        }
        return Err(UpstreamError::Busy {
            status,
            retry_after,
            response: for_client,
        });
    }
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
    let body = timeout(RESPONSE_TIMEOUT, body.collect()).await;
    let body = body.ok().and_then(Result::ok);
    let missing = UpstreamError::InvalidResponse("its token server answered without a token");
    let token = body.and_then(|body| authorization_from_body(&body.to_bytes()));
    token.map(Some).ok_or(missing)
}

/// Returns the `Authorization` with the token in the body of a token service's response. The body
/// may have it as `token`, as `access_token`, or as both.
#[must_use]
pub fn authorization_from_body(response: &[u8]) -> Option<HeaderValue> {
    let response: Value = serde_json::from_slice(response).ok()?;
    let token = ["token", "access_token"]
        .into_iter()
        .filter_map(|name| response[name].as_str())
        .find(|token| !token.is_empty())?;
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Returns the parameters of a response's Bearer challenge (RFC 9110, 11.2). Like container
/// runtimes, and unlike the `http-auth` crate, this reads past a flaw such as an unquoted URL.
#[must_use]
pub fn challenge_parameters(response: &HeaderMap) -> Option<BTreeMap<String, String>> {
    let values = response.get_all(WWW_AUTHENTICATE).iter();
    let mut challenges = values.filter_map(|value| value.to_str().ok()?.trim().split_once(' '));
    let (_, mut rest) = challenges.find(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))?;
    let mut found = BTreeMap::new();
    while let Some((name, value)) = rest.split_once('=') {
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => value.split_once(',').unwrap_or((value, "")),
        };
        let name = name.trim_matches([',', ' ']).to_lowercase();
        found.insert(name, value.to_owned());
        rest = after;
    }
    Some(found)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_under_either_name_or_both() {
        for response in [
            r#"{"token": "t"}"#,
            r#"{"token": "", "access_token": "t"}"#,
            r#"{"token": "t", "access_token": "t"}"#,
        ] {
            assert_eq!(
                authorization_from_body(response.as_bytes()).unwrap(),
                "Bearer t",
                "{response}"
            );
        }
        assert_eq!(authorization_from_body(b"{}"), None);
    }

    #[test]
    fn challenges_are_read_as_registries_write_them() {
        for (challenge, expected) in [
            (
                r#"Bearer realm="https://auth.example/token?a=b",service="registry.example",scope="repository:a/b:pull,push""#,
                Some(vec![
                    ("realm", "https://auth.example/token?a=b"),
                    ("scope", "repository:a/b:pull,push"),
                    ("service", "registry.example"),
                ]),
            ),
            (
                r#"bearer Realm="https://a/t", service="s""#,
                Some(vec![("realm", "https://a/t"), ("service", "s")]),
            ),
            ("Bearer error=invalid", Some(vec![("error", "invalid")])),
            (
                r#"Bearer  realm=https://a/t,service=a:5000,scope="s" error="e";"#,
                Some(vec![
                    ("realm", "https://a/t"),
                    ("service", "a:5000"),
                    ("scope", "s"),
                    ("error", "e"),
                ]),
            ),
            (r#"Basic realm="x""#, None),
            (r#"Bearer realm="x"#, None),
            ("", None),
        ] {
            let expected = expected.map(|pairs| {
                pairs
                    .into_iter()
                    .map(|(a, b)| (a.to_owned(), b.to_owned()))
                    .collect()
            });
            let response = HeaderMap::from_iter([(WWW_AUTHENTICATE, challenge.parse().unwrap())]);
            assert_eq!(challenge_parameters(&response), expected, "{challenge}");
        }
    }
}
