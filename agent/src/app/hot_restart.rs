//! The protocol of a hot restart, in which a new agent in another process, the *successor*, takes
//! over from the running agent. They talk over a Unix socket (see the module `socket`). Each row
//! below has what one side does, and then the message that it sends.
//!
//! | successor | running agent |
//! |---|---|
//! | checks its configuration: `Ask` | |
//! | | `Inheritance`, followed by its sockets |
//! | binds the listeners that it needs and has not inherited: `Prepared` | |
//! | | stops accepting, leaves the cluster, unlocks the cache: `Released` |
//! | opens the cache and joins: `Started` | |
//! | | names the successor to systemd as the main process: `Retired` |
//! | `Listening`, with its addresses | |
//!
//! The *inheritance* is what the successor takes over: the listening sockets, the key that seals
//! the URLs given to clients, and the *back channel*. The back channel is a socket pair over which
//! all retired agents reach the newest agent, for example to read the rest of a blob from the
//! cache.
//!
//! The successor may send `Failed` instead of any of its messages. It accepts no client before the
//! end of the protocol, so until then it can die without harm. Each message is JSON, preceded by
//! its length as a big-endian 32-bit number.

mod socket;

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

pub(super) use self::socket::HotRestartSocket;
use super::back_channel::BackChannel;
use super::fd_passing;
use super::inheritance::{Inheritance, ListenerInfo};

/// What a successor prints when it has taken over. `darter reload` waits for this line.
pub(crate) const TOOK_OVER_MESSAGE: &str = "the new agent has taken over";

/// What a successor prints when it has failed, after it has sent the reason to the running agent.
pub(crate) const GAVE_UP_MESSAGE: &str = "the new agent cannot take over";

/// The timeout for one step of the protocol. It is long, because a step may close or open a large
/// cache.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a failed successor may take to exit by itself, before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The size limit for a message, which bounds the buffer for it. A longer message is cut off, and
/// so cannot be parsed.
const MESSAGE_BYTES_MAX: u32 = 1 << 20;

/// The most characters of a failure's reason to send. The rest is only in the successor's log.
const REASON_CHARS_MAX: usize = 2000;

/// A message between the two agents. Other releases of darter parse the names of its variants and
/// fields, so those must not change.
#[derive(Serialize, Deserialize)]
enum Message {
    Step(Step),
    /// The fields of an [`Inheritance`]. Its sockets follow the message.
    Inheritance {
        listeners: Vec<ListenerInfo>,
        /// The key that seals URLs. Without a cluster secret, it also protects the tokens that the
        /// agent issues.
        key: [u8; 32],
        /// The running agent's ports for gossip and peers. Their sockets are not inherited, but
        /// bound again.
        member_ports: Vec<u16>,
        /// The running agent's cache directory. A successor with another directory first checks
        /// that its own is usable.
        cache_dir: PathBuf,
    },
    /// The successor gives up, for this reason.
    Failed(String),
    /// The addresses on which the successor listens.
    Listening(Vec<SocketAddr>),
}

/// A message without data; see the table at the top of this file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    Ask,
    Prepared,
    Released,
    Started,
    Retired,
}

/// The connection between a running agent and its successor. Both run as the same user.
pub(crate) struct HotRestart {
    stream: UnixStream,
    /// The other agent's process ID, or `None` if that agent is in another container.
    pub(super) other_agent_pid: Option<Pid>,
}

impl HotRestart {
    /// Wraps a connection. Fails if the other process runs as another user, who must not get the
    /// sockets and the key.
    pub(super) fn new(stream: UnixStream) -> anyhow::Result<Self> {
        let other_process = stream.peer_cred()?;
        ensure!(
            other_process.uid() == geteuid().as_raw(),
            "only the agent's own user can take over, and the other process runs as {}",
            other_process.uid()
        );
        let other_agent_pid = other_process.pid().and_then(Pid::from_raw);
        Ok(Self {
            stream,
            other_agent_pid,
        })
    }

    /// Returns whether `directory` has a socket for hot restarts. The agent that has created the
    /// socket may have ended since.
    pub(crate) fn has_socket(directory: &Path) -> bool {
        directory.join(socket::NAME).exists()
    }

    /// Connects to the agent that listens in `directory`, if one does.
    pub(crate) async fn connect(directory: &Path) -> anyhow::Result<Option<Self>> {
        let stream = socket::connect(directory).await;
        let stream =
            stream.with_context(|| format!("cannot ask the agent in {}", directory.display()))?;
        stream.map(Self::new).transpose()
    }

    pub(super) async fn send_step(&mut self, step: Step) -> io::Result<()> {
        self.send(&Message::Step(step)).await
    }

    /// Waits for the next message, and fails unless it is `step`.
    pub(super) async fn expect_step(&mut self, step: Step) -> anyhow::Result<()> {
        match self.receive().await? {
            Message::Step(received) if received == step => Ok(()),
            _ => bail!("the other agent has skipped the step {step:?}"),
        }
    }

    /// Tells the running agent why its successor gives up.
    pub(crate) async fn send_failure(&mut self, reason: &str) {
        let reason = reason.chars().take(REASON_CHARS_MAX).collect();
        // The running agent may be gone.
        let _ = self.send(&Message::Failed(reason)).await;
    }

    /// Tells the retired agent which listeners the successor uses. If the retired agent stays as a
    /// standby, it closes its other listeners, because nobody would accept their clients.
    pub(super) async fn send_listener_addresses(&mut self, inheritance: &Inheritance) {
        let addresses = inheritance
            .listeners
            .iter()
            .map(|(listener_info, _)| listener_info.address);
        // The retired agent may have ended.
        let _ = self.send(&Message::Listening(addresses.collect())).await;
    }

    /// Returns the addresses on which the successor listens, or none if it does not say.
    pub(super) async fn receive_listener_addresses(&mut self) -> Vec<SocketAddr> {
        match self.receive().await {
            Ok(Message::Listening(addresses)) => addresses,
            _ => Vec::new(),
        }
    }

    /// Kills a failed successor unless it exits within `EXIT_TIMEOUT`, because it may hold the lock
    /// on the cache. A successor in another container cannot be killed.
    pub(super) async fn kill_if_stuck(mut self) {
        // The successor's exit closes the connection. A late message before that is discarded.
        let mut discarded = tokio::io::sink();
        let exit_result = timeout(
            EXIT_TIMEOUT,
            tokio::io::copy(&mut self.stream, &mut discarded),
        )
        .await;
        if let (Err(_), Some(process)) = (exit_result, self.other_agent_pid) {
            // The process may have ended just now.
            let _ = kill_process(process, Signal::KILL);
        }
    }

    /// Sends the [`Inheritance`]: a message, then each listener, then both ends of the back
    /// channel.
    pub(super) async fn send_inheritance(&mut self, inheritance: &Inheritance) -> io::Result<()> {
        let message = Message::Inheritance {
            listeners: inheritance
                .listeners
                .iter()
                .map(|(listener_info, _)| *listener_info)
                .collect(),
            key: inheritance.sealing_key,
            member_ports: inheritance.member_ports.clone(),
            cache_dir: inheritance.cache_dir.clone(),
        };
        self.send(&message).await?;
        // Each descriptor has to travel with a byte of data. That byte, 0, has no meaning here.
        for (_, listener) in &inheritance.listeners {
            fd_passing::send(&self.stream, 0, listener.as_fd()).await?;
        }
        for end in inheritance.back_channel.ends() {
            fd_passing::send(&self.stream, 0, end).await?;
        }
        Ok(())
    }

    /// Receives the inheritance, in the order in which it is sent.
    pub(super) async fn receive_inheritance(&mut self) -> anyhow::Result<Inheritance> {
        let Message::Inheritance {
            listeners: listener_infos,
            key,
            member_ports,
            cache_dir,
        } = self.receive().await?
        else {
            bail!("the running agent has not passed its listeners");
        };
        let receive_descriptor = async || {
            fd_passing::receive(&self.stream)
                .await
                .map(|(_data_byte, descriptor)| descriptor)
        };
        let mut listeners = Vec::new();
        for listener_info in listener_infos {
            listeners.push((listener_info, Arc::new(receive_descriptor().await?.into())));
        }
        Ok(Inheritance {
            listeners,
            back_channel: BackChannel::from_ends([
                receive_descriptor().await?,
                receive_descriptor().await?,
            ])?,
            sealing_key: key,
            member_ports,
            cache_dir,
        })
    }

    async fn send(&mut self, message: &Message) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        let length = u32::try_from(json.len()).map_err(io::Error::other)?;
        self.stream
            .write_all(&[&length.to_be_bytes()[..], &json].concat())
            .await
    }

    /// Receives a message. `Failed` becomes an error with the successor's reason.
    async fn receive(&mut self) -> anyhow::Result<Message> {
        let read = async {
            let length = self.stream.read_u32().await?.min(MESSAGE_BYTES_MAX);
            let mut json = vec![0; length as usize];
            self.stream.read_exact(&mut json).await.map(|_| json)
        };
        let json = timeout(STEP_TIMEOUT, read)
            .await
            .map_err(|_| {
                anyhow!(
                    "the other agent has been silent for {} s",
                    STEP_TIMEOUT.as_secs()
                )
            })?
            .map_err(|_| {
                anyhow!("the other agent has closed the connection during the hot restart")
            })?;
        match serde_json::from_slice(&json)
            .context("cannot parse a message from the other agent")?
        {
            Message::Failed(reason) => Err(anyhow!(reason)),
            message => Ok(message),
        }
    }
}
