//! Registries that ask for a pause, refuse nodes, or are caches that do not have the blob yet.

use darter_swarm::times;
use darter_tracker::PieceIndex;

use super::rig::*;
use super::*;
use crate::registry::EXPIRY_WARNING;

/// Allowance for requests in flight when a pause begins. Every fetcher may have sent one, and the
/// response and its report take a moment.
const IN_FLIGHT: Duration = Duration::from_millis(20);

/// The pull resumes within this time after a pause, since members poll their home every two
/// seconds.
const RESUME_MAX: Duration = Duration::from_secs(5);

/// Returns one to forty nodes, depending on the seed.
fn any_size(pieces: u32, seed: u64) -> Rig {
    Rig::new([1, 2, 5, 16, 40][seed as usize % 5], pieces, seed)
}

/// Runs a pull during which the registry asks for a pause, and checks that it costs one copy.
/// Returns the number of requests that have ignored the pause, and the time of the pull.
fn paused(nodes: u32, seed: u64, pause: Duration) -> (usize, Duration) {
    let mut rig = Rig::new(nodes, 200, seed);
    let before = rig.rng.random_range(1..100);
    rig.run_until(before);
    rig.registry_faults.pause = Some(pause);
    let last = rig.run();
    assert_eq!(rig.fetched(), 200);
    let requests = rig.registry_faults.requests_in_pause.iter();
    (requests.filter(|at| **at > IN_FLIGHT).count(), last)
}

#[test]
fn no_requests_are_sent_during_a_registry_pause() {
    for seed in seeds(60) {
        let pause = Duration::from_secs(1 + seed % 9);
        let (late, last) = paused([1, 2, 5, 16][seed as usize % 4], seed, pause);
        assert!(
            late == 0 && last < pause + RESUME_MAX,
            "seed {seed}: {late}, {last:?}"
        );
    }
}

/// After the single report expires, the next fetchers see the response and add a second one.
#[test]
fn a_long_pause_is_confirmed_once() {
    for seed in seeds(20) {
        let (late, _) = paused(16, seed, times::STALE * 3);
        assert!(late <= Tuning::DEFAULT.fetchers, "seed {seed}: {late}");
    }
}

#[test]
fn a_refused_node_gets_the_blob_from_peers() {
    for seed in 0..20 {
        let mut rig = Rig::new(5, 100, seed);
        rig.registry_faults.refused.extend(0..3);
        rig.run();
        assert_eq!(rig.fetched(), 100);
    }
}

/// In a rollout, all tokens expire in the same minute. Requests made with them still complete, as
/// they would without the swarm.
#[test]
fn a_pull_finishes_when_all_credentials_expire() {
    for seed in seeds(40) {
        let mut rig = any_size(400, seed);
        rig.run_until(40);
        rig.registry_faults.credentials_expire = Some(rig.now + EXPIRY_WARNING);
        let last = rig.run();
        assert!(last < Duration::from_secs(4), "{last:?}");
        assert_eq!(rig.fetched(), 400);
    }
}

/// A cold cache starts a full transfer for every request, whatever its range.
#[test]
fn a_registry_without_ranges_serves_the_blob_once() {
    for seed in seeds(40) {
        let mut rig = any_size(200, seed);
        rig.registry_faults.ignores_ranges = true;
        rig.run();
        assert_eq!((rig.requests(), rig.fetched()), (1, 200));
        assert!(rig.peer_traffic.registry_refusals <= 1);
    }
}

#[test]
fn a_registry_without_ranges_may_halt_within_the_blob() {
    for (count, seconds) in [(1, 8), (1, 45), (5, 8), (5, 20)] {
        let mut rig = Rig::new(count, 200, seconds);
        rig.registry_faults.ignores_ranges = true;
        rig.registry_faults.halt = Some((PieceIndex(100), seconds * SECOND));
        assert!(rig.run() > Duration::from_secs(seconds));
        assert!(rig.fetched() <= 200 * count, "{}", rig.fetched());
    }
}

#[test]
fn another_node_takes_over_when_the_whole_blob_fetcher_dies() {
    for seed in seeds(20) {
        let mut rig = Rig::new(5, 200, seed);
        rig.registry_faults.ignores_ranges = true;
        let fetcher = rig.run_until(50);
        rig.after(0, SimEvent::Kill(fetcher));
        rig.run();
        assert!(rig.fetched() <= 400, "{}", rig.fetched());
    }
}

/// Nexus does not respond until it has the whole layer.
#[test]
fn a_preparing_registry_gets_one_request() {
    let preparation = Duration::from_secs(45);
    for seed in seeds(20) {
        let mut rig = any_size(200, seed);
        rig.registry_faults.prepared_at = nanos(preparation);
        let last = rig.run();
        assert!(last < preparation + Duration::from_secs(4), "{last:?}");
        assert_eq!(rig.registry_faults.requests_while_preparing, 1);
        assert_eq!((rig.fetched(), rig.peer_traffic.fallbacks), (200, 0));
    }
}
