//! Requests to a registry's token service. The *realm* is that service's URL, which the registry
//! names in its `WWW-Authenticate` challenge.

use std::ops::ControlFlow;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, COOKIE, LOCATION, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;

use crate::auth::{Auth, Secret};
use crate::authorization_header::parse_basic;
use crate::certificate::CertificateId;
use crate::chain::{follow_chain, redirect_target};
use crate::client::{Outgoing, Upstream};
use crate::error::UpstreamError;
use crate::headers::strip_hop_by_hop;
use crate::pool::Purpose;
use crate::target::UpstreamTarget;
use crate::token;

/// The credentials that the agent presents to a token service.
pub(crate) struct RealmCredentials<'a> {
    /// The value of a Basic `Authorization` header, with both the user name and the password. It is
    /// `None` in a request for an anonymous token.
    pub(crate) password: Option<&'a Secret>,
    /// Whether `password` is treated as an OAuth 2 refresh token if its user name is empty.
    pub(crate) may_be_refresh_token: bool,
    /// The client's other credentials, such as a gateway's API key. The map is empty unless the
    /// agent signs in for a client whose headers it may pass on (`Owner::ClientWithHeaders`).
    pub(crate) headers: HeaderMap,
    /// The client certificate for TLS.
    pub(crate) certificate: Option<CertificateId>,
}

impl RealmCredentials<'_> {
    fn is_empty(&self) -> bool {
        self.password.is_none() && self.headers.is_empty() && self.certificate.is_none()
    }

    fn refresh_token(&self) -> Option<String> {
        let (user, password) = parse_basic(self.password?.expose())?;
        (self.may_be_refresh_token && user.is_empty()).then_some(password)
    }
}

impl Upstream {
    /// Returns the `Authorization` that answers a registry's `challenge` to a request for `url` in
    /// `repository`. Returns `None` if the token service refuses `password`, or one is missing.
    ///
    /// # Errors
    /// If the token service does not answer.
    pub async fn answer_challenge(
        &self,
        url: &Uri,
        repository: &str,
        challenge: &HeaderMap,
        password: Option<HeaderValue>,
    ) -> Result<Option<HeaderValue>, UpstreamError> {
        let Some(realm) = token::url_for_pull(challenge, repository) else {
            return Ok(password);
        };
        let password = password.map(Secret::new);
        let credentials = RealmCredentials {
            password: password.as_ref(),
            may_be_refresh_token: true,
            headers: HeaderMap::new(),
            certificate: None,
        };
        let registry = self.target(url)?;
        let token = self.request_token(&registry, &realm, credentials).await?;
        Ok(token.map(|token| token.expose().clone()))
    }

    /// Requests a token from `realm`. Returns the value of an `Authorization` header with that
    /// token, or `None` if the token service refuses.
    pub(crate) async fn request_token(
        &self,
        registry: &UpstreamTarget,
        realm: &Uri,
        credentials: RealmCredentials<'_>,
    ) -> Result<Option<Secret>, UpstreamError> {
        let is_downgrade = registry.server.is_https() && !self.server_of(realm)?.is_https();
        if is_downgrade && !credentials.is_empty() {
            return Err(UpstreamError::InvalidResponse(
                "its token server has no TLS",
            ));
        }
        let refresh_token = credentials.refresh_token();
        let mut authorization = credentials.password;
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = realm.clone();
        *request.headers_mut() = credentials.headers;
        if let Some(refresh_token) = &refresh_token {
            // A refresh token goes in the request's body, and not in `Authorization`.
            authorization = None;
            convert_to_refresh_token_post(&mut request, refresh_token);
        }
        let response = self
            .send_following_same_server_redirects(
                registry,
                request,
                authorization,
                credentials.certificate,
            )
            .await?;
        // A token service refuses a refresh token with a 400 (RFC 6749, 5.2).
        if refresh_token.is_some() && response.status() == StatusCode::BAD_REQUEST {
            return Ok(None);
        }
        Ok(token::authorization_from_response(response)
            .await?
            .map(Secret::new))
    }

    /// Sends `request` to the token service of `registry` or, as for a probe, to `registry` itself,
    /// and answers no challenge. The private CA of `registry` is trusted for the token service too,
    /// unless that service has a private CA of its own. If the request's extensions have an
    /// [`Auth`], its client certificate is presented, and the rest of it is ignored.
    ///
    /// Redirects are followed on the same server. A redirect to another server is returned to the
    /// caller, with an absolute URL as its `Location`. `Cookie` and `Set-Cookie` are removed unless
    /// the request goes to the registry's own server.
    ///
    /// # Errors
    /// If a URL is unusable, there is no response, or there are too many redirects.
    pub async fn send_without_signing_in(
        &self,
        registry: &Uri,
        request: Request<Bytes>,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let registry = self.target(registry)?;
        let auth = request.extensions().get::<Auth>();
        let certificate = auth.and_then(|auth| auth.certificate);
        let authorization = None;
        self.send_following_same_server_redirects(&registry, request, authorization, certificate)
            .await
    }

    /// Sends a request as [`Self::send_without_signing_in`] describes.
    async fn send_following_same_server_redirects(
        &self,
        registry: &UpstreamTarget,
        request: Request<Bytes>,
        authorization: Option<&Secret>,
        client_certificate: Option<CertificateId>,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let (mut head, body) = request.into_parts();
        let is_outside_registry = self.server_of(&head.uri)? != registry.server;
        strip_hop_by_hop(&mut head.headers);
        if is_outside_registry {
            head.headers.remove(COOKIE);
        }
        let head = &head;
        let body = &body;
        let send = |url: Uri| async move {
            let target = UpstreamTarget {
                inherited_ca: self.private_ca(registry),
                ..self.target(&url)?
            };
            let request = Outgoing {
                // The purpose decides the timeouts of the connection.
                purpose: Purpose::TokenOrProbe,
                target: &target,
                method: &head.method,
                headers: &head.headers,
                authorization,
                client_certificate,
            };
            let mut response = self.send_retrying_once(request, body.clone()).await?;
            strip_hop_by_hop(response.headers_mut());
            if is_outside_registry {
                response.headers_mut().remove(SET_COOKIE);
            }
            let Some(next) = redirect_target(&target.uri, &response) else {
                return Ok(ControlFlow::Break(response));
            };
            if !self.is_same_server(&next, &target.uri) {
                // The proxy may pass this redirect on to a client that has requested its token from
                // the agent. That client would resolve a relative URL against the agent's address.
                if let Ok(absolute) = HeaderValue::try_from(next.to_string().into_bytes()) {
                    response.headers_mut().insert(LOCATION, absolute);
                }
                return Ok(ControlFlow::Break(response));
            }
            Ok(ControlFlow::Continue(next))
        };
        let too_many = UpstreamError::InvalidResponse("its token server redirected too often");
        follow_chain(head.uri.clone(), send, too_many).await
    }
}

/// Turns a GET for an access token into the POST that exchanges a refresh token for one (RFC 6749,
/// 6). The body repeats the parameters of the URL's query.
fn convert_to_refresh_token_post(request: &mut Request<Bytes>, refresh_token: &str) {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let encoded_form = form_urlencoded::Serializer::for_suffix(query, 0)
        .append_pair("grant_type", "refresh_token")
        .append_pair("client_id", "darter")
        .append_pair("refresh_token", refresh_token)
        .finish();
    let content_type = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers_mut().insert(CONTENT_TYPE, content_type);
    *request.method_mut() = Method::POST;
    *request.body_mut() = encoded_form.into();
}
