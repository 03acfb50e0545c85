//! The agent as a systemd service. A crash only delays clients, and a reload does not affect them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::lab::netns::Host;
use crate::lab::ports::PROXY;
use crate::lab::systemd::{SERVICE, Systemd};
use crate::lab::world::World;
use crate::support::command::wait_for;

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

/// Sends `kill -9` repeatedly under the shipped units.
pub(super) async fn systemd(world: &mut World) -> Result<String> {
    let host = world.host("h1").await?;
    let systemd = Systemd::boot(world, &host).await?;
    let mut found = crash_all(&systemd, &host).await;
    if let Err(error) = found {
        found = Err(error.context(systemd.journal().await));
    }
    systemd.stop().await?;
    found
}

async fn crash_all(systemd: &Systemd, host: &Host) -> Result<String> {
    let mut slowest = 0.0;
    for crash in 1..=CRASHES {
        let answered = crash_once(systemd, host, crash)
            .await
            .with_context(|| format!("crash {crash}"))?;
        slowest = f64::max(slowest, answered);
    }
    reload(systemd).await.context("reload")?;
    Ok(format!(
        "{CRASHES} crashes, restarted each time as {USER}; clients that came meanwhile were \
         answered after {slowest:.1} s at most"
    ))
}

/// Checks that a reload rereads the configuration in the same process.
async fn reload(systemd: &Systemd) -> Result<()> {
    let before = systemd.show("MainPID").await?;
    systemd
        .run("systemctl")?
        .args(["reload", SERVICE])
        .output()
        .await?;
    let told = || async {
        systemd
            .journal()
            .await
            .contains("the configuration was read again")
    };
    wait_for("the agent to say so", NOTICE_DEADLINE, told).await?;
    let after = systemd.show("MainPID").await?;
    ensure!(after == before, "the process {before} ended");
    Ok(())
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
