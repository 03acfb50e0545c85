//! What the page follows: server-sent events, each with the whole of one subject, and only where that has changed.
//!
//! They are put together for each page that is open, and not at all while none is.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darter_common::readable::plain;
use futures_util::{Stream, stream};
use serde::Serialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Interval, MissedTickBehavior};

use crate::admin::health::Health;
use crate::admin::process::VERSION;
use crate::admin::{Admin, members};

/// Pages that are open at a time; further ones are told so. Each costs a snapshot every [`EVERY`].
const PAGES_MAX: usize = 8;

/// How often a page hears of changes. A slow one hears more seldom: nothing is queued for it.
const EVERY: Duration = Duration::from_millis(500);

/// Members that are listed; of further ones there is the number. The events of a large cluster stay below 200 KB.
const MEMBERS_MAX: usize = 1000;

/// Pulls that have ended and are listed.
const PULLS_MAX: usize = 30;

/// Places for those who watch.
#[derive(Debug)]
pub struct Seats(Arc<Semaphore>);

impl Default for Seats {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PAGES_MAX)))
    }
}

/// One page.
struct Page {
    admin: Arc<Admin>,
    _seat: OwnedSemaphorePermit,
    tick: Interval,
    /// What it was told last of each subject.
    told: BTreeMap<&'static str, String>,
    /// Whether it knows that the agent stops.
    left: bool,
}

/// Events until the agent ends or the page goes; `None` if there is no seat.
pub(super) fn events(admin: &Arc<Admin>) -> Option<impl Stream<Item = Bytes> + Send + use<>> {
    let seat = Arc::clone(&admin.seats.0).try_acquire_owned().ok()?;
    let mut tick = tokio::time::interval(EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let page = Page {
        admin: Arc::clone(admin),
        _seat: seat,
        tick,
        told: BTreeMap::new(),
        left: false,
    };
    Some(stream::unfold(page, |mut page| async {
        Some((page.next().await, page))
    }))
}

impl Page {
    /// The next events. There is always one, by which the page knows that the agent lives.
    async fn next(&mut self) -> Bytes {
        let leaving = self.admin.leaving.clone();
        tokio::select! {
            _ = self.tick.tick() => {}
            // At once, since little time may be left to say it.
            () = leaving.cancelled(), if !self.left => self.left = true,
        }
        let mut text = String::new();
        self.tell(&mut text, "agent", &self.agent());
        self.admin.ask_names().await;
        let (all, members) = self.members();
        self.tell(&mut text, "members", &json!({"all": all, "shown": members}));
        self.tell(&mut text, "health", &Health::of(&self.admin).lines());
        self.tell(&mut text, "sources", &self.sources());
        let mut pulls = self.admin.flights.ended();
        pulls.truncate(PULLS_MAX);
        self.tell(&mut text, "pulls", &pulls);
        self.tell(&mut text, "ended", &self.admin.flights.last_looks());
        self.told.remove("live");
        let live = self.admin.flights.live().await;
        self.tell(&mut text, "live", &live);
        text.into()
    }

    /// Adds an event, unless nothing has changed.
    fn tell(&mut self, text: &mut String, subject: &'static str, value: &impl Serialize) {
        // These are numbers, texts and lists: they can be written.
        let Ok(json) = serde_json::to_string(value) else {
            return;
        };
        let json = plain(&json).into_owned();
        if self.told.get(subject) != Some(&json) {
            let _ = write!(text, "event: {subject}\ndata: {json}\n\n");
            self.told.insert(subject, json);
        }
    }

    fn agent(&self) -> serde_json::Value {
        json!({"cluster": self.admin.cluster, "build": VERSION, "proxy": self.admin.proxy, "stopping": self.left})
    }

    fn members(&self) -> (usize, Vec<members::Shown>) {
        let mut members = self.admin.members();
        let all = members.len();
        members.truncate(MEMBERS_MAX);
        (all, members)
    }

    /// Bytes since the agent started. Those who gave most are named.
    fn sources(&self) -> serde_json::Value {
        let metrics = &self.admin.metrics;
        let mut peers: Vec<_> = self.admin.tally.read(0, 0).peers.into_iter().collect();
        peers.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        peers.truncate(MEMBERS_MAX);
        json!({
            "registry": metrics.registry_bytes.get(),
            "passed": metrics.past_swarm_bytes(),
            "members": metrics.peer_received_bytes.get(),
            "given": metrics.peer_sent_bytes.get(),
            "by": peers.into_iter().collect::<BTreeMap<_, _>>(),
        })
    }
}
