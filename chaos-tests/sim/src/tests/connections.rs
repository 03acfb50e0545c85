//! The number of one node's connections to the registry.

use super::*;

const CONNECTION_RATE: u64 = 16_000_000;

/// One node reads `layers` at a time from a registry that limits each connection.
fn limited(layers: u16, change: impl FnOnce(&mut Scenario)) -> Scenario {
    scenario(|it| {
        (it.nodes, it.layers, it.readers) = (1, layers, layers);
        it.image = u64::from(layers) * (64 << 20);
        (it.rate, it.registry_rate) = (1_000_000_000, 1_000_000_000);
        it.connection_rate = Some(CONNECTION_RATE);
        change(it);
    })
}

/// Returns the report, and the share of the pull's time in which more than `count` responses were
/// open.
fn share_above(count: u32, scenario: &Scenario) -> (SimReport, f64) {
    let mut world = SimWorld::new(scenario);
    let [mut previous, mut above, mut busy] = [0; 3];
    while let Some((at, event)) = world.advance() {
        above += (at - previous) * u64::from(world.registry_open > count);
        busy += (at - previous) * u64::from(world.registry_open > 0);
        previous = at;
        world.happen(event);
    }
    (SimReport::of(&world), above as f64 / busy as f64)
}

#[test]
fn any_number_of_layers_at_once_gets_many_connections() {
    for layers in [3, 6, 10] {
        let scenario = limited(layers, |_| ());
        let report = of(&scenario);
        let connections =
            (scenario.image * 8 / CONNECTION_RATE) as f64 / (report.last * report.bound_s);
        let most = f64::from(layers * 4).min(24.0);
        assert!(connections >= 0.7 * most, "{connections}: {report:?}");
        assert!(report.egress <= 1.0, "{report:?}");
    }
}

#[test]
fn a_slow_link_gets_three_connections_for_each_layer() {
    for layers in [2, 3, 6] {
        let scenario = limited(layers, |it| {
            (it.connection_rate, it.registry_rate) = (None, 20_000_000);
        });
        // A run may overlap with the end of another.
        let (report, share) = share_above(3 * u32::from(layers), &scenario);
        assert!(share < 0.05 && report.last <= 1.02, "{share}: {report:?}");
    }
}

#[test]
fn a_registry_that_allows_eight_connections_keeps_room_for_other_requests() {
    let scenario = limited(3, |it| it.registry_requests_max = Some(8));
    let (report, share) = share_above(7, &scenario);
    assert!(
        report.registry_refusals > 0 && report.given_up == 0,
        "{report:?}"
    );
    assert!(share < 0.02 && report.egress <= 1.02, "{share}: {report:?}");
}
