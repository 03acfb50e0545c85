//! The member that reads a file of unknown length from its source, for all.
//!
//! It has the claim: a lease, at the home of the file's name, for a blob that nobody ever holds. It is renewed while the file
//! comes, and given back at the end. A claim whose holder is silent for a second lapses. Then the next who lacks a segment reads
//! the source from its beginning, and stores what is missing.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, Weak};

use bytes::{Bytes, BytesMut};
use darter_common::lock::lock;
use darter_common::metrics::PieceOrigin;
use darter_store::{Blob, Hashed, Outcome};
use darter_swarm::times;
use darter_tracker::{
    Geometry, Mark, NodeId, PieceIndex, PieceRange, PieceSizeRule, RegisterRequest,
    ServiceDownRequest, TaskId, Tracker as _,
};
use darter_upstream::{OriginError, RangeBody};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{File, segment_length};
use crate::pull::PullError;
use crate::pull::execute::READ_BYTES;

/// Files that one node reads at a time. Clients that want more of them are left to their sources.
const SOURCES_MAX: usize = 8;

/// Segments that others may still be getting from the node that has read them.
const FRESH_MAX: usize = 32;

/// The files that this node reads for itself and others.
#[derive(Default)]
pub(in crate::pull) struct Sources {
    reading: Mutex<BTreeMap<TaskId, Weak<Source>>>,
    /// The segments that were stored last.
    fresh: Mutex<VecDeque<Fresh>>,
}

struct Fresh {
    segment: TaskId,
    /// The home that knows that it is here.
    told: Option<NodeId>,
}

/// Segments that clients of this node have not been given yet, by where they begin: they are not evicted.
type Held = Mutex<BTreeMap<u64, Arc<Blob>>>;

/// One of them. It is read as long as one of its clients is here.
pub(super) struct Source {
    /// All segments that begin before this are stored, from where it was begun on; or why no more will be.
    stored: watch::Receiver<Result<u64, PullError>>,
    held: Arc<Held>,
    _reading: AbortOnDropHandle<()>,
}

impl Source {
    /// Whether it is being read.
    fn is_open(&self) -> bool {
        // At its end there is no sender left.
        self.stored.has_changed().is_ok() && self.stored.borrow().is_ok()
    }

    /// Whether it is still to store the segment that begins there.
    fn is_to_store(&self, offset: u64) -> bool {
        self.is_open()
            && self
                .stored
                .borrow()
                .as_ref()
                .is_ok_and(|stored| *stored <= offset)
    }

    /// A client has been given everything before `offset`.
    pub(super) fn given(&self, offset: u64) {
        lock(&self.held).retain(|at, _| *at >= offset);
    }

    /// Waits until it has stored the segment that begins there; `false` if it is past that.
    pub(super) async fn wait_for(&self, offset: u64) -> Result<bool, PullError> {
        let mut stored = self.stored.clone();
        if *stored.borrow().as_ref().map_err(Clone::clone)? > offset {
            return Ok(false);
        }
        let Ok(stored) = stored
            .wait_for(|stored| stored.as_ref().map_or(true, |stored| *stored > offset))
            .await
        else {
            return Ok(false);
        };
        stored.as_ref().map(|_| true).map_err(Clone::clone)
    }
}

impl Sources {
    fn note_stored(&self, segment: TaskId) {
        let mut fresh = lock(&self.fresh);
        fresh.truncate(FRESH_MAX - 1);
        fresh.push_front(Fresh {
            segment,
            told: None,
        });
    }

    /// The source that is being read under this name.
    pub(super) fn find(&self, name: &TaskId) -> Option<Arc<Source>> {
        lock(&self.reading)
            .get(name)?
            .upgrade()
            .filter(|source| source.is_open())
    }

    /// Reads a file, to store it from `offset` on, unless that is being done: two clients may have come to it at once.
    pub(super) fn begin(&self, mut claim: Claim, offset: u64) -> Result<Arc<Source>, PullError> {
        let name = claim.file.name;
        let mut reading = lock(&self.reading);
        reading.retain(|_, source| source.upgrade().is_some_and(|source| source.is_open()));
        let present = reading.get(&name).and_then(Weak::upgrade);
        if let Some(present) = present.filter(|source| source.is_to_store(offset)) {
            claim.leave();
            return Ok(present);
        }
        // A client that has been given the beginning cannot be left to the source.
        if offset == 0 && reading.len() >= SOURCES_MAX {
            return Err(PullError::Unsuited {
                reason: "too many files of unknown length are read".to_owned(),
            });
        }
        claim.is_used = true;
        let ((sender, stored), held) = (watch::channel(Ok(offset)), Arc::<Held>::default());
        let (holds, loops) = (held.clone(), claim.file.flights.loops.clone());
        let job = loops.spawn(async move {
            let ended = tokio::select! {
                ended = claim.file.read(offset, &holds, &sender) => ended,
                never = claim.renew() => match never {},
            };
            if let Err(error) = ended {
                drop(sender.send_replace(Err(error)));
            }
        });
        let source = Arc::new(Source {
            stored,
            held,
            _reading: AbortOnDropHandle::new(job),
        });
        reading.insert(name, Arc::downgrade(&source));
        Ok(source)
    }
}

/// The right to read a source, given back when dropped.
pub(super) struct Claim {
    file: File,
    /// Whether a home may count on this node.
    is_held: bool,
    /// Whether the source is read by it.
    is_used: bool,
}

impl Claim {
    /// Asks for the right. A node that can ask nobody has it.
    pub(super) async fn ask(file: &File) -> Option<Self> {
        // If the question is given up half-way, the home may have granted it.
        let mut claim = Self {
            file: file.clone(),
            is_held: true,
            is_used: false,
        };
        claim.is_held = claim.register().await;
        claim.is_held.then_some(claim)
    }

    /// A node that has waited for too long reads without a home's consent.
    pub(super) fn without_home(file: &File) -> Self {
        Self {
            file: file.clone(),
            is_held: false,
            is_used: false,
        }
    }

    /// Leaves the right to who has it already at this node.
    fn leave(mut self) {
        self.is_held = false;
    }

    async fn register(&self) -> bool {
        let (tracker, name) = (&self.file.flights.context.tracker, self.file.name);
        let Some(home) = tracker.homes(&name).first().copied() else {
            return true;
        };
        let Ok(geometry) = Geometry::new(1, PieceSizeRule::Auto.piece_size(1)) else {
            return true;
        };
        let mut request = RegisterRequest::new(name, Some(geometry), None);
        request.runs.push(PieceRange {
            first: PieceIndex(0),
            count: 1,
        });
        Mark::Whole.put(&mut request.runs);
        tracker
            .register(home, request)
            .await
            .is_ok_and(|answer| !answer.leases.is_empty())
    }

    /// Keeps it. Where another has it by now, both read on: that costs a copy, and no client waits.
    async fn renew(&self) -> Infallible {
        loop {
            sleep(times::SIGN_OF_LIFE).await;
            self.register().await;
            self.file.tell_homes().await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // To the home all claims of this node are one, and another client's reading may need it.
        if !self.is_held
            || !self.is_used && self.file.flights.sources.find(&self.file.name).is_some()
        {
            return;
        }
        let (flights, task) = (self.file.flights.clone(), self.file.name);
        let loops = flights.loops.clone();
        loops.spawn(async move {
            let Some(home) = flights.context.tracker.homes(&task).first().copied() else {
                return;
            };
            // One that does not hear it notices that nobody renews the claim.
            let _ = flights
                .context
                .tracker
                .service_down(home, ServiceDownRequest { task })
                .await;
        });
    }
}

impl File {
    /// Reads the source to its end, and stores the segments that begin at `from` or later.
    async fn read(
        &self,
        from: u64,
        held: &Held,
        stored: &watch::Sender<Result<u64, PullError>>,
    ) -> Result<(), PullError> {
        let mut body = self
            .flights
            .context
            .upstream
            .fetch_all(&self.origin)
            .await?;
        let (mut offset, mut bytes) = (0, self.cut(&mut body, 0).await?);
        loop {
            let (at, length) = (offset, bytes.len() as u64);
            let is_last = length < segment_length(at);
            if is_last && at < from {
                // Others have had more of it.
                return Err(OriginError::Changed.into());
            }
            offset += length - 1;
            let keep = async {
                let here = self.compare(at, &bytes).await?;
                if at < from {
                    return Ok(());
                }
                let blob = if let Some(here) = here {
                    here
                } else {
                    self.keep(at, &bytes, held).await?
                };
                lock(held).insert(at, blob);
                // The last segment may have no byte of the file.
                drop(stored.send_replace(Ok(offset.max(at + 1))));
                Ok(())
            };
            if is_last {
                return keep.await;
            }
            // While one is stored the next comes.
            let ((), next) = tokio::try_join!(keep, self.cut(&mut body, offset))?;
            bytes = next;
        }
    }

    /// The next segment of what the source sends, which begins there.
    async fn cut(&self, body: &mut RangeBody, offset: u64) -> Result<Bytes, PullError> {
        let (inflow, room) = (&self.inflow, segment_length(offset) as usize - 1);
        let mut bytes = BytesMut::new();
        while bytes.len() < room {
            inflow.limit.clear().await;
            let Some(part) = body.read(READ_BYTES.min(room - bytes.len())).await? else {
                break;
            };
            inflow.limit.count(part.len() as u64);
            inflow.account.add_registry(part.len() as u64);
            bytes.extend_from_slice(&part);
        }
        bytes.extend_from_slice(&[0]);
        Ok(bytes.freeze())
    }

    /// Finds what is here of a segment that was read, and compares it: a source may have made another file meanwhile, and call it the
    /// same version.
    async fn compare(&self, offset: u64, bytes: &Bytes) -> Result<Option<Arc<Blob>>, PullError> {
        let Some(blob) = self.flights.whole(&self.segment(offset)) else {
            return Ok(None);
        };
        let mut same = blob.geometry().length() == bytes.len() as u64;
        for (piece, part) in pieces(*blob.geometry(), bytes) {
            let (proof, _) = blob.piece(piece).await?;
            same &= proof.digest == Hashed::of(part).await?.digest();
        }
        if same {
            Ok(Some(blob))
        } else {
            Err(OriginError::Changed.into())
        }
    }

    /// Stores a segment, vouches for it, and makes it known.
    async fn keep(&self, offset: u64, bytes: &Bytes, held: &Held) -> Result<Arc<Blob>, PullError> {
        let (task, flights) = (self.segment(offset), &self.flights);
        let cut = flights.geometry(&task, bytes.len() as u64)?;
        let blob = loop {
            match flights.create(task, cut).await {
                // Room comes when clients have been given what is held for them.
                Err(PullError::Full { .. }) if !lock(held).is_empty() => sleep(times::PULSE).await,
                created => break created?,
            }
        };
        let geometry = *blob.geometry();
        for (piece, part) in pieces(geometry, bytes) {
            let part = Hashed::of(part).await?;
            let proof = flights
                .context
                .node
                .sign_piece(&task, &geometry, piece, part.digest());
            blob.write(piece, &proof, part, PieceOrigin::Registry)
                .await?;
        }
        // It fails only if the blob is gone.
        let _ = blob
            .state()
            .wait_for(|progress| progress.outcome != Outcome::Incomplete)
            .await;
        flights.sources.note_stored(task);
        self.tell_homes().await;
        Ok(blob)
    }

    /// Tells the homes of the last segments that they are here, and again where another has become the home.
    async fn tell_homes(&self) {
        let (flights, mut told) = (&self.flights, Vec::new());
        let fresh: Vec<_> = lock(&flights.sources.fresh)
            .iter()
            .map(|fresh| (fresh.segment, fresh.told))
            .collect();
        for (segment, before) in fresh {
            let home = flights
                .context
                .tracker
                .homes(&segment)
                .first()
                .copied()
                .filter(|home| before != Some(*home));
            if let Some((home, (geometry, have))) = home.zip(flights.context.store.look(&segment))
                && flights
                    .make_known(home, (segment, geometry, have), false)
                    .await
            {
                told.push((segment, home));
            }
        }
        for fresh in &mut *lock(&flights.sources.fresh) {
            let home = told.iter().find(|(segment, _)| *segment == fresh.segment);
            fresh.told = home.map(|(_, home)| *home).or(fresh.told);
        }
    }
}

/// A segment's pieces; none past its end, where another segment is under the same name.
fn pieces(geometry: Geometry, bytes: &Bytes) -> impl Iterator<Item = (PieceIndex, Bytes)> {
    (0..geometry.pieces())
        .map(PieceIndex)
        .map_while(move |piece| {
            let at = geometry.offset(piece) as usize;
            let end = at + geometry.piece_length(piece) as usize;
            (end <= bytes.len()).then(|| (piece, bytes.slice(at..end)))
        })
}
