// A simulation needs a starting instant. Its own clock takes over from there.
#![allow(clippy::disallowed_methods)]
#![allow(clippy::unwrap_used, clippy::panic)]

mod blame;
mod fetchers;
mod hostile;
mod zones;

use super::*;
use crate::home::lease::SOLE_DOWNLOADER_RUNS_MAX;
use darter_tracker::{
    Bitmap, Digest, ErrorKind, Geometry, Lease, LeaseState, Pause, PieceIndex, PieceRange,
    PieceSize, PullOptions, UpstreamKey,
};

fn node(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 16])
}

fn task() -> TaskId {
    TaskId::blob(Digest::Sha256([7; 32]))
}

fn holder(byte: u8) -> Holder {
    Holder {
        member: node(byte),
        geometry: geometry(),
        have: darter_tracker::Bitmap::full(geometry().pieces()),
    }
}

/// 64 MiB in 256 pieces.
fn geometry() -> Geometry {
    Geometry::new(64 << 20, PieceSize::new(256 << 10).unwrap()).unwrap()
}

struct HomeRig {
    home: Home,
    now: Instant,
}

impl HomeRig {
    fn new(cluster: usize) -> Self {
        let mut home = Home::new(node(0), 1);
        home.set_cluster_size(cluster);
        Self {
            home,
            now: Instant::now(),
        }
    }

    fn register(&mut self, byte: u8) -> RegisterResponse {
        let request = RegisterRequest::new(task(), Some(geometry()), None);
        self.home.register(node(byte), request, self.now).unwrap()
    }

    fn pull(&mut self, byte: u8, urgent: Option<u32>, can_fetch: bool) -> PullPieceResponse {
        self.pull_from(byte, 0, urgent, can_fetch)
    }

    fn leases_until_refused(&mut self, byte: u8) -> Vec<Lease> {
        // The member lacks no piece that the home could name a holder for.
        let next = || match self.pull_from(byte, 255, None, true) {
            PullPieceResponse::Lease(lease) => Some(lease),
            _ => None,
        };
        std::iter::from_fn(next).collect()
    }

    /// Sends a PullPiece that lacks all pieces from `first` on.
    fn pull_from(
        &mut self,
        byte: u8,
        first: u32,
        urgent: Option<u32>,
        can_fetch: bool,
    ) -> PullPieceResponse {
        let request = PullPieceRequest {
            task: task(),
            have: None,
            lacking: vec![PieceRange {
                first: PieceIndex(first),
                count: 256 - first,
            }],
            urgent: urgent.map(PieceIndex),
            can_fetch,
            registry: None,
            options: PullOptions::default(),
        };
        self.home
            .pull_piece(node(byte), &request, self.now)
            .unwrap()
    }

    fn lease(&mut self, byte: u8) -> Lease {
        match self.pull(byte, None, true) {
            PullPieceResponse::Lease(lease) => lease,
            other => panic!("expected a lease, got {other:?}"),
        }
    }

    fn report(
        &mut self,
        byte: u8,
        lease: Option<Lease>,
        first: u32,
        count: u32,
    ) -> ReportPieceResponse {
        let pieces = vec![PieceRange {
            first: PieceIndex(first),
            count,
        }];
        let request = ReportPieceRequest {
            task: task(),
            lease: lease.map(|lease| lease.id),
            pieces,
            release: false,
            pause: None,
        };
        self.home
            .report_piece(node(byte), &request, self.now)
            .unwrap()
    }
}

#[test]
fn every_piece_is_leased_once_in_few_requests() {
    let mut rig = HomeRig::new(4);
    for byte in 1..=4 {
        rig.register(byte);
    }
    let mut fetched = Bitmap::new(256);
    let mut requests = 0;
    while !fetched.is_full() {
        for byte in 1..=4 {
            if let PullPieceResponse::Lease(lease) = rig.pull(byte, None, true) {
                requests += 1;
                for piece in lease.pieces.iter() {
                    assert!(fetched.insert(piece), "{piece:?} was leased twice");
                }
                rig.report(byte, Some(lease), lease.pieces.first.0, lease.pieces.count);
            }
            if fetched.is_full() {
                break;
            }
            // Held pieces would return upstreams instead of a lease, so list nothing as lacking.
            let lacking = PullPieceRequest {
                task: task(),
                have: None,
                lacking: vec![],
                urgent: None,
                can_fetch: true,
                registry: None,
                options: PullOptions::default(),
            };
            if let PullPieceResponse::Lease(lease) =
                rig.home.pull_piece(node(byte), &lacking, rig.now).unwrap()
            {
                requests += 1;
                for piece in lease.pieces.iter() {
                    assert!(fetched.insert(piece), "{piece:?} was leased twice");
                }
                rig.report(byte, Some(lease), lease.pieces.first.0, lease.pieces.count);
            }
        }
    }
    assert!(requests <= 8 + 4, "{requests} requests for 64 MiB");
}

#[test]
fn a_lone_member_gets_long_concurrent_runs() {
    let mut rig = HomeRig::new(1);
    rig.register(1);
    let first = rig.lease(1);
    assert_eq!(
        first.pieces,
        PieceRange {
            first: PieceIndex(0),
            count: 64
        }
    );
    rig.report(1, Some(first), 0, 1);
    for first in [64, 128, 192] {
        assert_eq!(
            rig.lease(1).pieces,
            PieceRange {
                first: PieceIndex(first),
                count: 64
            }
        );
    }
    let mut rig = HomeRig::new(3);
    rig.register(1);
    let first = rig.lease(1);
    rig.report(1, Some(first), 0, 1);
    let further = rig.leases_until_refused(1);
    assert_eq!(further.len() + 1, 12, "the whole blob, in its 12 requests");
}

/// Three members begin a run each, whose next pieces take `piece_time`. If a member `keeps_up`, it
/// gets the others' pieces at once. Returns the number of runs that the home then allows.
fn runs_after(piece_time: Duration, keeps_up: bool) -> usize {
    const ALONE: Duration = Duration::from_millis(100);
    let members = [1, 2, 3];
    let mut rig = HomeRig::new(3);
    for member in members {
        rig.register(member);
    }
    let first = rig.lease(1);
    rig.now += ALONE;
    rig.report(1, Some(first), 0, 1);
    let mut leases = vec![first];
    leases.extend(rig.leases_until_refused(2));
    leases.extend(rig.leases_until_refused(3));
    rig.now += piece_time;
    for (member, lease) in members.into_iter().zip(leases.clone()) {
        let piece = lease.pieces.first.0 + u32::from(member == 1);
        rig.report(member, Some(lease), piece, 1);
        for other in members.into_iter().filter(|_| keeps_up) {
            rig.report(other, None, 0, 1);
            rig.report(other, None, piece, 1);
        }
    }
    let further = members.map(|member| rig.leases_until_refused(member).len());
    leases.len() + further.iter().sum::<usize>()
}

#[test]
fn a_herd_gets_more_runs_only_if_they_gain_something() {
    let [unchanged, shared] = [100, 300].map(Duration::from_millis);
    assert_eq!(runs_after(unchanged, true), 12, "the whole blob");
    assert_eq!(runs_after(shared, true), 3, "the upstream's link is full");
    assert_eq!(runs_after(unchanged, false), 3, "the members' links are");
}

#[test]
fn all_open_runs_move_to_a_new_home() {
    let runs: Vec<PieceRange> = (0..SOLE_DOWNLOADER_RUNS_MAX as u32)
        .map(|run| PieceRange {
            first: PieceIndex(run * 10),
            count: 10,
        })
        .collect();
    let mut rig = HomeRig::new(3);
    let request = RegisterRequest {
        moved: true,
        runs: runs.clone(),
        ..RegisterRequest::new(task(), Some(geometry()), None)
    };
    let leases = rig.home.register(node(1), request, rig.now).unwrap().leases;
    assert_eq!(
        leases.iter().map(|lease| lease.pieces).collect::<Vec<_>>(),
        runs
    );
}

#[test]
fn holders_are_preferred_to_the_registry() {
    let mut rig = HomeRig::new(3);
    rig.register(1);
    rig.register(2);
    let lease = rig.lease(1);
    assert!(
        matches!(rig.pull(2, Some(0), false), PullPieceResponse::Wait { .. }),
        "the lease makes progress"
    );
    rig.report(1, Some(lease), 0, 2);
    match rig.pull(2, Some(0), true) {
        PullPieceResponse::Pieces(sources) => {
            assert_eq!(sources[0].node, node(1));
            assert_eq!(
                sources[0].pieces,
                PieceRange {
                    first: PieceIndex(0),
                    count: 1
                }
            );
        }
        other => panic!("{other:?}"),
    }
    // Node 2 cannot reach node 1 and gets an urgent lease. Node 3 is still sent to node 1.
    let complaint = ClientErrorRequest {
        task: task(),
        peer: node(1),
        pieces: vec![],
        kind: ErrorKind::Unreachable,
    };
    rig.home.report_error(node(2), &complaint, rig.now).unwrap();
    match rig.pull(2, Some(0), true) {
        PullPieceResponse::Lease(lease) => assert_eq!(
            lease.pieces,
            PieceRange {
                first: PieceIndex(0),
                count: 1
            }
        ),
        other => panic!("{other:?}"),
    }
    rig.register(3);
    assert!(matches!(
        rig.pull(3, Some(0), true),
        PullPieceResponse::Pieces(_)
    ));
}

#[test]
fn a_departed_member_is_delisted_and_its_lease_freed() {
    let mut rig = HomeRig::new(3);
    rig.register(1);
    let lease = rig.lease(1);
    rig.report(1, Some(lease), 0, 1);
    assert_eq!(rig.register(2).neighbours, vec![node(1)]);
    rig.home
        .handle_member_left_task(node(1), ServiceDownRequest { task: task() });
    assert_eq!(rig.register(3).neighbours, vec![node(2)]);
    assert_eq!(
        rig.lease(2).pieces.first,
        PieceIndex(0),
        "pieces of a departed member are refetched"
    );
}

#[test]
fn another_length_is_refused() {
    let mut rig = HomeRig::new(3);
    rig.register(1);
    let other = Geometry::new(65 << 20, PieceSize::new(256 << 10).unwrap()).unwrap();
    let request = RegisterRequest::new(task(), Some(other), None);
    assert!(matches!(
        rig.home.register(node(2), request, rig.now),
        Err(TrackerError::Refused { .. })
    ));
    // The home's piece size overrides the caller's.
    let coarse = Geometry::new(64 << 20, PieceSize::new(4 << 20).unwrap()).unwrap();
    let request = RegisterRequest::new(task(), Some(coarse), Some(Bitmap::full(16)));
    assert_eq!(
        rig.home
            .register(node(2), request, rig.now)
            .unwrap()
            .geometry,
        Some(geometry())
    );
}

#[test]
fn neighbourhoods_are_balanced() {
    let mut rig = HomeRig::new(200);
    for byte in 1..=200 {
        rig.register(byte);
    }
    // No member counts as a newcomer any more.
    rig.now += Duration::from_secs(1);
    for byte in 1..=200 {
        rig.register(byte);
    }
    let degrees: Vec<usize> = (1..=200)
        .map(|byte| rig.register(byte).neighbours.len())
        .collect();
    assert!(
        degrees
            .iter()
            .all(|degree| (introductions::DEGREE..=introductions::DEGREE_MAX).contains(degree)),
        "{degrees:?}"
    );
}

/// Introducing each member only to its predecessors would form a chain. With a thousand members, a
/// piece would need many hops to cross it, and all would wait.
#[test]
fn members_that_join_together_are_few_hops_apart() {
    let mut home = Home::new(node(0), 1);
    let now = Instant::now();
    let name =
        |number: u16| NodeId::from_bytes([number.to_be_bytes(); 8].concat().try_into().unwrap());
    let mut knows: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for number in 0..1000 {
        let request = RegisterRequest::new(task(), Some(geometry()), None);
        for other in home
            .register(name(number), request, now)
            .unwrap()
            .neighbours
        {
            knows.entry(name(number)).or_default().insert(other);
            knows.entry(other).or_default().insert(name(number));
        }
    }
    let mut reached = BTreeSet::from([name(0)]);
    for _ in 0..6 {
        reached = reached
            .iter()
            .flat_map(|node| &knows[node])
            .copied()
            .chain(reached.iter().copied())
            .collect();
    }
    assert_eq!(reached.len(), 1000, "are within six steps of the first");
}

#[test]
fn a_new_home_learns_holders_from_gossip() {
    let mut rig = HomeRig::new(3);
    rig.home.learn_holder(task(), &holder(9), rig.now);
    let request = RegisterRequest::new(task(), None, None);
    let response = rig.home.register(node(1), request, rig.now).unwrap();
    assert_eq!(
        response.geometry,
        Some(geometry()),
        "nobody needs to ask the registry for the length"
    );
    assert_eq!(response.neighbours, vec![node(9)]);
    assert!(
        matches!(rig.pull(1, None, true), PullPieceResponse::Pieces(_)),
        "and nothing is fetched"
    );
}

#[test]
fn tasks_are_bounded() {
    let mut rig = HomeRig::new(2);
    for n in 0..=TASKS_MAX as u32 {
        let mut digest = [0; 32];
        digest[..4].copy_from_slice(&n.to_le_bytes());
        let request = RegisterRequest::new(TaskId::blob(Digest::Sha256(digest)), None, None);
        rig.now += Duration::from_millis(1);
        rig.home.register(node(1), request, rig.now).unwrap();
    }
    assert_eq!(rig.home.task_count(), TASKS_MAX);
}

#[test]
fn a_false_holder_causes_no_referral_loop() {
    let mut rig = HomeRig::new(3);
    rig.home.learn_holder(task(), &holder(9), rig.now);
    rig.register(1);
    assert!(matches!(
        rig.pull(1, Some(0), true),
        PullPieceResponse::Pieces(_)
    ));
    let kind = ErrorKind::NotFound;
    let complaint = ClientErrorRequest {
        task: task(),
        peer: node(9),
        pieces: vec![],
        kind,
    };
    rig.home.report_error(node(1), &complaint, rig.now).unwrap();
    assert_eq!(rig.lease(1).pieces.first, PieceIndex(0));
}

#[test]
fn the_length_is_forgotten_when_the_last_member_leaves() {
    let mut rig = HomeRig::new(3);
    let wrong = Geometry::new(65 << 20, PieceSize::new(256 << 10).unwrap()).unwrap();
    let request = RegisterRequest::new(task(), Some(wrong), None);
    rig.home.register(node(2), request, rig.now).unwrap();
    rig.home
        .handle_member_left_task(node(2), ServiceDownRequest { task: task() });
    assert_eq!(rig.register(1).geometry, Some(geometry()));
    assert_eq!(rig.lease(1).pieces.first, PieceIndex(0));
}

/// With a thousand members and 4096 pieces, the cost of a call must not grow with their product, or
/// the home would time out. The test measures real time, with a wide margin for slow machines.
#[test]
fn a_home_of_a_thousand_answers_in_time() {
    let geometry = Geometry::new(4096 << 20, PieceSize::new(1 << 20).unwrap()).unwrap();
    let mut home = Home::new(node(0), 1);
    home.set_cluster_size(1000);
    let now = Instant::now();
    let member = |n: u32| {
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&(n + 1).to_be_bytes());
        NodeId::from_bytes(bytes)
    };
    for n in 0..1000 {
        // The last member holds everything, and the caller cannot reach it.
        let have = (n == 999).then(|| Bitmap::full(4096));
        let request = RegisterRequest::new(task(), Some(geometry), have);
        home.register(member(n), request, now).unwrap();
    }
    let kind = ErrorKind::Unreachable;
    let complaint = ClientErrorRequest {
        task: task(),
        peer: member(999),
        pieces: vec![],
        kind,
    };
    home.report_error(member(0), &complaint, now).unwrap();
    let request = PullPieceRequest {
        task: task(),
        have: Some(Bitmap::new(4096)),
        lacking: vec![PieceRange {
            first: PieceIndex(0),
            count: 4096,
        }],
        urgent: None,
        can_fetch: true,
        registry: None,
        options: PullOptions::default(),
    };
    let begun = Instant::now();
    for _ in 0..20 {
        home.pull_piece(member(0), &request, now).unwrap();
    }
    assert!(
        begun.elapsed() < Duration::from_secs(2),
        "{:?} for 20 calls",
        begun.elapsed()
    );
}

fn urgent(rig: &mut HomeRig, piece: u32) -> Lease {
    match rig.pull(1, Some(piece), true) {
        PullPieceResponse::Lease(lease) => lease,
        other => panic!("expected a lease, got {other:?}"),
    }
}

#[test]
fn one_corrupt_piece_does_not_ban_its_holder() {
    let mut rig = HomeRig::new(3);
    rig.home.learn_holder(task(), &holder(9), rig.now);
    rig.register(1);
    let piece = PieceRange {
        first: PieceIndex(7),
        count: 1,
    };
    let complaint = ClientErrorRequest {
        task: task(),
        peer: node(9),
        pieces: vec![piece],
        kind: ErrorKind::NotFound,
    };
    rig.home.report_error(node(1), &complaint, rig.now).unwrap();
    assert_eq!(
        urgent(&mut rig, 7).pieces,
        piece,
        "that one piece comes from the registry"
    );
    match rig.pull(1, None, true) {
        PullPieceResponse::Pieces(sources) => {
            assert!(sources.iter().all(|source| source.node == node(9)))
        }
        other => panic!("{other:?}"),
    }
}

fn complain(rig: &mut HomeRig, byte: u8, about: u8, kind: ErrorKind) {
    let pieces = vec![PieceRange {
        first: PieceIndex(0),
        count: 1,
    }];
    let complaint = ClientErrorRequest {
        task: task(),
        peer: node(about),
        pieces,
        kind,
    };
    rig.home
        .report_error(node(byte), &complaint, rig.now)
        .unwrap();
}

/// A short list from the wire can repeat the whole blob many times, and a home serves all its tasks
/// in sequence.
#[test]
fn a_report_is_capped_at_the_piece_count() {
    let mut rig = HomeRig::new(3);
    rig.register(1);
    rig.register(2);
    let run = |first, count| PieceRange {
        first: PieceIndex(first),
        count,
    };
    let lacking = |piece| PullPieceRequest {
        task: task(),
        have: None,
        lacking: vec![run(piece, 1)],
        urgent: None,
        can_fetch: false,
        registry: None,
        options: PullOptions::default(),
    };
    for (repeated, is_named) in [(255, true), (256, false)] {
        let piece = 200 + u32::from(is_named);
        let mut pieces = vec![run(0, 1); repeated];
        pieces.push(run(piece, 1));
        let request = ReportPieceRequest {
            task: task(),
            lease: None,
            pieces,
            release: false,
            pause: None,
        };
        rig.home.report_piece(node(1), &request, rig.now).unwrap();
        let answer = rig
            .home
            .pull_piece(node(2), &lacking(piece), rig.now)
            .unwrap();
        assert_eq!(
            matches!(answer, PullPieceResponse::Pieces(_)),
            is_named,
            "{answer:?}"
        );
    }
}

#[test]
fn fabricated_tasks_are_bounded_and_evict_no_active_one() {
    let mut rig = HomeRig::new(3);
    rig.register(1);
    rig.register(2);
    // The maximum number of pieces.
    let most = Geometry::new(1 << 40, PieceSize::new(16 << 20).unwrap()).unwrap();
    assert_eq!(most.pieces(), 65_536);
    for n in 0..1000_u32 {
        let mut digest = [0; 32];
        digest[..4].copy_from_slice(&n.to_le_bytes());
        let invented = TaskId::blob(Digest::Sha256(digest));
        rig.home
            .register(
                node(3),
                RegisterRequest::new(invented, Some(most), None),
                rig.now,
            )
            .unwrap();
        assert!(
            rig.home
                .tasks
                .values()
                .map(Swarm::memory_bytes)
                .sum::<usize>()
                <= BYTES_MAX
        );
        rig.now += Duration::from_millis(10);
        if n % 10 == 0 {
            rig.pull(1, None, false);
        }
    }
    assert!(rig.home.knows(&task()), "it is being pulled");
    assert!(
        (200..250).contains(&rig.home.task_count()),
        "{}",
        rig.home.task_count()
    );
}

#[test]
fn a_partial_read_leases_only_its_parts() {
    let mut rig = HomeRig::new(4);
    rig.register(1);
    rig.register(2);
    let mut pull = |byte: u8, first: u32, count: u32| {
        let lacking = vec![PieceRange {
            first: PieceIndex(first),
            count,
        }];
        let urgent = Some(PieceIndex(first));
        let request = PullPieceRequest {
            task: task(),
            have: None,
            lacking,
            urgent,
            can_fetch: true,
            registry: None,
            options: PullOptions {
                is_partial_read: true,
                ..PullOptions::default()
            },
        };
        match rig.home.pull_piece(node(byte), &request, rig.now).unwrap() {
            PullPieceResponse::Lease(lease) => Some((lease.pieces.first.0, lease.pieces.count)),
            _ => None,
        }
    };
    assert_eq!(pull(1, 40, 3), Some((40, 3)));
    assert_eq!(pull(2, 41, 1), None, "it is on its way");
    assert_eq!(pull(2, 42, 3), Some((43, 2)), "but for what is on its way");
}
