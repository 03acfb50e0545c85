//! How long a fetcher keeps its lease, and when other members may start fetching.

use super::*;

#[test]
fn the_first_fetcher_runs_alone_until_its_first_piece() {
    let begun = || {
        let mut rig = HomeRig::new(3);
        (1..=3).for_each(|byte| drop(rig.register(byte)));
        let first = rig.lease(1);
        assert!(
            matches!(
                rig.pull(2, None, true),
                PullPieceResponse::Wait { retry_after, .. }
                    if retry_after == times::REPEAT_DELAY_MIN
            ),
            "it shall come again soon"
        );
        (rig, first)
    };
    let (mut rig, first) = begun();
    rig.report(1, Some(first), 0, 1);
    for byte in [2, 3] {
        assert!(
            matches!(
                rig.pull_from(byte, 1, None, true),
                PullPieceResponse::Lease(_)
            ),
            "it is there"
        );
    }

    let (mut rig, _) = begun();
    let over = rig.now + Tuning::DEFAULT.lone_fetcher_period;
    rig.now = over - times::PULSE;
    assert!(matches!(
        rig.pull(2, None, true),
        PullPieceResponse::Wait { .. }
    ));
    rig.now = over;
    assert!(rig.lease(2).pieces.first > PieceIndex(0), "it takes long");

    let (mut rig, mut lease) = begun();
    let give_back = |rig: &mut HomeRig, lease: Lease| {
        let lease = Some(lease.id);
        let pieces = Vec::new();
        let request = ReportPieceRequest {
            task: task(),
            lease,
            pieces,
            release: true,
            pause: None,
        };
        rig.home.report_piece(node(1), &request, rig.now).unwrap();
    };
    for _ in 0..10 {
        rig.now += Tuning::DEFAULT.lone_fetcher_period / 10;
        give_back(&mut rig, lease);
        lease = rig.lease(1);
        assert_eq!(
            lease.pieces.first,
            PieceIndex(0),
            "a released run is leased again"
        );
    }
    rig.lease(2);

    // A home that takes over does not yet know which pieces exist.
    let mut rig = HomeRig::new(3);
    for byte in 1..=3 {
        let moved = RegisterRequest {
            moved: true,
            ..RegisterRequest::new(task(), Some(geometry()), None)
        };
        rig.home.register(node(byte), moved, rig.now).unwrap();
    }
    rig.now += Duration::from_secs(1);
    rig.lease(1);
    rig.lease(2);
}

#[test]
fn a_lease_without_progress_expires_and_is_reassigned() {
    let mut rig = HomeRig::new(2);
    rig.register(1);
    rig.register(2);
    let first = rig.lease(1);
    rig.now += Tuning::DEFAULT.lone_fetcher_period;
    let second = rig.lease(2);
    assert!(!first.pieces.contains(second.pieces.first));
    rig.report(1, Some(first), 0, 3);
    // Both are alive, but neither receives anything from the registry.
    let lapse = rig.now + times::TIMEOUT;
    while rig.now + Duration::from_millis(100) < lapse {
        rig.now += Duration::from_millis(100);
        assert_eq!(rig.home.members_to_watch(rig.now).len(), 2);
    }
    rig.now = lapse - Duration::from_millis(1);
    assert_eq!(
        rig.report(2, Some(second), second.pieces.first.0, 1).lease,
        LeaseState::Held
    );
    rig.now += Duration::from_millis(1);
    // The first three pieces arrived. The rest of the first run is free again.
    assert_eq!(
        rig.report(1, Some(first), 3, 1).lease,
        LeaseState::Over,
        "it lapsed"
    );
    let mut again = PullPieceRequest {
        task: task(),
        have: None,
        lacking: vec![],
        urgent: None,
        can_fetch: true,
        registry: None,
        options: PullOptions::default(),
    };
    again.lacking.clear();
    match rig.home.pull_piece(node(1), &again, rig.now).unwrap() {
        PullPieceResponse::Lease(lease) => assert_eq!(lease.pieces.first, PieceIndex(4)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_lease_of_a_silent_fetcher_expires_early() {
    let mut rig = HomeRig::new(3);
    for byte in 1..=3 {
        rig.register(byte);
    }
    let lease = rig.lease(1);
    rig.now += times::SILENCE;
    let urgent = Some(lease.pieces.first.0);
    assert!(!matches!(
        rig.pull(2, urgent, true),
        PullPieceResponse::Lease(other) if other.pieces.first == lease.pieces.first
    ));
    rig.home
        .handle_pulse(&[node(1)].into(), Duration::ZERO, rig.now);
    let PullPieceResponse::Lease(single) = rig.pull(2, urgent, true) else {
        panic!("a reader waits for nobody silent")
    };
    assert_eq!(
        single.pieces,
        PieceRange {
            first: lease.pieces.first,
            count: 1
        }
    );
    assert_eq!(rig.report(1, Some(lease), 3, 1).lease, LeaseState::Over);
}

#[test]
fn a_preparing_registry_gets_one_fetcher_until_it_delivers() {
    let mut rig = HomeRig::new(3);
    (1..=3).for_each(|byte| drop(rig.register(byte)));
    let works = |rig: &mut HomeRig, byte, lease: Lease| {
        let pause = Some(Pause {
            registry: UpstreamKey(1),
            left: times::BACKOFF,
        });
        let request = ReportPieceRequest {
            task: task(),
            lease: Some(lease.id),
            pieces: Vec::new(),
            release: false,
            pause,
        };
        rig.home
            .report_piece(node(byte), &request, rig.now)
            .unwrap();
    };
    let first = rig.lease(1);
    works(&mut rig, 1, first);
    rig.now += times::BACKOFF / 2;
    assert!(matches!(
        rig.pull(2, None, true),
        PullPieceResponse::Wait {
            paused: Some(_),
            ..
        }
    ));
    rig.report(1, Some(first), 0, 1);
    let PullPieceResponse::Lease(second) = rig.pull_from(2, 1, None, true) else {
        panic!("it has the blob")
    };
    works(&mut rig, 2, second);
    assert!(
        matches!(rig.pull_from(3, 1, None, true), PullPieceResponse::Lease(_)),
        "it is merely slow"
    );
}

#[test]
fn a_fetcher_that_waits_for_another_registry_holds_up_nobody() {
    let mut rig = HomeRig::new(3);
    (1..=3).for_each(|byte| drop(rig.register(byte)));
    let stuck = rig.lease(1);
    let report = ReportPieceRequest {
        task: task(),
        lease: Some(stuck.id),
        pieces: Vec::new(),
        release: false,
        pause: Some(Pause {
            registry: UpstreamKey(1),
            left: times::BACKOFF,
        }),
    };
    let until = rig.now + times::GONE;
    while rig.now < until {
        rig.now += times::PULSE;
        rig.home.report_piece(node(1), &report, rig.now).unwrap();
    }
    let mut pull = |byte, registry| {
        let request = PullPieceRequest {
            task: task(),
            have: None,
            lacking: Vec::new(),
            urgent: None,
            can_fetch: true,
            registry: Some(UpstreamKey(registry)),
            options: PullOptions::default(),
        };
        rig.home.pull_piece(node(byte), &request, rig.now).unwrap()
    };
    assert!(matches!(pull(2, 1), PullPieceResponse::Wait { .. }));
    assert!(matches!(pull(3, 2), PullPieceResponse::Lease(lease) if lease.pieces == stuck.pieces));
}
