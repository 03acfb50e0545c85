//! Two private registries with the same users and repositories: one asks for passwords, the other for tokens of a token
//! server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use darter_testing::{Origin, Reply, Seen, reply, said};
use darter_tools::client::Credentials;
use serde_json::json;

use super::{ALICE, BOB, RIGHTS};
use crate::conformance::registry::Store;
use crate::stage::Stage;

/// How a registry asks who somebody is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scheme {
    Basic,
    Bearer,
}

/// What both registries and the token server know.
pub(super) struct Office {
    /// The repository that each token opens, if any.
    tokens: Mutex<BTreeMap<String, Option<String>>>,
    pub(super) store: Store,
}

/// The servers. They end when dropped.
pub(super) struct Guarded {
    pub(super) office: Arc<Office>,
    basic: Origin,
    bearer: Origin,
    pub(super) token_server: Origin,
}

/// A user's `Authorization`.
pub(super) fn basic((user, password): (&str, &str)) -> String {
    Credentials {
        user: user.to_owned(),
        password: password.to_owned(),
    }
    .authorization()
}

/// Whose password somebody has come with.
fn user(authorization: &str) -> Option<&'static str> {
    [ALICE, BOB]
        .into_iter()
        .find(|who| basic(*who) == authorization)
        .map(|(name, _)| name)
}

impl Guarded {
    /// The blobs of every repository, at the address of the stage's registry.
    pub(super) async fn start(stage: &Stage, blobs: &[(&str, &[Vec<u8>])]) -> Self {
        let office = Arc::new(Office {
            tokens: Mutex::default(),
            store: Store::default(),
        });
        blobs
            .iter()
            .for_each(|(name, blobs)| office.store.hold(name, blobs));
        let its = office.clone();
        let token_server = stage.origin(move |seen| its.token(seen)).await;
        let realm = token_server.url("/token");
        let (its, asks) = (office.clone(), realm.clone());
        let basic = stage
            .origin(move |seen| its.answer(Scheme::Basic, &asks, seen))
            .await;
        let its = office.clone();
        let bearer = stage
            .origin(move |seen| its.answer(Scheme::Bearer, &realm, seen))
            .await;
        Self {
            office,
            basic,
            bearer,
            token_server,
        }
    }

    pub(super) fn registry(&self, scheme: Scheme) -> &Origin {
        match scheme {
            Scheme::Basic => &self.basic,
            Scheme::Bearer => &self.bearer,
        }
    }
}

impl Office {
    /// Everything that was ever given out as a token.
    pub(super) fn tokens(&self) -> Vec<String> {
        self.tokens.lock().unwrap().keys().cloned().collect()
    }

    /// What a registry says to somebody who wants to read a repository: nothing if he may.
    pub(super) fn refuses(
        &self,
        scheme: Scheme,
        authorization: Option<&str>,
        name: &str,
    ) -> Option<u16> {
        match scheme {
            Scheme::Basic => match authorization.and_then(user) {
                Some(user) => (!RIGHTS.contains(&(user, name))).then_some(403),
                None => Some(401),
            },
            Scheme::Bearer => {
                let token = authorization.and_then(|text| text.strip_prefix("Bearer "));
                let opened = token
                    .and_then(|token| self.tokens.lock().unwrap().get(token).cloned().flatten());
                (opened.as_deref() != Some(name)).then_some(401)
            }
        }
    }

    /// Gives whoever has a password a token, which opens what he may read, and so perhaps nothing.
    fn token(&self, seen: &Seen) -> Reply {
        let Some(user) = seen.header("authorization").and_then(user) else {
            return Reply::Say(reply(
                401,
                &[("www-authenticate", "Basic realm=\"tokens\"")],
                b"{}",
            ));
        };
        let name = seen
            .path
            .split_once("scope=repository:")
            .and_then(|(_, rest)| rest.strip_suffix(":pull"));
        let opened = name
            .filter(|name| RIGHTS.contains(&(user, name)))
            .map(str::to_owned);
        let token = format!("tok3n-{:032x}", rand::random::<u128>());
        self.tokens.lock().unwrap().insert(token.clone(), opened);
        let document = json!({"token": token, "expires_in": 300}).to_string();
        Reply::Say(reply(
            200,
            &[("content-type", "application/json")],
            document.as_bytes(),
        ))
    }

    fn answer(&self, scheme: Scheme, realm: &str, seen: &Seen) -> Reply {
        let rest = seen.path.strip_prefix("/v2/").unwrap_or_default();
        let name = rest.rsplitn(3, '/').nth(2).unwrap_or_default();
        let Some(status) = self.refuses(scheme, seen.header("authorization"), name) else {
            return self.store.answer(seen);
        };
        let challenge = match scheme {
            Scheme::Basic => "Basic realm=\"guarded\"".to_owned(),
            Scheme::Bearer => format!(
                "Bearer realm=\"{realm}\",service=\"guarded\",scope=\"repository:{name}:pull\""
            ),
        };
        let document = b"{\"errors\":[{\"code\":\"DENIED\",\"message\":\"not for you\"}]}";
        Reply::Say(said(
            seen,
            reply(status, &[("www-authenticate", &challenge)], document),
        ))
    }
}
