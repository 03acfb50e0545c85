//! The agent as a systemd service. A crash, a freeze or a mistyped key only delays clients.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::lab::netns::Host;
use crate::lab::ports::PROXY;
use crate::lab::registry::{LabRegistry, RegistryAccess};
use crate::lab::systemd::{SERVICE, Systemd, call_on};
use crate::lab::world::World;
use chaos_support::command::wait_for;

const CRASHES: u32 = 3;

/// The service user from the unit and `darter.sysusers.conf`.
const USER: &str = "darter";

/// Time limit for systemd to notice a crash, and again to count the restart.
const NOTICE_DEADLINE: Duration = Duration::from_secs(5);

/// Connecting to an open socket is instant, even if no agent accepts yet.
const CONNECT_SECONDS_MAX: f64 = 0.5;

/// Limit on a client's wait: the unit's two-second delay, the agent's start, and slack for a busy
/// machine.
const ANSWER_SECONDS_MAX: f64 = 15.0;

/// The functions of `service.sh` that follow the crashes.
const TRIALS: [&str; 5] = [
    "extract",
    "reload",
    "freeze",
    "restart_mistyped",
    "move_secret",
];

/// Installs the binary and the shipped units, and disturbs the service.
pub(super) async fn systemd(world: &mut World) -> Result<String> {
    let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
    let ca = registry.ca.as_ref().context("no CA")?;
    call_on(world, &registry.host, "service provide")?
        .arg(ca)
        .output()
        .await?;
    Systemd::on_hosts(world, &["h1", "h2"], async |_, all| {
        all[1].call("service set_up_from_clone").await?;
        let systemd = &all[0];
        systemd
            .call(&format!("service set_up {}", registry.name))
            .await?;
        let mut figures = crash_all(systemd, &systemd.host).await?;
        for trial in TRIALS {
            figures += &systemd
                .call(&format!("service {trial} {}", registry.name))
                .await?;
        }
        Ok(figures)
    })
    .await
}

async fn crash_all(systemd: &Systemd, host: &Host) -> Result<String> {
    let mut slowest = 0.0;
    for crash in 1..=CRASHES {
        let answered = crash_once(systemd, host, crash)
            .await
            .with_context(|| format!("crash {crash}"))?;
        slowest = f64::max(slowest, answered);
    }
    Ok(format!(
        "{CRASHES} crashes, restarted each time as {USER}; clients that came meanwhile were \
         answered after {slowest:.1} s at most"
    ))
}

/// Kills the agent, sends a request while it is down, and returns the seconds until the response.
async fn crash_once(systemd: &Systemd, host: &Host, crash: u32) -> Result<f64> {
    let before = systemd.show("MainPID").await?;
    systemd
        .run("systemctl")?
        .args(["kill", "--signal=KILL", SERVICE])
        .output()
        .await?;
    let noticed = || async {
        systemd
            .show("SubState")
            .await
            .is_ok_and(|state| state == "auto-restart")
    };
    wait_for("systemd to notice", NOTICE_DEADLINE, noticed).await?;
    let (connected, answered) = ask(host).await?;
    ensure!(
        connected <= CONNECT_SECONDS_MAX,
        "the connection took {connected} s: nobody held the socket"
    );
    ensure!(
        answered <= ANSWER_SECONDS_MAX,
        "the answer took {answered} s"
    );

    let restarted = || async {
        systemd
            .show("NRestarts")
            .await
            .is_ok_and(|times| times == crash.to_string())
    };
    wait_for("the restart to be counted", NOTICE_DEADLINE, restarted).await?;
    let running = || async {
        systemd
            .show("SubState")
            .await
            .is_ok_and(|state| state == "running")
    };
    wait_for("the service to run", NOTICE_DEADLINE, running).await?;
    let after = systemd.show("MainPID").await?;
    ensure!(after != before, "the process {before} outlived SIGKILL");
    let user = systemd
        .run("stat")?
        .args(["--format", "%U", &format!("/proc/{after}")])
        .output()
        .await?;
    ensure!(user.trim() == USER, "the agent runs as {user}");
    Ok(answered)
}

/// Sends a request to the proxy. Returns the seconds until the connection and until any response.
async fn ask(host: &Host) -> Result<(f64, f64)> {
    let limit = ANSWER_SECONDS_MAX.to_string();
    let curl = host
        .run("curl")
        .args(["-sS", "--max-time", &limit, "--output", "/dev/null"]);
    let times = curl
        .args([
            "--write-out",
            "%{time_connect} %{time_total}",
            &format!("{PROXY}/v2/"),
        ])
        .output()
        .await?;
    let (connected, answered) = times
        .trim()
        .split_once(' ')
        .context("curl said something else")?;
    Ok((connected.parse()?, answered.parse()?))
}
