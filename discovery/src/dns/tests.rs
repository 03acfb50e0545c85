//! Tests against a scripted DNS server on loopback: responses, changes and failures.

#![allow(clippy::unwrap_used)]

mod server;

use std::collections::BTreeSet;

use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RecordType;
use proptest::prelude::*;

use super::*;
use crate::index::SEEDS_PER_SOURCE_MAX;
use crate::testing::{self, DEADLINE, wait_for_first_round, wait_for_seeds, wait_until};
use crate::{Discovery, SeedSource};
use server::{FakeDnsServer, ServerMode};

/// The name of a headless service.
const NAME: &str = "darter.kube-system.svc.cluster.local";

/// The TTL of all records here, in seconds.
const TTL: u32 = 1;

fn start(server: &FakeDnsServer) -> Discovery {
    Discovery::start(
        vec![SeedSource::Dns(query_at(server))],
        vec!["10.0.0.9:8002".parse().unwrap()],
    )
}

#[test]
fn the_port_specific_name_is_queried_first() {
    let query = |name: &str| DnsQuery {
        name: name.to_owned(),
        port: 1,
        servers: Vec::new(),
    };
    assert_eq!(query("a.b").srv_names(), ["_gossip._udp.a.b.", "a.b."]);
    assert_eq!(query("a.b.").host_name().as_deref(), Some("a.b."));
    assert_eq!(query("_gossip._udp.a.b").srv_names(), ["_gossip._udp.a.b."]);
    assert_eq!(query("_gossip._udp.a.b").host_name(), None);
}

#[test]
fn delays_follow_the_ttl_and_incomplete_rounds_retry_sooner() {
    let round = |seeds: &[&str], ttl, all_queries_answered| {
        let ttl = Duration::from_secs(ttl);
        LookupRound {
            seeds: testing::seeds(seeds),
            ttl,
            all_queries_answered,
        }
    };
    let mut backoff = Backoff::up_to(DELAY_MAX);
    assert_eq!(
        round_delay(&round(&["10.0.0.1:1"], 30, true), &mut backoff, 0.0),
        Duration::from_secs(30)
    );
    assert_eq!(
        round_delay(&round(&[], 3600, true), &mut backoff, 0.0),
        NEGATIVE_TTL_MAX
    );
    assert_eq!(
        round_delay(&round(&["10.0.0.1:1"], 30, false), &mut backoff, 1.0),
        Duration::from_millis(250)
    );
    assert_eq!(
        round_delay(&round(&["10.0.0.1:1"], 30, false), &mut backoff, 1.0),
        Duration::from_millis(500)
    );
}

#[test]
fn records_are_refreshed_when_they_expire() {
    assert_eq!(
        refresh::after(Duration::from_secs(5), 0.0),
        Duration::from_secs(5)
    );
    assert_eq!(
        refresh::after(Duration::from_secs(5), 1.0),
        Duration::from_millis(5250)
    );
    assert_eq!(refresh::after(Duration::ZERO, 0.0), refresh::WAIT_MIN);
    assert_eq!(
        refresh::after(Duration::MAX, 1.0),
        refresh::WAIT_MAX + refresh::SPREAD
    );
}

proptest! {
    /// A refresh never comes before the TTL has expired, when the resolver would only repeat
    /// itself, and at most a second after.
    #[test]
    fn a_refresh_comes_within_a_second_of_the_ttl(millis in 0..300_000u64, jitter: f64) {
        let ttl = Duration::from_millis(millis);
        let wait = refresh::after(ttl, jitter);
        prop_assert!(wait >= ttl && wait >= refresh::WAIT_MIN && wait <= ttl + refresh::WAIT_MIN + refresh::SPREAD);
    }
}

#[tokio::test(start_paused = true)]
async fn srv_records_give_ports_and_changes_apply_promptly() {
    tokio::spawn(darter_testing::bound_jumps());
    for includes_additionals in [true, false] {
        let server = FakeDnsServer::start().await;
        {
            let mut zone = server.zone();
            zone.includes_additionals = includes_additionals;
            zone.services(
                &format!("_gossip._udp.{NAME}."),
                TTL,
                &[("a.lab.", 9001), ("B.lab.", 9002)],
            );
            zone.services(&format!("{NAME}."), TTL, &[("a.lab.", 15001)]);
            zone.addresses("a.lab.", TTL, &["10.0.0.1"]);
            zone.addresses("b.lab.", TTL, &["10.0.0.2", "fd00::2"]);
        }
        let discovery = start(&server);
        let mut seeds = discovery.seeds.clone();
        wait_for_seeds(
            &mut seeds,
            &["10.0.0.1:9001", "10.0.0.2:9002", "[fd00::2]:9002"],
        )
        .await;
        assert_eq!(
            server
                .zone()
                .asked
                .iter()
                .any(|(_, kind)| *kind == RecordType::A),
            !includes_additionals
        );
        // Change an address first, then the service.
        let limit = Duration::from_secs(u64::from(TTL) + 1);
        server.zone().addresses("a.lab.", TTL, &["10.0.0.3"]);
        assert!(
            wait_for_seeds(
                &mut seeds,
                &["10.0.0.3:9001", "10.0.0.2:9002", "[fd00::2]:9002"]
            )
            .await
                < limit
        );
        server
            .zone()
            .services(&format!("_gossip._udp.{NAME}."), TTL, &[("a.lab.", 9007)]);
        assert!(wait_for_seeds(&mut seeds, &["10.0.0.3:9007"]).await < limit);
        discovery.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn addresses_of_both_families_get_the_gossip_port() {
    tokio::spawn(darter_testing::bound_jumps());
    let server = FakeDnsServer::start().await;
    // Mimic a server that knows the name but has no forwarder for its subdomains.
    server.zone().refused = Some("_gossip".to_owned());
    server.zone().addresses(
        &format!("{NAME}."),
        TTL,
        &["10.0.0.1", "10.0.0.9", "127.0.0.1", "fd00::1"],
    );
    let discovery = start(&server);
    let mut seeds = discovery.seeds.clone();
    wait_for_seeds(&mut seeds, &["10.0.0.1:8002", "[fd00::1]:8002"]).await;
    server
        .zone()
        .addresses(&format!("{NAME}."), TTL, &["10.0.0.4"]);
    let took = wait_for_seeds(&mut seeds, &["10.0.0.4:8002"]).await;
    assert!(took < Duration::from_secs(u64::from(TTL) + 1), "{took:?}");
    // SRV records take precedence once they appear.
    server
        .zone()
        .services(&format!("{NAME}."), TTL, &[("c.lab.", 9003)]);
    server.zone().addresses("c.lab.", TTL, &["10.0.0.5"]);
    wait_for_seeds(&mut seeds, &["10.0.0.5:9003"]).await;
    // An empty result is also a result.
    server
        .zone()
        .services(&format!("{NAME}."), TTL, &[(".", 0)]);
    wait_for_seeds(&mut seeds, &[]).await;
    discovery.shutdown().await;
}

/// Publishes `count` agents as a cluster's DNS does: one target each, with its address included.
fn serve_agents(server: &FakeDnsServer, count: u32) {
    let ip = |number: u32| std::net::Ipv4Addr::from(0x0a80_0000 + number).to_string();
    let ips: Vec<String> = (1..=count).map(ip).collect();
    let targets: Vec<String> = ips
        .iter()
        .map(|ip| format!("{}.{NAME}.", ip.replace('.', "-")))
        .collect();
    let mut zone = server.zone();
    for (target, ip) in targets.iter().zip(&ips) {
        zone.addresses(target, TTL, &[ip]);
    }
    let services: Vec<_> = targets
        .iter()
        .map(|target| (target.as_str(), 8002))
        .collect();
    zone.services(&format!("_gossip._udp.{NAME}."), TTL, &services);
    zone.addresses(
        &format!("{NAME}."),
        TTL,
        &ips.iter().map(String::as_str).collect::<Vec<_>>(),
    );
}

#[tokio::test(start_paused = true)]
async fn oversized_srv_responses_fall_back_to_addresses() {
    tokio::spawn(darter_testing::bound_jumps());
    // This server's library uses three times the usual space for a repeated name, so only 1300
    // addresses fit.
    for count in [300, 800, 1300] {
        let server = FakeDnsServer::start().await;
        serve_agents(&server, count);
        let discovery = start(&server);
        let found = |seeds: &BTreeSet<SocketAddr>| seeds.len() == SEEDS_PER_SOURCE_MAX;
        let mut seeds = discovery.seeds.clone();
        tokio::time::timeout(DEADLINE, seeds.wait_for(found))
            .await
            .unwrap()
            .unwrap();
        let by_address = server
            .zone()
            .asked
            .iter()
            .any(|(_, kind)| *kind == RecordType::A);
        assert_eq!(by_address, count > 300, "{count}");
        discovery.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn too_many_addresses_are_an_error() {
    tokio::spawn(darter_testing::bound_jumps());
    let server = FakeDnsServer::start().await;
    serve_agents(&server, 5000);
    let mut client = DnsClient::default();
    let query = |name: &str| DnsQuery {
        name: name.to_owned(),
        port: 8002,
        servers: vec![server.address],
    };
    for name in [NAME, &format!("_gossip._udp.{NAME}")] {
        let asked = client.resolve(&query(name)).await;
        assert!(
            matches!(asked, Err(lookup::LookupError::TooManyRecords)),
            "{name}: {asked:?}"
        );
    }
}

#[tokio::test]
async fn the_last_good_answer_outlives_the_server() {
    for mode in [
        ServerMode::Fails(ResponseCode::ServFail),
        ServerMode::Fails(ResponseCode::Refused),
        ServerMode::Silent,
    ] {
        let server = FakeDnsServer::start().await;
        server
            .zone()
            .addresses(&format!("{NAME}."), TTL, &["10.0.0.1"]);
        let discovery = start(&server);
        let mut seeds = discovery.seeds.clone();
        wait_for_seeds(&mut seeds, &["10.0.0.1:8002"]).await;
        seeds.mark_unchanged();
        server.zone().mode = mode;
        let before = server.zone().asked.len();
        // Wait for several failed queries.
        wait_until(|| server.zone().asked.len() >= before + 4).await;
        assert!(
            !seeds.has_changed().unwrap(),
            "{mode:?}: {:?}",
            *seeds.borrow()
        );
        server
            .zone()
            .addresses(&format!("{NAME}."), TTL, &["10.0.0.2"]);
        server.zone().mode = ServerMode::Answers;
        wait_for_seeds(&mut seeds, &["10.0.0.2:8002"]).await;
        discovery.shutdown().await;
    }
}

#[tokio::test]
async fn a_failing_target_keeps_its_addresses() {
    let server = FakeDnsServer::start().await;
    {
        let mut zone = server.zone();
        zone.includes_additionals = false;
        zone.services(
            &format!("{NAME}."),
            TTL,
            &[("a.lab.", 9001), ("b.lab.", 9002)],
        );
        zone.addresses("a.lab.", TTL, &["10.0.0.1"]);
        zone.addresses("b.lab.", TTL, &["10.0.0.2"]);
    }
    let discovery = start(&server);
    let mut seeds = discovery.seeds.clone();
    wait_for_seeds(&mut seeds, &["10.0.0.1:9001", "10.0.0.2:9002"]).await;
    server.zone().refused = Some("a.lab".to_owned());
    server.zone().addresses("b.lab.", TTL, &["10.0.0.3"]);
    wait_for_seeds(&mut seeds, &["10.0.0.1:9001", "10.0.0.3:9002"]).await;
    discovery.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_large_answer_comes_over_tcp_and_is_bounded() {
    tokio::spawn(darter_testing::bound_jumps());
    let server = FakeDnsServer::start().await;
    let hosts: Vec<String> = (0..300)
        .map(|host| format!("h{host:03}.a-rather-long-name-of-a-rack.lab."))
        .collect();
    let targets: Vec<(&str, u16)> = hosts.iter().map(|host| (host.as_str(), 9001)).collect();
    server.zone().services(&format!("{NAME}."), TTL, &targets);
    for (at, host) in hosts.iter().enumerate() {
        server.zone().addresses(
            host,
            TTL,
            &[&format!("10.0.{}.{}", 1 + at / 200, 1 + at % 200)],
        );
    }
    let discovery = start(&server);
    let mut seeds = discovery.seeds.clone();
    let full = tokio::time::timeout(DEADLINE, seeds.wait_for(|now| !now.is_empty()))
        .await
        .unwrap()
        .unwrap()
        .clone();
    assert_eq!(full.len(), crate::index::SEEDS_PER_SOURCE_MAX);
    assert!(full.contains(&"10.0.1.1:9001".parse().unwrap()));
    assert!(server.zone().over_tcp > 0);
    discovery.shutdown().await;
}

#[tokio::test]
async fn the_first_round_ends_without_a_server() {
    let server = FakeDnsServer::start().await;
    server.zone().mode = ServerMode::Silent;
    let discovery = start(&server);
    wait_for_first_round(&discovery).await;
    assert_eq!(*discovery.seeds.borrow(), testing::seeds(&[]));
    server.zone().mode = ServerMode::Answers;
    server
        .zone()
        .addresses(&format!("{NAME}."), TTL, &["10.0.0.1"]);
    wait_for_seeds(&mut discovery.seeds.clone(), &["10.0.0.1:8002"]).await;
    discovery.shutdown().await;
}

fn query_at(server: &FakeDnsServer) -> DnsQuery {
    DnsQuery {
        name: NAME.to_owned(),
        port: 8002,
        servers: vec![server.address],
    }
}

#[tokio::test(start_paused = true)]
async fn addresses_count_although_all_other_queries_fail() {
    // This keeps the clock from jumping to a timeout while a response is on its way.
    let ticker = tokio::spawn(async {
        loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let codes = [
        ResponseCode::ServFail,
        ResponseCode::NotImp,
        ResponseCode::FormErr,
    ];
    for mode in codes
        .map(ServerMode::Fails)
        .into_iter()
        .chain([ServerMode::Silent])
    {
        let server = FakeDnsServer::start().await;
        server.zone().mode = mode;
        server.zone().spared = Some(RecordType::A);
        let query = query_at(&server);
        let mut client = DnsClient::default();
        assert!(client.resolve(&query).await.is_err(), "{mode:?}");
        for ip in ["10.0.0.1", "10.0.0.2"] {
            server.zone().addresses(&format!("{NAME}."), TTL, &[ip]);
            let round = tokio::time::timeout(ROUND_TIMEOUT, client.resolve(&query)).await;
            let expected = testing::seeds(&[&format!("{ip}:8002")]);
            assert_eq!(round.unwrap().unwrap().seeds, expected, "{mode:?}");
        }
    }
    ticker.abort();
}

#[tokio::test]
async fn srv_records_outlast_a_short_failure() {
    let server = FakeDnsServer::start().await;
    serve_agents(&server, 1);
    let query = query_at(&server);
    let mut client = DnsClient::default();
    client.resolve(&query).await.unwrap();
    server.zone().mode = ServerMode::Fails(ResponseCode::ServFail);
    server.zone().spared = Some(RecordType::A);
    for round in 1..=6 {
        assert_eq!(client.resolve(&query).await.is_ok(), round == 6, "{round}");
    }
}
