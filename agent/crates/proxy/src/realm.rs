//! The URLs and the tokens of the agent's own realm, a token service through which clients fetch a
//! registry's tokens.
//!
//! A URL of the agent's realm contains the URL of the registry's own realm, to which the agent
//! forwards the client's password. Each URL of the agent's realm is signed, so that nobody can make
//! the agent send a password to any other server.
//!
//! In an outage, or while the registry's realm rate-limits the client, the agent may issue a
//! *substitute token* in place of the registry's. That token contains the client's password in
//! sealed form. When the client uses the token, the agent signs in with that password.
//!
//! Each URL is signed twice, and the password in each substitute token is sealed twice. One
//! signature or seal uses the cluster's secret, so that any member accepts the URL or token. The
//! other uses the node's own key, so that this node still accepts the URL or token if the secret is
//! rotated during a pull.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darter_common::clock::WallTime;
use darter_common::server::Server;
use darter_facts::FactStore;
use darter_facts::fact::{FactValue, Scope, Subject};
use darter_upstream::authorization_header::bearer_token;
use darter_upstream::{Delegation, Owner, UpstreamRequest};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Uri};

use crate::seal::SealKey;

/// The start of the paths of the agent's realm. They cannot collide with a repository's paths,
/// because no repository's name begins with an underscore.
pub(crate) const REALM_PATH: &str = "/v2/_darter/token/";

/// The start of a substitute token.
const SUBSTITUTE_PREFIX: &str = "darter.";

/// How long a substitute token lasts. Some clients use one token for a whole pull.
pub(crate) const SUBSTITUTE_TOKEN_TTL: Duration = Duration::from_secs(6 * 3600);

/// The length of a signature before it is encoded in Base64.
const SIGNATURE_BYTES: usize = 16;

/// What a URL of the agent's realm stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RealmTarget {
    /// The registry that has sent the challenge.
    pub(crate) registry: Server,
    /// The path before the registry's `/v2/`. It is usually empty, but a server such as Artifactory
    /// uses it to serve several registries on one host.
    pub(crate) path_before_v2: String,
    /// The path that replaces the client's `/v2` in requests to the registry, such as `/v2/hub`. It
    /// is empty if the client uses the registry's own URLs, and not the agent as a mirror.
    ///
    /// If one pull-through cache serves two registries under that path, the agent tells their
    /// repositories apart in its grants and facts by a suffix to their names, such as `?ns=quay.io`
    /// ([`UpstreamRequest::repository_name_suffix`]). This field then has that suffix after the
    /// path.
    pub(crate) base_path: String,
    /// The repository that the client had asked for. It is empty for a request for `/v2/`.
    pub(crate) repository_name: String,
    /// The realm of the registry's challenge. It is `None` if the agent has generated the challenge
    /// itself in an outage. The agent then forwards nothing, and issues only substitute tokens.
    pub(crate) realm: Option<Uri>,
    /// The signature of the client's credentials other than `Authorization`, or empty if it has
    /// none. See [`RealmKeys::client_signature`].
    pub(crate) client_signature: String,
}

/// The keys for URLs, tokens and node passwords. A *node password* is a registry's password that
/// `darter node configure` has sealed and written into the runtime's configuration. The runtime
/// sends it to the agent as a header. The keys are derived from the cluster's secrets and from the
/// node's own key, which is saved in the cache directory. So a client can go on using its URL and
/// its token after a restart of the agent.
pub(crate) struct RealmKeys {
    /// The keys of the first of the cluster's configured secrets, with which this agent signs and
    /// seals.
    current: DerivedKeys,
    /// The keys of the cluster's other secrets. Clients may still have URLs and tokens that were
    /// made with them.
    accepted: Vec<DerivedKeys>,
    /// The keys that are derived from the node's own key.
    node: DerivedKeys,
    /// Stores, for each server, the key that has last opened a node password (see
    /// `open_node_password`).
    facts: Arc<FactStore>,
}

/// The keys of one secret.
struct DerivedKeys {
    urls: [u8; 32],
    tokens: SealKey,
    node_passwords: SealKey,
}

impl RealmKeys {
    /// Returns the keys for a command that runs outside an agent. A random key takes the place of
    /// the node's own key.
    pub(crate) fn new<'a>(secrets: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self::with_node_key(secrets, FactStore::without_peers_or_disk().into())
    }

    /// Returns the keys of an agent. `facts` has the node's own key.
    pub(crate) fn with_node_key<'a>(
        secrets: impl IntoIterator<Item = &'a [u8]>,
        facts: Arc<FactStore>,
    ) -> Self {
        let mut secrets = secrets.into_iter();
        Self {
            current: DerivedKeys::derive(secrets.next().unwrap_or_default()),
            accepted: secrets.map(DerivedKeys::derive).collect(),
            node: DerivedKeys::derive(facts.keys().own_key()),
            facts,
        }
    }

    /// Signs a client's credentials other than `Authorization`, such as a cookie. A gateway's
    /// challenge may depend on such credentials, so the URL of the agent's realm includes this
    /// signature. The agent issues a substitute token at that URL only if the client sends the same
    /// credentials again.
    pub(crate) fn client_signature(&self, client: &UpstreamRequest) -> String {
        match other_credentials_text(client) {
            Some(text) => format!("{}.{}", self.current.sign(&text), self.node.sign(&text)),
            None => String::new(),
        }
    }

    /// Returns whether `target` has the [`Self::client_signature`] of this client.
    pub(crate) fn matches_client_signature(
        &self,
        target: &RealmTarget,
        client: &UpstreamRequest,
    ) -> bool {
        let Some(text) = other_credentials_text(client) else {
            return target.client_signature.is_empty();
        };
        let mut signatures = target.client_signature.split('.');
        signatures.any(|signature| self.is_valid_signature(signature, &text))
    }

    /// Returns the path of the agent's realm that stands for `target`.
    pub(crate) fn signed_path(&self, target: &RealmTarget) -> String {
        let RealmTarget {
            registry,
            path_before_v2,
            base_path,
            repository_name,
            realm,
            client_signature,
        } = target;
        let realm = realm.as_ref().map(Uri::to_string).unwrap_or_default();
        let fields = format!("{registry} {path_before_v2} {base_path} {repository_name} {realm}");
        let node_signature = self
            .node
            .sign(format!("{fields} {client_signature}").as_bytes());
        // The signature with the node's own key is appended to `realm`, the last of `fields`, as a
        // URL fragment.
        let text = format!("{fields}#{node_signature} {client_signature}");
        let signature = self.current.sign(text.as_bytes());
        format!("{REALM_PATH}{signature}/{}", URL_SAFE_NO_PAD.encode(text))
    }

    /// Returns the target of a path, if an agent of this cluster has signed that path.
    pub(crate) fn verified_target(&self, path: &str) -> Option<RealmTarget> {
        let (signature, text) = path.strip_prefix(REALM_PATH)?.split_once('/')?;
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
        let [
            registry,
            path_before_v2,
            base_path,
            repository,
            realm,
            client_signature,
        ] = text.split(' ').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let (realm, node_signature) = realm.split_once('#').unwrap_or((realm, ""));
        let node_signed_text = [
            registry,
            path_before_v2,
            base_path,
            repository,
            realm,
            client_signature,
        ]
        .join(" ");
        if !self.is_valid_signature(signature, text.as_bytes())
            && !self.is_valid_signature(node_signature, node_signed_text.as_bytes())
        {
            return None;
        }
        Some(RealmTarget {
            registry: registry.parse().ok()?,
            path_before_v2: path_before_v2.to_owned(),
            base_path: base_path.to_owned(),
            repository_name: repository.to_owned(),
            realm: realm.parse().ok(),
            client_signature: client_signature.to_owned(),
        })
    }

    /// Returns a substitute token for `registry`, for a client with this Basic password or none.
    pub(crate) fn substitute_token(
        &self,
        registry: &Server,
        password: Option<&HeaderValue>,
    ) -> Option<String> {
        let headers = HeaderMap::from_iter(password.map(|value| (AUTHORIZATION, value.clone())));
        let audience = registry.to_string();
        let sealed_for_cluster =
            self.current
                .tokens
                .seal(&headers, &audience, SUBSTITUTE_TOKEN_TTL)?;
        let sealed_for_node = self
            .node
            .tokens
            .seal(&headers, &audience, SUBSTITUTE_TOKEN_TTL)?;
        Some(format!(
            "{SUBSTITUTE_PREFIX}{sealed_for_cluster}~{sealed_for_node}"
        ))
    }

    /// Returns the delegation in a substitute token, if the token is valid for `registry`.
    pub(crate) fn open_substitute_token(
        &self,
        registry: &Server,
        token: &str,
    ) -> Option<Delegation> {
        let mut sealed_passwords = token.strip_prefix(SUBSTITUTE_PREFIX)?.splitn(2, '~');
        let audience = registry.to_string();
        let open = |sealed| {
            self.cluster_and_node_keys()
                .find_map(|keys| keys.tokens.unseal(sealed, &audience))
        };
        let password = sealed_passwords.find_map(open)?.remove(AUTHORIZATION);
        // The client has got this token by sending all its credentials to the agent's realm, so the
        // agent may send them all to the registry's realm: the password, and also the credentials
        // in other headers, such as a gateway's API key.
        Some(Delegation::new(Owner::ClientWithHeaders, password))
    }

    /// If the request has a substitute token for `registry`, makes the agent sign in with the
    /// delegation in that token.
    pub(crate) fn use_substitute_token(&self, registry: &Server, request: &mut UpstreamRequest) {
        if let Some(token) = bearer_token(&request.headers)
            && let Some(delegation) = self.open_substitute_token(registry, token)
        {
            request.delegate(delegation);
        }
    }

    /// Seals a node password for `server`.
    pub(crate) fn seal_node_password(
        &self,
        server: &Server,
        password: &HeaderValue,
    ) -> Option<String> {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, password.clone())]);
        let key = &self.current.node_passwords;
        key.seal_without_expiry(&headers, &server.to_string())
    }

    /// Returns the node password that was sealed for `server`.
    ///
    /// The runtime's configuration files keep a sealed password even after a rotation has removed
    /// the secret that sealed it. So for each server, the node stores the key that has last opened
    /// a password. The stored key is masked with that sealed password, so that it can open no
    /// other.
    pub(crate) fn open_node_password(&self, server: &Server, sealed: &str) -> Option<HeaderValue> {
        let scope = Scope::for_server(server);
        // The key is stored as a fact that stays on this node. `Subject` has no variant for a key,
        // so `Document` serves instead.
        let subject = Subject::Document("node login".to_owned());
        let stored = self.facts.get(&scope, &subject);
        let open = |key: &SealKey| key.unseal(sealed, &scope.server)?.remove(AUTHORIZATION);
        for keys in self.cluster_keys() {
            if let Some(password) = open(&keys.node_passwords) {
                let SealKey(key) = keys.node_passwords;
                let masked = FactValue::Text(URL_SAFE_NO_PAD.encode(self.mask(key, sealed)));
                if stored.value() != Some(&masked) {
                    self.facts
                        .record_locally(&scope, subject, masked, WallTime::now());
                }
                return Some(password);
            }
        }
        let FactValue::Text(masked) = stored.value()? else {
            return None;
        };
        let masked = URL_SAFE_NO_PAD.decode(masked).ok()?.try_into().ok()?;
        open(&SealKey(self.mask(masked, sealed)))
    }

    /// Masks or unmasks a key, by XOR with a pad that depends on both this node's key and `sealed`.
    fn mask(&self, key: [u8; 32], sealed: &str) -> [u8; 32] {
        let SealKey(node_key) = &self.node.node_passwords;
        let pad = blake3::keyed_hash(node_key, sealed.as_bytes());
        std::array::from_fn(|at| key[at] ^ pad.as_bytes()[at])
    }

    fn is_valid_signature(&self, signature: &str, text: &[u8]) -> bool {
        let mut expected = self.cluster_and_node_keys().map(|keys| keys.sign(text));
        expected
            .any(|valid| verify_slices_are_equal(signature.as_bytes(), valid.as_bytes()).is_ok())
    }

    /// Returns the keys of all the cluster's secrets.
    fn cluster_keys(&self) -> impl Iterator<Item = &DerivedKeys> {
        [&self.current].into_iter().chain(&self.accepted)
    }

    fn cluster_and_node_keys(&self) -> impl Iterator<Item = &DerivedKeys> {
        self.cluster_keys().chain([&self.node])
    }
}

impl DerivedKeys {
    fn derive(secret: &[u8]) -> Self {
        Self {
            urls: blake3::derive_key("darter realm url v1", secret),
            tokens: SealKey(blake3::derive_key("darter stand-in token v1", secret)),
            node_passwords: SealKey(blake3::derive_key("darter node login v1", secret)),
        }
    }

    fn sign(&self, text: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(&blake3::keyed_hash(&self.urls, text).as_bytes()[..SIGNATURE_BYTES])
    }
}

/// Returns the text to sign for a client's credentials other than `Authorization`, if it has any.
fn other_credentials_text(client: &UpstreamRequest) -> Option<Vec<u8>> {
    let others = client.without_authorization();
    if !others.has_credentials() {
        return None;
    }
    // The same keys sign URLs, and the text of a URL never begins with a zero byte. Neither
    // signature can therefore pass for the other.
    Some([b"\0", &others.credential_hash().as_bytes()[..]].concat())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_testing::origin as upstream_request;

    use super::*;

    fn keys_of(secrets: &[&str]) -> RealmKeys {
        RealmKeys::new(secrets.iter().map(|it| it.as_bytes()))
    }

    fn target(realm: &str) -> RealmTarget {
        RealmTarget {
            registry: "https://r.example".parse().unwrap(),
            path_before_v2: String::new(),
            base_path: String::new(),
            repository_name: "team/app".into(),
            realm: realm.parse().ok(),
            client_signature: String::new(),
        }
    }

    #[test]
    fn a_client_cannot_forge_a_url_for_another_realm() {
        let keys = keys_of(&["secret"]);
        let [real, other] =
            ["https://auth.example/token?a=b", "https://other.example/"].map(target);
        for target in [real.clone(), target("")] {
            assert_eq!(
                keys.verified_target(&keys.signed_path(&target)),
                Some(target)
            );
        }
        let real_path = keys.signed_path(&real);
        let other_path = keys_of(&["secret"]).signed_path(&other);
        let (signature, text) = real_path.rsplit_once('/').unwrap();
        let (_, other_text) = other_path.rsplit_once('/').unwrap();
        assert!(
            keys_of(&["next", "secret"])
                .verified_target(&real_path)
                .is_some()
        );
        let spliced = format!("{}/{}", signature, other_text);
        assert_eq!(keys.verified_target(&spliced), None);
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(text).unwrap()).unwrap();
        let edited = URL_SAFE_NO_PAD.encode(text.replace("auth.", "other."));
        assert_eq!(keys.verified_target(&format!("{signature}/{edited}")), None);
        assert_eq!(
            keys.verified_target(&keys_of(&["guess"]).signed_path(&other)),
            None
        );
    }

    #[test]
    fn a_url_survives_a_rotation_of_the_secret_but_only_for_its_client_and_target() {
        let old_keys = keys_of(&["old"]);
        let new_keys = RealmKeys::with_node_key([&b"new"[..]], old_keys.facts.clone());
        let [tenant, other_tenant] =
            ["a", "b"].map(|it| upstream_request("https://r/", &[("x-tenant", it)]));
        let real = RealmTarget {
            client_signature: old_keys.client_signature(&tenant),
            ..target("https://auth.example/")
        };
        let path = old_keys.signed_path(&real);
        assert_eq!(new_keys.verified_target(&path).as_ref(), Some(&real));
        assert!(new_keys.matches_client_signature(&real, &tenant));
        assert!(
            !new_keys.matches_client_signature(&real, &other_tenant)
                && !new_keys.matches_client_signature(&real, &upstream_request("https://r/", &[]))
        );

        let text = URL_SAFE_NO_PAD.decode(path.rsplit_once('/').unwrap().1);
        let text = String::from_utf8(text.unwrap())
            .unwrap()
            .replace("auth.", "other.");
        let signature = old_keys.current.sign(text.as_bytes());
        let forged = format!("{REALM_PATH}{signature}/{}", URL_SAFE_NO_PAD.encode(text));
        assert!(
            old_keys.verified_target(&forged).is_some()
                && new_keys.verified_target(&forged).is_none()
        );
    }

    #[test]
    fn a_substitute_token_yields_its_password_only_for_its_registry() {
        let keys = keys_of(&["secret"]);
        let [real, other] = ["https://r.example", "http://r.example"].map(|it| it.parse().unwrap());
        let password = HeaderValue::from_static("Basic YTpi");
        let token = keys.substitute_token(&real, Some(&password)).unwrap();
        let redeemed = |registry| {
            let bearer = format!("Bearer {token}");
            let mut request = upstream_request("https://r/", &[("authorization", &bearer)]);
            keys_of(&["next", "secret"]).use_substitute_token(registry, &mut request);
            let request_with_password = request.as_sent_by_delegation_owner()?;
            Some(request_with_password.headers[AUTHORIZATION].clone())
        };
        assert_eq!((redeemed(&real), redeemed(&other)), (Some(password), None));
    }
}
