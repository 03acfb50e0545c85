//! What the configuration must know of this host: its name, and which addresses are its own.

use std::net::{IpAddr, UdpSocket};

pub use darter_common::route::outward;

/// The name of this host.
#[must_use]
pub fn name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Whether a socket can be bound to `ip`, which is whether it is one of this host's.
///
/// Always true where `ip_nonlocal_bind` is set.
#[must_use]
pub fn has(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn loopback_is_ours_and_documentation_is_not() {
        assert!(has(Ipv4Addr::LOCALHOST.into()));
        assert!(has(Ipv4Addr::new(127, 9, 9, 9).into()));
        assert!(!has(Ipv4Addr::new(203, 0, 113, 7).into()));
    }

    #[test]
    fn what_is_found_is_ours() {
        assert!(!name().is_empty());
        for (v4, v6) in [(true, false), (false, true), (true, true)] {
            if let Some(ip) = outward(v4, v6) {
                assert!(has(ip) && !ip.is_loopback(), "{ip}");
                assert!(if ip.is_ipv4() { v4 } else { v6 });
            }
        }
        assert_eq!(outward(false, false), None);
    }
}
