//! Files whose sources do not say how long they are: one member reads such a file and cuts it into segments as it comes. Each
//! segment is a task with a length, which the others get from the swarm.
//!
//! [`source`] is the member that reads. Not here: which files may be shared (`proxy::file`).
//!
//! Where a segment begins says how long it is, so that it does not matter who has cut the file. The last one is shorter. So that
//! there is always a shorter one, each ends with a byte that is not the file's.

mod source;

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use darter_common::lock::lock;
use darter_store::Blob;
use darter_swarm::times;
use darter_tracker::{RegisterRequest, TaskId, Tracker as _};
use darter_upstream::{BlobOrigin, OriginError};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::RngExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

pub(super) use self::source::Sources;
use self::source::{Claim, Source};
use super::account::Inflow;
use super::flight::{BlobStream, Flights};
use super::{PullError, origins};

/// Segments that begin before the first number have the second as their length: short ones at first, so that clients get
/// their first bytes soon, longer ones later, so that a large file has no more than some thousand. Members of all releases cut
/// alike: other numbers need another [`CONTEXT`].
const LENGTHS: [(u64, u64); 3] = [(MIB, MIB / 4), (8 * MIB, MIB), (1024 * MIB, 2 * MIB)];
const LENGTH_MAX: u64 = 4 * MIB;
const MIB: u64 = 1 << 20;

/// Separates the names of segments from every other use of the hash, and those that were cut otherwise.
const CONTEXT: &str = "darter: a segment of a file of unknown length";

/// Segments that come at a time for one client.
const SEGMENTS_AT_ONCE: usize = 3;

/// After this number of failures of other members to give a segment, this node waits for its turn to read the source.
const ATTEMPTS_MAX: u32 = 3;

/// Readings of the source that may fail after a client has been given the beginning.
const FAILURES_MAX: u32 = 4;

/// Chunks of the store that are read ahead of a client.
const CHUNKS_AHEAD: usize = 4;

impl Flights {
    /// Opens a file whose source does not say how long it is. `name` stands for the version that `origin` names.
    pub fn open_unmeasured(self: &Arc<Self>, name: TaskId, origin: BlobOrigin) -> BlobStream {
        let (client, mut given) = mpsc::channel(CHUNKS_AHEAD);
        let file = File {
            flights: self.clone(),
            name,
            origin,
            inflow: Inflow::new(&self.context.limits),
        };
        self.loops.spawn(async move { file.deliver(&client).await });
        stream::poll_fn(move |cx| given.poll_recv(cx)).boxed()
    }
}

/// How long the segment is that begins there, unless it is the last.
fn segment_length(offset: u64) -> u64 {
    LENGTHS
        .iter()
        .find(|(before, _)| offset < *before)
        .map_or(LENGTH_MAX, |(_, length)| *length)
}

/// A file that a client wants.
#[derive(Clone)]
struct File {
    flights: Arc<Flights>,
    name: TaskId,
    origin: BlobOrigin,
    inflow: Arc<Inflow>,
}

impl File {
    /// Gives a client the whole file, and says what became of it.
    async fn deliver(self, client: &mpsc::Sender<Result<Bytes, PullError>>) {
        let (flights, began) = (&self.flights, Instant::now());
        let delivery = Arc::new(Delivery::new(self.clone()));
        let ended = tokio::select! {
            () = flights.stopping.cancelled() => Err(PullError::Stopping),
            () = client.closed() => Err(PullError::Resting),
            ended = delivery.run(client) => ended,
        };
        let length = *ended.as_ref().unwrap_or(&0);
        let outcome = ended.map(|_| ());
        let name = origins::file(&self.origin);
        let statement = self
            .inflow
            .account
            .close(name.clone(), length, began.elapsed(), None);
        flights.tell_of_file(&self.name, name, &statement, &outcome);
        if let Err(error) = outcome {
            // A client that has gone does not care.
            let _ = client.send(Err(error)).await;
        }
    }

    /// The name of the segment that begins there.
    fn segment(&self, offset: u64) -> TaskId {
        let mut name = blake3::Hasher::new_derive_key(CONTEXT);
        name.update(self.name.to_string().as_bytes())
            .update(&offset.to_le_bytes());
        TaskId::file(*name.finalize().as_bytes())
    }

    /// The length of a segment, once this node or another member has it.
    async fn length(&self, offset: u64) -> Option<u64> {
        let (segment, context) = (self.segment(offset), &self.flights.context);
        if let Some(blob) = self.flights.whole(&segment) {
            return Some(blob.geometry().length());
        }
        let home = context.tracker.homes(&segment).first().copied()?;
        let known = context
            .tracker
            .register(home, RegisterRequest::new(segment, None, None))
            .await
            .ok()?;
        known.geometry.map(|geometry| geometry.length())
    }
}

/// What one client is given.
struct Delivery {
    file: File,
    /// What this node reads, for as long as the client is here.
    source: Mutex<Option<Arc<Source>>>,
    failures: AtomicU32,
    /// Where the first segment begins that the client has not been given.
    needed: AtomicU64,
    patience: Duration,
}

impl Delivery {
    fn new(file: File) -> Self {
        Self {
            file,
            source: Mutex::default(),
            failures: AtomicU32::new(0),
            needed: AtomicU64::new(0),
            // Not the same for all, or all would read the source at once.
            patience: times::WORK_MAX.mul_f64(1.0 + rand::rng().random::<f64>()),
        }
    }

    /// Gives the client one segment after the other. Returns the file's length.
    async fn run(
        self: Arc<Self>,
        client: &mpsc::Sender<Result<Bytes, PullError>>,
    ) -> Result<u64, PullError> {
        let finder = self.clone();
        let segments = stream::try_unfold(Some(0), move |offset| {
            let this = finder.clone();
            async move {
                let Some(offset) = offset else {
                    return Ok(None);
                };
                let (length, usual) = (this.find(offset).await?, segment_length(offset));
                if length > usual {
                    return Err(PullError::Unsuited {
                        reason: "members cut the file differently".to_owned(),
                    });
                }
                // It goes on while the client reads nothing, since others may wait for what it holds.
                let loops = this.file.flights.loops.clone();
                let segment = AbortOnDropHandle::new(
                    loops.spawn(async move { this.get(offset, length).await }),
                );
                let next = (length == usual).then_some(offset + length - 1);
                Ok(Some((
                    async { segment.await.unwrap_or(Err(PullError::Stopping)) },
                    next,
                )))
            }
        });
        let mut segments = std::pin::pin!(segments.try_buffered(SEGMENTS_AT_ONCE));
        let mut given = 0;
        while let Some(segment) = segments.try_next().await? {
            let end = segment.geometry().length() - 1;
            let mut bytes = segment.reader(0..end);
            while let Some(bytes) = bytes.next().await? {
                // The delivery is dropped when its client has gone.
                let _ = client.send(Ok(bytes)).await;
            }
            given += end;
            self.needed.store(given, Ordering::Relaxed);
            if let Some(source) = &*lock(&self.source) {
                source.given(given);
            }
        }
        Ok(given)
    }

    /// Waits until this node or another member has the segment that begins there, and returns its length.
    async fn find(&self, offset: u64) -> Result<u64, PullError> {
        let since = Instant::now();
        loop {
            if let Some(length) = self.file.length(offset).await {
                return Ok(length);
            }
            if self.wait_for_source(offset).await? {
                continue;
            }
            let Some(claim) = self.turn(since).await else {
                continue;
            };
            // Who read the source may have come to its end since.
            if let Some(length) = self.file.length(offset).await {
                return Ok(length);
            }
            self.read_source(claim)?;
        }
    }

    /// Gets a segment here that a member has, or has had.
    async fn get(&self, offset: u64, length: u64) -> Result<Arc<Blob>, PullError> {
        let (segment, since, flights) = (
            self.file.segment(offset),
            Instant::now(),
            &self.file.flights,
        );
        let mut attempts = 0;
        loop {
            if let Some(blob) = flights.whole(&segment) {
                // What follows was decided by the length that was said.
                let same = blob.geometry().length() == length;
                return same
                    .then_some(blob)
                    .ok_or_else(|| OriginError::Changed.into());
            }
            if attempts < ATTEMPTS_MAX {
                attempts += 1;
                match flights
                    .fetch_for(segment, length, Some(self.file.inflow.clone()))
                    .await
                {
                    // A client that has been given nothing can have the source's own answer.
                    Err(error) if offset == 0 => return Err(error),
                    Err(_) => sleep(times::PAUSE).await,
                    Ok(_) => {}
                }
                continue;
            }
            // Where it is not this node's turn, another's may have brought the segment.
            attempts = ATTEMPTS_MAX - 1;
            if !self.wait_for_source(offset).await?
                && let Some(claim) = self.turn(since).await
            {
                self.read_source(claim)?;
            }
        }
    }

    /// Waits until this node has read a segment from the source; `false` if it is not to do so.
    async fn wait_for_source(&self, offset: u64) -> Result<bool, PullError> {
        let source = {
            let mut present = lock(&self.source);
            if present.is_none() {
                *present = self.file.flights.sources.find(&self.file.name);
            }
            present.clone()
        };
        let Some(source) = source else {
            return Ok(false);
        };
        let came = source.wait_for(offset).await;
        let Err(error) = came else { return came };
        // Several segments are waited for at once: one failure is one.
        let is_new = lock(&self.source)
            .take_if(|present| Arc::ptr_eq(present, &source))
            .is_some();
        let before = self
            .failures
            .fetch_add(u32::from(is_new), Ordering::Relaxed);
        // A client that has been given nothing can have the source's own answer.
        if self.needed.load(Ordering::Relaxed) == 0 || before >= FAILURES_MAX {
            return Err(error);
        }
        sleep(times::PAUSE * 2u32.pow(before)).await;
        Ok(false)
    }

    /// The right to read the source, if it is this node's turn; waits a little if not.
    async fn turn(&self, since: Instant) -> Option<Claim> {
        if since.elapsed() >= self.patience {
            return Some(Claim::without_home(&self.file));
        }
        let claim = Claim::ask(&self.file).await;
        if claim.is_none() {
            let members = self
                .file
                .flights
                .context
                .tracker
                .roster()
                .map_or(0, |roster| roster.borrow().members.len());
            sleep(times::MOMENT.max(times::PER_MEMBER * members as u32)).await;
        }
        claim
    }

    fn read_source(&self, claim: Claim) -> Result<(), PullError> {
        let needed = self.needed.load(Ordering::Relaxed);
        let source = self.file.flights.sources.begin(claim, needed)?;
        *lock(&self.source) = Some(source);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Whoever cuts a file comes to the same segments, and only the last can be shorter than its place says.
        #[test]
        fn segments_say_where_the_next_begins_and_which_is_the_last(length in 0..64 * MIB) {
            let (mut offset, mut count) = (0, 0);
            loop {
                let usual = segment_length(offset);
                let segment = usual.min(length - offset + 1);
                offset += segment - 1;
                count += 1;
                if segment < usual {
                    break;
                }
            }
            prop_assert_eq!(offset, length);
            prop_assert!(count <= 5 + 8 + length / (2 * MIB), "{} segments", count);
        }
    }
}
