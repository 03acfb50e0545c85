//! Fetches images and files ahead of time, like the API `/preheats` of Dragonfly v1, another
//! peer-to-peer system for images. The registry Harbor requests a preheat when an image is pushed,
//! and `darter preheat` does so on demand.
//!
//! A preheat is an order that ends. Its data stays in the cache, from which other nodes fetch it:
//! immediately if the preheat selects those nodes, otherwise on demand.
//!
//! `request` turns a request into an order, and `status` has the responses. This file has the table
//! of preheats.

mod request;
mod status;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_common::url::redact;
use darter_proxy::fetch::{Credentials, Fetch, Source};
use http::StatusCode;
use lru::LruCache;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::request::{PreheatKind, PreheatRequest};
use self::request::{id_without_headers, preheat_id};
pub use self::status::{PreheatPhase, PreheatReply, PreheatStatus};
use crate::error::OrderError;
use crate::order::{ATTEMPT_TIMEOUT, Destination, Lifetime, Order};
use crate::progress::Progress;
use crate::reconciler::{Attempt, MemberLocks, Reconciler, retry_step};

/// The limit on concurrent preheats. Those that differ only in their headers (see
/// `PreheatRecord::id_without_headers`) count as one. A preheat beyond the limit is refused, and
/// can be retried.
const RUNNING_MAX: usize = 16;

/// A preheat is *unpacking* while it waits for nodes to unpack its image into containerd's
/// snapshots. Up to this many such preheats do not count towards [`RUNNING_MAX`].
const UNPACKING_MAX: usize = 256;

/// The limit on unfinished preheats. Every one counts, even if it is unpacking or has the same
/// content as another.
const UNFINISHED_MAX: usize = 512;

/// The limit on remembered preheats. The least recently used one is forgotten, whatever its state.
const HISTORY_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// For this long after a preheat has succeeded, an identical request is answered without a new
/// preheat. The time is short, because a tag may move to another image.
const SUCCESS_TTL: Duration = Duration::from_secs(60);

/// The error of a preheat that was stopped, because its agent is stopping or because it was
/// cancelled. A cancelled preheat is forgotten, so in a status this text always means that the
/// agent is stopping. `darter preheat` recognises the text, which is the same in every release.
pub const AGENT_STOPPED_MESSAGE: &str = "it was stopped";

/// The end of the error message with which the API answers a query for a cancelled preheat. It
/// tells `darter preheat` that the preheat was not lost in a restart.
pub const CANCELLED_MESSAGE_SUFFIX: &str = "it was cancelled";

/// The reason that a preheat was not started.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreheatError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// `RUNNING_MAX` or `UNFINISHED_MAX` is reached. A retry may succeed.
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

/// The result of a request to start a preheat, with the preheat's ID.
#[derive(Debug, PartialEq, Eq)]
pub enum PreheatStartOutcome {
    /// The preheat has been started, or the same preheat was running already.
    Started(String),
    /// The same preheat has succeeded within `SUCCESS_TTL`.
    RecentlySucceeded(String),
}

/// A running or finished preheat.
struct PreheatRecord {
    /// A hash of the preheat's request, and of whether it unpacks. It leaves out the request's
    /// headers, which may contain credentials. Preheats *of the same content* are those for which
    /// it is equal.
    id_without_headers: String,
    /// The locks that the running preheats of the same content share. With them, only one of those
    /// preheats at a time tells other nodes to fetch or unpack that content.
    content_locks: Weak<MemberLocks>,
    started: SystemTime,
    /// When the preheat ended, and its result. `None` while it runs.
    ended: Option<(SystemTime, Result<(), String>)>,
    progress: Arc<Progress>,
    /// Ends this preheat. It is a child of `Preheats::stopping`.
    stop: CancellationToken,
}

/// The preheats of this node.
pub struct Preheats {
    reconciler: Arc<Reconciler>,
    records_by_id: Mutex<LruCache<String, PreheatRecord>>,
    /// The IDs of preheats that were cancelled while they ran.
    cancelled: Mutex<LruCache<String, ()>>,
    /// A preheat's ID is its `id_without_headers`, hashed with the request's headers if there are
    /// any. IDs are logged, so this secret is hashed in too. Otherwise a reader of the log could
    /// test guessed passwords against them.
    salt: [u8; 32],
    jobs: TaskTracker,
    stopping: CancellationToken,
}

impl Preheats {
    /// Starts with no preheats. Cancelling `stopping` ends all preheats.
    #[must_use]
    pub fn new(
        reconciler: Arc<Reconciler>,
        jobs: TaskTracker,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            reconciler,
            records_by_id: Mutex::new(LruCache::new(HISTORY_MAX)),
            cancelled: Mutex::new(LruCache::new(HISTORY_MAX)),
            salt: rand::random(),
            jobs,
            stopping,
        })
    }

    #[must_use]
    pub fn reconciler(&self) -> &Arc<Reconciler> {
        &self.reconciler
    }

    /// Returns the URL of the model hub that models come from, without its secrets, or `None` if
    /// the agent has no hub.
    #[must_use]
    pub fn redacted_hub_url(&self) -> Option<String> {
        self.reconciler.proxy.fetcher().hub_url().map(redact)
    }

    /// Starts a preheat, unless an identical one is running or has succeeded within `SUCCESS_TTL`.
    /// An earlier success does not count for a request to keep an image.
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
        let order = request
            .order(&self.reconciler)
            .map_err(PreheatError::Invalid)?;
        let credentials = request.credentials(&order.source);
        let credentials = credentials.map_err(PreheatError::Invalid)?;
        let unpacks = matches!(order.destination, Destination::Snapshots { .. });
        let id_without_headers = id_without_headers(&request, unpacks);
        let id = preheat_id(&id_without_headers, &request, &self.salt);
        let mut records = lock(&self.records_by_id);
        if let Some(record) = records.get(&id) {
            match &record.ended {
                None => return Ok(PreheatStartOutcome::Started(id)),
                // A request to keep the image on a number of nodes is always run again, because
                // `darter images --release` may have ended the keeping since.
                Some((at, Ok(())))
                    if order.lifetime == Lifetime::Once
                        && at.elapsed().is_ok_and(|ago| ago < SUCCESS_TTL) =>
                {
                    return Ok(PreheatStartOutcome::RecentlySucceeded(id));
                }
                Some(_) => {}
            }
        }
        let unfinished = records.iter().filter(|(_, record)| record.ended.is_none());
        let unfinished = unfinished.map(|(_, record)| {
            // The list of the nodes' progress is empty until the preheat begins to unpack.
            let is_unpacking = record.progress.update(|report| !report.unpack.is_empty());
            (&*record.id_without_headers, is_unpacking)
        });
        if !may_start(unfinished.collect(), &id_without_headers) {
            return Err(PreheatError::Busy);
        }
        let progress = Arc::<Progress>::default();
        let stop = self.stopping.child_token();
        let mut with_same_content = records
            .iter()
            .filter(|(_, record)| record.id_without_headers == id_without_headers);
        let content_locks =
            with_same_content.find_map(|(_, record)| record.content_locks.upgrade());
        let content_locks = content_locks.unwrap_or_default();
        let record = PreheatRecord {
            id_without_headers,
            content_locks: Arc::downgrade(&content_locks),
            started: SystemTime::now(),
            ended: None,
            progress: progress.clone(),
            stop: stop.clone(),
        };
        records.put(id.clone(), record);
        lock(&self.cancelled).pop(&id);
        drop(records);
        let this = self.clone();
        let job_id = id.clone();
        self.jobs.spawn(async move {
            let work = Box::pin(this.run(&order, credentials, &content_locks, &progress));
            let work = tokio::time::timeout(ATTEMPT_TIMEOUT, work);
            let ended = match stop.run_until_cancelled(work).await {
                // If the preheat fails while it is being stopped, its own error is replaced,
                // because being stopped may have caused the failure.
                Some(Ok(Err(_))) if stop.is_cancelled() => Err(AGENT_STOPPED_MESSAGE.to_owned()),
                Some(Ok(ended)) => ended.map_err(|failure| failure.to_string()),
                Some(Err(_timeout)) => Err(format!(
                    "timed out after {} h",
                    ATTEMPT_TIMEOUT.as_secs() / 3600
                )),
                None => Err(AGENT_STOPPED_MESSAGE.to_owned()),
            };
            match &ended {
                Ok(()) => tracing::info!(
                    preheat = job_id,
                    bytes = progress.report().received_bytes,
                    "preheated"
                ),
                Err(error) => tracing::warn!(preheat = job_id, error, "a preheat failed"),
            }
            // The preheat may have been cancelled and started again under the same ID.
            if let Some(record) = lock(&this.records_by_id)
                .peek_mut(&job_id)
                .filter(|record| Arc::ptr_eq(&record.progress, &progress))
            {
                record.ended = Some((SystemTime::now(), ended));
            }
        });
        Ok(PreheatStartOutcome::Started(id))
    }

    async fn run(
        &self,
        order: &Order,
        credentials: Credentials,
        locks: &MemberLocks,
        progress: &Progress,
    ) -> Result<(), OrderError> {
        let reconciler = &self.reconciler;
        progress.update(|report| report.node_count = 1);
        reconciler.agent_ready_signal.cancelled().await;
        let fetcher = reconciler.proxy.fetcher().clone();
        let fetch = &Fetch::new(fetcher, order.source.clone(), credentials);
        // One GET of a tag gives one image, but a branch may move between a model's files.
        let resolve = || async { Ok(fetch.current_version(None).await?) };
        let version = match order.source {
            Source::Model(..) => retry_step(order, progress, resolve).await?,
            _ => None,
        };
        let attempt = Attempt {
            order,
            fetch,
            version: version.as_deref(),
            progress,
            locks,
        };
        let sink = reconciler.cache_sink(&attempt);
        reconciler.fulfil(&attempt, sink, None).await.map(drop)
    }

    /// Returns a preheat's status, or `None` if it is unknown.
    #[must_use]
    pub fn status_of(&self, id: &str) -> Option<PreheatStatus> {
        let mut records = lock(&self.records_by_id);
        let PreheatRecord {
            started,
            ended,
            progress,
            ..
        } = records.get(id)?;
        let report = progress.report();
        let format_time = |at: SystemTime| humantime::format_rfc3339_seconds(at).to_string();
        let (status, error) = match ended {
            None => (PreheatPhase::Running, ""),
            Some((_, Ok(()))) => (PreheatPhase::Success, ""),
            Some((_, Err(error))) => (PreheatPhase::Failed, error.as_str()),
        };
        Some(PreheatStatus {
            id: id.to_owned(),
            start_time: format_time(*started),
            finish_time: ended.as_ref().map(|(at, _)| format_time(*at)),
            status,
            error_msg: error.to_owned(),
            bytes: report.total_bytes,
            done: report.received_bytes,
            nodes: report.node_count,
            nodes_done: report.done_node_count,
            unpack: report.unpack,
            notice: report.notice,
        })
    }

    /// Returns the full ID of a preheat whose ID has this prefix. Of several, it is the most
    /// recently used.
    #[must_use]
    pub fn find_full_id(&self, prefix: &str) -> Option<String> {
        lock(&self.records_by_id)
            .iter()
            .map(|(id, _)| id)
            .find(|id| id.starts_with(prefix))
            .cloned()
    }

    /// Cancels and forgets a preheat, and returns whether it existed. Downloaded data stays in the
    /// cache.
    pub fn cancel_and_forget(&self, id: &str) -> bool {
        let mut records = lock(&self.records_by_id);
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

/// Returns whether a preheat with this `id_without_headers` may start. `unfinished` has the
/// `id_without_headers` of each unfinished preheat, and whether that preheat is unpacking.
/// Preheats of the same content share their download, and count once.
fn may_start(unfinished: Vec<(&str, bool)>, id_without_headers: &str) -> bool {
    let unfinished_count = unfinished.len();
    let by_id_without_headers = BTreeMap::from_iter(unfinished);
    unfinished_count < UNFINISHED_MAX
        && (by_id_without_headers.contains_key(id_without_headers)
            || !is_busy(by_id_without_headers.into_values()))
}

/// Returns whether `RUNNING_MAX` is reached. `are_unpacking` has one entry for each
/// `id_without_headers` among the unfinished preheats. The entry says whether the preheat with that
/// ID is unpacking. If several have that ID, it describes only one of them.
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
        let is_unpacking = false;
        // Credentials are in the headers, so all these preheats have the same `id_without_headers`.
        let of_one_image = |count| vec![("image", is_unpacking); count];
        assert!(may_start(of_one_image(RUNNING_MAX), "another"));
        assert!(!may_start(of_one_image(UNFINISHED_MAX), "image"));
        let images: Vec<_> = (0..RUNNING_MAX).map(|index| index.to_string()).collect();
        let one_per_image = || {
            images
                .iter()
                .map(|image| (image.as_str(), is_unpacking))
                .collect()
        };
        assert!(may_start(one_per_image(), &images[0]));
        assert!(!may_start(one_per_image(), "another"));
    }

    #[test]
    fn unpacking_preheats_count_as_running_only_beyond_unpacking_max() {
        for (fetching, unpacking, should_be_busy) in [
            (RUNNING_MAX, 0, true),
            (RUNNING_MAX - 1, UNPACKING_MAX, false),
            (RUNNING_MAX - 1, UNPACKING_MAX + 1, true),
        ] {
            let are_unpacking = repeat_n(false, fetching).chain(repeat_n(true, unpacking));
            assert_eq!(
                is_busy(are_unpacking),
                should_be_busy,
                "{fetching} {unpacking}"
            );
        }
    }
}
