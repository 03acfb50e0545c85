//! Pulls in a cluster with three zones.

use super::*;

/// Returns a scenario with three zones.
fn zoned(change: impl FnOnce(&mut Scenario)) -> Scenario {
    scenario(|it| {
        (it.zones, it.image) = (3, 64 << 20);
        change(it);
    })
}

/// Asserts that about one copy enters each zone. Returns the time of the rollout, divided by its
/// time without zones.
fn slowdown(scenario: &Scenario) -> f64 {
    let with = of(scenario);
    assert!(
        with.unfinished == 0 && with.zone_copies <= 1.15 && with.egress <= 1.02,
        "{with:?}"
    );
    let without = of(&Scenario {
        zones: 0,
        ..scenario.clone()
    });
    with.last / without.last
}

#[test]
fn a_rollout_brings_one_copy_into_each_zone() {
    for (nodes, layers) in series([(12, 4), (3, 2), (48, 8), (300, 1)]) {
        let slowdown = slowdown(&zoned(|it| (it.nodes, it.layers) = (nodes, layers)));
        assert!(slowdown <= 1.15, "{nodes} nodes: {slowdown}");
    }
}

#[test]
fn a_single_holder_supplies_all_zones() {
    for seed in series(1..=3) {
        let warm =
            |it: &mut Scenario| (it.nodes, it.holders, it.layers, it.seed) = (24, 1, 4, seed);
        let slowdown = slowdown(&zoned(warm));
        assert!(slowdown <= 1.2, "seed {seed}: {slowdown}");
    }
}

#[test]
fn imports_fill_a_fast_link() {
    let slowdown = slowdown(&zoned(|it| {
        (it.nodes, it.holders, it.image, it.layers) = (3, 1, 1 << 30, 8);
        (it.rate, it.latency) = (25_000_000_000, Duration::from_micros(250));
    }));
    assert!(slowdown <= 1.15, "{slowdown}");
}

#[test]
fn nothing_enters_a_zone_that_has_a_holder() {
    let report = of(&zoned(|it| (it.nodes, it.holders) = (24, 3)));
    assert!(
        report.unfinished == 0 && report.zone_copies <= 0.0,
        "{report:?}"
    );
}

#[test]
fn losing_a_zone_fails_no_pull_in_the_others() {
    // The only holder is in the zone that is lost.
    for (holders, layers, seed) in series([(0, 4, 1), (0, 1, 2), (0, 8, 3), (1, 4, 1)]) {
        let report = of(&zoned(|it| {
            (it.nodes, it.holders, it.layers) = (24, holders, layers);
            (it.kill_zone, it.seed) = (true, seed);
        }));
        assert_eq!(
            (report.done, report.unfinished, report.given_up),
            (16, 0, 0),
            "{report:?}"
        );
        // Imports that were under way from the lost zone are repeated.
        assert!(report.zone_copies <= 1.15, "{report:?}");
    }
}

/// The holder in the first zone alone would take twenty times the bound.
#[test]
fn a_node_turns_from_a_slow_zone_to_another() {
    let report = of(&zoned(|it| {
        (it.nodes, it.holders) = (6, 2);
        (it.holder_rate, it.slow_holders) = (Some(5_000_000), Some(1));
        // The registry is no faster than that holder.
        it.registry_rate = 5_000_000;
    }));
    assert!(
        report.unfinished == 0 && report.last <= 2.5 && report.egress <= 0.05,
        "{report:?}"
    );
}

#[test]
fn failing_importers_cost_the_others_no_pull() {
    type ScenarioChange = fn(&mut Scenario);
    let cases: [(&str, ScenarioChange); 4] = [
        ("dead", |it| it.kill = 4),
        ("frozen", |it| it.freeze = 4),
        ("lying", |it| it.lying = 0.2),
        ("lazy", |it| it.lazy = 0.2),
    ];
    for (name, change) in cases {
        let report = of(&zoned(change));
        assert!(
            report.unfinished == 0 && report.given_up == 0 && report.zone_copies <= 2.0,
            "{name}: {report:?}"
        );
    }
}

#[test]
fn the_registry_replaces_a_slow_holder_in_another_zone() {
    let time_with_zones = |zones| {
        let report = of(&zoned(|it| {
            (it.nodes, it.holders, it.zones, it.layers) = (2, 1, zones, 1);
            (it.image, it.holder_rate) = (256 << 20, Some(2_000_000));
        }));
        assert_eq!(report.unfinished, 0, "{report:?}");
        report.last
    };
    let with = time_with_zones(2);
    let without = time_with_zones(0);
    assert!(with <= 1.5 * without, "{with} {without}");
}
