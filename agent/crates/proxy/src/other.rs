//! Requests that no other adapter understands. They go to their upstream unchanged.

use darter_metrics::MissReason;
use futures_util::future::BoxFuture;

use crate::adapter::{Adapter, Description, Services};
use crate::client_request::{ClientRequest, Item};
use crate::outcome::Failure;

/// The adapter that forwards a request without the cache and the peers. It does so already in
/// `describe`, whose result is then the upstream's response.
pub(crate) struct OtherAdapter<'a> {
    pub(crate) services: &'a Services,
}

impl Adapter for OtherAdapter<'_> {
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>> {
        Box::pin(async move {
            // Only a download is recorded as a bypass of the swarm. The swarm could never serve a
            // write, such as a push, or a request to a registry's own token service.
            let is_download = client_request.is_get()
                && !matches!(client_request.item, Item::TokenAtRegistryRealm);
            let miss = is_download.then_some(MissReason::Unusual);
            let outcome = self.services.forwarder.forward(client_request, miss).await;
            Ok(outcome?.into())
        })
    }
}
