//! Tests names of Services against a scripted DNS server. A resolv.conf has no ports, so the server
//! needs port 53, in a network namespace of its own.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Mutex;

use darter_testing::is_confined;
use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::{RData, Record, RecordType};
use tempfile::NamedTempFile;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, advance, pause, resume};

use super::services::{LOOKUP_TIMEOUT, RETRY_INTERVAL};
use super::*;
use crate::dial::Dialer;

const RESOLV_CONF: &str = "search darter.svc.k8s.test svc.k8s.test k8s.test corp.test\n\
                           nameserver 127.0.0.10\noptions ndots:5\n";

const MINIO: &str = "minio.store.svc.k8s.test.";

#[derive(Clone, Copy, Default, PartialEq)]
enum Health {
    #[default]
    Answers,
    Fails,
    Silent,
}

#[derive(Default)]
struct Zone {
    health: Health,
    records: BTreeMap<&'static str, Ipv4Addr>,
    asked: Vec<String>,
}

impl Zone {
    fn answer(&mut self, question: &Message) -> Option<Vec<u8>> {
        let query = question.queries.first()?;
        let name = query.name().to_string();
        let mut answer = Message::response(question.metadata.id, question.metadata.op_code);
        answer.add_query(query.clone());
        let record = self.records.get(name.as_str());
        self.asked.push(name);
        match (self.health, record) {
            (Health::Silent, _) => return None,
            (Health::Fails, _) => answer.metadata.response_code = ResponseCode::ServFail,
            (Health::Answers, None) => answer.metadata.response_code = ResponseCode::NXDomain,
            (Health::Answers, Some(ip)) if query.query_type() == RecordType::A => {
                let data = RData::A((*ip).into());
                answer.add_answer(Record::from_rdata(query.name().clone(), 30, data));
            }
            (Health::Answers, Some(_)) => {}
        }
        answer.to_vec().ok()
    }
}

/// A cluster's DNS, and a dialler that knows it. The configuration names [`MINIO`].
struct Cluster {
    zone: Arc<Mutex<Zone>>,
    dialer: Dialer,
    hosts: NamedTempFile,
    _server: JoinSet<()>,
}

impl Cluster {
    /// `hosts` is all that the node's resolver knows.
    async fn start(hosts: &str) -> Self {
        let hosts = file(hosts);
        run(
            "mount",
            &["--bind", hosts.path().to_str().unwrap(), HOSTS_FILE],
        );
        let socket = UdpSocket::bind("127.0.0.10:53").await.unwrap();
        let zone = Arc::new(Mutex::new(Zone::default()));
        let served = zone.clone();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let mut buffer = [0; 1500];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let question = Message::from_vec(&buffer[..length]).unwrap();
                let answer = served.lock().unwrap().answer(&question);
                if let Some(answer) = answer {
                    socket.send_to(&answer, client).await.unwrap();
                }
            }
        });
        let configured = ["minio.store.svc".parse().unwrap()];
        Self {
            zone,
            dialer: Dialer::new(&[], configured).with_cluster_dns(Some(file(RESOLV_CONF).path())),
            hosts,
            _server: server,
        }
    }

    fn publish(&self, name: &'static str, ip: &str) {
        let records = &mut self.zone.lock().unwrap().records;
        records.insert(name, ip.parse().unwrap());
    }

    fn set_health(&self, health: Health) {
        self.zone.lock().unwrap().health = health;
    }

    /// Returns a host's first address, or the cause that a client would see.
    async fn resolve(&self, host: &str) -> String {
        match self.dialer.resolver.resolve(host, 80).await {
            Ok(found) => found.addresses[0].ip().to_string(),
            Err(error) => error.cause_for_client(),
        }
    }
}

fn file(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    file
}

fn run(program: &str, arguments: &[&str]) {
    let mut command = Command::new(program);
    command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    assert!(command.args(arguments).status().unwrap().success());
}

/// Makes all answers old. The clock is paused only for that, because the sockets are real.
async fn age_answers() {
    pause();
    advance(RETRY_INTERVAL).await;
    resume();
}

#[test]
fn only_names_of_services_are_for_the_clusters_dns() {
    let cluster = ClusterDns::parse(RESOLV_CONF.as_bytes()).unwrap();
    let certain = |name: &str| Some(ServiceName::Certain(format!("{name}.svc.k8s.test")));
    let possible = |name: &str| Some(ServiceName::Possible(format!("{name}.svc.k8s.test")));
    for (host, expected) in [
        ("minio.store.svc", certain("minio.store")),
        ("minio.store.svc.k8s.test", certain("minio.store")),
        ("minio-0.minio.store.svc", certain("minio-0.minio.store")),
        ("minio.io.svc", certain("minio.io")),
        ("minio.store", possible("minio.store")),
        ("minio.dev", possible("minio.dev")),
        ("minio", possible("minio.darter")),
        ("quay.io", None),
        ("huggingface.co", None),
        ("registry-1.docker.io", None),
        ("registry.prod.svc.example.org", None),
        ("minio.store.svc.k8s.test.example.org", None),
        ("10-0-0-1.store.pod.k8s.test", None),
    ] {
        assert_eq!(cluster.service_name(host), expected, "{host}");
    }
}

#[tokio::test]
async fn a_service_is_reached_by_each_of_its_names() {
    if !is_confined() {
        return;
    }
    let cluster = Cluster::start("").await;
    run("ip", &["address", "add", "10.96.0.5/32", "dev", "lo"]);
    let _service = TcpListener::bind("10.96.0.5:9000").await.unwrap();
    cluster.publish(MINIO, "10.96.0.5");
    cluster.publish("cache.darter.svc.k8s.test.", "10.96.0.5");
    for host in [
        MINIO,
        "minio.store.svc",
        "MinIO.store.svc.",
        "minio.store",
        "cache",
    ] {
        cluster.dialer.dial(host, 9000).await.unwrap();
    }
    let error = cluster.dialer.dial("minio.stor", 9000).await.unwrap_err();
    assert!(error.is_down());
    assert_eq!(
        error.cause_for_client(),
        "no such host: the cluster's DNS has no minio.stor.svc.k8s.test"
    );
    cluster.publish("minio.stor.svc.k8s.test.", "10.96.0.5");
    assert_eq!(cluster.resolve("minio.stor").await, "10.96.0.5");
}

#[tokio::test]
async fn the_nodes_names_and_public_ones_never_reach_the_clusters_dns() {
    if !is_confined() {
        return;
    }
    let hosts = "10.0.0.1 nas.store minio.store.svc # cache\n10.0.0.2 registry.example.org\n";
    let cluster = Cluster::start(hosts).await;
    cluster.publish(MINIO, "10.96.0.5");
    for (host, expected) in [
        ("minio.store.svc", "10.0.0.1"),
        ("nas.store", "10.0.0.1"),
        ("registry.example.org", "10.0.0.2"),
        ("mistyped.example.org", "no such host"),
        ("example.org", "no such host"),
    ] {
        assert_eq!(cluster.resolve(host).await, expected, "{host}");
    }
    assert_eq!(cluster.zone.lock().unwrap().asked, [""; 0]);
}

#[tokio::test]
async fn the_node_resolves_a_service_that_the_clusters_dns_does_not() {
    if !is_confined() {
        return;
    }
    let cluster = Cluster::start("").await;
    // The dialler has read the file already, so this entry acts like a record of the node's DNS.
    fs::write(cluster.hosts.path(), "10.0.0.1 minio.store.svc\n").unwrap();
    for health in [Health::Answers, Health::Fails] {
        cluster.set_health(health);
        assert_eq!(cluster.resolve("minio.store.svc").await, "10.0.0.1");
    }
}

#[tokio::test]
async fn the_last_addresses_hold_until_the_clusters_dns_answers_again() {
    if !is_confined() {
        return;
    }
    let cluster = Cluster::start("").await;
    cluster.publish(MINIO, "10.96.0.5");
    assert_eq!(cluster.resolve("minio.store.svc").await, "10.96.0.5");
    for health in [Health::Fails, Health::Silent] {
        cluster.set_health(health);
        age_answers().await;
        let began = Instant::now();
        let (known, unknown) = tokio::join!(
            cluster.resolve("minio.store.svc"),
            cluster.resolve("minio.stor")
        );
        assert_eq!(known, "10.96.0.5");
        assert_eq!(unknown, "no such host: the cluster's DNS does not answer");
        assert!(began.elapsed() < 2 * LOOKUP_TIMEOUT);
        // The next connection does not wait again.
        cluster.zone.lock().unwrap().asked.clear();
        assert_eq!(cluster.resolve("minio.store").await, "10.96.0.5");
        assert_eq!(cluster.zone.lock().unwrap().asked, [""; 0]);
    }
    cluster.set_health(Health::Answers);
    cluster.publish(MINIO, "10.96.0.6");
    age_answers().await;
    assert_eq!(cluster.resolve("minio.store.svc").await, "10.96.0.6");
    // A deleted Service does not come back in the next outage.
    cluster.zone.lock().unwrap().records.clear();
    age_answers().await;
    for health in [Health::Answers, Health::Fails] {
        cluster.set_health(health);
        assert!(
            cluster
                .resolve("minio.store.svc")
                .await
                .starts_with("no such host")
        );
    }
}

// S2
#[tokio::test]
async fn a_service_cannot_lead_to_the_nodes_loopback_even_if_configured() {
    if !is_confined() {
        return;
    }
    let cluster = Cluster::start("").await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    cluster.publish(MINIO, "127.0.0.1");
    let dialled = cluster.dialer.dial("minio.store.svc", port).await;
    assert!(dialled.unwrap_err().is_refused_by_agent());
}

#[tokio::test]
async fn an_unusable_file_leaves_all_names_to_the_node() {
    if !is_confined() {
        return;
    }
    let files = ["", "nameserver 127.0.0.10\nsearch corp.test\n"].map(file);
    let paths = files.iter().map(NamedTempFile::path);
    for path in paths.chain([Path::new("/no/such/file")]) {
        let resolver = Resolver::with_cluster_dns(path);
        assert!(resolver.resolve("localhost", 80).await.is_ok());
        let error = resolver.resolve("minio.store.svc", 80).await.unwrap_err();
        let reason = std::error::Error::source(&error).unwrap().to_string();
        assert!(reason.contains("node.cluster_resolv_conf"), "{reason}");
    }
}

#[test]
fn only_a_definite_answer_of_the_node_sends_a_name_to_the_cluster() {
    for (reason, is_unknown) in [
        ("Name or service not known", true),
        ("Name does not resolve", true),
        ("Temporary failure in name resolution", false),
        ("Try again", false),
    ] {
        let text = format!("failed to lookup address information: {reason}");
        let error = super::DialError::Resolve {
            host: "registry.corp".to_owned(),
            source: std::io::Error::other(text).into(),
        };
        assert_eq!(super::is_unknown_name(&error), is_unknown, "{reason}");
    }
}

#[test]
fn only_the_machines_own_names_open_loopback() {
    let hosts = "127.0.0.1 localhost\n::1 ip6-loopback\n127.0.1.1 build build.example # other";
    for (host, is_machine) in [
        ("build.example", true),
        ("build", true),
        ("localhost", false),
        ("ip6-loopback", false),
        ("other", false),
    ] {
        assert_eq!(names_machine(hosts, host), is_machine, "{host}");
    }
}
