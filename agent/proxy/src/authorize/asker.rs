//! A client's credentials, and its identity while the registry is down.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darter_upstream::Credential;
use http::header::{AUTHORIZATION, HeaderMap, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use serde::Deserialize;

/// A client of a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Principal {
    /// The credentials it sent. Cached results apply only to these.
    pub(crate) credential: Credential,
    pub(crate) identity: OutageIdentity,
}

/// A client's identity while the registry is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OutageIdentity {
    /// Any client without credentials.
    Bare,
    /// Any client with a token that names no user.
    AnonymousToken,
    /// The clients with this Bearer token, and the Unix time at which it says that it expires.
    Token(Credential, Option<u64>),
    /// The clients with these other credentials.
    Named(Credential),
}

impl OutageIdentity {
    /// The identities that any client can assume.
    pub(crate) const ANONYMOUS: [Self; 2] = [Self::Bare, Self::AnonymousToken];

    pub(crate) fn is_anonymous(self) -> bool {
        Self::ANONYMOUS.contains(&self)
    }

    /// Returns how much longer the registry would accept this identity, if that is known.
    pub(crate) fn lifetime(self) -> Option<Duration> {
        let Self::Token(_, Some(expires)) = self else {
            return None;
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
        Some(Duration::from_secs(expires).saturating_sub(now))
    }
}

impl Principal {
    /// Identifies the client that sent these headers.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let credential = Credential::of(headers);
        let identity = if is_bare(credential) {
            OutageIdentity::Bare
        } else if has_anonymous_token(headers) {
            OutageIdentity::AnonymousToken
        } else if let Some(token) = bearer_token(headers) {
            OutageIdentity::Token(credential, claims(token).and_then(|claims| claims.exp))
        } else {
            OutageIdentity::Named(credential)
        };
        Self {
            credential,
            identity,
        }
    }

    /// Adds the URL's query, which may contain credentials.
    pub(crate) fn with_query(self, query: Option<&str>) -> Self {
        if query.is_none() {
            return self;
        }
        let credential = self.credential.with_query(query);
        Self {
            credential,
            identity: OutageIdentity::Named(credential),
        }
    }

    /// Returns the identities that a 401 or 403 to this client refuses.
    ///
    /// A Bearer challenge refuses clients without credentials, but they may still get an anonymous
    /// token. An invalid token says nothing about the valid ones.
    pub(crate) fn refused_by<B>(&self, response: &Response<B>) -> Vec<OutageIdentity> {
        let challenge = response.headers().get(WWW_AUTHENTICATE);
        let challenge = challenge.and_then(|value| value.to_str().ok());
        let challenge = challenge.unwrap_or_default().to_ascii_lowercase();
        match (response.status(), self.identity) {
            (StatusCode::UNAUTHORIZED, OutageIdentity::Bare) if challenge.starts_with("bearer") => {
                vec![OutageIdentity::Bare]
            }
            (StatusCode::UNAUTHORIZED, OutageIdentity::AnonymousToken)
                if challenge.contains("invalid_token") =>
            {
                Vec::new()
            }
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => self.equals(),
            _ => Vec::new(),
        }
    }

    /// Returns the identities that have the same rights as this client.
    pub(crate) fn equals(&self) -> Vec<OutageIdentity> {
        if self.identity.is_anonymous() {
            OutageIdentity::ANONYMOUS.into()
        } else {
            vec![self.identity]
        }
    }
}

fn is_bare(credential: Credential) -> bool {
    credential == Credential::of(&HeaderMap::new())
}

/// A token's claims. The agent cannot verify them, so they count only once the registry has
/// accepted the token.
#[derive(Deserialize)]
struct TokenClaims {
    #[serde(default)]
    iss: String,
    sub: Option<String>,
    exp: Option<u64>,
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn claims(token: &str) -> Option<TokenClaims> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
}

/// Returns whether the client's only credential is an anonymous token.
///
/// Token servers mark anonymous tokens in many ways, and some tokens without a subject do belong to
/// a user. Only two forms are known to be safe: Docker Hub's, by the token specification, and
/// Quay's, whose subject is not a valid user name.
fn has_anonymous_token(headers: &HeaderMap) -> bool {
    let mut others = headers.clone();
    others.remove(AUTHORIZATION);
    let claims = bearer_token(headers).and_then(claims);
    claims.is_some_and(|TokenClaims { iss, sub, .. }| {
        sub.is_some_and(|sub| sub == "(anonymous)" || (sub.is_empty() && iss == "auth.docker.io"))
    }) && headers.get_all(AUTHORIZATION).iter().count() == 1
        && is_bare(Credential::of(&others))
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
            Principal::of(&map).identity.is_anonymous()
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
    fn a_bearer_challenge_leaves_anonymous_tokens_valid() {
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
            Principal::of(&headers).refused_by(&response).len()
        };
        let alice = [("authorization", "Basic alice")];
        let token = bearer(r#"{"iss":"auth.docker.io","sub":""}"#);
        let token = [("authorization", token.as_str())];
        let challenge = "Bearer realm=\"https://a/\"";
        for (client, status, challenge, identities) in [
            (&[][..], 401, challenge, 1),
            (&[], 401, "Basic realm=\"r\"", 2),
            (&[], 403, challenge, 2),
            (&token, 401, challenge, 2),
            (&token, 401, "Bearer error=\"invalid_token\"", 0),
            (&alice, 401, challenge, 1),
            (&alice, 404, "", 0),
        ] {
            assert_eq!(refuses(client, status, challenge), identities, "{status}");
        }
    }
}
