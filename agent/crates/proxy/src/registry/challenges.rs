//! Remembers each registry's challenges (its `WWW-Authenticate` headers), and whether the agent can
//! reach the token services that they name. In an outage, `registry::sign_in` replays those
//! challenges.
//!
//! Nothing here is taken from another member, because a client sends its password to the realm,
//! which is the URL of the token service that a challenge names.

use std::sync::LazyLock;
use std::time::Duration;

use darter_common::registry::{RegistryPath, Resource};
use darter_common::server::Server;
use darter_common::table::LruTable;
use darter_upstream::{CredentialHash, retain_only_credentials, token};
use http::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use http::{HeaderMap, Uri};
use regex::Regex;
use tokio::time::Instant;

use crate::client_request::ClientRequest;
use crate::identify::inbound::FORWARDED_SCHEME;
use crate::outage::monitor::UpstreamMonitor;
use crate::outage::probe::ProbeTarget;
use darter_common::single_flight::SingleFlight;

/// The size of each table. The least recently used entry is evicted, and no challenge is replayed
/// for it.
const ENTRIES_MAX: usize = 4096;

/// Matches the `scope` parameter of a challenge, which names a repository, and the adjacent comma
/// (RFC 9110, 11.2).
static SCOPE: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r#"(?i)\s*,\s*scope="[^"]*"|\bscope="[^"]*"\s*,?\s*"#).ok());

/// A registry, its path prefix, the name of a repository (empty for `/v2/`), and the hash of the
/// client's credentials other than `Authorization`.
type ChallengeKey = (Server, String, String, CredentialHash);

/// A registry and its token service.
type RealmKey = (Server, Server);

#[derive(Default)]
pub(crate) struct Challenges {
    /// The latest challenges to clients without `Authorization`. An empty list means that the
    /// registry has served such a client without a challenge.
    last: LruTable<ChallengeKey, Vec<HeaderValue>, ENTRIES_MAX>,
    /// Whether clients get a token service's tokens through the agent, as opposed to going there
    /// directly, and until when that holds.
    realms: LruTable<RealmKey, (bool, Instant), ENTRIES_MAX>,
    /// The running probes that decide an entry of `realms`.
    pub(super) realm_probes: SingleFlight<RealmKey, Option<bool>>,
    /// The URL of an anonymous token, at the token service that each registry has last named
    /// without a client's influence.
    token_urls: LruTable<Server, Uri, ENTRIES_MAX>,
}

/// Returns whether a request is one that a registry would challenge first: a read of the root
/// (`/v2/`) or of a repository's content, without `Authorization`. A request from which the agent
/// has removed the client's credentials does not count.
pub(super) fn is_before_sign_in(client_request: &ClientRequest, path: &RegistryPath) -> bool {
    let has_no_authorization = client_request.is_read()
        && !client_request.upstream_request.has_authorization()
        && !client_request.is_anonymized();
    has_no_authorization
        && (path.is_content() || matches!(path.resource, Resource::Root | Resource::Referrers(_)))
}

/// Returns the keys of the request and of its root, if it [`is_before_sign_in`].
fn keys(client_request: &ClientRequest, path: &RegistryPath) -> Option<[ChallengeKey; 2]> {
    let key = |name: &str| {
        let credential = client_request.upstream_request.credential_hash();
        (
            client_request.contacted_server.clone(),
            path.prefix.clone(),
            name.to_owned(),
            credential,
        )
    };
    is_before_sign_in(client_request, path).then(|| [key(&path.name), key("")])
}

impl Challenges {
    /// Records that the registry has served the request.
    pub(super) fn record_served(&self, client_request: &ClientRequest, path: &RegistryPath) {
        if let Some([key, _]) = keys(client_request, path) {
            self.last.insert(key, Vec::new());
        }
    }

    /// Records the headers of the registry's 401.
    pub(super) fn record(
        &self,
        client_request: &ClientRequest,
        path: &RegistryPath,
        headers: &HeaderMap,
    ) {
        let challenges = headers.get_all(WWW_AUTHENTICATE);
        let challenges: Vec<HeaderValue> = challenges.iter().filter_map(without_scope).collect();
        if !challenges.is_empty()
            && let Some([key, root]) = keys(client_request, path)
        {
            let mut last = self.last.lock();
            // This stands for the root's challenge until a client requests the root.
            last.get_or_insert(root, || challenges.clone());
            last.put(key, challenges);
        }
    }

    /// Learns a registry's token service from a challenge. If the client's headers may have chosen
    /// the challenge's realm, only the challenge to the agent's own probe of `root` counts. Returns
    /// `None` if nothing was learned.
    pub(super) async fn learn_token_service(
        &self,
        monitor: &UpstreamMonitor,
        root: Option<ProbeTarget>,
        client_request: &ClientRequest,
        challenge: &HeaderMap,
    ) -> Option<()> {
        let mut url = token::url_without_scope(challenge)?;
        let is_known = self
            .token_urls
            .get(&client_request.contacted_server)
            .as_ref()
            == Some(&url);
        if !is_known && may_influence_realm(client_request.headers()) {
            url = token::url_without_scope(&monitor.probe_headers(&root?).await?)?;
        }
        self.token_urls
            .insert(client_request.contacted_server.clone(), url);
        Some(())
    }

    /// Returns the latest challenges for the request's repository, or else those for the root. An
    /// empty list means a 200.
    pub(super) fn last(
        &self,
        client_request: &ClientRequest,
        path: &RegistryPath,
    ) -> Option<Vec<HeaderValue>> {
        let keys = keys(client_request, path)?;
        keys.iter().find_map(|key| self.last.get(key))
    }

    /// Returns the registry's token service, if a challenge has named one.
    pub(super) fn token_service(&self, registry: &Server) -> Option<ProbeTarget> {
        Some(ProbeTarget::token_service(
            registry,
            self.token_urls.get(registry)?,
        ))
    }

    /// Records whether clients get a registry's tokens from a realm through the agent, for the next
    /// `lifetime`.
    pub(super) fn record_tokens_through_agent(
        &self,
        key: RealmKey,
        is_used: bool,
        lifetime: Duration,
    ) {
        self.realms
            .insert(key, (is_used, Instant::now() + lifetime));
    }

    /// Returns what [`Self::record_tokens_through_agent`] has recorded, if that still holds.
    pub(super) fn gets_tokens_through_agent(&self, key: &RealmKey) -> Option<bool> {
        let (is_used, until) = self.realms.get(key)?;
        (Instant::now() < until).then_some(is_used)
    }
}

/// Returns whether a request may have chosen the realm of its challenge. Nexus takes the realm's
/// host from a gateway's header, and distribution 3.0.0 takes its scheme from `X-Forwarded-Proto`:
/// <https://github.com/distribution/distribution/blob/v3.0.0/registry/auth/token/accesscontroller.go#L110>
fn may_influence_realm(request: &HeaderMap) -> bool {
    // Any header that the agent does not know counts as a credential, and so stays in `others`.
    let mut others = request.clone();
    retain_only_credentials(&mut others);
    others.remove(AUTHORIZATION);
    !others.is_empty() || request.contains_key(FORWARDED_SCHEME)
}

/// Removes the scope, so that the challenge fits any repository of the registry. Other clients must
/// not learn this repository's name, and can fill in their own. Returns `None` if the challenge is
/// unreadable.
fn without_scope(challenge: &HeaderValue) -> Option<HeaderValue> {
    let text = SCOPE.as_ref()?.replace_all(challenge.to_str().ok()?, "");
    HeaderValue::try_from(text.as_ref()).ok()
}
