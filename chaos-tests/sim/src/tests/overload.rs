//! Nodes that share few cores, and a host with a slow link.

use super::*;

#[test]
fn idle_cores_cost_no_time_and_no_copies() {
    let report = of(&scenario(|it| (it.nodes, it.cores) = (16, Some(16))));
    assert!(report.last <= 1.2 && report.egress <= 1.02, "{report:?}");
    assert_eq!((report.unfinished, report.disconnections), (0, 0));
    assert!(report.packets_per_node > report.messages_per_node);
}

#[test]
fn nodes_get_no_more_cpu_time_than_the_cores_have() {
    let report = of(&scenario(|it| {
        (it.nodes, it.cores) = (16, Some(2));
        it.packet_cpu = Duration::from_millis(2);
    }));
    let busy_cores = report.cpu_per_node_s * 16.0 / report.last_s;
    assert!(
        report.unfinished == 0 && (1.5..=2.01).contains(&busy_cores),
        "{busy_cores}: {report:?}"
    );
}

#[test]
fn a_slow_host_is_reported_apart() {
    let report = of(&scenario(|it| {
        (it.nodes, it.holders, it.slow_host) = (6, 1, Some(1_000_000));
    }));
    let alone_s = f64::from(32 << 20) * 8.0 / 1e6;
    assert!(
        report.slow_host_s >= Some(alone_s) && report.last_s < alone_s / 10.0,
        "{report:?}"
    );
}

/// The seeds' experiment: a small image, and a registry that is slower than the nodes.
fn experiment(nodes: u32, rate: u64, cores: u32) -> Scenario {
    scenario(|it| {
        (it.nodes, it.image, it.cores) = (nodes, 6 << 20, Some(cores));
        (it.rate, it.registry_rate) = (rate, 1_000_000);
        it.packet_cpu = Duration::from_micros(250);
    })
}

#[test]
fn two_hundred_nodes_on_two_cores_cost_one_copy() {
    let report = of(&experiment(200, 20_000_000, 2));
    assert_eq!((report.unfinished, report.given_up), (0, 0));
    assert!(report.last <= 1.15 && report.egress <= 1.05, "{report:?}");
}

#[test]
fn two_hundred_nodes_on_one_core_all_finish() {
    let report = of(&experiment(200, 20_000_000, 1));
    assert_eq!(
        (report.unfinished, report.given_up, report.disconnections),
        (0, 0, 0)
    );
}

#[test]
fn slow_links_are_not_taken_for_failures() {
    let report = of(&experiment(40, 2_000_000, 2));
    assert!(
        report.unfinished == 0 && report.last <= 1.5 && report.egress <= 1.2,
        "{report:?}"
    );
}

#[test]
fn a_host_at_a_hundredth_of_the_rate_does_not_hold_the_others_up() {
    for (nodes, layers, head_start_s) in [(8, 3, 1), (2, 1, 1), (8, 1, 5), (30, 2, 0)] {
        let healthy = scenario(|it| {
            (it.nodes, it.layers, it.image) = (nodes, layers, 48 << 20);
            (it.rate, it.registry_rate) = (1_000_000_000, 1_000_000_000);
        });
        let report = of(&Scenario {
            slow_host: Some(10_000_000),
            head_start: Duration::from_secs(head_start_s),
            ..healthy.clone()
        });
        let limit_s = of(&healthy).last_s * 1.25 + 2.0;
        assert!(
            report.unfinished == 0 && report.last_s <= limit_s,
            "{limit_s}: {report:?}"
        );
    }
}
