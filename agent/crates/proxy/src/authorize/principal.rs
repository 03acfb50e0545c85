//! Who a registry's client is: the credentials that it has sent, the identity under which its
//! grants are recorded for outages, and which identities a 401 refuses.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_common::clock::WallTime;
use darter_facts::fact::SignInScheme;
use darter_upstream::claims::{TokenClaims, bearer_token};
use darter_upstream::{CredentialHash, UpstreamRequest, token};
use http::header::{AUTHORIZATION, HeaderMap};
use tokio::time::Instant;

use crate::node_identity;

/// The user names that go with a cloud's short-lived token: ECR's, two of Google's registries,
/// and ACR's. docs/registries.md has the commands that print such tokens.
const SHORT_LIVED_USERS: [&str; 4] = [
    "AWS",
    "_token",
    "oauth2accesstoken",
    "00000000-0000-0000-0000-000000000000",
];

/// A client of a registry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Principal {
    /// The hash of the credentials that it has sent. Cached grants apply only to exactly these.
    pub(crate) credential: CredentialHash,
    pub(crate) identity: OutageIdentity,
    pub(crate) proof: IdentityProof,
}

/// The identity under which a client's grants are recorded for outages. Unlike a token, it usually
/// stays the same from one pull to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OutageIdentity {
    /// Any client without credentials.
    NoCredentials,
    /// Any client with a token that the token service issues without credentials.
    AnonymousToken,
    /// The clients with this token, which the agent cannot trace to any credentials. The number is
    /// the Unix time at which the token expires. It is 0 for a token that was fetched through the
    /// agent for another repository, whose grant then has the shortest lifetime.
    UntracedToken(CredentialHash, u64),
    /// The clients with this password or other lasting secret, whatever token they have got for it.
    Credentials(CredentialHash),
    /// Like [`Self::Credentials`], for a password whose user name marks it as a cloud's short-lived
    /// token. Only the outage forecast of `darter images` treats it differently, so a client gains
    /// nothing by choosing such a user name.
    ShortLivedPassword(CredentialHash),
    /// The node identity, with any password that a node's credential provider has issued.
    Node,
}

/// How a request proves its identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdentityProof {
    /// It has no `Authorization`.
    Nothing,
    /// It has a password.
    Password,
    /// The agent exchanges the client's credentials for a token on its behalf.
    Delegated {
        /// When the agent requested its token, if it has one.
        signed_in_at: Option<Instant>,
    },
    /// It has a token that its client has not fetched through the agent.
    TokenFetchedElsewhere { has_expired: bool },
    /// It has a token that its client has fetched through the agent.
    TokenFetchedThroughAgent {
        /// Whether the token was requested for this repository, and has not expired.
        is_valid_for_repository: bool,
        /// Whether the registry has accepted it before.
        was_accepted: bool,
        requested_at: Instant,
    },
}

impl OutageIdentity {
    /// The identities that any client can assume.
    pub(crate) const ANONYMOUS: [Self; 2] = [Self::NoCredentials, Self::AnonymousToken];

    /// Returns the identity of the tokens that a token service issues for this request.
    pub(crate) fn for_token_request(request: &UpstreamRequest) -> Self {
        let credential = request.credential_hash();
        if !request.has_credentials() {
            Self::AnonymousToken
        } else if request.has_authorization() {
            Self::for_password(credential, &request.headers)
        } else {
            // The credentials are in other headers, such as a cookie. Each pull begins with a
            // request that has only those headers, and gets a 401. That 401 must not end the
            // token's grants. So an empty query is hashed in, which makes the token's identity
            // differ from that request's.
            Self::Credentials(credential.with_query(Some("")))
        }
    }

    fn for_password(credential: CredentialHash, headers: &HeaderMap) -> Self {
        if has_short_lived_password(headers) {
            Self::ShortLivedPassword(credential)
        } else {
            Self::Credentials(credential)
        }
    }

    /// Returns the hash of this identity's password or other lasting secret. Such a secret could be
    /// guessed, so the caller must hash it again, slowly, before it names a stored grant.
    pub(crate) fn password_hash(self) -> Option<CredentialHash> {
        match self {
            Self::Credentials(hash) | Self::ShortLivedPassword(hash) => Some(hash),
            Self::NoCredentials | Self::AnonymousToken | Self::UntracedToken(..) | Self::Node => {
                None
            }
        }
    }

    /// Returns whether this identity gets a grant of its own for each image that it pulls. By
    /// default, such a grant outlasts the one for the whole repository (see `facts::access`).
    pub(crate) fn gets_lasting_grants(self) -> bool {
        self == Self::Node || self.password_hash().is_some()
    }

    pub(crate) fn is_anonymous(self) -> bool {
        Self::ANONYMOUS.contains(&self)
    }

    /// Returns the identities that are refused whenever this one is, including itself.
    pub(crate) fn identities_refused_together(self) -> Vec<Self> {
        if self.is_anonymous() {
            Self::ANONYMOUS.into()
        } else {
            vec![self]
        }
    }
}

impl Principal {
    /// Identifies a client by its headers alone. `Authorizer::principal` also recognises the tokens
    /// that clients have fetched through the agent.
    pub(crate) fn of(request: &UpstreamRequest) -> Self {
        let headers = &request.headers;
        let credential = request.credential_hash();
        let (identity, proof) = if node_identity::is_used_by(request) {
            (
                OutageIdentity::Node,
                IdentityProof::Delegated { signed_in_at: None },
            )
        } else if let Some(undelegated) = request.as_sent_by_delegation_owner() {
            // The agent signs in for this client. `as_sent_by_delegation_owner` is the request as
            // the client would send it itself, with the password in `Authorization`.
            (
                OutageIdentity::for_token_request(&undelegated),
                IdentityProof::Delegated { signed_in_at: None },
            )
        } else if bearer_token(headers).is_some() {
            let claims = TokenClaims::from_headers(headers).unwrap_or_default();
            let has_expired = claims
                .exp
                .is_some_and(|expiry| unix_time(expiry) < WallTime::now());
            let identity = match claims.exp {
                _ if is_anonymous_token(request, &claims) => OutageIdentity::AnonymousToken,
                Some(expires) => OutageIdentity::UntracedToken(credential, expires),
                // A token without a readable expiry counts as a lasting secret.
                None => OutageIdentity::Credentials(credential),
            };
            (
                identity,
                IdentityProof::TokenFetchedElsewhere { has_expired },
            )
        } else if headers.contains_key(AUTHORIZATION) {
            (
                OutageIdentity::for_password(credential, headers),
                IdentityProof::Password,
            )
        } else if !request.has_credentials() {
            (OutageIdentity::NoCredentials, IdentityProof::Nothing)
        } else {
            (
                OutageIdentity::Credentials(credential),
                IdentityProof::Nothing,
            )
        };
        Self {
            credential,
            identity,
            proof,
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
            identity: OutageIdentity::Credentials(credential),
            ..self
        }
    }

    /// Returns the time at which a successful request that was sent `at` proves its identity to
    /// have had access. A token outlives a revocation, so it proves access only for the time of its
    /// issue.
    pub(super) fn access_proved_at(&self, at: Instant) -> Instant {
        match self.proof {
            IdentityProof::TokenFetchedThroughAgent { requested_at, .. }
            | IdentityProof::Delegated {
                signed_in_at: Some(requested_at),
            } => requested_at.min(at),
            _ => at,
        }
    }

    /// Returns the confirmation times for the facts about a response's content. Its request was
    /// sent `at`.
    ///
    /// In an outage, an anonymous grant covers only content that was known by the grant's time.
    /// That time is when the client's token was issued, which precedes the request. For an
    /// anonymous client there are therefore two times: that of the grant, to which the content is
    /// dated back, and then `at`.
    pub(crate) fn confirmation_times(&self, at: Instant) -> impl Iterator<Item = Instant> + use<> {
        let earlier = self
            .identity
            .is_anonymous()
            .then(|| self.access_proved_at(at));
        earlier.into_iter().chain([at])
    }

    /// Returns the way in which the client has signed in.
    pub(crate) fn scheme(&self) -> SignInScheme {
        match self.proof {
            IdentityProof::Nothing => SignInScheme::NoSignIn,
            IdentityProof::Password => SignInScheme::Basic,
            _ => SignInScheme::Bearer,
        }
    }

    /// Returns whether a refusal of this request would be a refusal of its identity. It would not
    /// if the token has expired, or is for another repository.
    pub(crate) fn refusal_applies_to_identity(&self) -> bool {
        match self.proof {
            IdentityProof::TokenFetchedElsewhere { has_expired } => !has_expired,
            IdentityProof::TokenFetchedThroughAgent {
                is_valid_for_repository,
                ..
            } => is_valid_for_repository,
            IdentityProof::Nothing | IdentityProof::Password | IdentityProof::Delegated { .. } => {
                true
            }
        }
    }

    /// Returns the identities that a 401 with these headers refuses.
    ///
    /// A Bearer challenge refuses a request without `Authorization`, but not the anonymous token
    /// that its client may still get. A token that the registry has accepted before has probably
    /// just expired, and the client's next token will show whether access has ended.
    pub(crate) fn identities_refused_by(&self, response: &HeaderMap) -> Vec<OutageIdentity> {
        let says = |error| token::challenge_has_error(response, error);
        let wants_token = token::challenge_parameters(response).is_some();
        match self.proof {
            IdentityProof::Nothing if wants_token => vec![self.identity],
            // The registry asks for a token, so it has not judged the password.
            IdentityProof::Password if wants_token => Vec::new(),
            _ if !self.refusal_applies_to_identity() => Vec::new(),
            // The client does not fetch its tokens through the agent, so the token itself is its
            // identity.
            IdentityProof::TokenFetchedElsewhere { .. } if !self.identity.is_anonymous() => {
                vec![self.identity]
            }
            IdentityProof::Delegated { .. } => self.identity.identities_refused_together(),
            // The registry objects to this one token, and not to the identity behind it.
            _ if says("invalid_token") => Vec::new(),
            IdentityProof::TokenFetchedThroughAgent { was_accepted, .. }
                if was_accepted && !says("insufficient_scope") =>
            {
                Vec::new()
            }
            _ => self.identity.identities_refused_together(),
        }
    }
}

/// Returns whether the headers have a Basic password for one of the [`SHORT_LIVED_USERS`].
fn has_short_lived_password(headers: &HeaderMap) -> bool {
    let authorization = headers.get(AUTHORIZATION);
    let encoded = authorization.and_then(|value| value.as_bytes().strip_prefix(b"Basic "));
    let Some(pair) = encoded.and_then(|encoded| STANDARD.decode(encoded).ok()) else {
        return false;
    };
    let user = pair.split(|byte| *byte == b':').next().unwrap_or_default();
    SHORT_LIVED_USERS.iter().any(|name| name.as_bytes() == user)
}

/// Converts the `exp` claim of a token.
pub(super) fn unix_time(seconds: u64) -> WallTime {
    WallTime::default().plus(Duration::from_secs(seconds))
}

/// Returns whether the client's only credential is a token that says that it is anonymous.
///
/// Token servers mark anonymous tokens in many ways, and some tokens without a subject do belong to
/// a user. Only two forms are known to be safe: Docker Hub's, by the token specification, and
/// Quay's, whose subject is not a valid user name.
fn is_anonymous_token(
    request: &UpstreamRequest,
    TokenClaims { iss, sub, .. }: &TokenClaims,
) -> bool {
    let is_nobody =
        |sub: &String| sub == "(anonymous)" || sub.is_empty() && iss == "auth.docker.io";
    sub.as_ref().is_some_and(is_nobody)
        && request.headers.get_all(AUTHORIZATION).iter().count() == 1
        && !request.without_authorization().has_credentials()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use http::header::WWW_AUTHENTICATE;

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
            Principal::of(&UpstreamRequest::new(http::Uri::default(), map))
                .identity
                .is_anonymous()
        };
        let docker_hub = bearer(r#"{"iss":"auth.docker.io","sub":"","access":[]}"#);
        assert!(
            is_anonymous(&[])
                && is_anonymous(&[("user-agent", "docker"), ("authorization", &docker_hub)])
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
            docker_hub.replace("Bearer", "Basic"),
            "Bearer opaque".to_owned(),
            "Bearer a.b.c".to_owned(),
        ] {
            assert!(
                !is_anonymous(&[("authorization", &named_user)]),
                "{named_user}"
            );
        }
        assert!(!is_anonymous(&[
            ("authorization", &docker_hub),
            ("cookie", "session=1")
        ]));
        assert!(!is_anonymous(&[
            ("authorization", &docker_hub),
            ("authorization", "Basic alice")
        ]));
    }

    #[test]
    fn a_challenge_or_an_expired_token_refuses_nobody_else() {
        let refuses = |credentials: &[(&'static str, &str)], challenge: &str| {
            let headers = credentials
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect();
            let response = HeaderMap::from_iter([(WWW_AUTHENTICATE, challenge.parse().unwrap())]);
            Principal::of(&UpstreamRequest::new(http::Uri::default(), headers))
                .identities_refused_by(&response)
                .len()
        };
        let alice = [("authorization", "Basic alice")];
        let token = bearer(r#"{"iss":"auth.docker.io","sub":""}"#);
        let token = [("authorization", token.as_str())];
        let expired = bearer(r#"{"iss":"auth.docker.io","sub":"","exp":1}"#);
        let expired = [("authorization", expired.as_str())];
        let challenge = "Bearer realm=\"https://a/\"";
        let basic = "Basic realm=\"r\"";
        for (client, challenge, identities) in [
            (&[][..], challenge, 1),
            (&[], basic, 2),
            (&token, challenge, 2),
            (&token, "Bearer error=\"invalid_token\"", 0),
            (&expired, challenge, 0),
            (&alice, challenge, 0),
            (&alice, basic, 1),
        ] {
            assert_eq!(
                refuses(client, challenge),
                identities,
                "{client:?} {challenge}"
            );
        }
    }
}
