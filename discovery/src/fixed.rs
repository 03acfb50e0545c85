//! Addresses as operators write them: an IP address or host name, and a port.
//!
//! They are *bootstrap addresses*, or *seeds* in this crate: an agent contacts them to join the
//! cluster.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

pub use darter_common::host::is_host_name;

/// A bootstrap address as an operator writes it: an IP address or host name, with a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SeedAddress {
    /// An IP address.
    Literal(SocketAddr),
    /// A host name, which is resolved periodically.
    Name {
        /// The host name.
        host: String,
        /// The port.
        port: u16,
    },
}

/// An invalid address. This is a configuration error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SeedAddressError {
    /// The port is missing or is not a number between 1 and 65535.
    #[error("a port between 1 and 65535 must follow the host, as in host:8002")]
    Port,
    /// The host is neither an IP address nor a host name.
    #[error("neither an IP address nor a host name (IPv6 addresses need brackets)")]
    Host,
}

impl FromStr for SeedAddress {
    type Err = SeedAddressError;

    fn from_str(text: &str) -> Result<Self, SeedAddressError> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() == 0 {
                Err(SeedAddressError::Port)
            } else {
                Ok(Self::Literal(address))
            };
        }
        let (host, port) = text.rsplit_once(':').ok_or(SeedAddressError::Port)?;
        let port = port
            .parse()
            .ok()
            .filter(|port| *port != 0)
            .ok_or(SeedAddressError::Port)?;
        if !is_host_name(host) {
            return Err(SeedAddressError::Host);
        }
        Ok(Self::Name {
            host: host.to_ascii_lowercase(),
            port,
        })
    }
}

impl fmt::Display for SeedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Literal(address) => address.fmt(f),
            Self::Name { host, port } => write!(f, "{host}:{port}"),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed() {
        for (text, expected) in [
            (
                "10.0.0.1:8002",
                Ok(SeedAddress::Literal("10.0.0.1:8002".parse().unwrap())),
            ),
            (
                "[fd00::1]:8002",
                Ok(SeedAddress::Literal("[fd00::1]:8002".parse().unwrap())),
            ),
            (
                "Seed-1.Example.org:80",
                Ok(SeedAddress::Name {
                    host: "seed-1.example.org".into(),
                    port: 80,
                }),
            ),
            (
                "seed.:80",
                Ok(SeedAddress::Name {
                    host: "seed.".into(),
                    port: 80,
                }),
            ),
            ("10.0.0.1", Err(SeedAddressError::Port)),
            ("10.0.0.1:0", Err(SeedAddressError::Port)),
            ("seed", Err(SeedAddressError::Port)),
            ("seed:", Err(SeedAddressError::Port)),
            ("seed:0", Err(SeedAddressError::Port)),
            ("seed:65536", Err(SeedAddressError::Port)),
            ("10.0.0.300:8002", Err(SeedAddressError::Host)),
            ("fd00::1:8002", Err(SeedAddressError::Host)),
            (":8002", Err(SeedAddressError::Host)),
            ("a..b:8002", Err(SeedAddressError::Host)),
            ("-a:8002", Err(SeedAddressError::Host)),
            ("http://seed:8002", Err(SeedAddressError::Host)),
            ("", Err(SeedAddressError::Port)),
        ] {
            assert_eq!(text.parse::<SeedAddress>(), expected, "{text}");
            if let Ok(address) = text.parse::<SeedAddress>() {
                assert_eq!(address.to_string().parse(), Ok(address));
            }
        }
    }
}
