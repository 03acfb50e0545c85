//! A member that has failed others is not offered as an upstream for a while.

use super::*;

fn is_named(response: &PullPieceResponse, byte: u8) -> bool {
    match response {
        PullPieceResponse::Pieces(sources) => {
            sources.iter().any(|source| source.node == node(byte))
        }
        PullPieceResponse::Wait { neighbours, .. } => neighbours.contains(&node(byte)),
        _ => false,
    }
}

/// One complaint hides a member from the complainant, and two hide it from all members, for
/// [`times::FORGET_AFTER`].
#[test]
fn two_complaints_ban_a_member_for_a_while() {
    for kind in [ErrorKind::Mismatch, ErrorKind::Unreachable] {
        let mut rig = HomeRig::new(6);
        let bad = 9;
        rig.home.learn_holder(task(), &holder(bad), rig.now);
        for byte in 1..=4 {
            rig.register(byte);
        }
        assert!(
            (1..=4).all(|byte| is_named(&rig.pull(byte, None, false), bad)),
            "before anybody complains"
        );

        complain(&mut rig, 1, bad, kind);
        complain(&mut rig, 1, bad, kind);
        assert!(
            !is_named(&rig.pull(1, None, false), bad),
            "not to the complainant"
        );
        assert!(
            (2..=4).all(|byte| is_named(&rig.pull(byte, None, false), bad)),
            "one word, however often, is not enough"
        );

        rig.now += Duration::from_secs(1);
        complain(&mut rig, 2, bad, kind);
        for byte in 1..=4 {
            assert!(!is_named(&rig.pull(byte, None, false), bad), "{byte}");
        }
        assert!(
            !rig.register(5).neighbours.contains(&node(bad)),
            "nor is a newcomer introduced to it"
        );
        assert!(!is_named(&rig.pull(5, None, false), bad));
        assert_eq!(
            rig.lease(5).pieces.first,
            PieceIndex(0),
            "pieces that only it held are fetched from the registry"
        );

        // The first complaint expires, then the second.
        rig.now += times::FORGET_AFTER - Duration::from_secs(1) - Duration::from_millis(1);
        assert!(
            !is_named(&rig.pull(4, None, false), bad),
            "until the first complaint has decayed"
        );
        rig.now += Duration::from_millis(1);
        assert!(
            [1, 3, 4]
                .iter()
                .all(|byte| is_named(&rig.pull(*byte, None, false), bad)),
            "one is left"
        );
        assert!(
            !is_named(&rig.pull(2, None, false), bad),
            "which still applies to its complainant"
        );
        rig.now += Duration::from_secs(1);
        assert!(is_named(&rig.pull(2, None, false), bad));
        rig.now += Duration::from_millis(1);
        assert!(rig.register(6).neighbours.contains(&node(bad)));
    }
}

/// A briefly stalled member is silent to all its peers. That alone must not cause its pieces to be
/// fetched again.
#[test]
fn reported_silence_counts_if_confirmed_or_repeated() {
    let mut rig = HomeRig::new(6);
    (1..=4).for_each(|byte| drop(rig.register(byte)));
    rig.report(1, None, 0, 256);
    let complain_both =
        |rig: &mut HomeRig| (2..=3).for_each(|byte| complain(rig, byte, 1, ErrorKind::Silent));
    let is_named_to = |rig: &mut HomeRig, byte| is_named(&rig.pull(byte, None, false), 1);
    let is_named = |rig: &mut HomeRig| is_named_to(rig, 4);
    assert!(is_named(&mut rig));
    complain_both(&mut rig);
    assert!(is_named_to(&mut rig, 2), "a full link drops probes");
    assert!(is_named(&mut rig), "something has just come from it");
    rig.now += times::SILENCE;
    rig.home
        .handle_pulse(&[node(1)].into(), Duration::ZERO, rig.now);
    assert!(!is_named(&mut rig), "it is silent to the home as well");
    assert!(rig.home.members_to_watch(rig.now).contains(&node(1)));
    rig.home
        .handle_pulse(&BTreeSet::new(), Duration::ZERO, rig.now);
    assert!(is_named(&mut rig));
    complain_both(&mut rig);
    assert!(
        !is_named(&mut rig),
        "it is silent to them again, and only to them"
    );
}

/// A member cannot clear itself or blame another by complaining about itself or on behalf of
/// others.
#[test]
fn complaints_about_oneself_or_from_strangers_are_ignored() {
    let mut rig = HomeRig::new(6);
    rig.home.learn_holder(task(), &holder(9), rig.now);
    for byte in 1..=3 {
        rig.register(byte);
    }
    complain(&mut rig, 1, 9, ErrorKind::Mismatch);
    complain(&mut rig, 9, 9, ErrorKind::Mismatch);
    let stranger = ClientErrorRequest {
        task: task(),
        peer: node(9),
        pieces: vec![],
        kind: ErrorKind::Mismatch,
    };
    let refused = rig.home.report_error(node(77), &stranger, rig.now);
    assert!(matches!(refused, Err(TrackerError::NotRegistered { .. })));
    assert!(is_named(&rig.pull(2, None, false), 9));
}

#[test]
fn an_only_holder_is_blamed_by_the_time_that_a_reader_has_waited() {
    let mut rig = HomeRig::new(3);
    rig.register(1);
    let lease = rig.lease(1);
    rig.report(1, Some(lease), 0, 256);
    rig.now += times::FORGET_AFTER;
    rig.register(2);
    let start = rig.now;
    while is_named(&rig.pull(2, Some(0), true), 1) {
        rig.now += times::PULSE;
    }
    assert_eq!(
        rig.now - start + times::SILENCE,
        Tuning::DEFAULT.withhold_timeout_min
    );
}
