//! Leads clients to sign in, also while their registry is down.
//!
//! A token changes with each pull, but the password behind it does not. To recognise a client in an
//! outage, the agent must see that password. So a Bearer challenge names the agent's own realm (a
//! token service, see `registry::token`) in place of the registry's. That is done only if the
//! client can use the agent's realm, and the agent can use the registry's.
//!
//! Runtimes send credentials only after a challenge, and some of them ask for the registry's
//! *root*, `/v2/`, before anything else. In an outage the agent therefore challenges them itself,
//! but only if it might serve the client once it has seen the client's credentials. Every other
//! client gets the registry's failure, which it may retry.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::headers::STALE_RESPONSE_HEADER;
use darter_common::registry::Resource;
use darter_common::server::Server;
use darter_config::WhenRegistryDown;
use darter_facts::check::Check;
use darter_facts::fact::{FactValue, Grantee, SignInScheme, Subject};
use darter_images::Images;
use darter_swarm::retry::ErrorClass;
use darter_upstream::{error_class_of, token};
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri};
use regex::Regex;
use tokio::time::{Instant, timeout};

use super::challenges::is_unauthenticated_read_request;
use super::request::RegistryRequest;
use crate::adapter::Adapter as _;
use crate::authorize::headers::API_VERSION_HEADER;
use crate::outage::probe::ProbeTarget;
use crate::outcome::{Failure, Outcome, Reply};
use crate::realm::{REALM_PATH, RealmTarget};

/// How long the agent holds back a challenge while it probes whether it can reach the token service
/// that the challenge names.
const REALM_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a token service counts as reachable after a response.
const REACHABLE_TTL: Duration = Duration::from_secs(3600);

/// The probe of a token service is followed by a probe of the registry's root. The second probe may
/// take as long as the first, plus this margin.
const ROOT_PROBE_MARGIN: Duration = Duration::from_millis(100);

/// How long a token service is not probed again after a probe has failed in less than
/// `REALM_PROBE_TIMEOUT`.
const PROMPT_FAILURE_TTL: Duration = Duration::from_secs(10);

/// How long a token service is not probed again after a timeout, or after a response that shows
/// that the agent cannot use the service.
const SILENT_OR_UNUSABLE_TTL: Duration = Duration::from_secs(300);

/// A token service that the agent cannot reach counts as down if any agent has reached it within
/// this time. Otherwise the service may be up, on a network that only clients can reach, so they go
/// there directly.
const KNOWN_REALM_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// The ways in which a client may have signed in. `NoSignIn` means that the registry has served it
/// without `Authorization`.
const SCHEMES: [SignInScheme; 3] = [
    SignInScheme::NoSignIn,
    SignInScheme::Basic,
    SignInScheme::Bearer,
];

/// Matches the `realm` parameter of a Bearer challenge (RFC 9110, 11.2).
static REALM_PARAMETER: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r#"(?i)^(bearer.*?)\brealm=("[^"]*"|[^,]*)"#).ok());

/// Makes the Bearer challenge of a failure name the agent's realm.
pub(super) async fn point_challenge_at_agent(request: &RegistryRequest<'_>, failure: &mut Failure) {
    let is_challenge = failure.challenge().is_some() && request.client_request.is_read();
    if !is_challenge {
        return;
    }
    let Failure::ErrorResponse { response, .. } = failure else {
        return;
    };
    let headers = response.headers_mut();
    let Some(new_realm) = replacement_realm(request, headers).await else {
        return;
    };
    // In a regex's replacement, `$$` is a literal `$`, and `${1}` is the text before the parameter.
    let parameter = format!("${{1}}realm=\"{}\"", new_realm.replace('$', "$$"));
    let with_new_realm = |challenge: &HeaderValue| {
        let text = REALM_PARAMETER
            .as_ref()?
            .replace(challenge.to_str().ok()?, &parameter);
        HeaderValue::try_from(text.as_ref()).ok()
    };
    for (_, value) in headers
        .iter_mut()
        .filter(|(name, _)| *name == WWW_AUTHENTICATE)
    {
        *value = with_new_realm(value).unwrap_or_else(|| value.clone());
    }
}

/// Returns the agent's realm, if it is to replace the realm of the challenge in `headers`.
async fn replacement_realm(request: &RegistryRequest<'_>, headers: &HeaderMap) -> Option<String> {
    let realm: Uri = token::challenge_parameters(headers)?
        .get("realm")?
        .parse()
        .ok()?;
    let replacement = agent_realm(request, Some(realm.clone()))?;
    // A client may refuse to send its password to a realm without TLS. The client must see such a
    // realm in order to refuse, and the agent's own realm would hide it.
    let registry = request
        .services
        .upstream
        .server_of(request.client_request.url());
    let is_downgrade = registry.ok()?.is_https() && !Server::from_url(&realm).ok()?.is_https();
    let is_already_at_agent = realm.path().starts_with(REALM_PATH);
    if is_downgrade || is_already_at_agent {
        return None;
    }
    if request.client_request.may_trust_any_realm() {
        return Some(replacement);
    }
    // In an outage, the agent would not recognise a token that the client has fetched directly. So
    // a challenge that the agent itself sends in an outage names the agent's realm without a probe,
    // if any agent has reached the registry's realm.
    let is_sent_in_outage = headers.contains_key(STALE_RESPONSE_HEADER);
    let is_replaced = is_sent_in_outage
        && has_any_agent_reached(request, &Server::from_url(&realm).ok()?).await
        || should_tokens_go_through_agent(request, token::url_without_scope(headers)?).await?;
    is_replaced.then_some(replacement)
}

/// Returns the URL at which this client fetches its tokens through the agent, or `None` if the
/// client cannot use the agent's realm. `registry_realm` is the registry's own realm. If
/// `registry_realm` is `None`, the agent issues only substitute tokens at the returned URL.
fn agent_realm(request: &RegistryRequest<'_>, registry_realm: Option<Uri>) -> Option<String> {
    let client_request = request.client_request;
    let keys = &request.services.realm_keys;
    let path = keys.signed_path(&RealmTarget {
        registry: client_request.contacted_server.clone(),
        path_before_v2: request.path.prefix.clone(),
        // `link_map` maps the registry's URLs to the agent's, and is `None` if the client uses the
        // registry's own. `repository_name_suffix` tells apart two registries behind one
        // pull-through cache.
        base_path: client_request
            .link_map
            .as_ref()
            .map(|links| {
                links.upstream_base_path.clone()
                    + &client_request.upstream_request.repository_name_suffix()
            })
            .unwrap_or_default(),
        repository_name: request.path.name.clone(),
        realm: registry_realm,
        // This binds the URL to the client's credentials outside `Authorization`, such as a cookie.
        client_signature: keys.client_signature(&client_request.upstream_request),
    });
    // `realm_origin` is the scheme and host at which this client can reach the agent's realm.
    Some(format!("{}{path}", client_request.realm_origin.as_ref()?))
}

/// Returns whether clients are to fetch their tokens through the agent. They are if the agent can
/// reach the token service, or could if that service were not down. The agent finds out with a
/// request for an anonymous token at `url`. Returns `None` if that URL is unusable.
async fn should_tokens_go_through_agent(request: &RegistryRequest<'_>, url: Uri) -> Option<bool> {
    let client_request = request.client_request;
    let challenges = &request.state.challenges;
    let realm = Server::from_url(&url).ok()?;
    let key = (client_request.contacted_server.clone(), realm.clone());
    if let Some(through_agent) = challenges.gets_tokens_through_agent(&key) {
        return Some(through_agent);
    }
    let probe = probe_realm(request, realm, url);
    challenges
        .realm_probes
        .run_or_join_sharing_result(key, probe)
        .await
}

/// Probes a token service at `url`. Returns whether clients fetch its tokens through the agent, and
/// caches that decision on this node.
async fn probe_realm(request: &RegistryRequest<'_>, realm: Server, url: Uri) -> Option<bool> {
    let client_request = request.client_request;
    let challenges = &request.state.challenges;
    let monitor = &request.services.monitor;
    let started_at = Instant::now();
    let key = (client_request.contacted_server.clone(), realm.clone());
    let probe_target = ProbeTarget::token_service(&client_request.contacted_server, url);
    let (is_down, ttl) = match timeout(
        REALM_PROBE_TIMEOUT,
        monitor.prober.probe_without_judging(&probe_target),
    )
    .await
    {
        Ok(Ok(response)) if is_unusable_for_agent(&response) => (false, SILENT_OR_UNUSABLE_TTL),
        Ok(Ok(response)) if may_be_from_proxy(&realm, &response) => (true, PROMPT_FAILURE_TTL),
        Ok(Ok(response)) => {
            let through_agent = true;
            challenges.record_whether_to_use_agent_realm(key, through_agent, REACHABLE_TTL);
            let server_scope = request.repository.fact_scope().server_scope();
            let subject = Subject::Check(Check::Realm(realm.to_string()));
            let facts = &request.outage_grants().facts;
            facts.record(&server_scope, subject, FactValue::Yes, WallTime::now());
            // If the registry's challenges name this token service, the response can be the
            // baseline for later probes of that service.
            if challenges
                .token_service(&client_request.contacted_server)
                .as_ref()
                == Some(&probe_target)
            {
                monitor.record_baseline_if_due(&probe_target, &response);
            }
            // To recognise an outage, the agent needs a baseline of the registry's root too
            // (see `outage::probe`). That probe is sent now, while the client still waits for
            // its challenge. Later, the probe would occupy the connection to the registry just
            // when the client's pull needs it.
            if let Some(route_info) = request.route_info() {
                let root_probe_timeout = started_at.elapsed() + ROOT_PROBE_MARGIN;
                let registry_root = &route_info.upstream;
                let root_probe = monitor.refresh_baseline(registry_root);
                let _ = timeout(root_probe_timeout, root_probe).await;
            }
            return Some(true);
        }
        Ok(Err(error)) => (error.is_outage_or_rate_limit(), PROMPT_FAILURE_TTL),
        Err(_) => (true, SILENT_OR_UNUSABLE_TTL),
    };
    let through_agent = is_down && has_any_agent_reached(request, &realm).await;
    if !through_agent {
        tracing::debug!(%realm, "a token service is out of reach, so clients go there directly");
    }
    challenges.record_whether_to_use_agent_realm(key, through_agent, ttl);
    Some(through_agent)
}

/// Returns whether `response` may be an error of the forward proxy that the agent uses, sent
/// because that proxy cannot reach `realm`. A proxy can respond in a server's place only over plain
/// HTTP.
fn may_be_from_proxy<B>(realm: &Server, response: &Response<B>) -> bool {
    error_class_of(response).is_some_and(ErrorClass::is_outage_or_rate_limit)
        && response.status() != StatusCode::TOO_MANY_REQUESTS
        && !realm.is_https()
}

/// Returns whether any agent has reached a token service within [`KNOWN_REALM_TTL`].
async fn has_any_agent_reached(request: &RegistryRequest<'_>, realm: &Server) -> bool {
    let outage_grants = request.outage_grants();
    let registry = request.repository.registry_root();
    let reached = outage_grants
        .fetch_fact_from_members(&registry, Subject::Check(Check::Realm(realm.to_string())));
    reached.await.confirmed_at.age() < KNOWN_REALM_TTL
}

/// Returns whether a response shows that the agent cannot use a token service. Such a response is
/// the refusal of a firewall or a proxy, or a redirect. A client keeps its password across a
/// redirect only within one host. If the agent's realm passed the redirect on, that redirect would
/// lead from the agent to another host, and the client would drop the password.
fn is_unusable_for_agent<B>(response: &Response<B>) -> bool {
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_json =
        content_type.is_some_and(|value| value.to_str().is_ok_and(|text| text.contains("json")));
    match response.status() {
        // A token service's own refusal is JSON.
        StatusCode::FORBIDDEN => !is_json,
        StatusCode::PROXY_AUTHENTICATION_REQUIRED => true,
        status => status.is_redirection(),
    }
}

/// Responds to a request without `Authorization` in place of a registry that is down: with a
/// challenge, or with a 200 for a root that the client may pass without signing in. Returns `None`
/// if the client is to get neither.
pub(super) async fn respond_in_outage(
    request: &RegistryRequest<'_>,
    policy: WhenRegistryDown,
) -> Option<Outcome> {
    // An empty list of challenges leads to a 200. If images have another source than the registry,
    // the root gets a 200 rather than a failure, so that the client goes on to ask for its image.
    let challenges = match request.path.resource {
        Resource::Root => challenges_for_root(request, policy)
            .await
            .or_else(|| has_other_image_source(request).then(Vec::new))?,
        _ => challenges_for_repository(request, policy).await?,
    };
    let mut headers =
        HeaderMap::from_iter([(API_VERSION_HEADER, HeaderValue::from_static("registry/2.0"))]);
    if challenges.is_empty() {
        return Some(Ok(Reply::in_memory(StatusCode::OK, headers, "{}")));
    }
    headers.extend(
        challenges
            .into_iter()
            .map(|challenge| (WWW_AUTHENTICATE, challenge)),
    );
    let status = StatusCode::UNAUTHORIZED;
    Some(Err(Failure::ErrorResponse {
        error_class: ErrorClass::Refused,
        status,
        response: Box::new(Reply::in_memory(status, headers, "{}").response),
    }))
}

/// Returns whether images can come from a pull-through cache or a `shared` repository, whatever the
/// policy `when_registry_down` says. The nodes serve the images of a `shared` repository even if
/// the registry lacks them.
fn has_other_image_source(request: &RegistryRequest<'_>) -> bool {
    let client_request = request.client_request;
    let has_shared_repository = |images: &Arc<Images>| {
        let registry = client_request.named_server.authority().parse();
        registry.is_ok_and(|registry| images.repositories().has_shared_repository(&registry))
    };
    client_request.pull_through_cache_request.is_some()
        || client_request.is_upstream_trusted
            && request
                .state
                .images
                .as_ref()
                .is_some_and(has_shared_repository)
}

/// Returns the challenges for the root (`/v2/`), if this node has seen the registry's challenges,
/// or if the facts say how clients have signed in there. An empty list means a 200.
async fn challenges_for_root(
    request: &RegistryRequest<'_>,
    policy: WhenRegistryDown,
) -> Option<Vec<HeaderValue>> {
    let client_request = request.client_request;
    if policy == WhenRegistryDown::Deny
        || !is_unauthenticated_read_request(client_request, request.path)
    {
        return None;
    }
    let challenges = match request
        .state
        .challenges
        .latest_challenges(client_request, request.path)
    {
        Some(last_challenges) => last_challenges,
        None => {
            let server_scope = request.repository.fact_scope().server_scope();
            let facts = request
                .fetch_facts(&server_scope, SCHEMES.map(Subject::SignIn))
                .await;
            // Each flag says whether a client has been served after signing in that way.
            let [has_no_sign_in, has_basic, has_bearer] = facts.map(|fact| fact.value().is_some());
            let basic_challenge =
                || generate_challenge(request, SignInScheme::Basic).filter(|_| has_basic);
            // An arm that yields `None` makes the list empty, so the client gets a 200.
            Vec::from_iter(match (has_no_sign_in, has_basic, has_bearer) {
                (false, false, false) => return None,
                (true, false, false) => None,
                (false, true, false) => basic_challenge(),
                // This client needs no challenge, because the credentials that it already sends
                // have been accepted.
                (true, ..) if has_other_accepted_credentials(request).await => None,
                // A Bearer challenge leads the client to a substitute token, which the agent issues
                // itself (see `crate::realm`). That challenge suits every other combination of
                // schemes.
                _ => generate_challenge(request, SignInScheme::Bearer).or_else(basic_challenge),
            })
        }
    };
    // The policy `allow` serves any client, so the client gets the agent's Bearer challenge. That
    // challenge leads to a substitute token, which still works once the registry is back. A client
    // that cannot use the agent's realm gets no challenge.
    if policy == WhenRegistryDown::Allow && !challenges.is_empty() {
        return Some(Vec::from_iter(generate_challenge(
            request,
            SignInScheme::Bearer,
        )));
    }
    Some(challenges)
}

/// Returns whether the registry has accepted credentials that the request has outside
/// `Authorization`, such as a cookie.
async fn has_other_accepted_credentials(request: &RegistryRequest<'_>) -> bool {
    let identity = request.principal().identity;
    let registry = request.repository.registry_root();
    !identity.is_anonymous()
        && request
            .outage_grants()
            .was_last_response_a_grant(&registry, identity)
            .await
}

/// Returns the challenges for a repository that is not public, and that has accepted credentials
/// before. If the setting `login_ttl` is set, the repository must have accepted them within that
/// time.
async fn challenges_for_repository(
    request: &RegistryRequest<'_>,
    policy: WhenRegistryDown,
) -> Option<Vec<HeaderValue>> {
    let client_request = request.client_request;
    let outage_grants = request.outage_grants();
    // Only the policy `seen`, which serves credentials that the registry has accepted before, lets
    // credentials decide whether a client is served.
    if policy != WhenRegistryDown::Seen
        || !is_unauthenticated_read_request(client_request, request.path)
    {
        return None;
    }
    let schemes = [SignInScheme::Bearer, SignInScheme::Basic];
    let [bearer, basic] = schemes.map(Subject::SignIn);
    let subjects = [bearer, basic, Subject::Access(Grantee::NoCredentials)];
    // The first two facts are fetched so that `local_fact` finds them below.
    let [.., public_access] = request
        .fetch_facts(&request.repository.fact_scope(), subjects)
        .await;
    let was_recently_used = |scheme: &SignInScheme| {
        outage_grants.is_within_credentials_ttl(&request.local_fact(&Subject::SignIn(*scheme)))
    };
    let mut schemes = schemes.into_iter().filter(was_recently_used).peekable();
    if schemes.peek().is_none() || public_access.value().is_some() {
        return None;
    }
    let last_challenges = request
        .state
        .challenges
        .latest_challenges(client_request, request.path);
    let generated = || {
        Some(vec![
            schemes.find_map(|scheme| generate_challenge(request, scheme))?,
        ])
    };
    last_challenges
        .filter(|challenges| !challenges.is_empty())
        .or_else(generated)
}

/// Generates a challenge in place of the registry's own.
fn generate_challenge(request: &RegistryRequest<'_>, scheme: SignInScheme) -> Option<HeaderValue> {
    let service = request.client_request.named_server.authority();
    let text = match scheme {
        SignInScheme::NoSignIn => return None,
        SignInScheme::Basic => format!("Basic realm=\"{service}\""),
        SignInScheme::Bearer => {
            let registry_realm = None;
            format!(
                "Bearer realm=\"{}\",service=\"{service}\"",
                agent_realm(request, registry_realm)?
            )
        }
    };
    text.try_into().ok()
}
