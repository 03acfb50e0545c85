//! Requests and probes against a scripted upstream, in steps of 50 ms.

use super::*;

const PATIENCE: Duration = Duration::from_secs(20);
const STEP: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
enum Reaction {
    Answers,
    /// It asks for a pause of so many seconds.
    Fails(u64),
    RateLimits(u64),
    Hangs,
}
use Reaction::{Answers, Fails, Hangs, RateLimits};

struct World {
    now: Instant,
    health: UpstreamHealth,
}

impl World {
    // Virtual time needs an origin.
    #[allow(clippy::disallowed_methods)]
    fn new() -> Self {
        Self {
            now: Instant::now(),
            health: UpstreamHealth::default(),
        }
    }

    /// Requests a tag. The upstream's reactions to `tries` end in one that it repeats. Returns the
    /// verdict and the milliseconds until then. It is `Healthy` if the upstream has answered, and
    /// `Suspect` if only the request has failed.
    fn request(&mut self, script: &[Reaction], probes: Reaction) -> (Verdict, u128) {
        let began = self.now;
        let mut tries = Attempts::new(PATIENCE, true, began);
        tries.extend_wait_if_hanging();
        let mut sent = 0;
        loop {
            let now = self.now;
            let took = (now - began).as_millis();
            assert!(now <= began + PATIENCE, "no verdict");
            if sent == 0 || tries.is_due(now) {
                tries.on_attempt(now);
                match script[sent.min(script.len() - 1)] {
                    Answers => return (Verdict::Healthy, took),
                    Fails(pause) => tries.on_failure(Duration::from_secs(pause), false, now),
                    RateLimits(pause) => tries.on_failure(Duration::from_secs(pause), true, now),
                    Hangs => {}
                }
                sent += 1;
            }
            if tries.verdict(&[self.health], now) != Verdict::Healthy {
                self.health.on_suspicion(now);
            }
            self.probe(probes);
            let verdict = tries.verdict(&[self.health], now);
            if verdict == Verdict::Down || tries.have_failed_while_up(&[self.health], now) {
                return (verdict, took);
            }
            self.now += STEP;
        }
    }

    fn probe(&mut self, reaction: Reaction) {
        if self.health.next_probe_at().is_some_and(|it| it <= self.now) {
            self.health.on_probe_sent(self.now);
            match reaction {
                Answers | RateLimits(_) => self.health.on_response(self.now),
                Fails(_) => self.health.on_probe_failure(self.now, self.now),
                Hangs => {}
            }
        }
    }
}

#[test]
fn a_hiccup_is_ridden_out() {
    for (script, probes, took) in [
        (&[Fails(0), Answers][..], Answers, 1000),
        (&[Fails(0), Fails(0), Fails(0), Answers], Fails(0), 3000),
        (&[Fails(8), Answers], Fails(8), 8000),
        (&[Hangs, Answers], Answers, 5000),
        (&[Hangs, Hangs, Hangs, Answers], Hangs, 15_000),
    ] {
        let result = World::new().request(script, probes);
        assert_eq!(result, (Verdict::Healthy, took));
    }
}

#[test]
fn only_probes_show_an_outage_and_only_the_first_request_waits() {
    for (tries, probes, verdict, first, second) in [
        (Fails(0), Fails(0), Verdict::Down, 4000, 0),
        (Fails(60), Fails(60), Verdict::Down, 4000, 0),
        (Hangs, Hangs, Verdict::Down, 20_000, 2500),
        (Fails(0), Answers, Verdict::Suspect, 4000, 4000),
        (Hangs, Answers, Verdict::Suspect, 20_000, 20_000),
        (RateLimits(0), Fails(0), Verdict::Suspect, 0, 0),
        (RateLimits(60), Answers, Verdict::Suspect, 0, 0),
    ] {
        let mut world = World::new();
        assert_eq!(world.request(&[tries], probes), (verdict, first));
        assert_eq!(world.request(&[tries], probes), (verdict, second));
    }
}

#[test]
fn a_hiccup_after_an_outage_is_ridden_out() {
    for (tries, probes) in [(Fails(0), Fails(0)), (Fails(0), Answers), (Hangs, Answers)] {
        let mut world = World::new();
        assert_ne!(world.request(&[tries], probes).0, Verdict::Healthy);
        world.now += Duration::from_secs(5);
        let result = world.request(&[Fails(0), Answers], Answers);
        assert_eq!(result, (Verdict::Healthy, 1000));
        assert_eq!(world.health.down_since(PATIENCE, world.now), None);
    }
}

#[test]
fn probes_grow_rare_while_nobody_asks_and_end_with_the_outage() {
    let mut world = World::new();
    let began = world.now;
    world.request(&[Fails(0)], Fails(0));
    world.now += Duration::from_secs(600);
    world.probe(Fails(0));
    assert_eq!(world.health.down_since(PATIENCE, world.now), Some(began));
    world.now += PROBE_INTERVAL_MAX;
    assert_eq!(world.health.next_probe_at(), Some(world.now));
    world.probe(Answers);
    assert_eq!(world.health.next_probe_at(), None);
}

#[test]
fn a_request_is_sent_once_more_after_an_outage_that_has_just_ended() {
    // Virtual time needs an origin.
    #[allow(clippy::disallowed_methods)]
    let start = Instant::now();
    let at = |milliseconds| start + Duration::from_millis(milliseconds);
    let may_be_outdated = false;
    let mut attempts = Attempts::new(Duration::from_secs(15), may_be_outdated, start);
    let mut health = UpstreamHealth::default();
    for failed_at in [at(0), at(1000)] {
        attempts.on_failure(Duration::ZERO, false, failed_at);
        health.on_probe_sent(failed_at);
        health.on_probe_failure(failed_at, failed_at);
    }
    health.on_response(at(1999));
    assert!(!attempts.have_failed_while_up(&[health], at(1999)));
    attempts.on_failure(Duration::ZERO, false, at(2001));
    health.on_response(at(2002));
    assert!(attempts.have_failed_while_up(&[health], at(2002)));
}
