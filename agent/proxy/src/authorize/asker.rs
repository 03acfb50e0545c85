//! A client's credentials, and its identity while the registry is down.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darter_upstream::Credential;
use http::header::{AUTHORIZATION, HeaderMap, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use serde::Deserialize;

/// A client of a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Principal {
    /// The credentials it sent. Cached results apply only to these.
    pub(super) credential: Credential,
    /// Its identity while the registry is down. All clients without credentials or with an
    /// anonymous token share one identity.
    pub(super) identity: Credential,
}

impl Principal {
    /// Identifies the client that sent these headers.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let credential = Credential::of(headers);
        Self {
            credential,
            identity: if has_anonymous_token(headers) {
                Self::anonymous()
            } else {
                credential
            },
        }
    }

    /// Adds the URL's query, which may contain credentials.
    pub(super) fn with_query(self, query: Option<&str>) -> Self {
        let with = |credential: Credential| credential.with_query(query);
        Self {
            credential: with(self.credential),
            identity: with(self.identity),
        }
    }

    /// Returns the identity of anonymous clients.
    pub(super) fn anonymous() -> Credential {
        Credential::of(&HeaderMap::new())
    }

    /// Returns whether `response` refuses this client. A bearer challenge to a client without
    /// credentials is not a refusal.
    pub(super) fn is_refused_by<B>(&self, response: &Response<B>) -> bool {
        let challenge = response
            .headers()
            .get(WWW_AUTHENTICATE)
            .map_or(&[][..], |value| value.as_bytes());
        let is_bearer = challenge
            .get(..6)
            .is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer"));
        match response.status() {
            StatusCode::UNAUTHORIZED => !(is_bearer && self.credential == Self::anonymous()),
            status => status == StatusCode::FORBIDDEN,
        }
    }
}

/// A token's claims. The agent cannot verify them, so they count only once the registry has
/// accepted the token.
#[derive(Deserialize)]
struct TokenClaims {
    #[serde(default)]
    iss: String,
    sub: String,
}

/// Returns whether the client's only credential is an anonymous token.
///
/// Token servers mark anonymous tokens in many ways, and some tokens without a subject do belong to
/// a user. Only two forms are known to be safe: Docker Hub's, by the token specification, and
/// Quay's, whose subject is not a valid user name.
fn has_anonymous_token(headers: &HeaderMap) -> bool {
    let mut others = headers.clone();
    let Some(token) = others.remove(AUTHORIZATION) else {
        return false;
    };
    let claims = token.to_str().ok().and_then(|text| {
        let (scheme, token) = text.split_once(' ')?;
        let claims = token
            .trim()
            .split('.')
            .nth(1)
            .filter(|_| scheme.eq_ignore_ascii_case("bearer"))?;
        serde_json::from_slice::<TokenClaims>(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
    });
    claims.is_some_and(|TokenClaims { iss, sub }| {
        sub == "(anonymous)" || (sub.is_empty() && iss == "auth.docker.io")
    }) && headers.get_all(AUTHORIZATION).iter().count() == 1
        && Credential::of(&others) == Principal::anonymous()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn bearer(claims: &str) -> String {
        format!("Bearer e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims))
    }

    #[test]
    fn only_known_token_forms_are_anonymous() {
        let is_anonymous = |headers: &[(&'static str, &str)]| {
            let headers = headers
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let mut map = HeaderMap::new();
            headers.for_each(|(name, value): (http::HeaderName, _)| _ = map.append(name, value));
            Principal::of(&map).identity == Principal::anonymous()
        };
        let hub = bearer(r#"{"iss":"auth.docker.io","sub":"","access":[]}"#);
        assert!(
            is_anonymous(&[]) && is_anonymous(&[("user-agent", "docker"), ("authorization", &hub)])
        );
        assert!(is_anonymous(&[(
            "authorization",
            &bearer(r#"{"iss":"quay","sub":"(anonymous)"}"#)
        )]));
        for named_user in [
            bearer(r#"{"iss":"auth.docker.io","sub":"alice"}"#),
            bearer(r#"{"iss":"auth.docker.io"}"#),
            bearer(r#"{"iss":"git.example.org","sub":""}"#),
            bearer("{}"),
            hub.replace("Bearer", "Basic"),
            "Bearer opaque".to_owned(),
            "Bearer a.b.c".to_owned(),
        ] {
            assert!(
                !is_anonymous(&[("authorization", &named_user)]),
                "{named_user}"
            );
        }
        assert!(!is_anonymous(&[
            ("authorization", &hub),
            ("cookie", "session=1")
        ]));
        assert!(!is_anonymous(&[
            ("authorization", &hub),
            ("authorization", "Basic alice")
        ]));
    }

    #[test]
    fn a_bearer_challenge_is_not_a_refusal() {
        let refuses = |credentials: &[(&'static str, &str)], status: u16, challenge: &str| {
            let headers = credentials
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect();
            let response = Response::builder()
                .status(status)
                .header(WWW_AUTHENTICATE, challenge)
                .body(())
                .unwrap();
            Principal::of(&headers).is_refused_by(&response)
        };
        let alice = [("authorization", "Basic alice")];
        assert!(!refuses(&[], 401, "Bearer realm=\"https://a/\""));
        assert!(
            refuses(&[], 401, "Basic realm=\"r\"")
                && refuses(&[], 403, "Bearer realm=\"https://a/\"")
        );
        assert!(refuses(&alice, 401, "Bearer realm=\"https://a/\"") && !refuses(&alice, 404, ""));
    }
}
