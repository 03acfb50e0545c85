//! Measures the harm that one member can do to other pulls by lying to their home.

use super::*;

/// The malicious member.
const LIAR: u8 = 99;

/// The duration of a pull and the number of pieces that it fetched from the registry.
#[derive(Debug)]
struct PullCost {
    took: Duration,
    fetched: u32,
}

/// Pulls all pieces while a client reads them in order. Leased and listed pieces arrive instantly.
/// `disturb` runs before each request and receives the piece that the client is waiting for.
fn pull_all(rig: &mut HomeRig, byte: u8, mut disturb: impl FnMut(&mut HomeRig, u32)) -> PullCost {
    rig.register(byte);
    let start = rig.now;
    let mut since = rig.now;
    let mut have = Bitmap::new(256);
    let mut fetched = 0;
    while !have.is_full() {
        let next = have.prefix();
        disturb(rig, next);
        let request = PullPieceRequest {
            task: task(),
            have: Some(have.clone()),
            lacking: PieceRange::gather(have.missing()),
            urgent: (rig.now >= since + times::SILENCE).then_some(PieceIndex(next)),
            can_fetch: true,
            registry: None,
            options: PullOptions::default(),
        };
        let (lease, got) = match rig.home.pull_piece(node(byte), &request, rig.now).unwrap() {
            PullPieceResponse::Lease(lease) => (Some(lease), vec![lease.pieces]),
            PullPieceResponse::Pieces(sources) => {
                (None, sources.iter().map(|source| source.pieces).collect())
            }
            _ => (None, Vec::new()),
        };
        fetched += lease.map_or(0, |lease| lease.pieces.count);
        for run in got {
            run.iter().for_each(|piece| _ = have.insert(piece));
            rig.report(byte, lease, run.first.0, run.count);
        }
        rig.now += times::PULSE;
        rig.home
            .handle_pulse(&BTreeSet::new(), Duration::ZERO, rig.now);
        if have.prefix() > next {
            since = rig.now;
        }
        assert!(
            rig.now < start + times::LONGEST_WAIT * 6,
            "an hour is over, and {next} pieces are there"
        );
    }
    PullCost {
        took: rig.now - start,
        fetched,
    }
}

/// Renews the liar's lease and returns whether it is still held.
fn renew(rig: &mut HomeRig, lease: Lease, pause: Option<Pause>) -> bool {
    let lease = Some(lease.id);
    let pieces = Vec::new();
    let request = ReportPieceRequest {
        task: task(),
        lease,
        pieces,
        release: false,
        pause,
    };
    rig.home
        .report_piece(node(LIAR), &request, rig.now)
        .unwrap()
        .lease
        == LeaseState::Held
}

/// The liar claims that its registry is sending, or is preparing a response, which can take
/// minutes.
#[test]
fn empty_renewals_delay_a_client_for_a_bounded_time() {
    let works = Some(Pause {
        registry: UpstreamKey(1),
        left: times::BACKOFF,
    });
    for (works, most) in [
        (None, times::FORGET_AFTER * 2),
        (works, times::LONGEST_WAIT + times::FORGET_AFTER * 2),
    ] {
        let mut rig = HomeRig::new(10);
        rig.register(LIAR);
        let mut lease = None;
        let pulled = pull_all(&mut rig, 1, |rig, _| {
            lease = lease.filter(|lease| renew(rig, *lease, works)).or_else(|| {
                match rig.pull(LIAR, None, true) {
                    PullPieceResponse::Lease(lease) => Some(lease),
                    _ => None,
                }
            });
        });
        println!(
            "a lease that is renewed, works {}: {pulled:?}",
            works.is_some()
        );
        assert!(pulled.took < most && pulled.fetched == 256, "{pulled:?}");
    }
}

#[test]
fn a_fake_home_delays_a_client_by_ten_seconds_in_total() {
    // The liar claims all pieces at once, or always the one that the client is waiting for.
    for all in [true, false] {
        let mut rig = HomeRig::new(10);
        let pulled = pull_all(&mut rig, 1, |rig, next| {
            let mut stored_pieces = if all {
                Bitmap::full(256)
            } else {
                Bitmap::new(256)
            };
            stored_pieces.insert(PieceIndex(next));
            let leased_pieces = Vec::new();
            let members = Vec::new();
            let other_homes = Vec::new();
            let update = HomeUpdate {
                task: task(),
                geometry: geometry(),
                stored_pieces,
                leased_pieces,
                members,
                other_homes,
            };
            rig.home.exchange_updates(node(LIAR), update, rig.now);
        });
        println!("another home, all at once {all}: {pulled:?}");
        assert!(
            pulled.took < times::STALE + times::GONE && pulled.fetched == 256,
            "{pulled:?}"
        );
    }
}

#[test]
fn false_complaints_cost_a_sixteenth_of_a_copy() {
    let mut rig = HomeRig::new(30);
    rig.register(LIAR);
    let mut fetched = 0;
    for byte in 1..=20 {
        let pulled = pull_all(&mut rig, byte, |rig, _| {
            let denial = |holder| ClientErrorRequest {
                task: task(),
                peer: node(holder),
                pieces: vec![PieceRange {
                    first: PieceIndex(0),
                    count: 256,
                }],
                kind: ErrorKind::NotFound,
            };
            (1..byte).for_each(|holder| {
                rig.home
                    .report_error(node(LIAR), &denial(holder), rig.now)
                    .unwrap()
            });
        });
        fetched += pulled.fetched;
    }
    println!(
        "holders that are denied: {:.2} copies for 20",
        f64::from(fetched) / 256.0
    );
    assert!(fetched <= 256 + 256 / 16 + 1, "{fetched} pieces");
}

fn name(number: u32) -> NodeId {
    let mut bytes = [0; NodeId::BYTES];
    bytes[..4].copy_from_slice(&number.to_be_bytes());
    NodeId::from_bytes(bytes)
}

/// Each fabricated member could have an 8 KiB bitmap per task.
#[test]
fn fabricated_members_stay_within_the_memory_limit() {
    let most = Geometry::new(1 << 40, PieceSize::new(16 << 20).unwrap()).unwrap();
    let mut rig = HomeRig::new(30);
    let mut unbounded = 0;
    rig.register(1);
    for number in 0..300_u32 {
        let mut digest = [0; 32];
        digest[..4].copy_from_slice(&number.to_le_bytes());
        let invented = TaskId::blob(Digest::Sha256(digest));
        for member in 0..100 {
            let request = RegisterRequest::new(invented, Some(most), None);
            rig.home.register(name(member), request, rig.now).unwrap();
        }
        unbounded += rig.home.tasks[&invented].memory_bytes();
        rig.now += times::PULSE;
        rig.pull(1, None, false);
    }
    let bytes: usize = rig.home.tasks.values().map(Swarm::memory_bytes).sum();
    println!("many names: {} MiB of {}", bytes >> 20, unbounded >> 20);
    assert!(
        bytes <= BYTES_MAX && unbounded > BYTES_MAX && rig.home.knows(&task()),
        "{bytes} of {unbounded}"
    );
}
