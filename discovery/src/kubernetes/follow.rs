//! List, then watch, again and again: what each failure means, and that none of them costs the seeds that are known.
//!
//! Only an agent that is alone watches. Once a member has answered, gossip knows more than the server, and each change of an
//! object would go to every agent of the cluster: then everything is listed now and then, and that is all.
//!
//! | what happens | what is done |
//! |---|---|
//! | the watch ends or breaks off | watch on from the version that was seen last |
//! | the version is too old (410) | list again; the seeds stay until the list is complete and replaces them |
//! | an event that cannot be understood, or an error in the stream | list again: what it said is not known |
//! | the server refuses, is slow or away | wait, longer each time, and do the same again |
//! | nothing, for [`RESYNC`] | list again: a change may never have been told, or nobody has watched |
//! | the agent has joined | end the watch |
//! | the agent is alone again | list at once, and watch |

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use kube::core::WatchEvent;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::codec::{AnyDelimiterCodec, AnyDelimiterCodecError, FramedRead};
use tokio_util::io::StreamReader;

use super::objects::Objects;
use super::{Query, Seeds, Server, refusal};
use crate::Update;
use crate::backoff::Backoff;
use crate::index::{SEEDS_PER_SOURCE_MAX, SourceId};

/// How long one page, or the beginning of a watch, may take. A server that needs longer is overloaded, and a question that is
/// given up and asked later is the smaller burden.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(10);

/// How long a watch is asked for, at least; up to as much again is added. Since nothing needs to come on a watch, this is
/// also how long a connection that died without a word goes unnoticed.
const WATCH: Duration = Duration::from_secs(120);

/// How much longer than asked for a watch may last: the server is to end it, this is for one that cannot.
const WATCH_GRACE: Duration = Duration::from_secs(5);

/// A watch that lasted this long ended for another reason than those before it.
const STEADY: Duration = Duration::from_secs(10);

/// How often everything is listed although every change should have been told; up to a fifth is added.
const RESYNC: Duration = Duration::from_secs(30 * 60);

/// Pages of one list, which ends as soon as there are as many addresses as are kept: so many objects without any have no use.
const PAGES_MAX: usize = 128;

/// The longest event. An object in etcd has up to 1.5 MiB.
const EVENT_BYTES_MAX: usize = 2 << 20;

/// The failure in a row that is told of. Connections break, and an API server that has just started knows no role yet: it refuses
/// everybody for a second.
const TOLD_AT: u32 = 3;

/// The longest pause that a server is granted.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Why following came to an end. All are worth trying again, some only with other credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    /// This agent's: it is not told where the server is, or by credentials that cannot be read.
    #[error("the Kubernetes API cannot be used from here: {0}")]
    Configuration(String),
    /// The operator's: the agent's account may not ask for this.
    #[error("the API server does not let the agent's account do that ({code}): {message}")]
    Forbidden { code: u16, message: String },
    /// Nobody's: history is kept for some minutes only. The version is of no more use.
    #[error("the version is too old")]
    Expired,
    /// The server's.
    #[error("the API server refuses ({code}): {message}")]
    Refused {
        code: u16,
        message: String,
        pause: Option<Duration>,
    },
    /// The server's, or the network's.
    #[error("the API server cannot be reached: {0}")]
    Unreachable(String),
    /// The network's: the answer broke off, or has no end.
    #[error("the answer broke off: {0}")]
    Broken(String),
    /// The server's: this is no answer to what was asked. What it should have said is not known.
    #[error("the answer cannot be understood: {0}")]
    Malformed(String),
    /// The server's, or the network's.
    #[error("no answer within {} s", ANSWER_MAX.as_secs())]
    Late,
}

impl Failure {
    /// Whether the operator has to do something before it can get better.
    pub(super) fn is_for_the_operator(&self) -> bool {
        matches!(self, Self::Configuration(_) | Self::Forbidden { .. })
    }

    /// How long the server wants to be left alone.
    pub(super) fn pause(&self) -> Duration {
        let Self::Refused {
            pause: Some(pause), ..
        } = self
        else {
            return Duration::ZERO;
        };
        (*pause).min(PAUSE_MAX)
    }
}

/// Follows the objects of a server until nobody listens.
pub(super) async fn run<K: Seeds>(
    query: Query,
    source: SourceId,
    updates: mpsc::Sender<Update>,
    joined: watch::Receiver<bool>,
) {
    let listening = updates.clone();
    let mut follower = Follower {
        server: Server::<K>::new(query),
        source,
        updates,
        joined,
        objects: Objects::default(),
        version: None,
        resync_at: Instant::now(),
        backoff: Backoff::default(),
        outage: Outage::default(),
    };
    tokio::select! {
        () = follower.run() => {}
        () = listening.closed() => {}
    }
}

struct Follower<K> {
    server: Server<K>,
    source: SourceId,
    updates: mpsc::Sender<Update>,
    /// Whether a member has answered.
    joined: watch::Receiver<bool>,
    objects: Objects,
    /// Up to where the objects are known; none before the first list, and where something may have been missed.
    version: Option<String>,
    resync_at: Instant,
    backoff: Backoff,
    outage: Outage,
}

/// The failures since the last thing that went well, so that each kind is told once.
#[derive(Debug, Default)]
struct Outage {
    for_the_operator: u32,
    others: u32,
}

impl Outage {
    /// Counts a failure. Returns whether to tell of it.
    fn is_news(&mut self, failure: &Failure) -> bool {
        let count = if failure.is_for_the_operator() {
            &mut self.for_the_operator
        } else {
            &mut self.others
        };
        *count = count.saturating_add(1);
        *count == TOLD_AT
    }

    /// Returns whether anybody was told of it.
    fn end(&mut self) -> bool {
        let Self {
            for_the_operator,
            others,
        } = std::mem::take(self);
        for_the_operator.max(others) >= TOLD_AT
    }
}

impl<K: Seeds> Follower<K> {
    async fn run(&mut self) {
        loop {
            let ended = self.follow().await;
            let wait = self.backoff.failed(rand::random());
            let pause = match &ended {
                Ok(()) => Duration::ZERO,
                Err(failure) => {
                    self.failed(failure);
                    failure.pause()
                }
            };
            tokio::time::sleep(wait.max(pause)).await;
        }
    }

    /// Lists where that is needed, then watches until the watch ends, or rests where the agent has joined.
    async fn follow(&mut self) -> Result<(), Failure> {
        let version = match self.version.clone() {
            None => self.list().await?,
            Some(known) if Instant::now() < self.resync_at => known,
            // Nothing is known to be missing: if it cannot be listed, watching goes on.
            Some(known) => match self.list().await {
                Ok(listed) => listed,
                Err(failure) => {
                    tracing::debug!(%failure, "the seeds' objects cannot be listed again");
                    self.resync_at = Instant::now() + PAUSE_MAX;
                    known
                }
            },
        };
        let mut joined = self.joined.clone();
        tokio::select! {
            // First, so that who has joined does not ask for a watch.
            biased;
            Ok(_) = joined.wait_for(|joined| *joined) => {}
            ended = self.watch(&version) => return ended,
        }
        self.rest().await;
        Ok(())
    }

    /// Leaves the server alone until it is time to list everything again, or the agent is alone.
    async fn rest(&mut self) {
        // What changes meanwhile is not heard of.
        self.version = None;
        self.backoff.succeeded();
        let _ = timeout_at(self.resync_at, self.joined.wait_for(|joined| !joined)).await;
    }

    /// Reads all pages, then puts them in the place of what was known.
    async fn list(&mut self) -> Result<String, Failure> {
        let mut objects = Objects::default();
        let mut token: Option<String> = None;
        let mut version = String::new();
        for pages in 1..=PAGES_MAX {
            let page = timeout(ANSWER_MAX, self.server.page(token))
                .await
                .unwrap_or(Err(Failure::Late))?;
            for object in &page.items {
                objects.set(
                    object.metadata().name.clone(),
                    object.seeds(self.server.query.port),
                );
            }
            version = page.metadata.resource_version.unwrap_or_default();
            token = page.metadata.continue_.filter(|token| !token.is_empty());
            if token.is_none() || objects.addresses() >= SEEDS_PER_SOURCE_MAX {
                break;
            }
            if pages == PAGES_MAX {
                tracing::warn!(
                    source = self.source.0,
                    pages,
                    "too many objects without addresses, the rest is left out"
                );
            }
        }
        if version.is_empty() {
            return Err(Failure::Malformed("a list without a version".to_owned()));
        }
        self.objects = objects;
        self.version = Some(version.clone());
        self.resync_at = Instant::now() + RESYNC.mul_f64(1.0 + rand::random::<f64>() / 5.0);
        self.went_well();
        self.publish().await;
        Ok(version)
    }

    /// Takes changes over until there are no more of this watch.
    async fn watch(&mut self, version: &str) -> Result<(), Failure> {
        let lives = WATCH.mul_f64(1.0 + rand::random::<f64>());
        let asked = timeout(ANSWER_MAX, self.server.watch(version, lives))
            .await
            .unwrap_or(Err(Failure::Late));
        if matches!(asked, Err(Failure::Expired)) {
            self.version = None;
        }
        let body = StreamReader::new(asked?.into_data_stream().map_err(io::Error::other));
        let lines =
            AnyDelimiterCodec::new_with_max_length(b"\n".to_vec(), Vec::new(), EVENT_BYTES_MAX);
        let mut lines = FramedRead::new(body, lines);
        let started = Instant::now();
        loop {
            let line = timeout_at(started + lives + WATCH_GRACE, lines.next()).await;
            if started.elapsed() >= STEADY {
                self.backoff.succeeded();
            }
            // It has ended, or it should have.
            let Ok(Some(line)) = line else { return Ok(()) };
            let taken = match line {
                Ok(line) if line.is_empty() => continue,
                Ok(line) => self.take(&line).await,
                Err(AnyDelimiterCodecError::Io(error)) => {
                    return Err(Failure::Broken(error.to_string()));
                }
                Err(AnyDelimiterCodecError::MaxChunkLengthExceeded) => Err(Failure::Malformed(
                    format!("a line is longer than {EVENT_BYTES_MAX} bytes"),
                )),
            };
            if taken.is_err() {
                // Whatever is wrong with a line, what it should have said is not known.
                self.version = None;
                return taken;
            }
        }
    }

    /// Takes one change over.
    async fn take(&mut self, line: &[u8]) -> Result<(), Failure> {
        let event = serde_json::from_slice::<WatchEvent<K>>(line);
        let (object, seeds) = match event.map_err(|error| Failure::Malformed(error.to_string()))? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                let seeds = object.seeds(self.server.query.port);
                (object, seeds)
            }
            WatchEvent::Deleted(object) => (object, BTreeSet::new()),
            // Nothing has changed up to this version.
            WatchEvent::Bookmark(bookmark) => {
                self.version = Some(bookmark.metadata.resource_version);
                return Ok(());
            }
            WatchEvent::Error(status) => return Err(refusal(status.code, &status, None)),
        };
        self.went_well();
        self.backoff.succeeded();
        self.version = object
            .metadata()
            .resource_version
            .clone()
            .or_else(|| self.version.take());
        if self.objects.set(object.metadata().name.clone(), seeds) {
            self.publish().await;
        }
        Ok(())
    }

    async fn publish(&self) {
        let update = Update {
            source: self.source,
            seeds: self.objects.seeds(),
            complete: true,
        };
        // That nobody listens any more ends all of this, elsewhere.
        let _ = self.updates.send(update).await;
    }

    fn went_well(&mut self) {
        if self.outage.end() {
            tracing::info!(source = self.source.0, "the Kubernetes API answers again");
        }
    }

    /// Says what is wrong, and drops what may be the reason.
    fn failed(&mut self, failure: &Failure) {
        if self.outage.is_news(failure) {
            tracing::warn!(source = self.source.0, %failure, "seeds cannot be asked for, it is tried again");
        } else {
            tracing::debug!(source = self.source.0, %failure, "seeds cannot be asked for, it is tried again");
        }
        match failure {
            Failure::Configuration(_)
            | Failure::Forbidden { .. }
            | Failure::Unreachable(_)
            | Failure::Late => {
                self.server.client = None;
            }
            Failure::Expired
            | Failure::Refused { .. }
            | Failure::Broken(_)
            | Failure::Malformed(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_failure_is_told_once_an_outage() {
        let (away, forbidden) = (
            Failure::Late,
            Failure::Forbidden {
                code: 401,
                message: String::new(),
            },
        );
        let mut outage = Outage::default();
        let mut told =
            |failure: &Failure| (0..5).map(|_| outage.is_news(failure)).collect::<Vec<_>>();
        assert_eq!(told(&away), [false, false, true, false, false]);
        assert_eq!(told(&forbidden), [false, false, true, false, false]);
        assert!(outage.end() && !outage.end());
        assert!(!outage.is_news(&away) && !outage.end(), "a hiccup");
    }
}
