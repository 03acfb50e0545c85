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
    pub(super) known_as: Credential,
}

impl Principal {
    /// Identifies the client that sent these headers.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let credential = Credential::of(headers);
        Self {
            credential,
            known_as: if has_open_token(headers) {
                Self::anybody()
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
            known_as: with(self.known_as),
        }
    }

    /// Returns the identity of anonymous clients.
    pub(super) fn anybody() -> Credential {
        Credential::of(&HeaderMap::new())
    }

    /// Returns whether `answer` refuses this client. A bearer challenge to a client without
    /// credentials is not a refusal.
    pub(super) fn is_refused_by<B>(&self, answer: &Response<B>) -> bool {
        let challenge = answer
            .headers()
            .get(WWW_AUTHENTICATE)
            .map_or(&[][..], |value| value.as_bytes());
        let sent_for_token = challenge
            .get(..6)
            .is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer"));
        match answer.status() {
            StatusCode::UNAUTHORIZED => !(sent_for_token && self.credential == Self::anybody()),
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
fn has_open_token(headers: &HeaderMap) -> bool {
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
        && Credential::of(&others) == Principal::anybody()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn bearer(claims: &str) -> String {
        format!("Bearer e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims))
    }

    #[test]
    fn a_token_for_anybody_is_known_and_no_other_is_taken_for_one() {
        let is_anybody = |headers: &[(&'static str, &str)]| {
            let headers = headers
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let mut map = HeaderMap::new();
            headers.for_each(|(name, value): (http::HeaderName, _)| _ = map.append(name, value));
            Principal::of(&map).known_as == Principal::anybody()
        };
        let hub = bearer(r#"{"iss":"auth.docker.io","sub":"","access":[]}"#);
        assert!(
            is_anybody(&[]) && is_anybody(&[("user-agent", "docker"), ("authorization", &hub)])
        );
        assert!(is_anybody(&[(
            "authorization",
            &bearer(r#"{"iss":"quay","sub":"(anonymous)"}"#)
        )]));
        for somebody in [
            bearer(r#"{"iss":"auth.docker.io","sub":"alice"}"#),
            bearer(r#"{"iss":"auth.docker.io"}"#),
            bearer(r#"{"iss":"git.example.org","sub":""}"#),
            bearer("{}"),
            hub.replace("Bearer", "Basic"),
            "Bearer opaque".to_owned(),
            "Bearer a.b.c".to_owned(),
        ] {
            assert!(!is_anybody(&[("authorization", &somebody)]), "{somebody}");
        }
        assert!(!is_anybody(&[
            ("authorization", &hub),
            ("cookie", "session=1")
        ]));
        assert!(!is_anybody(&[
            ("authorization", &hub),
            ("authorization", "Basic alice")
        ]));
    }

    #[test]
    fn to_be_sent_for_a_token_is_no_refusal() {
        let refuses = |with: &[(&'static str, &str)], status: u16, challenge: &str| {
            let headers = with
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect();
            let answer = Response::builder()
                .status(status)
                .header(WWW_AUTHENTICATE, challenge)
                .body(())
                .unwrap();
            Principal::of(&headers).is_refused_by(&answer)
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
