//! What this node's probes, and those of other members, have shown of one upstream.

use std::sync::Arc;
use std::time::Instant;

use darter_common::clock::WallTime;
use darter_swarm::verdict::UpstreamHealth;
use darter_upstream::UpstreamError;

use super::probe::ProbeError;

/// The status of one upstream. The default is that of an upstream that has never been suspect.
#[derive(Clone, Default)]
pub(crate) struct UpstreamStatus {
    pub(super) health: UpstreamHealth,
    /// The failure of the last probe, unless the upstream has responded since.
    pub(super) error: Option<ProbeError>,
    /// Whether the upstream's outages appear in the log and the metrics. Those of a registry behind
    /// a pull-through cache, for example, do not. An `inherited_outage` is shown in either case.
    pub(super) is_shown_to_operator: bool,
    /// Whether other members must confirm the upstream's outage, because it would let clients
    /// without a grant of their own read its content: under `when_registry_down: allow`, or through
    /// the grants of the node identity.
    pub(super) asks_members_to_probe: bool,
    /// Whether the upstream responds to any of the members that were asked to probe it. It is
    /// `None` until they have replied, and again once the upstream has responded to this node.
    pub(super) is_up_for_members: Option<bool>,
    /// Whether any probe since the upstream's last response has failed in a way that a rate limiter
    /// could cause.
    may_have_hit_rate_limit: bool,
    /// The start of an outage that the previous agent has passed on in a hot restart. It is shown
    /// to the operator, but no verdict depends on it.
    pub(super) inherited_outage: Option<WallTime>,
}

impl UpstreamStatus {
    /// Records the result of a probe. Callers also pass `Ok` when the upstream has served a client.
    pub(super) fn on_probe_result(
        &mut self,
        result: Result<(), ProbeError>,
        sent_at: Instant,
        now: Instant,
    ) {
        match result {
            Ok(()) => {
                self.health.on_response(now);
                self.error = None;
                self.is_up_for_members = None;
                self.may_have_hit_rate_limit = false;
                self.inherited_outage = None;
            }
            Err(error) => {
                self.health.on_probe_failure(sent_at, now);
                // A network failure is a failed dial, a 502 or a 504. Any other failure, including
                // silence, could come from a rate limiter.
                self.may_have_hit_rate_limit |= !error.is_network_failure();
                self.error = Some(error);
            }
        }
    }

    /// Returns whether what looks like an outage may be a rate limit on this node's address.
    pub(super) fn may_rate_limit_this_node(&self) -> bool {
        let is_network_failure = self
            .error
            .as_ref()
            .is_some_and(ProbeError::is_network_failure);
        if is_network_failure && !self.may_have_hit_rate_limit {
            return false;
        }
        // An upstream that responds to other members is not down, and so may be limiting this node.
        // While their replies are outstanding, a rate limit is the safe assumption, because unlike
        // an outage it opens no content to clients without a grant. If they need not confirm it,
        // this node's own probes suffice to show an outage.
        self.is_up_for_members.unwrap_or(self.asks_members_to_probe)
    }

    /// Returns whether the members' replies may yet rule out a rate limit on this node's address.
    pub(super) fn awaits_members(&self) -> bool {
        self.is_up_for_members.is_none() && self.may_rate_limit_this_node()
    }

    /// Returns the error of the last probe, if that probe could not connect.
    pub(super) fn dial_error(&self) -> Option<Arc<UpstreamError>> {
        match &self.error {
            Some(ProbeError::Failed(error)) if matches!(**error, UpstreamError::Dial(_)) => {
                Some(error.clone())
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_or_a_gateway_may_be_a_rate_limit_until_the_members_confirm_the_outage() {
        for error in [
            None,
            Some(ProbeError::Silent),
            // A status that differs from the baseline counts as that of a gateway.
            Some(ProbeError::Gateway(http::StatusCode::FORBIDDEN)),
        ] {
            for (is_up_for_members, may_be_rate_limit) in
                [(None, true), (Some(true), true), (Some(false), false)]
            {
                let status = UpstreamStatus {
                    error: error.clone(),
                    asks_members_to_probe: true,
                    is_up_for_members,
                    ..UpstreamStatus::default()
                };
                assert_eq!(status.may_rate_limit_this_node(), may_be_rate_limit);
            }
        }
    }
}
