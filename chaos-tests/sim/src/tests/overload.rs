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
