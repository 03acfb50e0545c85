//! The *standby*: an agent that runs in a container, and has been replaced in a hot restart by a
//! new agent, its *successor*. The standby waits in case its successor fails.
//!
//! Kubernetes keeps the old pod until the new one is ready, which takes at least the initial delay
//! of the new pod's startup probe. If the old pod became unready in that time, the DaemonSet
//! controller would delete it and go on to the next node. A bad release would then reach all nodes.
//! So the standby keeps its pod ready when the successor crashes or hangs. It starts an agent again
//! after a crash, and serves the admin port during a hang.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::back_channel::{BackChannel, BackChannelSender};
use super::inheritance::{Inheritance, ListenerInfo};
use super::running::{AgentSetup, RunningAgent};
use super::start::start_with_retries;
use darter_admin::AdminState;

/// The interval at which the standby probes its successor, and the timeout of that probe. The
/// standby must step in before three of the kubelet's own probes have failed, which takes 15 s.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// How long the standby serves the admin port for a hung successor, before it probes again.
const ADMIN_TAKEOVER_DURATION: Duration = Duration::from_secs(15);

/// What an agent keeps after it has been replaced, so that it can start again.
pub(super) struct Standby {
    pub(super) setup: AgentSetup,
    /// The listening sockets. While neither the standby nor its successor accepts connections,
    /// clients wait in the sockets' backlogs.
    listeners: Vec<(ListenerInfo, Arc<TcpListener>)>,
    /// The key that keeps the sealed URLs and tokens of clients valid from one agent to the next
    /// (see [`Inheritance`]).
    sealing_key: [u8; 32],
    /// The sending end of the channel through which retired agents connect to the newest agent. The
    /// standby only waits for the channel to close, which happens when no agent has the receiving
    /// end. If the successor is replaced in turn, it passes the receiving end on.
    back_channel: BackChannelSender,
    admin: Arc<AdminState>,
}

impl Standby {
    /// Closes any listener whose address is not among `successor_addresses`, because nobody would
    /// accept its clients.
    pub(super) fn new(agent: &RunningAgent, successor_addresses: &[SocketAddr]) -> Self {
        let mut listeners = agent.inheritance.listeners.clone();
        listeners.retain(|(info, _)| successor_addresses.contains(&info.address));
        Self {
            setup: agent.setup.clone(),
            listeners,
            sealing_key: agent.inheritance.sealing_key,
            back_channel: agent.inheritance.back_channel.sender.clone(),
            admin: agent.admin.clone(),
        }
    }

    /// Waits until no successor is left. Meanwhile, the standby serves the admin port if the
    /// successor hangs.
    pub(super) async fn wait_until_no_successor(&self) {
        tokio::select! {
            () = self.back_channel.wait_until_no_successor() => {}
            () = self.answer_for_hung_successor() => {}
        }
    }

    /// Starts an agent with the configuration in `setup`, which is from before the hot restart. The
    /// caller may have updated the entries of `hold` there.
    pub(super) async fn restart_agent(self) -> anyhow::Result<RunningAgent> {
        let inheritance = Inheritance {
            listeners: self.listeners,
            back_channel: BackChannel::new()?,
            sealing_key: self.sealing_key,
            // The standby no longer has the ports for gossip and peers.
            member_ports: Vec::new(),
            cache_dir: self.setup.config.cache.dir.clone(),
        };
        // `Self::new` may have closed some listeners. They are bound again now, so that their
        // clients can connect even if the start has to wait for the cache's lock. If binding fails,
        // `start_with_retries` retries it.
        let inheritance = inheritance
            .with_listeners_for(&self.setup.config)
            .unwrap_or(inheritance);
        let agent = start_with_retries(&self.setup, &inheritance).await?;
        agent.wait_briefly_for_members().await;
        Ok(agent)
    }

    /// Serves the admin port while the successor does not. Never returns.
    ///
    /// The kubelet's probes for both the old and the new pod go to that port. The standby responds
    /// to the old pod's probes with success. It responds to the new pod's startup probe
    /// (`/livez?started`) with an error, as does any agent that has stopped accepting clients. So
    /// the kubelet restarts only the successor.
    async fn answer_for_hung_successor(&self) {
        let address = self.setup.config.admin.listen;
        let mut listeners = self.listeners.iter();
        let Some((_, listener)) = listeners.find(|(info, _)| info.address == address) else {
            return std::future::pending().await;
        };
        loop {
            sleep(PROBE_INTERVAL).await;
            if timeout(PROBE_INTERVAL, probe(address)).await.is_ok() {
                continue;
            }
            tracing::warn!("the new agent does not answer on the admin port");
            let listener = listener.try_clone();
            let Ok(listener) = listener.and_then(tokio::net::TcpListener::from_std) else {
                continue;
            };
            let stop = CancellationToken::new();
            let stop_later = async {
                sleep(ADMIN_TAKEOVER_DURATION).await;
                stop.cancel();
            };
            tokio::join!(self.admin.clone().run(listener, stop.clone()), stop_later);
        }
    }
}

/// Returns once the admin port has begun to answer, or the connection has failed.
async fn probe(address: SocketAddr) -> std::io::Result<u8> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await?;
    stream.read_u8().await
}
