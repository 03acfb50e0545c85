//! The conformance suite for [`Tracker`] implementations. It checks observable effects only. Both
//! the in-memory tracker and the agent's tracker, which calls homes over real sockets, pass it.
//!
//! The suite's methods name a member by its index in `Subjects::members`. For example,
//! `self.register(0, task, None)` registers the first member, and `None` means that the request
//! does not list the member's pieces.
//!
//! The suite is `async` and runs on the caller's executor.
//!
//! Two names come from Dragonfly v1, another peer-to-peer distributor of images. With
//! `service_down`, a member leaves one task. With a `ClientErrorRequest`, it reports a peer that
//! has failed to deliver pieces.

use crate::{
    Bitmap, ClientErrorRequest, Digest, ErrorKind, Geometry, Lease, LeaseState, NodeId, PieceIndex,
    PieceRange, PieceSize, PullOptions, PullPieceRequest, PullPieceResponse, RegisterRequest,
    ReportPieceRequest, ServiceDownRequest, TaskId, Tracker, TrackerError,
};

/// The trackers under test: three members of one cluster, and the home that they all call.
#[derive(Debug)]
pub struct Subjects<T> {
    /// Each member's id, and the tracker through which that member calls the home.
    pub members: [(NodeId, T); 3],
    /// The home, which the suite passes as the `node` argument of every `Tracker` method.
    pub home: NodeId,
}

/// Runs the whole suite. `salt` goes into the ids of the suite's tasks. To run the suite several
/// times on one cluster, pass a different one each time.
///
/// # Errors
/// Returns a description of the violated guarantee.
pub async fn check<T: Tracker>(subjects: &Subjects<T>, salt: u8) -> Result<(), String> {
    let suite = Suite { subjects, salt };
    suite.unknown_tasks_and_wrong_lengths_are_refused().await?;
    suite.register_returns_neighbours_and_geometry().await?;
    suite.leases_are_exclusive_and_reports_end_them().await?;
    suite.service_down_frees_pieces_and_hides_member().await?;
    suite.a_reported_peer_is_not_named_again().await?;
    suite.runs_under_way_stay_with_their_fetcher().await?;
    suite.all_pieces_mean_finish().await
}

struct Suite<'a, T> {
    subjects: &'a Subjects<T>,
    salt: u8,
}

/// The number of pieces in each task of the suite.
const PIECE_COUNT: u32 = 4;

/// The values of `can_fetch`, which says whether a member can fetch from the upstream, and so can
/// take a lease.
const CAN_FETCH: bool = true;
const CANNOT_FETCH: bool = false;

/// The `lease` of a report that only lists pieces.
const NO_LEASE: Option<Lease> = None;

/// Returns all pieces of a task, as one run.
fn all_pieces() -> Vec<PieceRange> {
    vec![PieceRange {
        first: PieceIndex(0),
        count: PIECE_COUNT,
    }]
}

/// Returns the layout of each task: `PIECE_COUNT` pieces, the last of them one byte short.
fn geometry() -> Result<Geometry, String> {
    let size = PieceSize::new(PieceSize::MIN_BYTES).ok_or("the minimum piece size is valid")?;
    Geometry::new(u64::from(PIECE_COUNT) * u64::from(size.bytes()) - 1, size)
        .map_err(|error| error.to_string())
}

fn ensure(condition: bool, guarantee: &str) -> Result<(), String> {
    if condition {
        Ok(())
    } else {
        Err(guarantee.to_owned())
    }
}

impl<T: Tracker> Suite<'_, T> {
    /// Returns the task of one test. Each test passes its own `number`.
    fn task(&self, number: u8) -> TaskId {
        let mut digest = [self.salt; 32];
        digest[0] = number;
        TaskId::blob(Digest::Sha256(digest))
    }

    fn id(&self, member: usize) -> NodeId {
        let (id, _) = &self.subjects.members[member];
        *id
    }

    fn tracker(&self, member: usize) -> &T {
        let (_, tracker) = &self.subjects.members[member];
        tracker
    }

    /// Registers the member with this index, and returns the neighbours that the home names. `have`
    /// is the pieces that the member says it has, if it says so.
    async fn register(
        &self,
        member: usize,
        task: TaskId,
        have: Option<Bitmap>,
    ) -> Result<Vec<NodeId>, String> {
        let request = RegisterRequest::new(task, Some(geometry()?), have);
        let response = self
            .tracker(member)
            .register(self.subjects.home, request)
            .await
            .map_err(|e| e.to_string())?;
        ensure(
            response.task == task,
            "Register responds for the requested task",
        )?;
        ensure(
            response.geometry == Some(geometry()?),
            "Register returns the piece layout",
        )?;
        Ok(response.neighbours)
    }

    /// Makes one PullPiece call. `lacking` lists the wanted pieces that no neighbour offers, here
    /// all. The call has no `have`, so the home goes by what the member has registered and
    /// reported. The call does not name the `registry` that the member fetches from.
    async fn pull_piece(
        &self,
        member: usize,
        task: TaskId,
        can_fetch: bool,
    ) -> Result<PullPieceResponse, String> {
        let request = PullPieceRequest {
            task,
            have: None,
            lacking: all_pieces(),
            urgent: None,
            can_fetch,
            registry: None,
            options: PullOptions::default(),
        };
        self.tracker(member)
            .pull_piece(self.subjects.home, request)
            .await
            .map_err(|error| error.to_string())
    }

    /// Makes one PullPiece call, and fails unless the home replies with a lease.
    async fn expect_lease(&self, member: usize, task: TaskId) -> Result<Lease, String> {
        match self.pull_piece(member, task, CAN_FETCH).await? {
            PullPieceResponse::Lease(lease) => Ok(lease),
            other => Err(format!("expected a lease, got {other:?}")),
        }
    }

    /// Reports that the member has `pieces`, which it may have fetched under `lease`. Returns the
    /// state of that lease for this member, which is also `Over` if the lease is another member's.
    /// The report does not `release` the rest of the lease, and asks for no `pause` of the
    /// upstream.
    async fn report(
        &self,
        member: usize,
        task: TaskId,
        lease: Option<Lease>,
        pieces: Vec<PieceRange>,
    ) -> Result<LeaseState, String> {
        let request = ReportPieceRequest {
            task,
            lease: lease.map(|lease| lease.id),
            pieces,
            release: false,
            pause: None,
        };
        let response = self
            .tracker(member)
            .report_piece(self.subjects.home, request)
            .await;
        response
            .map(|response| response.lease)
            .map_err(|error| error.to_string())
    }

    async fn unknown_tasks_and_wrong_lengths_are_refused(&self) -> Result<(), String> {
        let task = self.task(1);
        let request = PullPieceRequest {
            task,
            have: None,
            lacking: all_pieces(),
            urgent: None,
            can_fetch: CAN_FETCH,
            registry: None,
            options: PullOptions::default(),
        };
        let outcome = self
            .tracker(0)
            .pull_piece(self.subjects.home, request)
            .await;
        ensure(
            outcome == Err(TrackerError::NotRegistered { task }),
            "PullPiece before Register is refused",
        )?;
        let request = RegisterRequest::new(task, Some(geometry()?), None);
        self.tracker(0)
            .register(self.subjects.home, request)
            .await
            .map_err(|error| error.to_string())?;
        let size = geometry()?.piece_size();
        let other_length =
            Geometry::new(geometry()?.length() + 1, size).map_err(|error| error.to_string())?;
        let request = RegisterRequest::new(task, Some(other_length), None);
        let outcome = self.tracker(1).register(self.subjects.home, request).await;
        ensure(
            matches!(outcome, Err(TrackerError::Refused { .. })),
            "Register with another length is refused",
        )
    }

    async fn register_returns_neighbours_and_geometry(&self) -> Result<(), String> {
        let task = self.task(2);
        ensure(
            self.register(0, task, None).await?.is_empty(),
            "the first member has no neighbours",
        )?;
        let neighbours = self.register(1, task, None).await?;
        ensure(
            neighbours == [self.id(0)],
            "the second member is introduced to the first, and not to itself",
        )?;
        let request = RegisterRequest::new(task, None, None);
        let response = self
            .tracker(2)
            .register(self.subjects.home, request)
            .await
            .map_err(|error| error.to_string())?;
        ensure(
            response.geometry == Some(geometry()?),
            "a member without the length learns it",
        )
    }

    async fn leases_are_exclusive_and_reports_end_them(&self) -> Result<(), String> {
        let task = self.task(3);
        self.register(0, task, None).await?;
        self.register(1, task, None).await?;
        ensure(
            !matches!(
                self.pull_piece(1, task, CANNOT_FETCH).await?,
                PullPieceResponse::Lease(_)
            ),
            "a member that cannot fetch gets no lease",
        )?;
        let first = self.expect_lease(0, task).await?;
        ensure(
            first.pieces.count > 0 && first.pieces.end() <= PIECE_COUNT,
            "a lease names pieces of the task",
        )?;
        if let PullPieceResponse::Lease(second) = self.pull_piece(1, task, CAN_FETCH).await? {
            let is_disjoint = first
                .pieces
                .iter()
                .all(|piece| !second.pieces.contains(piece));
            ensure(is_disjoint, "no piece is leased to two members")?;
        }
        ensure(
            self.report(0, task, Some(first), vec![]).await? == LeaseState::Held,
            "an empty report renews a lease",
        )?;
        // Member 1 is told `Over` because the lease is not its own. That does not end the lease.
        ensure(
            self.report(1, task, Some(first), vec![]).await? == LeaseState::Over,
            "only the member that has a lease can renew it",
        )?;
        let state = self
            .report(0, task, Some(first), vec![first.pieces])
            .await?;
        ensure(
            state == LeaseState::Over,
            "a lease ends with its last piece",
        )?;
        match self.pull_piece(1, task, CANNOT_FETCH).await? {
            // `Pieces` says which peers have which pieces.
            PullPieceResponse::Pieces(sources) => {
                let are_sources_correct = sources.iter().all(|source| {
                    source.node == self.id(0) && first.pieces.contains(source.pieces.first)
                });
                ensure(
                    are_sources_correct,
                    "the holder of a reported piece is its source",
                )
            }
            other => Err(format!(
                "expected the holder of a reported piece, got {other:?}"
            )),
        }
    }

    async fn service_down_frees_pieces_and_hides_member(&self) -> Result<(), String> {
        let task = self.task(4);
        self.register(0, task, None).await?;
        let lease = self.expect_lease(0, task).await?;
        self.report(
            0,
            task,
            NO_LEASE,
            vec![PieceRange {
                first: lease.pieces.first,
                count: 1,
            }],
        )
        .await?;
        let outcome = self
            .tracker(0)
            .service_down(self.subjects.home, ServiceDownRequest { task })
            .await;
        outcome.map_err(|error| error.to_string())?;
        let neighbours = self.register(1, task, None).await?;
        ensure(
            !neighbours.contains(&self.id(0)),
            "a member that has left is not introduced",
        )?;
        // No remaining member has or fetches the first piece, so the home can lease it again.
        let second_lease = self.expect_lease(1, task).await?;
        ensure(
            second_lease.pieces.first == lease.pieces.first,
            "pieces held or leased only by a departed member are free again",
        )?;
        let outcome = self
            .tracker(0)
            .service_down(self.subjects.home, ServiceDownRequest { task })
            .await;
        ensure(outcome.is_ok(), "leaving twice is not an error")
    }

    async fn a_reported_peer_is_not_named_again(&self) -> Result<(), String> {
        let task = self.task(5);
        self.register(0, task, Some(Bitmap::full(PIECE_COUNT)))
            .await?;
        self.register(1, task, None).await?;
        let PullPieceResponse::Pieces(sources) = self.pull_piece(1, task, CANNOT_FETCH).await?
        else {
            return Err("the holder of a piece is its source".to_owned());
        };
        ensure(
            sources.iter().all(|source| source.node == self.id(0)),
            "the only holder is the source",
        )?;
        let request = ClientErrorRequest {
            task,
            peer: self.id(0),
            pieces: all_pieces(),
            kind: ErrorKind::NotFound,
        };
        let outcome = self
            .tracker(1)
            .report_error(self.subjects.home, request)
            .await;
        outcome.map_err(|error| error.to_string())?;
        // The only holder has failed to deliver, so member 1 has to fetch from the upstream.
        let lease = self.expect_lease(1, task).await?;
        ensure(
            lease.pieces.count > 0,
            "a member gets a lease when the only holder has failed it",
        )?;
        self.register(2, task, Some(Bitmap::full(PIECE_COUNT)))
            .await?;
        match self.pull_piece(1, task, CANNOT_FETCH).await? {
            PullPieceResponse::Pieces(sources) => ensure(
                sources.iter().all(|source| source.node == self.id(2)),
                "a reported peer is not offered to the reporter again",
            ),
            other => Err(format!("expected another holder, got {other:?}")),
        }
    }

    async fn runs_under_way_stay_with_their_fetcher(&self) -> Result<(), String> {
        let task = self.task(7);
        let run = PieceRange {
            first: PieceIndex(1),
            count: 2,
        };
        // The member comes from another home (`moved`), and is already fetching `run`.
        let request = RegisterRequest {
            moved: true,
            runs: vec![run],
            ..RegisterRequest::new(task, Some(geometry()?), None)
        };
        let leases = self.register_with_runs(0, request.clone()).await?;
        let [lease] = leases.as_slice() else {
            return Err(format!("expected one lease for one run, got {leases:?}"));
        };
        ensure(
            lease.pieces.first == run.first && lease.pieces.end() <= run.end(),
            "the lease is for that run",
        )?;
        ensure(
            self.report(0, task, Some(*lease), vec![]).await? == LeaseState::Held,
            "it can be renewed",
        )?;
        ensure(
            self.register_with_runs(1, request).await?.is_empty(),
            "no other member adopts the run",
        )?;
        if let PullPieceResponse::Lease(other) = self.pull_piece(1, task, CAN_FETCH).await? {
            let is_disjoint = lease
                .pieces
                .iter()
                .all(|piece| !other.pieces.contains(piece));
            ensure(is_disjoint, "the run is not leased to another member")?;
        }
        Ok(())
    }

    /// Registers a member that is fetching runs already, and returns the leases that the home
    /// grants for them.
    async fn register_with_runs(
        &self,
        member: usize,
        request: RegisterRequest,
    ) -> Result<Vec<Lease>, String> {
        let response = self
            .tracker(member)
            .register(self.subjects.home, request)
            .await;
        response
            .map(|response| response.leases)
            .map_err(|error| error.to_string())
    }

    async fn all_pieces_mean_finish(&self) -> Result<(), String> {
        let task = self.task(6);
        self.register(0, task, None).await?;
        self.report(0, task, NO_LEASE, all_pieces()).await?;
        let outcome = self.pull_piece(0, task, CAN_FETCH).await?;
        ensure(
            outcome
                == PullPieceResponse::Finish {
                    geometry: geometry()?,
                },
            "a member with all pieces receives Finish",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryCluster;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn the_in_memory_tracker_conforms() {
        let cluster = MemoryCluster::default();
        let member = |byte| {
            let id = NodeId::from_bytes([byte; 16]);
            (id, cluster.node(id))
        };
        let subjects = Subjects {
            members: [member(1), member(2), member(3)],
            home: NodeId::from_bytes([1; 16]),
        };
        // The in-memory tracker never waits, so one poll is enough.
        let outcome = pin!(check(&subjects, 0)).poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(outcome, Poll::Ready(Ok(())));
    }
}
