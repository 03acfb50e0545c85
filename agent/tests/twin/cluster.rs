//! Real agents in this process, which start, stop and die.

use std::cell::RefCell;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use darter_agent::app::RunningAgent;
use darter_common::clock::WallTime;
use darter_demo::authority::CertificateAuthority;
use darter_metrics::Metrics;
use http::{Method, Request};
use http_body_util::{BodyExt as _, Full};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::layout::{Layout, Site};
use crate::script::TwinConversation;
use crate::settings::{AgentPort, CA_FILE, CA_KEY_FILE, LOGIN_FILE, NODES, SECRET_FILE, Settings};
use crate::users::{User, UserSecret};
use crate::{clients, in_process, provider, wire};
use darter_config::Config;
use darter_proxy::PasswordSealer;
use http::HeaderValue;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time in which members must agree on who is running.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The routes of the admin port that describe requests.
const REPORTS: [&str; 8] = [
    "/metrics",
    "/readyz?verbose",
    "/api/v1/tasks",
    "/api/v1/pulls",
    "/api/v1/missed",
    "/api/v1/images",
    "/api/v1/tunnels",
    "/api/v1/holdings",
];

pub(crate) struct TwinCluster {
    layout: Arc<Layout>,
    settings: Settings,
    dir: TempDir,
    agents: RefCell<[Option<RunningAgent>; NODES]>,
}

impl TwinCluster {
    pub(crate) async fn start(
        layout: Arc<Layout>,
        settings: Settings,
        authority: &CertificateAuthority,
    ) -> Self {
        // Syncing a real disk would take most of the time.
        let dir = match rustix::fs::statvfs("/dev/shm") {
            Ok(it) if it.f_bavail * it.f_frsize >= 1 << 30 => tempfile::tempdir_in("/dev/shm"),
            _ => tempfile::tempdir(),
        };
        let cluster = Self {
            layout,
            settings,
            dir: dir.unwrap(),
            agents: RefCell::default(),
        };
        cluster.write(CA_FILE, authority.certificate_pem());
        cluster.write(CA_KEY_FILE, authority.key_pem());
        cluster.write(SECRET_FILE, &STANDARD.encode(rand::random::<[u8; 32]>()));
        cluster.write_login(0);
        let kubelet_config = provider::config(&cluster.layout, cluster.dir());
        cluster.write(provider::CONFIG_FILE, &kubelet_config.to_string());
        cluster.date_passwords(Duration::ZERO);
        if cluster.settings.identities.contains(&true) {
            tokio::spawn(provider::hold_clock_for_programs());
        }
        for node in 0..cluster.settings.nodes {
            cluster.start_node(node).await;
        }
        cluster.agree().await;
        cluster
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Writes the password with this serial number into `credentials_file`.
    pub(crate) fn write_login(&self, serial: usize) {
        let user = User::Robot;
        let site = Site::Cache;
        self.write(LOGIN_FILE, &UserSecret { user, site, serial }.login());
    }

    /// Has the credential provider issue the passwords of the time after `wait`.
    pub(crate) fn date_passwords(&self, wait: Duration) {
        let serial = provider::password_serial(WallTime::now().plus(wait), 0);
        self.write(provider::EXPIRY_FILE, &format!("{serial}\n"));
    }

    /// Returns the header that `node configure` has written, if the client's login is its node's.
    pub(crate) fn sealed_login(&self, talk: &TwinConversation) -> Option<HeaderValue> {
        let login = clients::secret(talk, &self.layout).filter(|_| talk.has_node_login())?;
        let text = self.settings.config(&self.layout, talk.node, self.dir());
        let config = Config::parse("twin", &text.to_string(), std::iter::empty()).unwrap();
        let sealer = PasswordSealer::new(&darter_proxy::settings::proxy(&config).unwrap()).unwrap();
        let server = sealer.contacted_server(&self.layout.address(login.site).to_string())?;
        let sealed = sealer.seal(&server, &login.basic().parse().unwrap());
        Some(sealed.unwrap().parse().unwrap())
    }

    pub(crate) fn running(&self) -> Vec<usize> {
        let agents = self.agents.borrow();
        (0..NODES).filter(|node| agents[*node].is_some()).collect()
    }

    /// Returns `node` if it is running, or else the next one that is.
    pub(crate) fn running_from(&self, node: usize) -> usize {
        let running = self.running();
        *running
            .iter()
            .find(|it| **it >= node)
            .unwrap_or(&running[0])
    }

    /// Starts an agent that is not running. It finds the cache that it left.
    pub(crate) async fn start_node(&self, node: usize) {
        let text = self.settings.config(&self.layout, node, self.dir());
        let agent = in_process::start(&text.to_string(), self.settings.built_in_limits).await;
        self.agents.borrow_mut()[node] = Some(agent);
    }

    /// Takes a running agent out of the cluster, for the caller to stop.
    pub(crate) fn remove(&self, node: usize) -> RunningAgent {
        self.agents.borrow_mut()[node].take().unwrap()
    }

    /// Waits until every agent counts exactly the running ones as members.
    pub(crate) async fn agree(&self) {
        let running = self.running();
        let agrees = |node: &usize| {
            self.metrics(*node, |metrics| metrics.members.get()) == Some(running.len() as i64)
        };
        let agreed = timeout(AGREEMENT_TIMEOUT, async {
            while !running.iter().all(agrees) {
                sleep(POLL_INTERVAL).await;
            }
        });
        agreed.await.expect("the members never agreed");
    }

    /// Reads the metrics of an agent, if it is running.
    pub(crate) fn metrics<T>(&self, node: usize, read: impl FnOnce(&Metrics) -> T) -> Option<T> {
        let agents = self.agents.borrow();
        agents[node].as_ref().map(|agent| read(agent.metrics()))
    }

    /// Returns the body of a response of the admin port.
    pub(crate) async fn admin(
        &self,
        node: usize,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Bytes {
        let body = match body {
            Value::Null => Full::default(),
            body => Full::from(body.to_string()),
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json")
            .body(body);
        let address = AgentPort::Admin.address(&self.layout, node);
        let response = wire::send_to(address, request.unwrap()).await.unwrap();
        response.collect().await.unwrap().to_bytes()
    }

    /// Returns what an agent's admin port tells about requests, by route.
    pub(crate) async fn reports(&self, node: usize) -> Vec<(&'static str, String)> {
        let mut reports = Vec::new();
        for path in REPORTS {
            let body = self.admin(node, Method::GET, path, &Value::Null).await;
            reports.push((path, String::from_utf8_lossy(&body).into_owned()));
        }
        reports
    }

    /// Replaces a file that only its owner may read.
    fn write(&self, name: &str, text: &str) {
        let new = self.dir().join("new");
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(&new);
        file.unwrap().write_all(text.as_bytes()).unwrap();
        fs::rename(new, self.dir().join(name)).unwrap();
    }
}
