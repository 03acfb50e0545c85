//! Finds the Unix users that own the listening TCP sockets at an address of this host.

use std::fs;
use std::net::{IpAddr, SocketAddr};

/// The kernel's tables of sockets and their owners; see proc(5).
const SOCKET_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// The code for a listening socket in the tables' column of states.
const STATE_LISTEN: &str = "0A";

/// Returns the user IDs whose TCP listeners overlap with `address`: the ports are equal, and the IP
/// addresses are equal or one of them is a wildcard such as `0.0.0.0`.
pub fn listener_user_ids(address: SocketAddr) -> Vec<u32> {
    let tables = SOCKET_TABLES
        .iter()
        .filter_map(|path| fs::read_to_string(path).ok());
    tables
        .flat_map(|table| listener_user_ids_in(&table, address))
        .collect()
}

/// Like `listener_user_ids`, for the text of one table. The columns 1, 3 and 7, counted from 0,
/// contain the local address, the state and the user ID.
fn listener_user_ids_in(table: &str, address: SocketAddr) -> Vec<u32> {
    let wanted_ip = address.ip().to_canonical();
    let user_id_if_overlapping = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let (ip, port) = columns.get(1)?.split_once(':')?;
        if u16::from_str_radix(port, 16) != Ok(address.port()) || *columns.get(3)? != STATE_LISTEN {
            return None;
        }
        let ip = parse_ip(ip)?.to_canonical();
        let overlaps = ip == wanted_ip || ip.is_unspecified() || wanted_ip.is_unspecified();
        columns.get(7)?.parse().ok().filter(|_| overlaps)
    };
    table.lines().filter_map(user_id_if_overlapping).collect()
}

/// Parses an IP address as a socket table has it. The kernel prints each group of four bytes as a
/// number in this machine's byte order.
fn parse_ip(hex: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for at in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(at..at + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => Some(v4.into()),
        Err(bytes) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_owners_are_read_from_the_socket_table() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:3A9B 00000000:0000 0A 00000000:00000000 00:00000000 00000000   997        0 31 1 0 100 0 0 10 0
   1: 0100007F:3A9C 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 32 1 0 100 0 0 10 0
   2: 0100007F:3A9B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000  1000        0 33 1 0 100 0 0 10 0
   3: 0200007F:3A9B 00000000:0000 0A 00000000:00000000 00:00000000 00000000   998        0 34 1 0 100 0 0 10 0
   4: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0:0 0:0 0 33 0 35
   5: 0000000000000000FFFF00000100007F:0051 00000000000000000000000000000000:0000 0A 0:0 0:0 0 34 0 36";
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
            assert_eq!(
                listener_user_ids_in(table, address.parse().unwrap()),
                user_ids,
                "{address}"
            );
        }
    }
}
