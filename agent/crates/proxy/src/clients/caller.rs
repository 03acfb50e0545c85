//! Finds out who is at the other end of a client's connection. An address proves nothing, because
//! every user of the host can connect over loopback.

use darter_common::sockets::TcpSocket;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use uzers::os::unix::GroupExt as _;

use super::slots::is_loopback;

const ROOT_USER_ID: u32 = 0;

/// Who has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Root, which container runtimes run as, or the agent's user, or a member of the agent's
    /// group. In another container, the agent's user ID is another user.
    Privileged,
    /// Another user, another host, or a client whose socket the kernel does not show.
    Stranger,
}

impl Caller {
    /// Asks the kernel about the other end of an accepted connection.
    pub async fn of(stream: &TcpStream) -> Self {
        let is_privileged = match socket_of_client(stream).await {
            None => false,
            Some(socket) if socket.owner() == Some(ROOT_USER_ID) => true,
            Some(socket) => spawn_blocking(move || is_of_agents_user_or_group(socket))
                .await
                .unwrap_or(false),
        };
        if is_privileged {
            Self::Privileged
        } else {
            Self::Stranger
        }
    }
}

async fn socket_of_client(stream: &TcpStream) -> Option<TcpSocket> {
    let client = stream.peer_addr().ok()?;
    let agent = stream.local_addr().ok()?;
    if !is_loopback(client.ip()) && client.ip() != agent.ip() {
        return None;
    }
    let socket = match TcpSocket::look_up(client, agent) {
        Some(socket) => socket,
        // Talos had no sock_diag before <https://github.com/siderolabs/pkgs/pull/1029>.
        None => spawn_blocking(move || TcpSocket::search_tables(client, agent))
            .await
            .ok()??,
    };
    // After a reset this fails, and another user's connection may have taken the client's port.
    stream.peer_addr().ok()?;
    Some(socket)
}

/// The kernel names only a socket's user, so the group comes from the user database. Blocking.
fn is_of_agents_user_or_group(socket: TcpSocket) -> bool {
    let Some(user_id) = socket.owner() else {
        return false;
    };
    let is_agents_user = user_id == uzers::get_effective_uid();
    let Some(user) = uzers::get_user_by_uid(user_id) else {
        // A number without an account names nobody: unrelated images run as 65532 too. So it counts
        // only within the agent's container.
        return is_agents_user && socket.is_open_in_this_pid_namespace();
    };
    let group_id = uzers::get_effective_gid();
    is_agents_user
        || user.primary_group_id() == group_id
        || uzers::get_group_by_gid(group_id)
            .is_some_and(|group| group.members().iter().any(|name| name == user.name()))
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_agents_user_is_privileged_while_its_socket_is_open() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let client = TcpStream::connect(listener.local_addr()?).await?;
        let (accepted, _) = listener.accept().await?;
        assert_eq!(Caller::of(&accepted).await, Caller::Privileged);
        drop(client);
        assert_eq!(Caller::of(&accepted).await, Caller::Stranger);
        Ok(())
    }
}
