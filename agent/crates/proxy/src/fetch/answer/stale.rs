//! Finds and serves stale responses. Adapters only propose them; no other module serves one.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::lock::lock;
use darter_common::quirks::Quirk;
use darter_config::WhenRegistryDown;
use darter_exchange::reports::{HOT_RESTART_MAX, MemberQueries};
use tokio::time::{Instant, sleep, timeout};

use crate::authorize::StaleTerms;
use crate::client_request::{ClientRequest, Symptom};
use crate::fetch::adapters::Adapters;
use crate::outage::failover::{Candidate, StaleKind};
use crate::outage::{Cause, StaleResponse};
use crate::outcome::Outcome;
use crate::respond;

/// The delay between two tries to serve a stale response while a member is in a hot restart.
const HOT_RESTART_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Allows one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A candidate, paired with the client's request as it is sent on the candidate's route.
pub(super) type CandidateRequest = (Candidate, Arc<ClientRequest>);

pub(super) struct StaleResponder<'a> {
    pub(super) adapters: &'a Adapters,
    /// The request to the server that the client has asked for.
    pub(super) direct_request: &'a ClientRequest,
    /// Tells whether any member is in a hot restart.
    pub(super) member_queries: &'a OnceLock<Arc<MemberQueries>>,
    /// The images, models and hosts whose stale responses have been logged within the last
    /// `STALE_LOG_INTERVAL`.
    pub(super) recently_logged_stale: &'a Expiring<String>,
}

impl StaleResponder<'_> {
    /// Finds the first candidate that has a stale response, and returns the kind of that response.
    /// Nothing is served or recorded.
    pub(super) async fn first_stale_kind(
        &self,
        candidates: &[CandidateRequest],
    ) -> Option<StaleKind> {
        for (candidate, request) in candidates {
            let adapter = self.adapters.for_request(request);
            // Only `serve` spends requests on the question of whether the storage is lost.
            let cause = match candidate.cause {
                Cause::ServerError | Cause::Slow => Cause::Outage,
                cause => cause,
            };
            if let Some(terms) = self.terms(cause, request).await
                && let Some(stale) = adapter.stale_response(terms).await
            {
                // `confirmed_at` is when the upstream last confirmed the content. A challenge or a
                // token has no such time.
                return match stale.confirmed_at {
                    Some(_) => Some(StaleKind::Content),
                    None => Some(StaleKind::SignIn),
                };
            }
        }
        None
    }

    /// Serves the first stale response whose bytes a node has, and returns it with its candidate's
    /// request.
    pub(super) async fn serve(
        &self,
        candidates: &[CandidateRequest],
    ) -> Option<(Arc<ClientRequest>, Box<Outcome>)> {
        let allowed = self.allowed(candidates).await;
        let deadline = Instant::now() + HOT_RESTART_MAX;
        loop {
            for &(cause, terms, request) in &allowed {
                if let Some(outcome) = self.serve_candidate(cause, terms, request).await {
                    return Some((request.clone(), Box::new(outcome)));
                }
            }
            // The only member that has the facts or the bytes may be in a hot restart.
            let does_not_wait = |(_, terms, _): &(Cause, StaleTerms, _)| {
                terms.policy == WhenRegistryDown::Deny || terms.is_public_only
            };
            let is_any_member_restarting = || {
                self.member_queries
                    .get()
                    .is_some_and(|member_queries| member_queries.is_successor_awaited())
            };
            if allowed.iter().all(does_not_wait)
                || !is_any_member_restarting()
                || Instant::now() >= deadline
            {
                return None;
            }
            sleep(HOT_RESTART_RETRY_DELAY).await;
        }
    }

    /// Returns the candidates that may get a stale response, with the cause and the terms.
    async fn allowed<'a>(
        &self,
        candidates: &'a [CandidateRequest],
    ) -> Vec<(Cause, StaleTerms, &'a Arc<ClientRequest>)> {
        let storage_outage = self.storage_outage(candidates).await;
        let mut allowed = Vec::new();
        for (candidate, request) in candidates {
            let cause = storage_outage.unwrap_or(candidate.cause);
            let terms = self.terms(cause, request).await;
            allowed.extend(terms.map(|terms| (cause, terms, request)));
        }
        allowed
    }

    /// Returns the terms on which a request may get a stale response, or `None` if it must fail as
    /// it would without the agent.
    async fn terms(&self, cause: Cause, request: &ClientRequest) -> Option<StaleTerms> {
        // What a client can provoke must not widen its access.
        let own_grants = StaleTerms {
            policy: match request.outage_policy {
                WhenRegistryDown::Allow => WhenRegistryDown::Seen,
                policy => policy,
            },
            has_node_identity: false,
            is_public_only: false,
            awaits_last_resort: self.awaits_last_resort(request).await,
            may_resolve_directly: self.may_resolve_directly(request),
        };
        match cause {
            Cause::Outage => Some(StaleTerms {
                policy: request.outage_policy,
                has_node_identity: request.node_identity.is_some(),
                ..own_grants
            }),
            Cause::LocalOutage => Some(own_grants),
            // A working registry may fail revoked credentials in this way, so none count.
            Cause::ServerError | Cause::Slow | Cause::Limited => {
                request.is_last_resort().then_some(StaleTerms {
                    is_public_only: true,
                    ..own_grants
                })
            }
        }
    }

    /// Returns whether a client's tag or branch may have moved at an upstream that only this agent
    /// cannot reach. Only containerd's last resort shows that the client has failed there too.
    fn may_resolve_directly(&self, request: &ClientRequest) -> bool {
        let is_resolvable = |request| {
            let route = self.adapters.for_request(request).route_info();
            let monitor = &self.adapters.services.monitor;
            route.is_some_and(|route| {
                route.mutable_ref.is_some() && monitor.is_up_for_members(&route)
            })
        };
        !request.is_agents_own
            && !request.is_last_resort()
            && [request, self.direct_request]
                .into_iter()
                .any(is_resolvable)
    }

    /// Returns whether containerd must try the registry itself before it gets a stale response.
    ///
    /// A `hosts.toml` without TLS is written by hand, and may have no last resort. Its client is
    /// served at once if it is bound to fail too: the registry hangs or sends a 5xx, or the
    /// node has lost its network.
    async fn awaits_last_resort(&self, request: &ClientRequest) -> bool {
        if !request.asks_again_as_last_resort() {
            return false;
        }
        let mut symptom = *lock(&request.notes.symptom);
        let never_asks_again =
            symptom == Symptom::Silence && request.quirks.has(Quirk::WaitsForEver);
        if request.is_over_tls && !never_asks_again {
            return true;
        }
        if symptom == Symptom::Silence && !self.can_connect(request).await {
            symptom = Symptom::NoRoute;
        }
        match (symptom, self.member_queries.get()) {
            (Symptom::Silence | Symptom::ServerFault, _) => false,
            (Symptom::NoRoute, Some(queries)) if !request.is_over_tls => {
                !queries.is_cut_off().await
            }
            (Symptom::NoRoute | Symptom::Other, _) => true,
        }
    }

    /// Tells a server that hangs from an attempt that is still connecting.
    async fn can_connect(&self, request: &ClientRequest) -> bool {
        let server = &request.contacted_server;
        let upstream = &self.adapters.services.upstream;
        let connection = upstream.dial_for_tunnel(server.host(), server.port());
        matches!(timeout(CONNECT_TIMEOUT, connection).await, Ok(Ok(_)))
    }

    /// Returns the kind of outage if an upstream that responds to probes has lost its storage.
    async fn storage_outage(&self, candidates: &[CandidateRequest]) -> Option<Cause> {
        let mut causes = candidates.iter().map(|(candidate, _)| candidate.cause);
        let cause = causes.find(|cause| matches!(cause, Cause::ServerError | Cause::Slow))?;
        self.first_stale_kind(candidates).await?;
        let adapter = self.adapters.for_request(self.direct_request);
        let check = adapter.storage_check().await?;
        let forwarder = &self.adapters.services.forwarder;
        if cause == Cause::ServerError {
            return check.after_server_error(forwarder).await;
        }
        let may_be_outdated =
            adapter.route_info()?.mutable_ref.is_some() && !self.direct_request.is_last_resort();
        check.after_silence(forwarder, may_be_outdated).await
    }

    async fn serve_candidate(
        &self,
        cause: Cause,
        terms: StaleTerms,
        request: &ClientRequest,
    ) -> Option<Outcome> {
        let adapter = self.adapters.for_request(request);
        let StaleResponse {
            confirmed_at,
            serve: open_response,
        } = adapter.stale_response(terms).await?;
        let mut outcome = open_response.await?;

        let services = &self.adapters.services;
        let item = request.requested_item(services.blobs.image_names());
        let is_tag_or_branch = adapter
            .route_info()
            .is_some_and(|route| route.mutable_ref.is_some());
        // A tag or branch may have moved, so every stale response for one is logged. Other content
        // is logged once per name. Challenges and tokens, which have no `confirmed_at`, are logged
        // once per host. A name or host is logged again after its entry in `recently_logged_stale`
        // has expired.
        let should_log = match confirmed_at {
            Some(_) => {
                self.recently_logged_stale
                    .insert_if_absent(item.name.clone())
                    || is_tag_or_branch
            }
            None => self
                .recently_logged_stale
                .insert_if_absent(item.host.clone()),
        };
        respond::record_stale_response(
            &item,
            cause,
            confirmed_at,
            should_log,
            &mut outcome,
            &services.metrics,
        );
        Some(outcome)
    }
}
