//! Tests of process handling, with shell scripts that simulate failing agents.

#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt as _;

use super::*;

/// A timeout that does not expire by accident on a loaded machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// Creates a directory with a program that runs `script`.
fn program(script: &str) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("program");
    std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    (directory, path)
}

fn cluster(program: PathBuf) -> anyhow::Result<LocalCluster> {
    let is_busy = |error: &io::Error| error.kind() == io::ErrorKind::ExecutableFileBusy;
    loop {
        match start(program.clone()) {
            // A parallel test may fork while the script is open for writing. The child closes it at
            // once.
            Err(error) if error.downcast_ref().is_some_and(is_busy) => {}
            started => return started,
        }
    }
}

fn start(program: PathBuf) -> anyhow::Result<LocalCluster> {
    let subnet = Subnet::claim().unwrap();
    let registry = UpstreamRegistry {
        address: SocketAddr::new(subnet.registry_ip(), 5000),
        authority_pem: Some("not read here".to_owned()),
    };
    LocalCluster::start(
        &ClusterOptions {
            agent_count: 2,
            program,
            registry,
            config_overrides: serde_json::Value::Null,
        },
        &subnet,
    )
}

#[tokio::test]
async fn an_agent_that_exits_is_reported_with_its_log_tail() {
    let (_directory, program) = program("echo \"cannot do $1 $2\" >&2; exit 2");
    let mut cluster = cluster(program).unwrap();
    let failed = cluster.wait_until_ready(PATIENCE).await.unwrap_err();
    assert_eq!(
        failed.to_string(),
        "agent-1 ended by itself: exit status: 2\ncannot do agent --config"
    );
}

#[tokio::test]
async fn an_agent_that_never_gets_ready_is_reported() {
    let (_directory, program) = program("exec sleep 600");
    let mut cluster = cluster(program).unwrap();
    let failed = cluster
        .wait_until_ready(Duration::from_millis(200))
        .await
        .unwrap_err();
    assert!(
        failed
            .to_string()
            .starts_with("agent-1 was not ready after 200ms: "),
        "{failed}"
    );
}

#[tokio::test]
async fn stopping_ends_the_processes_and_removes_the_files() {
    let (_directory, program) = program("exec sleep 600");
    let cluster = cluster(program).unwrap();
    let directory = cluster.directory().to_owned();
    let mode = |path: PathBuf| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(directory.join("secret")), 0o600);
    assert_eq!(mode(directory.join("agent-2/hijack.key")), 0o600);
    let ids: Vec<u32> = cluster
        .agents()
        .iter()
        .map(|agent| agent.process_id().unwrap())
        .collect();
    cluster.stop().await.unwrap();
    assert!(!directory.exists());
    // The process was reaped, so not even a zombie has its ID.
    assert!(
        ids.iter()
            .all(|id| !Path::new(&format!("/proc/{id}/exe")).exists())
    );
}

#[tokio::test]
async fn a_killed_agent_can_be_started_again() {
    let (_directory, program) = program("echo started; exec sleep 600");
    let mut cluster = cluster(program).unwrap();
    let agent = cluster.agent_mut(1).unwrap();
    let first = agent.process_id().unwrap();
    agent.kill().await;
    assert_eq!(agent.process_id(), None);
    agent.start().unwrap();
    assert_ne!(agent.process_id().unwrap(), first);
    agent.fail_if_exited().unwrap();
    cluster.stop().await.unwrap();
}

#[tokio::test]
async fn startup_failures_are_reported() {
    let failed = cluster(PathBuf::from("/nowhere/darter")).unwrap_err();
    assert_eq!(failed.to_string(), "cannot run /nowhere/darter");
    let subnet = Subnet::claim().unwrap();
    let registry = UpstreamRegistry {
        address: SocketAddr::new(subnet.registry_ip(), 5000),
        authority_pem: None,
    };
    for agents in [0, AGENTS_MAX + 1] {
        let program = PathBuf::from("/nowhere/darter");
        let options = ClusterOptions {
            agent_count: agents,
            program,
            registry: registry.clone(),
            config_overrides: serde_json::Value::Null,
        };
        let refused = LocalCluster::start(&options, &subnet).unwrap_err();
        assert_eq!(
            refused.to_string(),
            format!("cannot start {agents} agents: the range is 1 to 64")
        );
    }
}
