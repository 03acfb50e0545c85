//! The list of a manifest's signatures and other referrers (the OCI referrers API). While the list
//! streams to the client, it is saved, so that the agent can serve it in a later outage.

use darter_common::clock::WallTime;
use darter_facts::fact::{FactValue, Subject};
use darter_swarm::tags::ManifestType;
use darter_tracker::Digest;
use http::StatusCode;

use super::request::RegistryRequest;
use crate::authorize::headers::known_manifest_type;
use crate::outcome::{Outcome, Reply, ServedFrom};
use crate::{documents, rewrite};

/// Returns the subject of the fact under which the requested list is saved, or `None` if it must
/// not be saved.
pub(super) fn fact_subject(request: &RegistryRequest<'_>, digest: Digest) -> Option<Subject> {
    let client_request = request.client_request;
    let query = client_request.url().query().unwrap_or_default();
    // The query becomes part of the fact's subject, which other members see. A parameter other than
    // `artifactType` could be a credential.
    let is_safe_query =
        query.is_empty() || query.starts_with("artifactType=") && !query.contains('&');
    let allows_stale =
        client_request.configured_bypass.is_none() && request.repository.allows_stale();
    (is_safe_query
        && allows_stale
        && client_request.is_get()
        && client_request.is_whole_and_unconditional())
    .then(|| Subject::Document(format!("referrers/{digest}?{query}")))
}

/// Asks the registry for the referrers of `manifest`, and saves the list under `subject`.
pub(super) async fn fetch(
    request: &RegistryRequest<'_>,
    manifest: Digest,
    subject: Subject,
) -> Outcome {
    let services = request.services;
    let mut upstream_request = request.client_request.upstream_request.clone();
    // The list can be saved only if it arrives whole, and in an encoding that the agent can decode.
    rewrite::ask_for_rewritable_response(&mut upstream_request.headers);
    let method = &request.client_request.method;
    let requested_at = WallTime::now();
    let follows_redirects = false;
    let response_future =
        services
            .forwarder
            .send_without_body(method, &upstream_request, follows_redirects);
    let mut response = services
        .forwarder
        .fail_on_error_status(response_future.await?)?;
    if response.status() == StatusCode::OK
        && known_manifest_type(response.headers()) == Some(ManifestType::OciIndex)
    {
        let authorizer = services.authorizer.clone();
        let repository = request.repository.clone();
        // Some registries list referrers for anybody, so the response grants nothing. It shows only
        // that a list for an anonymous client is as public as its manifest. An anonymous grant
        // covers what was known at its time, so such a list counts as known since its manifest.
        let manifest_fact = request.local_fact(&Subject::Manifest(manifest));
        let is_as_public = request.principal().identity.is_anonymous();
        let known_since = manifest_fact
            .value()
            .filter(|_| is_as_public)
            .map(|_| manifest_fact.first_confirmed_at);
        response = documents::save_while_streaming(
            services,
            &request.repository,
            response,
            move |save_result| {
                let outage_grants = &authorizer.outage_grants;
                let Ok((saved, _body)) = save_result else {
                    return;
                };
                for confirmed_at in std::iter::once(requested_at).chain(known_since) {
                    let value = FactValue::Response(saved.clone().into());
                    outage_grants.record(&repository, subject.clone(), value, confirmed_at);
                }
            },
        );
    }
    // `NotSwarmContent` marks a body that the swarm could never serve, so it does not count as a
    // miss.
    Ok(Reply::new(response, ServedFrom::NotSwarmContent))
}
