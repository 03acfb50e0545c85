//! Finds out whether a 401 rejects a password, or only its right to one repository.

use std::time::Duration;

use bytes::Bytes;
use darter_upstream::keep_credentials;
use http::{HeaderMap, Request, StatusCode, Uri};
use tokio::time::timeout;

use crate::adapter::Services;
use crate::authorize::{OutageIdentity, Repository};

/// How long a refused client waits for the test. Registries delay only their rejections.
const TEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A request that needs a valid password and no further right, as that of `docker login`.
pub(super) struct LoginTest {
    pub(super) url: Uri,
    pub(super) headers: HeaderMap,
    /// Whether the URL may be open to anybody without looking at the password, as `/v2/` may.
    pub(super) may_be_open: bool,
}

/// Ends a login for the whole registry, unless it passes `test`.
///
/// Only a password that has been valid is tested, so a wrong one costs no further failed login.
pub(super) async fn end_if_rejected(
    services: &Services,
    repository: &Repository,
    identity: OutageIdentity,
    test: Option<LoginTest>,
) {
    let registry = repository.root();
    if !matches!(identity, OutageIdentity::Login(_)) || !registry.is_covered() {
        return;
    }
    let authorizer = &services.authorizer;
    if let Some(test) = test
        && authorizer.rights.is_accepted(&registry, identity).await
        && timeout(TEST_TIMEOUT, passes(services, &registry, test)).await == Ok(true)
    {
        return;
    }
    authorizer.revoke(&registry, &[identity]).await;
}

async fn passes(services: &Services, registry: &Repository, mut test: LoginTest) -> bool {
    let server = registry.registry.url("/").unwrap_or_default();
    let status = async |headers| {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = test.url.clone();
        *request.headers_mut() = headers;
        let response = services.upstream.send_to_realm(&server, request).await;
        response.ok().map(|it| it.status())
    };
    keep_credentials(&mut test.headers);
    if test.may_be_open && status(HeaderMap::new()).await != Some(StatusCode::UNAUTHORIZED) {
        return false;
    }
    status(test.headers).await == Some(StatusCode::OK)
}
