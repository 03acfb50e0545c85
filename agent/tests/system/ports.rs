//! An agent listens on its configured addresses and nowhere else.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use serde_json::json;
use tokio::net::TcpStream;

use crate::stage::{MIB, Stage, StagePlan, is_ready, reconfigure};
use crate::wire::{self, RequestPath};

/// The state of a listening TCP socket in the kernel's table.
const LISTEN: &str = "0A";

/// Listening sockets, as protocol and address.
pub(crate) type OpenPorts = BTreeSet<(&'static str, SocketAddr)>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_configured_ports_are_open() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![6 * MIB],
        ..StagePlan::default()
    })
    .await;
    // Traffic with peers, registry and clients opens no further ports.
    for pulled in [false, true] {
        if pulled {
            stage.pull_all().await;
        }
        for agent in stage.agents() {
            let own = agent.addresses();
            let configured: OpenPorts = [
                ("tcp", own.proxy),
                ("udp", own.peer),
                ("tcp", own.peer),
                ("udp", own.gossip),
                ("tcp", own.gossip),
                ("tcp", own.admin),
            ]
            .into();
            assert_eq!(
                listening(agent.process_id().unwrap()),
                configured,
                "{}, pulled: {pulled}",
                agent.name()
            );
        }
    }
    // A QUIC-only agent has no TCP port for members. `alone` covers agents without a secret.
    let own = *stage.agent(0).addresses();
    stage
        .restart(0, &[], |config| config["peer"]["transport"] = json!("quic"))
        .await;
    is_ready(stage.agent(0)).await;
    let configured: OpenPorts = [
        ("tcp", own.proxy),
        ("udp", own.peer),
        ("udp", own.gossip),
        ("tcp", own.admin),
    ]
    .into();
    assert_eq!(listening(stage.agent(0).process_id().unwrap()), configured);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_is_reached_where_it_listens_and_nowhere_else() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let blob = stage.image.layers()[0].clone();
    let path = stage.blob_path(&blob.digest());
    let others = other_addresses();
    for (listen, everywhere) in [(Ipv4Addr::LOCALHOST, false), (Ipv4Addr::UNSPECIFIED, true)] {
        let agent = stage.agent_mut(0);
        agent.stop().await;
        let port = free_port();
        reconfigure(agent, |config| {
            config["proxy"]["listen"] = json!(SocketAddr::new(listen.into(), port));
            // An agent that listens beyond loopback must not advertise a loopback address, so run
            // it without peers.
            config.as_object_mut().unwrap().remove("secret_file");
            config["node"].as_object_mut().unwrap().remove("advertise");
        });
        agent.start().unwrap();
        let agent = stage.agent(0);
        is_ready(agent).await;
        let gets = |ip: IpAddr| {
            let way = RequestPath::Tunnel {
                proxy: SocketAddr::new(ip, port),
                to: stage.registry.address(),
                tls: stage.agent(0).client_tls_config(),
            };
            let path = path.clone();
            async move { wire::get(&way, &path, &[]).await.whole().await }
        };
        assert!(gets(Ipv4Addr::LOCALHOST.into()).await == blob.read(0..blob.length()));
        for ip in &others {
            if everywhere {
                assert!(gets(*ip).await == blob.read(0..blob.length()), "{ip}");
            } else {
                let refused = TcpStream::connect((*ip, port)).await.unwrap_err();
                assert_eq!(
                    refused.kind(),
                    ErrorKind::ConnectionRefused,
                    "{ip}: {refused}"
                );
            }
        }
    }
}

/// Returns addresses of this host other than 127.0.0.1: a second loopback address and, if there is
/// one, the outbound address. Sends no packets.
fn other_addresses() -> Vec<IpAddr> {
    let outward = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
        Ok(socket.local_addr()?.ip())
    });
    std::iter::once(Ipv4Addr::new(127, 0, 0, 2).into())
        .chain(outward)
        .collect()
}

/// Returns a port that is currently free on all addresses.
fn free_port() -> u16 {
    std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))
        .unwrap()
        .local_addr()
        .unwrap()
        .port()
}

/// Returns the sockets on which a process accepts connections or datagrams.
pub(crate) fn listening(process: u32) -> OpenPorts {
    let descriptors = std::fs::read_dir(format!("/proc/{process}/fd")).unwrap();
    let inodes: BTreeSet<String> = descriptors
        .filter_map(|descriptor| std::fs::read_link(descriptor.ok()?.path()).ok())
        .filter_map(|link| {
            Some(
                link.to_str()?
                    .strip_prefix("socket:[")?
                    .strip_suffix(']')?
                    .to_owned(),
            )
        })
        .collect();
    let tables = [
        ("tcp", "tcp"),
        ("tcp", "tcp6"),
        ("udp", "udp"),
        ("udp", "udp6"),
    ];
    // One reading skips a row if any process closes a socket meanwhile.
    let sockets = tables.repeat(4).into_iter().flat_map(|(protocol, table)| {
        // A kernel without IPv6 has no such table.
        let text =
            std::fs::read_to_string(format!("/proc/{process}/net/{table}")).unwrap_or_default();
        text.lines()
            .skip(1)
            .filter_map(socket)
            .map(|socket| (protocol, socket))
            .collect::<Vec<_>>()
    });
    let by_inode: BTreeMap<String, (&'static str, SocketEntry)> = sockets
        .map(|(protocol, socket)| (socket.inode.clone(), (protocol, socket)))
        .collect();
    let own = inodes.iter().filter_map(|inode| by_inode.get(inode));
    // Every unconnected UDP socket accepts datagrams.
    let takes = own.filter(|(protocol, socket)| match *protocol {
        "tcp" => socket.state == LISTEN,
        _ => socket.remote_port == 0,
    });
    takes
        .map(|(protocol, socket)| (*protocol, socket.local))
        .collect()
}

/// A row of the kernel's socket tables.
struct SocketEntry {
    local: SocketAddr,
    remote_port: u16,
    state: String,
    inode: String,
}

fn socket(line: &str) -> Option<SocketEntry> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (_, remote_port) = fields.get(2)?.split_once(':')?;
    Some(SocketEntry {
        local: address(fields.get(1)?)?,
        remote_port: u16::from_str_radix(remote_port, 16).ok()?,
        state: (*fields.get(3)?).to_owned(),
        inode: (*fields.get(9)?).to_owned(),
    })
}

/// Parses an address. The kernel prints its network-order bytes as native 32-bit integers.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| {
        Some(
            u32::from_str_radix(ip.get(8 * at..8 * at + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    };
    let ip: IpAddr = if ip.len() == 8 {
        Ipv4Addr::from(word(0)?).into()
    } else {
        let words = [word(0)?, word(1)?, word(2)?, word(3)?];
        let bytes: Vec<u8> = words.concat();
        Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into()
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// Checks the helper that the tests above depend on.
#[test]
fn sockets_of_this_process_are_found() {
    let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let found = listening(std::process::id());
    assert!(
        found.contains(&("tcp", tcp.local_addr().unwrap())),
        "{found:?}"
    );
    assert!(
        found.contains(&("udp", udp.local_addr().unwrap())),
        "{found:?}"
    );
    let client = std::net::TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
    assert!(!listening(std::process::id()).contains(&("tcp", client.local_addr().unwrap())));
    assert_eq!(
        address("0100007F:FDE9"),
        Some("127.0.0.1:65001".parse().unwrap())
    );
    assert_eq!(
        address("00000000000000000000000001000000:1F42"),
        Some("[::1]:8002".parse().unwrap())
    );
}
