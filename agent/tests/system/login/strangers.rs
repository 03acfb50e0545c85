//! Clients other than root and the agent's user get nothing by the agent's credentials.

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown, fchown};
use std::process::Stdio;

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply};
use serde_json::json;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::task::AbortOnDropHandle;

use crate::input::write;
use crate::stage::{KIB, Stage, StagePlan, command, is_ready, private, program};
use crate::wire::{self, RequestPath};

/// The client of a gateway is a stranger, whichever user the gateway runs as.
const THROUGH_GATEWAY: &[(&str, &str)] = &[("via", "1.1 gateway")];

/// A user ID that the user database lacks.
const OTHER_USER: u32 = 54_321;

/// Returns an address whose connections reach `to` from sockets of [`OTHER_USER`]. Needs root.
async fn as_other_user(to: SocketAddr) -> (SocketAddr, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let relay = tokio::spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            let socket = TcpSocket::new_v4().unwrap();
            fchown(&socket, Some(OTHER_USER), None).unwrap();
            let mut server = socket.connect(to).await.unwrap();
            connections.spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    (address, AbortOnDropHandle::new(relay))
}

#[tokio::test(start_paused = true)]
async fn a_stranger_skips_a_cache_with_a_login_and_shares_none_of_its_grants() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![256 * KIB],
        registry: private(),
        ..StagePlan::default()
    })
    .await;
    let registry = stage
        .origin(|_: &SeenRequest| ScriptedReply::Say(reply(404, &[], b"")))
        .await;
    let file = stage.cluster.directory().join("login");
    std::fs::write(&file, "puller:right\n").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let cache = stage.registry.address();
    let named = registry.address.to_string();
    stage
        .restart_all(|config| {
            config["registries"][&named] = json!({
                "via": format!("https://{cache}/v2/demo"),
                "credentials_file": file,
                "insecure_http": true,
            });
        })
        .await;
    let status =
        async |path: &str, headers| wire::get(&stage.mirror(0), path, headers).await.status;
    let layer = stage.blob_path(&stage.image.layers()[0].digest());
    for path in [stage.manifest_path(), layer] {
        let at_registry = format!("{}?ns={named}", path.replace("/demo", ""));
        let at_cache = format!("{path}?ns={cache}");
        assert_eq!(status(&at_registry, &[]).await, 200);
        assert_eq!(status(&at_cache, &[]).await, 200);
        assert_eq!(status(&at_registry, THROUGH_GATEWAY).await, 404);
        assert_eq!(status(&at_cache, THROUGH_GATEWAY).await, 401);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_gets_neither_the_proxy_login_nor_the_admin_port() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![256 * KIB],
        tls: false,
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await;
    let company = ScriptedServer::start(|_| ScriptedReply::Say(reply(200, &[], b""))).await;
    let variable = format!("http://node:password@{}", company.address);
    stage.restart(0, &[("all_proxy", &variable)], |_| {}).await;
    stage.ready().await;
    let proxy = stage.agent(0).addresses().proxy;
    let outside = "outside.invalid:8443";
    let url = format!("http://{outside}/a");
    let way = RequestPath::To(proxy, None);
    assert_eq!(wire::get(&way, &url, THROUGH_GATEWAY).await.status, 403);
    let own_registry = wire::get(&stage.through(0), &stage.manifest_path(), THROUGH_GATEWAY).await;
    assert_eq!(own_registry.status, 200);

    // Only root can give a socket to another user.
    if rustix::process::geteuid().is_root() {
        let (proxy, _relay) = as_other_user(proxy).await;
        assert_eq!(wire::tunnel(proxy, outside).await.0, 403);
        let (admin, _relay) = as_other_user(stage.agent(0).addresses().admin).await;
        let admin = RequestPath::To(admin, None);
        for (path, status) in [("/livez", 200), ("/metrics", 200), ("/api/v1/images", 403)] {
            assert_eq!(wire::get(&admin, path, &[]).await.status, status, "{path}");
        }
    }
    assert!(company.seen().is_empty());

    assert_eq!(wire::get(&way, &url, &[]).await.status, 200);
    assert!(company.seen()[0].header("proxy-authorization").is_some());
}

/// Builds `darter` as [`OTHER_USER`], behind a `wrapper` that chooses its namespaces.
fn darter_of_other_user(wrapper: &[&str]) -> tokio::process::Command {
    let mut darter = command(wrapper[0]);
    darter.args(&wrapper[1..]);
    darter.args(["setpriv", "--clear-groups", "--pdeathsig=KILL"]);
    darter.args(["--reuid", "--regid"].map(|flag| format!("{flag}={OTHER_USER}")));
    // That user may be unable to enter the program's directory.
    darter.arg("/proc/self/fd/0");
    darter.stdin(File::open(program()).unwrap());
    darter
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agents_user_id_counts_only_within_its_container() {
    // Only root can become another user.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![KIB],
        ..StagePlan::default()
    })
    .await;
    stage.stop(0).await;
    let addresses = stage.agent(0).addresses();
    let home = tempfile::tempdir().unwrap();
    chown(&home, Some(OTHER_USER), None).unwrap();
    let config_file = home.path().join("config.yaml");
    let config = json!({
        "proxy": {"listen": addresses.proxy},
        "admin": {"listen": addresses.admin},
        "cache": {"dir": home.path().join("cache")},
    });
    write(&config_file, &config.to_string(), 0o644);
    let mut agent = darter_of_other_user(&["unshare", "--pid", "--mount-proc", "--kill-child"]);
    let container = agent
        .args(["agent", "--config"])
        .arg(config_file)
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    is_ready(stage.agent(0)).await;

    let namespace = format!(
        "--pid=/proc/{}/ns/pid_for_children",
        container.id().unwrap()
    );
    let like_kubectl_exec = ["nsenter", &namespace];
    let like_another_pod = ["unshare", "--pid", "--fork"];
    for (wrapper, is_admitted) in [(&like_kubectl_exec[..], true), (&like_another_pod, false)] {
        let mut client = darter_of_other_user(wrapper);
        client.args(["tasks", "--admin", &addresses.admin.to_string()]);
        let output = client.output().await.unwrap();
        assert_eq!(output.status.success(), is_admitted, "{output:?}");
    }
}
