//! Small runs of the simulator.

mod cold;
mod connections;
mod homes;
mod loss;
mod overload;
mod registries;
mod rig;
mod slow;
mod warm;
mod zones;

use std::time::Duration;

use super::trace::{Filter, record, replay};
use super::*;

fn scenario(change: impl FnOnce(&mut Scenario)) -> Scenario {
    #[derive(clap::Parser)]
    struct TestArgs {
        #[command(flatten)]
        scenario: Scenario,
    }
    let mut scenario = <TestArgs as clap::Parser>::parse_from(["sim"]).scenario;
    (
        scenario.nodes,
        scenario.image,
        scenario.rate,
        scenario.registry_rate,
    ) = (40, 32 << 20, 100_000_000, 100_000_000);
    change(&mut scenario);
    assert_eq!(scenario.check(), Ok(()));
    scenario
}

fn of(scenario: &Scenario) -> SimReport {
    play(scenario, &mut |_, _| ())
}

fn is_long_run() -> bool {
    std::env::var_os("CI").is_some()
}

/// Returns all cases in CI, and otherwise the first.
fn series<T>(cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    let count = if is_long_run() { usize::MAX } else { 1 };
    cases.into_iter().take(count)
}

#[test]
fn the_same_seed_gives_the_same_run_byte_for_byte() {
    let scenario = scenario(|it| (it.loss, it.kill, it.lying, it.layers) = (0.01, 2, 0.05, 3));
    let run = || {
        let mut record_ = Vec::new();
        let report = record(&scenario, &mut record_).expect("memory can be written");
        (
            record_,
            serde_json::to_string(&report).expect("a report can be written"),
        )
    };
    let one = run();
    let other = run();
    assert!(one == other, "two runs of one seed differ");
    let another = Scenario {
        seed: scenario.seed + 1,
        ..scenario.clone()
    };
    assert_ne!(
        serde_json::to_string(&of(&another)).expect("it can be written"),
        one.1
    );
}

#[test]
fn a_record_is_played_again_and_one_that_differs_is_found_out() {
    let scenario = scenario(|it| it.nodes = 5);
    let mut written = Vec::new();
    let report = record(&scenario, &mut written).expect("memory can be written");
    let mut shown = 0;
    let again =
        replay(written.as_slice(), Filter::default(), |_| shown += 1).expect("nothing has changed");
    assert_eq!(
        (again, shown),
        (Some(report.clone()), report.events as usize)
    );
    let only = Filter {
        node: Some(3),
        ..Filter::default()
    };
    let mut lines = Vec::new();
    replay(written.as_slice(), only, |line| lines.push(line.to_owned()))
        .expect("nothing has changed");
    assert!(!lines.is_empty() && lines.len() < shown);
    let text = String::from_utf8(written).expect("a record is text");
    let forged = text.replacen("Wake(", "Pause(", 1);
    let error = replay(forged.as_bytes(), Filter::default(), |_| ()).expect_err("it differs");
    assert!(error.to_string().contains("Pause("), "{error}");
}

#[test]
fn a_calm_pull_costs_one_copy_and_little_more_than_the_bound() {
    for nodes in [2, 16, 100] {
        let report = of(&scenario(|it| it.nodes = nodes));
        assert_eq!((report.done, report.unfinished), (nodes, 0));
        assert!(report.egress <= 1.02, "{report:?}");
        assert!(
            report.last <= 1.35 && report.p50 <= report.last,
            "{report:?}"
        );
    }
}

#[test]
fn a_warm_pull_costs_the_holder_little_more_than_a_copy() {
    for (holders, held, most) in [(1, 1.0, 1.2), (3, 1.0, 1.05), (1, 0.5, 1.1)] {
        let warm =
            |it: &mut Scenario| (it.nodes, it.layers, it.holders, it.held) = (16, 4, holders, held);
        let report = of(&scenario(warm));
        assert!(
            report.unfinished == 0 && report.last <= 1.2 && report.holder <= most,
            "{report:?}"
        );
        assert!(report.egress <= 1.02 - held, "{report:?}");
    }
}

/// Seven nodes pull eight layers from `holders` holders.
fn warm(holders: u32, seed: u64, change: impl FnOnce(&mut Scenario)) -> SimReport {
    let report = of(&scenario(|it| {
        (it.nodes, it.holders, it.seed) = (7 + holders, holders, seed);
        (it.image, it.layers) = (128 << 20, 8);
        change(it);
    }));
    assert!(
        report.unfinished == 0 && report.registry_requests == 0,
        "{report:?}"
    );
    report
}

/// Eight layers on links of 25 Gb/s, without prefetches.
fn fast(nodes: u32, change: impl FnOnce(&mut Scenario)) -> SimReport {
    of(&scenario(|it| {
        (it.nodes, it.image, it.layers, it.readers) = (nodes, 1 << 30, 8, 2);
        (it.rate, it.registry_rate) = (25_000_000_000, 25_000_000_000);
        (it.ahead, it.join) = (Some(0), Duration::from_millis(1));
        change(it);
    }))
}

#[test]
fn pullers_on_fast_links_exchange_batches() {
    let report = fast(3, |it| it.holders = 1);
    assert!(
        report.last <= 1.5 && report.asked_per_piece <= 0.3,
        "{report:?}"
    );
}

#[test]
fn a_far_registry_gets_fewer_and_longer_runs() {
    let near = fast(4, |_| ());
    let far = fast(4, |it| it.registry_latency = Duration::from_millis(100));
    assert!(
        far.registry_requests < near.registry_requests / 4 && far.egress <= 1.0,
        "{far:?}"
    );
    let small = of(&scenario(|it| {
        (it.nodes, it.image, it.layers) = (2, 30 << 20, 1);
        (it.rate, it.registry_rate) = (1_000_000_000, 1_000_000_000);
        it.registry_latency = Duration::from_millis(100);
    }));
    assert!(small.registry_requests <= 4, "{small:?}");
}

#[test]
fn a_registry_that_limits_each_connection_gets_many_at_once() {
    const CONNECTION_RATE: u64 = 16_000_000;
    const IMAGE_BYTES: u64 = 112 << 20;
    for nodes in [2, 4, 24] {
        let report = of(&scenario(|it| {
            (it.nodes, it.image, it.layers) = (nodes, IMAGE_BYTES, 1);
            (it.rate, it.registry_rate) = (1_000_000_000, 1_000_000_000);
            it.connection_rate = Some(CONNECTION_RATE);
        }));
        let one_connection = (IMAGE_BYTES * 8 / CONNECTION_RATE) as f64;
        let speedup = one_connection / (report.last * report.bound_s);
        assert!(speedup >= 10.0, "{speedup}: {report:?}");
        assert!(report.egress <= 1.0, "{report:?}");
    }
}

#[test]
fn a_registry_that_allows_one_connection_seldom_refuses() {
    for (layers, last) in [(1, 1.05), (12, 1.3)] {
        let report = of(&scenario(|it| {
            (it.nodes, it.image, it.layers, it.readers) = (1, 1 << 30, layers, 1);
            (it.rate, it.registry_rate) = (1_000_000_000, 1_000_000_000);
            it.registry_requests_max = Some(1);
        }));
        assert!(
            report.last <= last && report.registry_refusals <= 5,
            "{report:?}"
        );
    }
}

#[test]
fn a_single_holder_sends_each_piece_once() {
    for seed in series(1..=3) {
        let report = warm(1, seed, |_| ());
        assert!(report.holder <= 1.03 && report.last <= 1.06, "{report:?}");
    }
}

#[test]
fn clients_that_request_layers_in_different_orders_stay_in_step() {
    for seed in series(1..=3) {
        let cold = of(&scenario(|it| {
            (it.nodes, it.image, it.layers) = (8, 128 << 20, 8);
            (it.any_order, it.seed) = (true, seed);
        }));
        assert!(cold.egress <= 1.02 && cold.last <= 1.08, "{cold:?}");
        let warm = warm(1, seed, |it| it.any_order = true);
        assert!(warm.last <= 1.08, "{warm:?}");
    }
}

#[test]
fn slow_holders_divide_the_image() {
    for (holders, seed, most) in [(2, 1, 1.10), (2, 2, 1.10), (3, 1, 1.18), (3, 2, 1.18)] {
        let report = warm(holders, seed, |it| it.holder_rate = Some(25_000_000));
        assert!(report.holders <= most && report.last <= most, "{report:?}");
        assert!(
            report.holder <= report.holders / f64::from(holders) * 1.05,
            "{report:?}"
        );
    }
}

#[test]
fn a_fast_holder_takes_over_from_a_slow_one() {
    for seed in series(1..=3) {
        let report = warm(2, seed, |it| {
            (it.holder_rate, it.slow_holders) = (Some(25_000_000), Some(1))
        });
        assert!(report.last <= 1.10, "{report:?}");
    }
}

/// The other holder needs over ten seconds for its own stripe, which is longer than a client waits.
#[test]
fn clients_do_not_wait_for_the_stripe_of_a_holder_that_gives_nothing() {
    let mut lazy_holders = 0;
    for seed in 1..=4 {
        let scenario = scenario(|it| {
            (it.nodes, it.holders, it.image, it.lazy, it.seed) = (6, 2, 256 << 20, 0.17, seed)
        });
        let holders = &SimWorld::new(&scenario).plan.nodes[..2];
        lazy_holders += holders
            .iter()
            .filter(|it| it.character == plan::Character::Lazy)
            .count();
        let report = of(&scenario);
        assert!(
            report.registry_requests == 0 && report.last <= 1.15 && report.first_byte_p50_s <= 0.75,
            "{report:?}"
        );
    }
    assert!(lazy_holders > 0);
}

#[test]
fn a_first_piece_spreads_sooner_in_fewer_uploads() {
    for seed in series(1..=3) {
        let first_byte = |without: &[&str]| {
            let report = of(&scenario(|it| {
                (it.nodes, it.layers, it.seed) = (16, 4, seed);
                it.without = without.iter().map(ToString::to_string).collect();
            }));
            report.first_byte_p50_s
        };
        let with = first_byte(&[]);
        let without = first_byte(&["first-uploads"]);
        assert!(with <= 0.9 * without, "seed {seed}: {with} s, {without} s");
    }
}

/// Without coordination, each view's homes would fetch their own copy.
#[test]
fn views_that_disagree_cost_little_more_than_one_copy() {
    for (nodes, views, seed) in
        series([(16, 2, 1), (50, 2, 2), (100, 2, 3), (100, 2, 7), (50, 3, 1)])
    {
        let report = of(&scenario(|it| {
            (it.nodes, it.image, it.views, it.seed) = (nodes, 64 << 20, views, seed)
        }));
        assert!(
            report.unfinished == 0 && report.egress <= 1.08 && report.last <= 1.25,
            "{report:?}"
        );
    }
}

/// Late responses must not count as deaths. Falling back to the registry would add to the
/// congestion.
#[test]
fn long_ways_cost_time_and_no_copies() {
    for milliseconds in [100, 200, 300] {
        let report = of(&scenario(|it| {
            (it.nodes, it.latency) = (8, Duration::from_millis(milliseconds))
        }));
        assert_eq!(report.unfinished, 0, "{report:?}");
        assert!(report.egress <= 1.2, "{milliseconds} ms: {report:?}");
    }
}

#[test]
fn the_registry_relieves_a_slow_holder_of_many_small_layers() {
    for (nodes, layers) in [(2, 12), (2, 4), (6, 12)] {
        let report = of(&scenario(|it| {
            (it.nodes, it.holders, it.holder_rate) = (nodes, 1, Some(5_000_000));
            (it.image, it.layers) = (24 << 20, layers);
        }));
        // The bound is that of the holder alone.
        assert!(report.last <= 0.4 && report.egress <= 1.0, "{report:?}");
    }
}

/// On slow links a reader's piece queues behind many others, which is not its holder's fault.
#[test]
fn slow_links_cost_time_and_no_copies() {
    for rate in series([3_000_000, 5_000_000]) {
        let report = of(&scenario(|it| {
            (it.nodes, it.rate, it.registry_rate) = (50, rate, rate)
        }));
        assert!(
            report.unfinished == 0 && report.egress <= 1.1 && report.last <= 1.3,
            "{report:?}"
        );
    }
}

/// If all homes lent to the first few requesters, one slow uploader would delay the whole image.
#[test]
fn many_layers_are_fetched_by_many_and_slow_ones_hold_up_nobody() {
    let layers = |it: &mut Scenario| (it.nodes, it.image, it.layers) = (16, 128 << 20, 8);
    let calm = of(&scenario(layers));
    assert!(calm.egress <= 1.02 && calm.last <= 1.10, "{calm:?}");
    // Prefetches never compete with the first pieces of requested layers for the registry's link.
    let all = of(&scenario(|it| {
        layers(it);
        it.ahead = Some(8);
    }));
    for report in [&calm, &all] {
        assert!(
            report.first_byte_p50_s <= 0.25 && report.first_byte_max_s <= 0.40,
            "{report:?}"
        );
    }
    for seed in series(1..=6) {
        let report = of(&scenario(|it| {
            layers(it);
            (it.slow, it.seed) = (0.125, seed);
        }));
        assert!(report.egress <= 1.02 && report.last <= 1.3, "{report:?}");
    }
}

#[test]
fn a_node_alone_reads_as_fast_as_its_link() {
    let report = of(&scenario(|it| it.nodes = 1));
    assert!(
        (report.egress - 1.0).abs() < 1e-9 && report.last < 1.1,
        "{report:?}"
    );
    // Runs are long, and several may be open at once.
    assert!(report.registry_requests <= 4, "{report:?}");
}

#[test]
fn nobody_else_suffers_from_the_dead_the_frozen_the_lying_and_the_lazy() {
    type ScenarioChange = fn(&mut Scenario);
    let cases: [(&str, ScenarioChange); 4] = [
        ("dead", |it| it.kill = 4),
        ("frozen", |it| it.freeze = 4),
        ("lying", |it| it.lying = 0.2),
        ("lazy", |it| it.lazy = 0.2),
    ];
    for (name, change) in cases {
        let report = of(&scenario(change));
        assert_eq!(report.unfinished, 0, "{name}: {report:?}");
        // Pieces that only a lazy fetcher has are refetched after a reader complains.
        assert!(report.egress <= 1.6, "{name}: {report:?}");
    }
}

/// If lazy nodes get early leases, others refetch those runs within seconds rather than piece by
/// piece. Waiting nodes fetch other runs meanwhile. The cost depends on the seed: of thirty, one
/// took 2.1 times the bound and one cost 1.32 copies.
#[test]
fn fetchers_that_give_nothing_are_found_out() {
    const SEEDS: u64 = 12;
    let mut copies = 0.0;
    for seed in series(1..=SEEDS) {
        let lazy =
            |it: &mut Scenario| (it.nodes, it.image, it.lazy, it.seed) = (16, 128 << 20, 0.2, seed);
        let report = of(&scenario(lazy));
        assert!(
            report.unfinished == 0 && report.last <= 3.0 && report.egress <= 1.5,
            "{report:?}"
        );
        copies += report.egress / SEEDS as f64;
    }
    assert!(!is_long_run() || copies <= 1.2, "{copies}");
}

#[test]
fn a_registry_with_trouble_is_asked_until_it_answers() {
    let report = of(&scenario(|it| {
        (it.registry_errors, it.registry_requests_max) = (0.3, Some(3))
    }));
    assert_eq!(report.unfinished, 0);
    assert!(
        report.registry_refusals > 0 && report.egress < 1.2,
        "{report:?}"
    );
}

#[test]
fn pulls_give_up_only_on_a_registry_that_keeps_failing() {
    // In a crowd, leases move on before any node has failed three times.
    let given_up = |errors, seed| {
        let lone = scenario(|it| {
            (it.nodes, it.image) = (1, 4 << 20);
            (it.registry_errors, it.seed) = (errors, seed);
        });
        of(&lone).given_up
    };
    assert!((0..4).all(|seed| given_up(0.0, seed) == 0));
    assert!((0..4).any(|seed| given_up(0.9, seed) > 0));
}

#[test]
fn a_sweep_writes_a_table_and_a_plot() {
    let out = tempfile::tempdir().expect("there is room");
    let scenario = scenario(|it| it.image = 4 << 20);
    let files =
        sweep::run(&scenario, "nodes=2,4", 2, out.path(), |_| ()).expect("it can be written");
    let table = std::fs::read_to_string(&files[0]).expect("it is there");
    assert_eq!(table.lines().count(), 1 + 4);
    assert!(
        table
            .lines()
            .nth(3)
            .is_some_and(|row| row.starts_with("nodes,4,1,")),
        "{table}"
    );
    let plot = std::fs::read_to_string(&files[1]).expect("it is there");
    assert!(
        plot.starts_with("<svg") && plot.contains("egress / image"),
        "{plot}"
    );
    assert!(sweep::run(&scenario, "knots=1", 1, out.path(), |_| ()).is_err());
    assert!(sweep::run(&scenario, "nodes=0", 1, out.path(), |_| ()).is_err());
}
