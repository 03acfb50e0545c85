//! Asks the kernel which Unix user owns a TCP socket in this network namespace. The kernel gives
//! the ID that the user has in this process's user namespace, so root of a rootless container is
//! not root here.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP, TCP_LISTEN};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use procfs::net::TcpNetEntry;
use procfs::process::{FDTarget, all_processes};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// The cookie that matches any socket (`INET_DIAG_NOCOOKIE`).
const ANY_COOKIE: [u8; 8] = [0xff; 8];

/// The kernel describes one socket in about 130 bytes.
const REPLY_BYTES_MAX: usize = 1024;

/// A TCP socket, as the kernel reports it.
#[derive(Clone, Copy, Debug)]
pub struct TcpSocket {
    local: SocketAddr,
    remote: SocketAddr,
    state: u8,
    user_id: u32,
    inode: u64,
}

impl TcpSocket {
    /// Finds the socket that is connected from `local` to `remote`, with sock_diag(7). This takes
    /// microseconds, but finds nothing on a kernel without `CONFIG_INET_DIAG`.
    #[must_use]
    pub fn look_up(local: SocketAddr, remote: SocketAddr) -> Option<Self> {
        let found = ask_sock_diag(canonical(local), canonical(remote)).ok()?;
        // If no connection matches, the kernel returns a listener on that port.
        found.connects(local, remote).then_some(found)
    }

    /// Like [`Self::look_up`] on any kernel, but reads the list of all sockets. Blocking.
    #[must_use]
    pub fn search_tables(local: SocketAddr, remote: SocketAddr) -> Option<Self> {
        all_sockets().find(|socket| socket.connects(local, remote))
    }

    /// Returns the owner's user ID, or `None` if its program has closed the socket. The kernel
    /// may report such a socket as root's.
    #[must_use]
    pub fn owner(&self) -> Option<u32> {
        (self.inode != 0).then_some(self.user_id)
    }

    /// Returns whether a process of this user has the socket open, among those that `/proc` shows.
    /// Blocking.
    #[must_use]
    pub fn is_open_in_this_pid_namespace(&self) -> bool {
        let processes = all_processes().into_iter().flatten().flatten();
        let mut descriptors = processes
            .flat_map(|process| process.fd())
            .flatten()
            .flatten();
        descriptors
            .any(|open| matches!(open.target, FDTarget::Socket(inode) if inode == self.inode))
    }

    fn connects(&self, local: SocketAddr, remote: SocketAddr) -> bool {
        canonical(self.local) == canonical(local) && canonical(self.remote) == canonical(remote)
    }

    fn listens_at(&self, address: SocketAddr) -> bool {
        let ips = [self.local, address].map(|address| address.ip().to_canonical());
        let overlaps = ips[0] == ips[1] || ips.iter().any(IpAddr::is_unspecified);
        self.state == TCP_LISTEN && self.local.port() == address.port() && overlaps
    }
}

impl From<TcpNetEntry> for TcpSocket {
    fn from(entry: TcpNetEntry) -> Self {
        Self {
            local: entry.local_address,
            remote: entry.remote_address,
            state: entry.state.to_u8(),
            user_id: entry.uid,
            inode: entry.inode,
        }
    }
}

/// Returns the user IDs whose TCP listeners overlap with `address`: the ports are equal, and the IP
/// addresses are equal or one of them is a wildcard such as `0.0.0.0`.
pub fn listener_user_ids(address: SocketAddr) -> Vec<u32> {
    let listeners = all_sockets().filter(|socket| socket.listens_at(address));
    listeners.map(|socket| socket.user_id).collect()
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn ask_sock_diag(local: SocketAddr, remote: SocketAddr) -> io::Result<TcpSocket> {
    let mut request = NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
        family: if local.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_address: local.ip(),
            source_port: local.port(),
            destination_address: remote.ip(),
            destination_port: remote.port(),
            interface_id: 0,
            cookie: ANY_COOKIE,
        },
    }));
    request.header.flags = NLM_F_REQUEST;
    request.finalize();
    let mut request_bytes = vec![0; request.buffer_len()];
    request.serialize(&mut request_bytes);

    let kernel = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&kernel, &request_bytes, SendFlags::empty())?;
    // The kernel has queued its reply when `send` returns.
    let mut reply = [0; REPLY_BYTES_MAX];
    let (length, _) = rustix::net::recv(&kernel, &mut reply, RecvFlags::DONTWAIT)?;
    let reply = NetlinkMessage::deserialize(&reply[..length]).map_err(io::Error::other)?;
    let NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) = reply.payload else {
        return Err(io::ErrorKind::NotFound.into());
    };
    let id = &found.header.socket_id;
    Ok(TcpSocket {
        local: SocketAddr::new(id.source_address, id.source_port),
        remote: SocketAddr::new(id.destination_address, id.destination_port),
        state: found.header.state,
        user_id: found.header.uid,
        inode: found.header.inode.into(),
    })
}

fn all_sockets() -> impl Iterator<Item = TcpSocket> {
    // A kernel without IPv6 has no second table.
    let tables = [procfs::net::tcp, procfs::net::tcp6].into_iter();
    tables
        .flat_map(|read| read().unwrap_or_default())
        .map(TcpSocket::from)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use procfs::FromReadSI as _;
    use procfs::net::TcpNetEntries;

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let own_user_id = rustix::process::geteuid().as_raw();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let (_accepted, client_address) = listener.accept().unwrap();
        let owners = |local, remote| {
            [TcpSocket::look_up, TcpSocket::search_tables]
                .map(|find| find(local, remote).and_then(|socket| socket.owner()))
        };
        assert_eq!(owners(client_address, server), [Some(own_user_id); 2]);
        // A listener on the client's port is not the client.
        assert_eq!(owners(server, server), [None; 2]);
        drop(client);
        assert_eq!(owners(client_address, server), [None; 2]);
    }

    #[test]
    fn listener_owners_are_read_from_the_socket_table() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:3A9B 00000000:0000 0A 00000000:00000000 00:00000000 00000000   997        0 31 1 0 100 0 0 10 0
   1: 0100007F:3A9C 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 32 1 0 100 0 0 10 0
   2: 0100007F:3A9B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000  1000        0 33 1 0 100 0 0 10 0
   3: 0200007F:3A9B 00000000:0000 0A 00000000:00000000 00:00000000 00000000   998        0 34 1 0 100 0 0 10 0
   4: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0:0 0:0 0 33 0 35
   5: 0000000000000000FFFF00000100007F:0051 00000000000000000000000000000000:0000 0A 0:0 0:0 0 34 0 36";
        let system = procfs::current_system_info();
        let TcpNetEntries(entries) = TcpNetEntries::from_read(table.as_bytes(), system).unwrap();
        // The table's ports are hexadecimal: 3A9B is 15003, and 0050 is 80.
        for (address, user_ids) in [
            ("127.0.0.1:15003", vec![997]),
            ("0.0.0.0:15003", vec![997, 998]),
            ("127.0.0.3:15003", vec![]),
            ("127.0.0.1:15004", vec![0]),
            ("127.0.0.1:1", vec![]),
            ("127.0.0.1:80", vec![33]),
            ("127.0.0.1:81", vec![34]),
        ] {
            let sockets = entries.iter().cloned().map(TcpSocket::from);
            let listeners = sockets.filter(|socket| socket.listens_at(address.parse().unwrap()));
            let found = Vec::from_iter(listeners.map(|socket| socket.user_id));
            assert_eq!(found, user_ids, "{address}");
        }
    }
}
