//! Fetches images and files ahead of time, like `/preheats` in Dragonfly v1. Harbor requests a
//! preheat when an image is pushed, and `darter preheat` does so on demand.
//!
//! A preheat's requests take the proxy's pipeline, so they are authorized and routed like any
//! client's. The data stays in the cache. Other nodes fetch it from there: immediately if the
//! request names them, otherwise on demand.
//!
//! The routes are in `admin::preheats`.

pub(crate) mod client;
pub(crate) mod docker_credentials;
pub(crate) mod error;
pub(crate) mod file_body;
mod image;
pub(crate) mod job;
mod members;
pub(crate) mod model;
mod status;
mod unpack;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_common::url::redact;
use http::StatusCode;
use lru::LruCache;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::client::PreheatProgress;
pub use self::image::PlatformFilter;
pub use self::job::{PreheatContext, PreheatKind, PreheatRequest};
use self::job::{PreheatJob, PreheatQueues, content_id, preheat_id};
pub use self::status::{NodeUnpack, PreheatPhase, PreheatReply, PreheatStatus};

/// The most concurrent preheats, where those of the same content count once. Further ones are
/// refused and can be retried.
const RUNNING_MAX: usize = 16;

/// The most preheats that may wait for nodes to unpack their image into containerd's snapshots
/// without counting towards [`RUNNING_MAX`].
const UNPACKING_MAX: usize = 256;

/// The most unfinished preheats of all kinds.
const UNFINISHED_MAX: usize = 512;

/// The most preheats to remember. The least recently used one is forgotten, whatever its state.
const HISTORY_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// For this long after a preheat has succeeded, an identical request is answered without running it
/// again. After that, its tag may point to another image.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The timeout for a preheat, longer than any image takes.
pub(crate) const PREHEAT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The error of a preheat that has ended because its agent stopped. `darter preheat` recognises
/// this text, which is the same in every release.
pub const AGENT_STOPPED_MESSAGE: &str = "it was stopped";

/// The end of the message for a preheat that a user has cancelled. It tells `darter preheat` that
/// the preheat was not lost in a restart.
pub const CANCELLED_MESSAGE_SUFFIX: &str = "it was cancelled";

/// The reason that a preheat was not started.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreheatError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// Too many preheats are running. A retry may succeed.
    #[error("{RUNNING_MAX} preheats are running already")]
    Busy,
    /// The agent is stopping. The caller can send the request to the agent that replaces it.
    #[error("the agent is stopping")]
    Stopping,
}

impl PreheatError {
    /// Returns the matching HTTP status.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Busy | Self::Stopping => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// The result of a request, with the preheat's ID.
#[derive(Debug, PartialEq, Eq)]
pub enum PreheatStartOutcome {
    /// The preheat is running.
    Started(String),
    /// The same preheat has succeeded recently.
    RecentlySucceeded(String),
}

/// A running or finished preheat.
struct PreheatRecord {
    /// The ID of the content. It is equal for preheats that differ only in their headers.
    content_id: String,
    /// The queues for its commands to other nodes, which it shares with running preheats of the
    /// same content.
    queues: Weak<PreheatQueues>,
    started: SystemTime,
    ended: Option<(SystemTime, Result<(), String>)>,
    progress: Arc<PreheatProgress>,
    stop: CancellationToken,
}

/// The preheats of this node.
pub struct Preheats {
    context: PreheatContext,
    records: Mutex<LruCache<String, PreheatRecord>>,
    /// The IDs of preheats that were cancelled while they ran.
    cancelled: Mutex<LruCache<String, ()>>,
    /// A secret that is hashed into the IDs; see [`preheat_id`].
    salt: [u8; 32],
    jobs: TaskTracker,
    stopping: CancellationToken,
}

impl Preheats {
    /// Creates an empty set. Cancelling `stopping` ends all preheats.
    #[must_use]
    pub fn new(
        context: PreheatContext,
        jobs: TaskTracker,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            records: Mutex::new(LruCache::new(HISTORY_MAX)),
            cancelled: Mutex::new(LruCache::new(HISTORY_MAX)),
            salt: rand::random(),
            jobs,
            stopping,
        })
    }

    /// Returns the parts of the agent that preheats use.
    #[must_use]
    pub fn context(&self) -> &PreheatContext {
        &self.context
    }

    /// Returns the URL of the model hub that models come from, without its secrets, or `None` if
    /// the agent has no hub.
    #[must_use]
    pub fn redacted_hub_url(&self) -> Option<String> {
        self.context.hub.as_ref().map(redact)
    }

    /// Starts a preheat, unless an identical one is running or has succeeded recently.
    ///
    /// # Errors
    /// See [`PreheatError`]. Nothing is started on error.
    pub fn start(
        self: &Arc<Self>,
        request: PreheatRequest,
    ) -> Result<PreheatStartOutcome, PreheatError> {
        if self.stopping.is_cancelled() {
            return Err(PreheatError::Stopping);
        }
        let job = PreheatJob::new(&request, &self.context).map_err(PreheatError::Invalid)?;
        let content = content_id(&request, job.unpack.is_some());
        let id = preheat_id(&content, &request, &self.salt);
        let mut records = lock(&self.records);
        if let Some(record) = records.get(&id) {
            match &record.ended {
                None => return Ok(PreheatStartOutcome::Started(id)),
                // A request to keep the image on a number of nodes is always run again, because
                // `darter images --release` may have ended the keeping since.
                Some((at, Ok(())))
                    if job.keep.is_none() && at.elapsed().is_ok_and(|ago| ago < REPEAT_AFTER) =>
                {
                    return Ok(PreheatStartOutcome::RecentlySucceeded(id));
                }
                Some(_) => {}
            }
        }
        let running = records.iter().filter(|(_, record)| record.ended.is_none());
        // `progress.unpack` is empty until a preheat begins to unpack.
        let running = running.map(|(_, record)| {
            (
                &*record.content_id,
                !lock(&record.progress.unpack).is_empty(),
            )
        });
        if !has_room(running.collect(), &content) {
            return Err(PreheatError::Busy);
        }
        let progress = Arc::<PreheatProgress>::default();
        let stop = self.stopping.child_token();
        let mut siblings = records
            .iter()
            .filter(|(_, record)| record.content_id == content);
        let queues = siblings.find_map(|(_, record)| record.queues.upgrade());
        let queues = queues.unwrap_or_default();
        let record = PreheatRecord {
            content_id: content,
            queues: Arc::downgrade(&queues),
            started: SystemTime::now(),
            ended: None,
            progress: progress.clone(),
            stop: stop.clone(),
        };
        records.put(id.clone(), record);
        lock(&self.cancelled).pop(&id);
        drop(records);
        let this = self.clone();
        let name = id.clone();
        self.jobs.spawn(async move {
            let work = job.run(&this.context, &queues, &progress);
            let work = tokio::time::timeout(PREHEAT_TIMEOUT, work);
            let ended = match stop.run_until_cancelled(work).await {
                // A failure during a stop is reported as the stop, which may have caused it.
                Some(Ok(Err(_))) if stop.is_cancelled() => Err(AGENT_STOPPED_MESSAGE.to_owned()),
                Some(Ok(ended)) => ended.map(drop).map_err(|failure| failure.to_string()),
                Some(Err(_)) => Err(format!(
                    "timed out after {} h",
                    PREHEAT_TIMEOUT.as_secs() / 3600
                )),
                None => Err(AGENT_STOPPED_MESSAGE.to_owned()),
            };
            match &ended {
                Ok(()) => tracing::info!(
                    preheat = name,
                    bytes = progress.received_bytes.load(Ordering::Relaxed),
                    "preheated"
                ),
                Err(error) => tracing::warn!(preheat = name, error, "a preheat failed"),
            }
            // The preheat may have been cancelled and started again under the same ID.
            if let Some(record) = lock(&this.records)
                .peek_mut(&name)
                .filter(|record| Arc::ptr_eq(&record.progress, &progress))
            {
                record.ended = Some((SystemTime::now(), ended));
            }
        });
        Ok(PreheatStartOutcome::Started(id))
    }

    /// Returns a preheat's status, or `None` if it is unknown.
    #[must_use]
    pub fn status_of(&self, id: &str) -> Option<PreheatStatus> {
        let mut records = lock(&self.records);
        let PreheatRecord {
            started,
            ended,
            progress,
            ..
        } = records.get(id)?;
        let time = |at: SystemTime| humantime::format_rfc3339_seconds(at).to_string();
        let (status, error) = match ended {
            None => (PreheatPhase::Running, ""),
            Some((_, Ok(()))) => (PreheatPhase::Success, ""),
            Some((_, Err(error))) => (PreheatPhase::Failed, error.as_str()),
        };
        Some(PreheatStatus {
            id: id.to_owned(),
            start_time: time(*started),
            finish_time: ended.as_ref().map(|(at, _)| time(*at)),
            status,
            error_msg: error.to_owned(),
            bytes: progress.total_bytes.load(Ordering::Relaxed),
            done: progress.received_bytes.load(Ordering::Relaxed),
            nodes: progress.nodes.load(Ordering::Relaxed),
            nodes_done: progress.nodes_done.load(Ordering::Relaxed),
            unpack: lock(&progress.unpack).clone(),
            notice: lock(&progress.notice).clone(),
        })
    }

    /// Returns the full ID of a preheat whose ID has this prefix. Of several, it is the most
    /// recently used.
    #[must_use]
    pub fn find_full_id(&self, prefix: &str) -> Option<String> {
        lock(&self.records)
            .iter()
            .map(|(id, _)| id)
            .find(|id| id.starts_with(prefix))
            .cloned()
    }

    /// Cancels and forgets a preheat, and returns whether it existed. Downloaded data stays in the
    /// cache.
    pub fn cancel_and_forget(&self, id: &str) -> bool {
        let mut records = lock(&self.records);
        let record = records.pop(id);
        if let Some(record) = record.as_ref().filter(|record| record.ended.is_none()) {
            lock(&self.cancelled).put(id.to_owned(), ());
            record.stop.cancel();
        }
        record.is_some()
    }

    /// Returns whether [`Self::cancel_and_forget`] has ended this preheat.
    #[must_use]
    pub fn was_cancelled(&self, id: &str) -> bool {
        lock(&self.cancelled).contains(id)
    }
}

/// Returns whether a preheat of `content` may start, given each unfinished one's content and
/// whether it is unpacking. Those of the same content share their download, and count once.
fn has_room(unfinished: Vec<(&str, bool)>, content: &str) -> bool {
    let count = unfinished.len();
    let distinct = BTreeMap::from_iter(unfinished);
    count < UNFINISHED_MAX && (distinct.contains_key(content) || !is_busy(distinct.into_values()))
}

/// Returns whether no further preheat may start, given whether each unfinished one is unpacking.
fn is_busy(are_unpacking: impl Iterator<Item = bool>) -> bool {
    let (unpacking, fetching): (Vec<bool>, Vec<bool>) =
        are_unpacking.partition(|is_unpacking| *is_unpacking);
    fetching.len() + unpacking.len().saturating_sub(UNPACKING_MAX) >= RUNNING_MAX
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    #[test]
    fn preheats_of_one_image_with_different_credentials_count_once() {
        let credentials = |count| vec![("image", false); count];
        assert!(has_room(credentials(RUNNING_MAX), "another"));
        assert!(!has_room(credentials(UNFINISHED_MAX), "image"));
        let images: Vec<_> = (0..RUNNING_MAX).map(|index| index.to_string()).collect();
        let full = || images.iter().map(|image| (image.as_str(), false)).collect();
        assert!(has_room(full(), "0") && !has_room(full(), "another"));
    }

    #[test]
    fn preheats_that_only_unpack_have_a_limit_of_their_own() {
        for (fetching, unpacking, expected) in [
            (RUNNING_MAX, 0, true),
            (RUNNING_MAX - 1, UNPACKING_MAX, false),
            (RUNNING_MAX - 1, UNPACKING_MAX + 1, true),
        ] {
            let all = repeat_n(false, fetching).chain(repeat_n(true, unpacking));
            assert_eq!(is_busy(all), expected, "{fetching} {unpacking}");
        }
    }
}
