//! Socket activation: systemd holds the proxy's listeners, so clients wait for a restarting agent
//! instead of being refused.

use std::cell::OnceCell;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use darter_demo::cluster::AgentProcess;
use futures_util::future::join;
use rustix::process::Signal;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Child;
use tokio::time::timeout;

use crate::stage::{
    MIB, Stage, StagePlan, admin, command, is_ready, log, program, reconfigure, signal,
};
use crate::wait::{self, PATIENCE};
use crate::wire::{self, RequestPath};

/// Time limit for an agent to exit.
const ENDED_WITHIN: Duration = Duration::from_secs(10);

/// The listen backlog, as in `deploy/systemd/darter-proxy.socket`.
const BACKLOG: i32 = 1024;

/// Delay between clients, so that fewer than [`BACKLOG`] connect within [`ENDED_WITHIN`].
const CLIENT_EVERY: Duration = Duration::from_millis(20);

/// Moves stdin and stdout to descriptors 3 and 4, where systemd passes sockets, and execs the
/// agent. The process ID `$$` survives the exec.
const AS_SYSTEMD: &str = r#"exec 3<&0 4<&1 </dev/null >/dev/null
LISTEN_PID=$$ LISTEN_FDS=$2 exec "$0" agent --config "$1""#;

/// Starts a stopped agent with one or two listeners and a notification socket.
fn start(agent: &AgentProcess, listeners: &[&TcpListener], notify: &Path) -> Child {
    let log = File::options()
        .create(true)
        .append(true)
        .open(agent.log_file())
        .unwrap();
    let mut command = command("sh");
    command
        .arg("-c")
        .arg(AS_SYSTEMD)
        .arg(program())
        .arg(agent.config_file())
        .arg(listeners.len().to_string());
    let passed = |at: usize| match listeners.get(at) {
        Some(listener) => Stdio::from(OwnedFd::from(listener.try_clone().unwrap())),
        None => Stdio::null(),
    };
    command
        .env("NOTIFY_SOCKET", notify)
        .stdin(passed(0))
        .stdout(passed(1));
    command.stderr(log).spawn().unwrap()
}

/// Signals an agent, waits for it to exit and returns its exit code, if any.
async fn end(mut child: Child, by: Signal) -> Option<i32> {
    signal(child.id(), by);
    timeout(ENDED_WITHIN, child.wait())
        .await
        .expect("it ends")
        .unwrap()
        .code()
}

/// Waits for a notification to the service manager.
async fn told(socket: &UnixDatagram, message: &[u8]) {
    wait::until("the service manager is told", async || {
        let mut bytes = [0; 64];
        socket.recv(&mut bytes).is_ok_and(|length| {
            assert_eq!(&bytes[..length], message);
            true
        })
    })
    .await;
}

/// Connects to the proxy or mirror port `at` and requests the image's manifest.
async fn ask(stage: &Stage, at: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(at).await.expect("nobody is refused");
    let registry = stage.registry.address();
    let base = if at == stage.agent(0).addresses().proxy {
        format!("http://{registry}")
    } else {
        String::new()
    };
    let path = stage.manifest_path();
    let request =
        format!("GET {base}{path} HTTP/1.1\r\nHost: {registry}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

/// Reads the whole response.
async fn answer(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    timeout(PATIENCE, stream.read_to_end(&mut bytes))
        .await
        .expect("an answer")
        .unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passed_listeners_outlive_the_agent() {
    let plan = StagePlan {
        agents: 1,
        layers: vec![MIB],
        tls: false,
        ..StagePlan::default()
    };
    let mut stage = Stage::start(plan).await;
    stage.agent_mut(0).stop().await;
    let proxy = stage.agent(0).addresses().proxy;
    assert!(
        TcpStream::connect(proxy).await.is_err(),
        "without the agent and without a listener clients are refused"
    );

    let listeners =
        [proxy, SocketAddr::new(proxy.ip(), 0)].map(|address| TcpListener::bind(address).unwrap());
    listeners
        .iter()
        .for_each(|listener| rustix::net::listen(listener, BACKLOG).unwrap());
    let ports = listeners
        .each_ref()
        .map(|listener| listener.local_addr().unwrap());
    let remote = format!("http://{}", stage.registry.address());
    reconfigure(stage.agent(0), |config| {
        config["registry_mirror"] = json!({"listeners": [{"listen": ports[1], "remote": remote}]});
    });
    let directory = tempfile::tempdir().unwrap();
    let notify = directory.path().join("notify");
    let manager = UnixDatagram::bind(&notify).unwrap();
    manager.set_nonblocking(true).unwrap();

    let ends = [Signal::TERM, Signal::KILL, Signal::TERM];
    for by in ends {
        // These clients connect before the agent starts.
        let early = [ask(&stage, ports[0]).await, ask(&stage, ports[1]).await];
        let child = start(stage.agent(0), &listeners.each_ref(), &notify);
        for early in early {
            let answer = answer(early).await;
            assert!(
                answer.starts_with("HTTP/1.1 200 "),
                "{answer}\n{}",
                stage.agent(0).log_tail()
            );
        }
        told(&manager, b"READY=1\n").await;
        is_ready(stage.agent(0)).await;
        stage.pull([0]).await;

        // A client that connects during a stop or crash may be disconnected, but is never refused.
        let ending = end(child, by);
        let clients = async {
            loop {
                for port in ports {
                    drop(TcpStream::connect(port).await.expect("nobody is refused"));
                }
                tokio::time::sleep(CLIENT_EVERY).await;
            }
        };
        let code = tokio::select! {
            code = ending => code,
            () = clients => None,
        };
        if by == Signal::TERM {
            assert_eq!(code, Some(0));
            told(&manager, b"STOPPING=1\n").await;
        }
    }
    assert_eq!(
        log(stage.agent(0)).matches("takes over the socket").count(),
        2 * ends.len(),
        "{}",
        stage.logs()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_load_does_not_hold_up_a_restart_and_does_not_notice_it() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        tls: false,
        overrides: json!({"drain": "10m"}),
        ..StagePlan::default()
    })
    .await;
    stage.agent_mut(0).stop().await;
    let agent = stage.agent(0);
    let listener = TcpListener::bind(agent.addresses().proxy).unwrap();
    let nobody = agent.cache_dir().join("nobody");
    let layer = &stage.image.layers()[0];
    let mut child = start(agent, &[&listener], &nobody);
    stage.get(0, layer).await;

    signal(child.id(), Signal::TERM);
    let next = OnceCell::new();
    let restart = async {
        assert!(child.wait().await.unwrap().success());
        next.get_or_init(|| start(agent, &[&listener], &nobody));
    };
    // The client keeps its connection for as long as the agent lets it.
    let load = async {
        let host = stage.registry.address();
        let path = stage.blob_path(&layer.digest());
        let request = format!("HEAD http://{host}{path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        let mut kept = None;
        while next.get().is_none() {
            let mut stream = match kept.take() {
                Some(stream) => stream,
                None => BufReader::new(TcpStream::connect(agent.addresses().proxy).await.unwrap()),
            };
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert_ne!(stream.read_line(&mut head).await.unwrap(), 0, "{head}");
            }
            assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
            kept = (!head.to_lowercase().contains("connection: close")).then_some(stream);
        }
    };
    timeout(PATIENCE, join(restart, load)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_an_invalid_configuration_traffic_passes_through_until_it_is_mended() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        tls: false,
        ..StagePlan::default()
    })
    .await;
    stage.agent_mut(0).stop().await;
    let agent = stage.agent(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let passed = listener.local_addr().unwrap();
    let health = async || admin(agent, "/readyz?verbose").await.unwrap_or_default().1;
    reconfigure(agent, |config| config["limits"] = json!({"uplaod": "1M"}));
    let child = start(agent, &[&listener], &directory.path().join("nobody"));
    wait::until("it is red", async || health().await.contains("uplaod")).await;
    let proxied = RequestPath::Absolute {
        proxy: passed,
        to: stage.registry.address(),
    };
    let path = stage.manifest_path();
    assert_eq!(wire::get(&proxied, &path, &[]).await.status, 200);
    // Only the configuration says where a mirror's logins belong.
    assert_eq!(
        wire::get(&RequestPath::To(passed, None), &path, &[])
            .await
            .status,
        503
    );

    reconfigure(agent, |config| config["limits"] = json!({}));
    wait::until("the other address is the problem", async || {
        let health = health().await;
        [passed, agent.addresses().proxy]
            .iter()
            .all(|it| health.contains(&it.to_string()))
    })
    .await;
    reconfigure(agent, |config| config["proxy"]["listen"] = json!(passed));
    wait::until("it has its cache", async || {
        health().await.contains("]cache")
    })
    .await;
    assert!(!health().await.contains("]configuration"));
    assert_eq!(end(child, Signal::TERM).await, Some(0));
}
