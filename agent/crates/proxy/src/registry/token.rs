//! The adapter for the agent's realm, which is the token service that the agent's challenges name.
//! It follows the distribution specification's token authentication.
//!
//! The adapter passes a request on to the registry's token service, and records whose credentials
//! each token stands for. While that service is down, a pull gets a *substitute token*, which the
//! agent issues itself (see `crate::realm`). Such a token only carries the client's password or
//! refresh token, and grants nothing by itself.

pub(super) mod scopes;

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use darter_common::registry::RegistryPath;
use darter_common::server::Server;
use darter_config::WhenRegistryDown;
use darter_upstream::{UpstreamError, UpstreamRequest, token};
use futures_util::future::BoxFuture;
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::password::{self, PasswordTest, PasswordTestReason};
use super::request::RegistryState;
use crate::adapter::{Adapter, Description, Services};
use crate::authorize::{IssuedToken, OutageIdentity, Repository, StaleTerms};
use crate::client_request::ClientRequest;
use crate::forward::UpstreamResponse;
use crate::outage::probe::ProbeTarget;
use crate::outage::{RouteInfo, SHORT_SILENCE_TIMEOUT, StaleResponse};
use crate::outcome::{Failure, Outcome, Refusal, Reply, ServedFrom};
use crate::realm::{RealmTarget, SUBSTITUTE_TOKEN_TTL};

/// The longest body of a request for a token, which is a URL-encoded form. Refresh tokens have a
/// few kilobytes.
const FORM_BYTES_MAX: usize = 64 * 1024;

/// The lifetime of a token whose response states none, according to the specification.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);

/// The agent treats a token as expired after this time, even if the token service has stated a
/// longer lifetime.
const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// The most repositories (scopes) of one token for which the agent records whose credentials the
/// token stands for. Further repositories are ignored. A pull needs only one.
const SCOPES_MAX: usize = 8;

/// The parameters of the specification that contain no credentials.
const NON_CREDENTIAL_PARAMETERS: [&str; 7] = [
    "access_type",
    "account",
    "client_id",
    "grant_type",
    "offline_token",
    "scope",
    "service",
];

/// A request at the agent's realm.
pub(crate) struct TokenRequest<'a> {
    pub(crate) services: &'a Services,
    pub(crate) state: &'a RegistryState,
    pub(crate) client_request: &'a ClientRequest,
    /// What the request's URL encodes: the registry, its token service (`target.realm`), and the
    /// repository of the request that got the challenge.
    pub(crate) target: &'a RealmTarget,
}

/// The parameters of a request for a token, from the query of a GET or the body of a POST.
struct TokenForm {
    /// The query and the body that the token service gets.
    query: Option<String>,
    body: Bytes,
    /// The client's request, with the form's password as a Basic `Authorization`. A refresh token
    /// is put into that header as a password with an empty user name.
    upstream_request: UpstreamRequest,
    /// Whether `upstream_request` contains all credentials of the request. An unknown parameter
    /// could be a further credential.
    has_only_known_credentials: bool,
    has_refresh_token: bool,
    /// The repositories for which the request asks for the right to pull.
    repository_names: Vec<String>,
    /// Whether the scopes ask for no right other than `pull`.
    is_pull_only: bool,
}

impl Adapter for TokenRequest<'_> {
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>> {
        Box::pin(async move {
            // The body can be read only once, so it is saved for any further attempt.
            let saved_body = &client_request.notes.token_form;
            if saved_body.get().is_none() {
                let body = Limited::new(client_request.take_body(), FORM_BYTES_MAX).collect();
                let malformed =
                    Refusal::Malformed("the request for a token is too long, or broke off");
                let body = body.await.map_err(|_| malformed)?;
                saved_body.get_or_init(|| body.to_bytes());
            }
            let form = TokenForm::parse(client_request, self.target);
            let reply = match &self.target.realm {
                Some(realm) => self.fetch_token(client_request, realm, &form).await?,
                // The agent has generated the challenge itself in an outage, so the URL of this
                // request does not say where the registry's token service is.
                None => self
                    .substitute_token(&form)
                    .ok_or(Refusal::NoSubstituteToken)?,
            };
            Ok(reply.into())
        })
    }

    fn route_info(&self) -> Option<RouteInfo> {
        let repository = self.repository(self.target.repository_name.clone());
        let identity = OutageIdentity::for_token_request(&self.client_request.upstream_request);
        Some(RouteInfo {
            is_trusted: self.client_request.is_upstream_trusted,
            // The token service must count as down before docker gives up waiting for its token.
            silence_timeout: SHORT_SILENCE_TIMEOUT,
            ..RouteInfo::new(self.token_service()?, repository, identity)
        })
    }

    fn stale_response(&self, _: StaleTerms) -> BoxFuture<'_, Option<StaleResponse<'_>>> {
        Box::pin(async move {
            let form = TokenForm::parse(self.client_request, self.target);
            let reply = self.substitute_token(&form)?;
            Some(StaleResponse::ready(Ok(reply)))
        })
    }

    /// Revokes the grants of the client's credentials if the token service has refused them.
    fn learn<'a>(&'a self, failure: &'a mut Failure) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let form = TokenForm::parse(self.client_request, self.target);
            let Some((identity, status)) =
                self.identity(&form).zip(failure.upstream_refusal_status())
            else {
                return;
            };
            // A 400 or 401 to a POST with a user name and password is not final, because clients
            // such as containerd 2.1.4 then repeat the request as a GET:
            // <https://github.com/containerd/containerd/blob/v2.1.4/core/remotes/docker/authorizer.go#L324>
            let is_last_attempt =
                self.client_request.method == Method::GET || form.has_refresh_token;
            // The refusal of a request for several repositories does not say which of them is
            // refused. The exception is a 401 to a password or a refresh token, which then counts
            // as rejected for all of them.
            let has_one_repository_at_most = form.repository_names.len() <= 1;
            let has_password = form.upstream_request.headers.contains_key(AUTHORIZATION);
            let is_refused = match status {
                // A token service refuses a refresh token with a 400 (RFC 6749, 5.2).
                StatusCode::BAD_REQUEST => form.has_refresh_token,
                StatusCode::UNAUTHORIZED => {
                    is_last_attempt && (has_one_repository_at_most || has_password)
                }
                StatusCode::FORBIDDEN => has_one_repository_at_most,
                _ => false,
            };
            // The refusal of a request for more than a pull may concern only the other rights, such
            // as pushing.
            if is_refused && form.is_pull_only {
                for name in self.repositories(&form) {
                    let authorizer = &self.services.authorizer;
                    authorizer.revoke(&self.repository(name), &[identity]).await;
                }
            }
            if is_refused && has_password {
                self.test_password(&form, identity, status).await;
            }
        })
    }
}

impl TokenRequest<'_> {
    /// Passes the request on to `realm`, the registry's token service.
    async fn fetch_token(
        &self,
        client_request: &ClientRequest,
        realm: &Uri,
        form: &TokenForm,
    ) -> Outcome {
        let url = match (&form.query, realm.query()) {
            (None, _) => Ok(realm.clone()),
            (Some(query), None) => format!("{realm}?{query}").parse(),
            (Some(query), Some(_)) => format!("{realm}&{query}").parse(),
        };
        let url: Uri = url.map_err(|_| Refusal::Malformed("the query is invalid"))?;
        let mut request = Request::new(form.body.clone());
        *request.method_mut() = client_request.method.clone();
        *request.uri_mut() = url.clone();
        *request.headers_mut() = client_request.headers().clone();
        if let Some(length) = request.headers_mut().get_mut(CONTENT_LENGTH) {
            *length = form.body.len().into();
        }
        // The agent reads the response, which must therefore not be compressed.
        request.headers_mut().remove(ACCEPT_ENCODING);
        request
            .extensions_mut()
            .insert(client_request.upstream_request.auth.clone());
        let forwarder = &self.services.forwarder;
        // `requested_url` is the URL of the agent's realm, while `url()` is the registry's `/v2/`.
        // The request goes to neither. `registry_url` only says whose token service is asked, so
        // that the registry's private CA is trusted.
        let registry_url = client_request.url();
        let requested_at = Instant::now();
        let response = self
            .services
            .upstream
            .send_without_signing_in(registry_url, request)
            .await;
        if let (Ok(realm), Err(UpstreamError::Dial(_))) = (Server::from_url(realm), &response) {
            // The agent cannot connect to the registry's token service, so clients may have to go
            // there directly. `challenges` caches whether clients are sent to the agent's realm
            // instead. An entry that expires at once clears that cached decision. Before the agent
            // relays the next challenge, it then probes the token service and decides again.
            let challenges = &self.state.challenges;
            let is_through_agent = false;
            let lifetime = Duration::ZERO;
            challenges.record_whether_to_use_agent_realm(
                (self.target.registry.clone(), realm),
                is_through_agent,
                lifetime,
            );
        }
        let (response, body) = forwarder
            .buffer_or_stream(
                UpstreamResponse::new(response?, url),
                token::RESPONSE_BYTES_MAX,
            )
            .await?;
        if let Some(body) = body
            && response.status() == StatusCode::OK
        {
            self.record_tokens(form, &body, requested_at);
        }
        Ok(Reply::new(response, ServedFrom::NotSwarmContent))
    }

    /// Records whose credentials the tokens in a token service's response stand for.
    fn record_tokens(&self, form: &TokenForm, response: &[u8], requested_at: Instant) {
        let response = serde_json::from_slice::<Value>(response);
        let (Some(identity), Ok(response)) = (self.identity(form), response) else {
            return;
        };
        // A token shows that the token service works, which ends any outage of that service.
        if let Some(route_info) = self.route_info() {
            self.services.monitor.record_served(&route_info);
        }
        let registry = &self.target.registry;
        // The password stays in memory for `SEALED_PASSWORDS_TTL`, so that the module `password`
        // can test it or sign in with it later. It is stored as a substitute token, because such a
        // token is a sealed password.
        if !form.has_refresh_token
            && let Some(password) = form.upstream_request.headers.get(AUTHORIZATION)
            && let Some(sealed) = self
                .services
                .realm_keys
                .substitute_token(registry, Some(password))
            && let Some(probe_target) = self.token_service()
        {
            let key = (probe_target.server, identity);
            self.state
                .sealed_passwords
                .insert(key, (probe_target.url, sealed));
        }
        let lifetime = response["expires_in"]
            .as_u64()
            .map_or(DEFAULT_LIFETIME, Duration::from_secs);
        let issued = IssuedToken {
            identity,
            requested_at,
            expires_at: requested_at + lifetime.min(LIFETIME_MAX),
        };
        let repositories = self.repositories(form);
        for token in ["token", "access_token"]
            .iter()
            .filter_map(|field| response[field].as_str())
        {
            if let Ok(bearer) = HeaderValue::try_from(format!("Bearer {token}")) {
                // The client's next requests will have this token, together with any other
                // credentials of this request.
                let mut with_token = form.upstream_request.clone();
                with_token.headers.insert(AUTHORIZATION, bearer);
                let tokens = &self.services.authorizer.issued_tokens;
                tokens.insert(
                    registry,
                    &repositories,
                    with_token.credential_hash(),
                    issued,
                );
            }
        }
    }

    /// Tests a refused password by requesting a token without any scope, and revokes the password's
    /// grants if it is wrong. A refused refresh token is not tested, and `status` alone decides
    /// whether its grants are revoked.
    async fn test_password(&self, form: &TokenForm, identity: OutageIdentity, status: StatusCode) {
        // If the test has no result, `reason` decides: a `Rejected` password counts as wrong, and
        // a `MayLackPermission` one does not.
        let reason = match status {
            StatusCode::FORBIDDEN => PasswordTestReason::MayLackPermission,
            _ => PasswordTestReason::Rejected,
        };
        let probe_target = self.token_service().filter(|_| !form.has_refresh_token);
        let test = probe_target.map(|probe_target| PasswordTest {
            url: probe_target.url,
            headers: form.upstream_request.headers.clone(),
            // Some servers serve `/v2/` without checking the password, but a token service does
            // check it.
            may_ignore_password: false,
        });
        let whole_registry = self.repository(String::new());
        password::revoke_if_wrong(self.services, &whole_registry, identity, reason, test).await;
    }

    /// Returns the registry's token service. If the agent remembers a challenge that names this
    /// service, the URL includes that challenge's parameter `service`.
    fn token_service(&self) -> Option<ProbeTarget> {
        let realm = self.target.realm.as_ref()?;
        let known_service = self.state.challenges.token_service(&self.target.registry);
        let known_service = known_service.filter(|service| {
            service.url.path() == realm.path()
                && self.services.upstream.is_same_server(&service.url, realm)
        });
        Some(
            known_service.unwrap_or_else(|| {
                ProbeTarget::token_service(&self.target.registry, realm.clone())
            }),
        )
    }

    /// Returns a repository of the registry. The empty name stands for the registry as a whole.
    fn repository(&self, name: String) -> Repository {
        Repository {
            registry: self.target.registry.clone(),
            name,
            // Under `when_registry_down: deny`, no challenge names the agent's realm, so no request
            // gets here. This adapter treats the policies `seen` and `allow` alike, so `Seen`
            // stands for both.
            when_registry_down: WhenRegistryDown::Seen,
        }
    }

    /// Returns a substitute token, if the request is for a pull and the agent could later sign in
    /// with the request's credentials.
    fn substitute_token(&self, form: &TokenForm) -> Option<Reply> {
        let password = form.upstream_request.headers.get(AUTHORIZATION);
        let is_basic_or_absent =
            password.is_none_or(|value| value.as_bytes().starts_with(b"Basic "));
        let names_repository =
            !form.repository_names.is_empty() || !self.target.repository_name.is_empty();
        if !(self.identity(form).is_some()
            && form.is_pull_only
            && is_basic_or_absent
            && names_repository)
        {
            return None;
        }
        let token = self
            .services
            .realm_keys
            .substitute_token(&self.target.registry, password)?;
        let expires_in = SUBSTITUTE_TOKEN_TTL.as_secs();
        let body = json!({"token": token, "access_token": token, "expires_in": expires_in});
        let mut reply = Reply::json(StatusCode::OK, body.to_string());
        let no_store = HeaderValue::from_static("no-store");
        reply.response.headers_mut().insert(CACHE_CONTROL, no_store);
        Some(reply)
    }

    /// Returns the identity that stands for the client's credentials, or `None` if the agent cannot
    /// be sure that it knows all of those credentials.
    fn identity(&self, form: &TokenForm) -> Option<OutageIdentity> {
        // A client may have credentials other than `Authorization`, such as a cookie. This request
        // must have the same ones as the request that got the challenge. The URL of the agent's
        // realm includes a signature over them for this comparison.
        let is_same_client = self
            .services
            .realm_keys
            .matches_client_signature(self.target, &form.upstream_request);
        (form.has_only_known_credentials && is_same_client)
            .then(|| OutageIdentity::for_token_request(&form.upstream_request))
    }

    /// Returns the repositories that a token is requested for.
    ///
    /// A server that hosts several registries may leave the start of a repository's name out of its
    /// challenge's scope: a request for `hub/team/app` gets the scope `team/app`. If a scope is
    /// abbreviated like this, or no scope names a repository, the result also has the repository of
    /// the request that got the challenge.
    fn repositories(&self, form: &TokenForm) -> Vec<String> {
        let RealmTarget {
            path_before_v2: prefix,
            base_path,
            repository_name: challenged_name,
            ..
        } = self.target;
        // The suffix `?ns=...` keeps apart the repositories of two registries that one pull-through
        // cache serves under the same URL.
        let suffix = &base_path[base_path.find('?').unwrap_or(base_path.len())..];
        let is_abbreviation = |scoped: &String| challenged_name.ends_with(&format!("/{scoped}"));
        let mut names: Vec<&String> = form.repository_names.iter().take(SCOPES_MAX).collect();
        if form.repository_names.is_empty() || form.repository_names.iter().any(is_abbreviation) {
            names.push(challenged_name);
        }
        // The path of a made-up manifest `x` is parsed to validate the repository's name, and to
        // get that name in the form that `Repository::name` has.
        let parse = |name| RegistryPath::parse(&format!("{prefix}/v2/{name}/manifests/x"));
        let paths = names.into_iter().filter_map(parse);
        paths
            .filter(RegistryPath::is_manifest)
            .map(|path| path.repository_with_path_prefix() + suffix)
            .collect()
    }
}

impl TokenForm {
    fn parse(client_request: &ClientRequest, target: &RealmTarget) -> Self {
        let saved_body = client_request.notes.token_form.get();
        let query = client_request.requested_url.query().map(|query| {
            scopes::moved_to_project(query.as_bytes(), target).unwrap_or_else(|| query.to_owned())
        });
        let body = saved_body.cloned().unwrap_or_default();
        let body = scopes::moved_to_project(&body, target).map_or(body, Bytes::from);
        let mut form = Self {
            query: query.clone(),
            body: body.clone(),
            upstream_request: client_request.upstream_request.clone(),
            // A body that has not been read (`None`) might contain any credentials.
            has_only_known_credentials: saved_body.is_some()
                && matches!(client_request.method, Method::GET | Method::POST),
            has_refresh_token: false,
            repository_names: Vec::new(),
            is_pull_only: true,
        };
        let mut user = None;
        let mut secret = None;
        let query = query.unwrap_or_default();
        for (name, value) in
            form_urlencoded::parse(query.as_bytes()).chain(form_urlencoded::parse(&body))
        {
            match &*name {
                "scope" => {
                    for scope in value.split_whitespace() {
                        form.add_scope(scope);
                    }
                }
                "username" if user.is_none() => user = Some(value),
                "password" | "refresh_token" if secret.is_none() => {
                    form.has_refresh_token = name == "refresh_token";
                    secret = Some(value);
                }
                name => {
                    form.has_only_known_credentials &= NON_CREDENTIAL_PARAMETERS.contains(&name)
                }
            }
        }
        let has_authorization_header = form.upstream_request.headers.contains_key(AUTHORIZATION);
        let password = match (user, secret, form.has_refresh_token) {
            (None, None, _) => return form,
            (None, Some(token), true) => Some(format!(":{token}")),
            (Some(user), Some(password), false) if !user.is_empty() && !user.contains(':') => {
                Some(format!("{user}:{password}"))
            }
            _ => None,
        };
        let password = password.and_then(|user_and_password| {
            HeaderValue::try_from(format!("Basic {}", STANDARD.encode(user_and_password))).ok()
        });
        form.has_only_known_credentials &= password.is_some() && !has_authorization_header;
        if let Some(password) = password {
            form.upstream_request
                .headers
                .insert(AUTHORIZATION, password);
        }
        form
    }

    /// Adds a scope such as `repository:team/app:pull,push`.
    fn add_scope(&mut self, scope: &str) {
        // A scope of a single word, as ECR Public uses, names neither a repository nor an action.
        if !scope.contains(':') {
            return;
        }
        let name_and_actions = scope
            .strip_prefix("repository:")
            .and_then(|rest| rest.rsplit_once(':'));
        let Some((name, actions)) = name_and_actions else {
            self.is_pull_only = false;
            return;
        };
        self.is_pull_only &= actions == "pull";
        let includes_pull = actions.split(',').any(|action| action == "pull");
        // Only the first `SCOPES_MAX` names are compared, because a client may send thousands of
        // scopes, and comparing all of them would take quadratic time.
        let is_duplicate = self
            .repository_names
            .iter()
            .take(SCOPES_MAX)
            .any(|known| known == name);
        if includes_pull && !is_duplicate {
            self.repository_names.push(name.to_owned());
        }
    }
}
