//! Fetches layers before their client requests them, as [`darter_swarm::ahead`] decides, and
//! connects to their homes.
//!
//! One loop owns the pulls that it starts. Each is an ordinary pull without a reader, and uses few
//! resources ([`Task::handle_background`](darter_swarm::task::Task::handle_background)) until its
//! client arrives. A blob that completes earlier stays in the cache until the client arrives or is
//! no longer expected. Requested blobs take priority when space is short.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use darter_common::lock::lock;
use darter_store::{Blob, Outcome};
use darter_swarm::ahead::{Ahead, AheadId, Asked, Move};
use darter_tracker::{Bitmap, Geometry, TaskId};
use darter_upstream::BlobOrigin;
use http::Uri;
use http::uri::PathAndQuery;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::flight::{FLIGHTS_MAX, Flight, Flights};
use super::origins::Asker;
use super::task::Event;
use super::{BlobRequest, Client, PullError};

/// Prefetching starts only below this number of pulls. The other half is reserved for client
/// requests.
pub(super) const FLIGHTS_AHEAD_MAX: usize = FLIGHTS_MAX / 2;

/// The prefetched layers and their clients.
#[derive(Default)]
pub(super) struct Prefetch {
    ahead: Mutex<Ahead<Client, How>>,
    changed: Notify,
    running: AtomicBool,
    /// Complete blobs that their clients have not requested yet. Holding them prevents eviction.
    kept: Mutex<BTreeMap<AheadId, Arc<Blob>>>,
}

/// A client's request for one layer, used as a template for the other layers.
#[derive(Clone, Debug)]
struct How {
    origin: BlobOrigin,
    client: Client,
}

/// The outcome of a prefetch, with the number of bytes fetched.
enum End {
    /// The blob is complete.
    Whole(Arc<Blob>, u64),
    /// The pull failed or did not start.
    Failed(u64),
    /// The prefetch was cancelled.
    Stopped(u64),
}

impl Prefetch {
    /// Releases the blobs that no client has requested yet. Returns whether there were any.
    pub(super) fn let_go(&self) -> bool {
        let kept = std::mem::take(&mut *lock(&self.kept));
        !kept.is_empty()
    }
}

/// A client's request for a blob, until its response ends.
pub(super) struct AskedSeat {
    flights: Arc<Flights>,
    asked: Asked,
    given: bool,
}

impl AskedSeat {
    /// Records that the client has received a whole piece.
    pub(super) fn given(&mut self) {
        if !std::mem::replace(&mut self.given, true) {
            let prefetch = &self.flights.prefetch;
            lock(&prefetch.ahead).given(self.asked);
            prefetch.changed.notify_one();
        }
    }
}

impl Drop for AskedSeat {
    fn drop(&mut self) {
        let prefetch = &self.flights.prefetch;
        lock(&prefetch.ahead).done(self.asked, Instant::now());
        prefetch.changed.notify_one();
    }
}

impl Flights {
    /// Records that a client received a manifest with these layers. Connects to their homes, so
    /// that no handshake delays the first byte. Nothing is fetched until the client requests a
    /// layer.
    pub fn expect(self: &Arc<Self>, client: Client, layers: Vec<(TaskId, u64)>) {
        let tracker = self.context.tracker.clone();
        let tasks: Vec<TaskId> = layers.iter().map(|(task, _)| *task).collect();
        self.admitted.note(&client, Instant::now());
        let stopping = self.stopping.clone();
        self.loops
            .spawn(async move { stopping.run_until_cancelled(tracker.prepare(&tasks)).await });
        lock(&self.prefetch.ahead).listed(client, &layers, Instant::now());
        if !self.prefetch.running.swap(true, Ordering::AcqRel) {
            self.loops.spawn(run(self.clone()));
        }
        self.prefetch.changed.notify_one();
    }

    /// Records a request for a blob, which may be a layer of a manifest that the client received.
    pub(super) fn note_asked(self: &Arc<Self>, request: &BlobRequest) -> Option<AskedSeat> {
        let client = request.client.as_ref()?;
        let whole = request.range == (0..request.length);
        let how = How {
            origin: request.origin.clone(),
            client: client.clone(),
        };
        let asked =
            lock(&self.prefetch.ahead).asked(client, request.task, whole, how, Instant::now())?;
        self.prefetch.changed.notify_one();
        Some(AskedSeat {
            flights: self.clone(),
            asked,
            given: false,
        })
    }
}

/// Starts and stops prefetches until the agent stops.
async fn run(flights: Arc<Flights>) {
    let prefetch = &flights.prefetch;
    let mut pulls = JoinSet::new();
    let mut stops: BTreeMap<AheadId, CancellationToken> = BTreeMap::new();
    loop {
        let (moves, deadline) = due(&flights);
        for next in moves {
            match next {
                Move::Start {
                    id,
                    task,
                    length,
                    how,
                } => {
                    let stop = CancellationToken::new();
                    stops.insert(id, stop.clone());
                    let flights = flights.clone();
                    pulls.spawn(
                        async move { (id, fetch(&flights, task, length, how, &stop).await) },
                    );
                }
                Move::Stop { id } => {
                    lock(&prefetch.kept).remove(&id);
                    if let Some(stop) = stops.get(&id) {
                        stop.cancel();
                    }
                }
            }
        }
        let wake = deadline.map(tokio::time::Instant::from_std);
        tokio::select! {
            () = flights.stopping.cancelled() => break,
            () = prefetch.changed.notified() => {}
            () = sleep_until(wake) => {}
            Some(Ok((id, end))) = pulls.join_next() => {
                stops.remove(&id);
                let mut ahead = lock(&prefetch.ahead);
                match end {
                    End::Whole(blob, bytes) => {
                        lock(&prefetch.kept).insert(id, blob);
                        ahead.ended(id, true, bytes, Instant::now());
                    }
                    End::Failed(bytes) => ahead.ended(id, false, bytes, Instant::now()),
                    End::Stopped(bytes) => ahead.stopped(id, bytes, Instant::now()),
                }
            }
        }
    }
    lock(&prefetch.kept).clear();
    pulls.shutdown().await;
}

/// Returns the actions that are due, and the next deadline.
fn due(flights: &Flights) -> (Vec<Move<How>>, Option<Instant>) {
    let now = Instant::now();
    let mut ahead = lock(&flights.prefetch.ahead);
    let moves: Vec<Move<How>> =
        std::iter::from_fn(|| ahead.poll(|task| flights.lacks(task), now)).collect();
    let unread = ahead.take_unread(now);
    let deadline = ahead.deadline();
    drop(ahead);
    if unread > 0 {
        tracing::debug!(bytes = unread, "no client has read the prefetched data");
        flights.context.metrics.unread_bytes.inc_by(unread);
    }
    (moves, deadline)
}

async fn sleep_until(wake: Option<tokio::time::Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake).await,
        None => std::future::pending().await,
    }
}

/// Keeps a pull running without a reader until it is dropped.
pub(super) struct Place(Arc<Flight>);

impl Place {
    pub(super) fn take(flight: Arc<Flight>) -> Self {
        flight.ahead.fetch_add(1, Ordering::AcqRel);
        flight.readers_changed.notify_one();
        Self(flight)
    }

    /// Waits for the pull to end. Returns its error if it failed.
    pub(super) async fn end(&self) -> Option<PullError> {
        self.0.end().await
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.ahead.fetch_sub(1, Ordering::AcqRel);
        self.0.readers_changed.notify_one();
    }
}

/// Pulls one layer until it is complete or `stop` is cancelled.
async fn fetch(
    flights: &Arc<Flights>,
    task: TaskId,
    length: u64,
    how: How,
    stop: &CancellationToken,
) -> End {
    if let Some(blob) = flights.context.store.find(&task)
        && blob.state().borrow().outcome == Outcome::Complete
    {
        return End::Whole(blob, 0);
    }
    let Some(url) = sibling(&how.origin.url, &task) else {
        return End::Failed(0);
    };
    let origin = BlobOrigin { url, ..how.origin };
    let request = BlobRequest {
        task,
        length,
        origin,
        range: 0..length,
        client: Some(how.client),
    };
    let place = match flights
        .join(
            (task, length),
            &request.range,
            Some(Asker::of(&request)),
            None,
            FLIGHTS_AHEAD_MAX,
        )
        .await
    {
        Ok(flight) => {
            // A pull that was started without a client has no credentials.
            let _ = flight
                .events
                .send(Event::Client(Box::new(Asker::of(&request))))
                .await;
            Place::take(flight)
        }
        Err(error) => {
            tracing::debug!(%task, %error, "a layer cannot be fetched ahead");
            return End::Failed(0);
        }
    };
    flights.context.metrics.ahead.inc();
    tracing::debug!(%task, length, "a layer is fetched ahead");
    let blob = place.0.blob.clone();
    let before = blob.held();
    let stopped = tokio::select! {
        _ = place.end() => false,
        () = stop.cancelled() => true,
    };
    // The bytes are not wasted if another client is reading them.
    let read = !place.0.reading().is_empty();
    let bytes = if read {
        0
    } else {
        fetched(blob.geometry(), &before, &blob.held())
    };
    match stopped {
        true => End::Stopped(bytes),
        false if blob.state().borrow().outcome == Outcome::Complete => End::Whole(blob, bytes),
        false => End::Failed(bytes),
    }
}

/// Returns the size of the pieces that are in `now` but not in `before`.
fn fetched(geometry: &Geometry, before: &Bitmap, now: &Bitmap) -> u64 {
    now.iter()
        .filter(|piece| !before.contains(*piece))
        .map(|piece| u64::from(geometry.piece_length(piece)))
        .sum()
}

/// Returns the URL of another blob in the same repository, if `url` has the standard form.
fn sibling(url: &Uri, task: &TaskId) -> Option<Uri> {
    let (repository, _) = url.path().rsplit_once("/blobs/")?;
    let mut parts = url.clone().into_parts();
    parts.path_and_query =
        Some(PathAndQuery::try_from(format!("{repository}/blobs/{}", task.content()?)).ok()?);
    Uri::from_parts(parts).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use darter_tracker::Digest;

    #[test]
    fn a_sibling_is_another_blob_of_the_same_repository() {
        let task = TaskId::blob(Digest::Sha256([7; 32]));
        let url: Uri = "https://r.example:5000/v2/a/blobs/b/blobs/sha256:00?x=y"
            .parse()
            .unwrap();
        let expected = format!(
            "https://r.example:5000/v2/a/blobs/b/blobs/{}",
            Digest::Sha256([7; 32])
        );
        assert_eq!(sibling(&url, &task).unwrap().to_string(), expected);
        assert_eq!(
            sibling(&"https://r.example/v2/a".parse().unwrap(), &task),
            None
        );
    }
}
