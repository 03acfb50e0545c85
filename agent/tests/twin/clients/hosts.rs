//! The hosts that `darter node configure` gives containerd: the agent, the registry, and the agent
//! as the last resort. containerd tries them in this order for each request, after any failure.

use std::mem;

use darter_common::runtime::LAST_RESORT_PREFIX;
use http::{HeaderMap, Method};

use super::habits::Errand;
use super::{Entrance, ModelClient};
use crate::layout::Layout;
use crate::letdown::Letdown;
use crate::script::TwinConversation;
use crate::wire::Arrival;

/// The registry's entry. The agent's two entries have one address, and so share credentials.
pub(super) struct OtherHosts {
    registry: Entrance,
    credentials: HeaderMap,
}

impl OtherHosts {
    pub(super) fn of(talk: &TwinConversation, layout: &Layout, is_direct: bool) -> Option<Self> {
        (talk.has_last_resort() && !is_direct).then(|| Self {
            registry: Entrance::of(talk, layout, true),
            credentials: super::unasked_credentials(talk, layout),
        })
    }
}

impl ModelClient<'_, '_> {
    /// Sends a request to one host after the other. If all fail, the first failure counts.
    pub(super) async fn fetch(
        &mut self,
        method: Method,
        url: &str,
        errand: Errand,
        headers: &HeaderMap,
    ) -> Result<Arrival, Letdown> {
        let first = self.fetch_once(method.clone(), url, errand, headers).await;
        let Some(letdown) = failure(&first).filter(|_| self.other_hosts.is_some()) else {
            return first;
        };
        let agent = self.entrance.root.clone();
        let target = url.strip_prefix(&agent).unwrap();
        let (path, _namespace) = target.split_once('?').unwrap();

        self.swap_hosts();
        let url = self.entrance.url(path);
        let second = self.fetch_once(method.clone(), &url, errand, headers).await;
        self.swap_hosts();
        if failure(&second).is_none() {
            self.wire.note_bypass(letdown);
            return second;
        }

        let url = format!("{agent}{LAST_RESORT_PREFIX}{target}");
        let last = self.fetch_once(method, &url, errand, headers).await;
        if failure(&last).is_none() {
            last
        } else {
            first
        }
    }

    fn swap_hosts(&mut self) {
        let other = self.other_hosts.as_mut().unwrap();
        mem::swap(&mut self.entrance, &mut other.registry);
        mem::swap(&mut self.credentials, &mut other.credentials);
    }
}

fn failure(result: &Result<Arrival, Letdown>) -> Option<Letdown> {
    match result {
        Ok(arrival) => Letdown::of(arrival.status, &arrival.headers),
        Err(letdown) => Some(letdown.clone()),
    }
}
