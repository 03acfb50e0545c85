//! One attempt to get an authoritative response, which is a response of the upstream itself. A
//! refusal of access is authoritative. A rate limit is not, and neither is an error which suggests
//! that the upstream is down or overloaded.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;

use crate::adapter::Description;
use crate::client_request::ClientRequest;
use crate::fetch::adapters::Adapters;
use crate::outage::gateway;
use crate::outcome::{Failure, ServedFrom};

/// An attempt that is under way. It borrows nothing, so it can go on after its client has got a
/// response.
pub(super) type PendingAttempt = BoxFuture<'static, Attempt>;

/// An attempt that has ended. Its result is an authoritative response, unless it is a failure that
/// [may be an outage](Failure::may_be_outage).
pub(super) struct Attempt {
    pub(super) request: Arc<ClientRequest>,
    pub(super) result: Result<Description, Failure>,
}

/// Returns an attempt in which the request's adapter describes the requested item. That is the step
/// in which the upstream is asked.
pub(super) fn send(adapters: Arc<Adapters>, request: Arc<ClientRequest>) -> PendingAttempt {
    let attempt = async move {
        let mut result = adapters.for_request(&request).describe(&request).await;
        // A gateway, such as a load balancer, may respond with a 404 or a 403 when the upstream
        // behind it is gone. Such a response counts as an outage.
        if let Some(route) = adapters.for_request(&request).route_info() {
            result =
                gateway::reclassify_as_outage(&adapters.services.monitor, &route, result).await;
        }
        Attempt { request, result }
    };
    attempt.boxed()
}

/// Awaits an attempt whose client has got a stale response, and records what the upstream says.
/// Some upstreams delay only their refusals, and a late refusal must still revoke the client's
/// grant.
pub(super) async fn finish_in_background(adapters: Arc<Adapters>, attempt: PendingAttempt) {
    let Attempt { request, result } = attempt.await;
    match result {
        // `learn` updates the grants and the facts, which revokes the grant after a refusal.
        Err(mut failure) => adapters.for_request(&request).learn(&mut failure).await,
        // The adapter has returned a response with its body. A document, such as a hub's listing of
        // files, is saved for outages only if the body is read (see `crate::documents`), so the
        // body is read and dropped here. The condition on `served_from` excludes blobs, which may
        // be large.
        Ok(Description::Reply(mut reply)) if reply.served_from == ServedFrom::NotSwarmContent => {
            while let Some(Ok(_)) = reply.response.frame().await {}
        }
        Ok(_) => {}
    }
}
