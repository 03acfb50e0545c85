//! The listeners for clients, where systemd opened them (socket activation, as sd_listen_fds(3) describes it).
//!
//! systemd keeps the sockets while the agent is restarted, so clients that connect meanwhile wait in the kernel's queue
//! instead of being refused; with `HTTPS_PROXY`, and in the middle of a pull of CRI-O and podman, a refused connection is a
//! failed pull.
//!
//! Not here: opening a socket where none was passed, which the caller does.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};

use listenfd::ListenFd;
use rustix::net::sockopt::socket_acceptconn;

/// Sockets that are looked at, at the most: more than a node has registries.
const SOCKETS_MAX: usize = 64;

/// Listeners that were passed to this process, by their addresses.
pub type Passed = BTreeMap<SocketAddr, TcpListener>;

/// Why what was passed cannot be used. Nothing was started; the operator must mend the unit or the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ActivationError {
    /// It is no TCP socket, or it cannot be looked at.
    #[error("a socket that was passed to this process cannot be used: {0}")]
    Unusable(#[source] io::Error),
    /// It is a connection, as with `Accept=yes`.
    #[error(
        "a socket that was passed to this process is a connection and no listener (Accept=no is needed)"
    )]
    Connected,
    /// It is on another address.
    #[error(
        "a socket that was passed to this process listens on {passed}, but clients are served on {}: each ListenStream= of the \
         socket unit must be proxy.listen or one of registry_mirror.listeners",
        written(wanted)
    )]
    Elsewhere {
        /// Where it listens.
        passed: SocketAddr,
        /// Where it might.
        wanted: Vec<SocketAddr>,
    },
}

fn written(addresses: &[SocketAddr]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Takes the listeners that were passed to this process for some of the addresses `wanted`. To be called once, before there
/// are threads and before any file is opened: the sockets are known by their numbers, and the variables that tell of them
/// are removed.
///
/// # Errors
/// If anything else was passed than TCP listeners on these addresses.
pub fn take(wanted: &[SocketAddr]) -> Result<Passed, ActivationError> {
    let variable = |name| std::env::var(name).ok();
    let count = count(
        variable("LISTEN_PID").as_deref(),
        variable("LISTEN_FDS").as_deref(),
        std::process::id(),
    );
    if count == 0 {
        return Ok(Passed::new());
    }
    let mut sockets = ListenFd::from_env();
    let mut take = |at| {
        let listener = sockets
            .take_tcp_listener(at)
            .map_err(ActivationError::Unusable)?;
        judge(
            listener.ok_or_else(|| ActivationError::Unusable(io::ErrorKind::NotFound.into()))?,
            wanted,
        )
    };
    (0..count).map(&mut take).collect()
}

/// How many sockets the variables tell of. Those of another process say nothing: they were inherited by accident.
fn count(listen_pid: Option<&str>, listen_fds: Option<&str>, process: u32) -> usize {
    let ours = listen_pid.and_then(|pid| pid.parse().ok()) == Some(process);
    let count = listen_fds.and_then(|count| count.parse().ok()).unwrap_or(0);
    if ours { count.min(SOCKETS_MAX) } else { 0 }
}

/// Passes the listener on, ready for the runtime, if it is one and on one of these addresses.
fn judge(
    listener: TcpListener,
    wanted: &[SocketAddr],
) -> Result<(SocketAddr, TcpListener), ActivationError> {
    if !socket_acceptconn(&listener).map_err(|error| ActivationError::Unusable(error.into()))? {
        return Err(ActivationError::Connected);
    }
    let passed = listener.local_addr().map_err(ActivationError::Unusable)?;
    let same = |listen: &&SocketAddr| (passed.ip(), passed.port()) == (listen.ip(), listen.port());
    let Some(listen) = wanted.iter().find(same) else {
        return Err(ActivationError::Elsewhere {
            passed,
            wanted: wanted.to_vec(),
        });
    };
    listener
        .set_nonblocking(true)
        .map_err(ActivationError::Unusable)?;
    Ok((*listen, listener))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::net::TcpStream;

    #[test]
    fn sockets_of_other_processes_are_not_ours() {
        for (pid, fds, expected) in [
            (Some("7"), Some("1"), 1),
            (Some("7"), Some("3"), 3),
            (Some("7"), Some("99999999999"), SOCKETS_MAX),
            (Some("7"), Some("0"), 0),
            (Some("7"), Some("one"), 0),
            (Some("7"), None, 0),
            (Some("8"), Some("1"), 0),
            (Some(""), Some("1"), 0),
            (None, Some("1"), 0),
            (None, None, 0),
        ] {
            assert_eq!(
                count(pid, fds, 7),
                expected,
                "LISTEN_PID={pid:?} LISTEN_FDS={fds:?}"
            );
        }
    }

    #[test]
    fn only_listeners_on_the_configured_addresses_are_taken() {
        let listener = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (passed, another) = (listener(), listener());
        let wanted = [another.local_addr().unwrap(), passed.local_addr().unwrap()];
        let (listen, taken) = judge(passed, &wanted).unwrap();
        assert_eq!(
            (listen, taken.local_addr().unwrap()),
            (wanted[1], wanted[1])
        );

        let passed = listener();
        let elsewhere = passed.local_addr().unwrap();
        let told = judge(passed, &wanted).unwrap_err().to_string();
        assert!(
            [elsewhere, wanted[0], wanted[1]]
                .iter()
                .all(|address| told.contains(&address.to_string())),
            "{told}"
        );

        let connection = TcpStream::connect(another.local_addr().unwrap()).unwrap();
        let local = connection.local_addr().unwrap();
        let connection = TcpListener::from(std::os::fd::OwnedFd::from(connection));
        assert!(matches!(
            judge(connection, &[local]),
            Err(ActivationError::Connected)
        ));
    }
}
