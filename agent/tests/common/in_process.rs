//! Agents in the test's own process and on its paused clock, for the system tests and the twin test.
//!
//! A paused runtime jumps to its next timer whenever no task, socket or blocking thread has work.
//! So the network and the disk take no time, and a minute passes in milliseconds.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use darter_agent::app::RunningAgent;
use darter_common::sizes::Sizes;
use darter_config::Config;
use tokio::time::{self, Instant, sleep};

/// The program's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The longest jump, far below the shortest timeout between members.
const JUMP_MAX: Duration = Duration::from_millis(50);

/// The time in which the sockets of an agent's last run must close.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds each jump of the clock, because a busy kernel may deliver a packet late. Never returns.
pub(crate) async fn bound_jumps() {
    loop {
        sleep(JUMP_MAX).await;
    }
}

/// Runs `future` in real time, which another process needs.
pub(crate) async fn in_real_time<T>(future: impl Future<Output = T>) -> T {
    time::resume();
    let output = future.await;
    time::pause();
    output
}

/// Starts an agent with this configuration. It finds the cache that it has left.
pub(crate) async fn start(config: &str, sizes: Sizes) -> RunningAgent {
    let config = Config::parse("test", config, std::iter::empty());
    let mut config = config.unwrap_or_else(|problems| panic!("{problems}"));
    // Tests use hundreds of passwords.
    config.sizes = Sizes {
        login_hash_kib: 8,
        ..sizes
    };
    // Tasks of its last run may still hold the lock on that directory, and their sockets.
    let cache = &config.cache.dir;
    if cache.exists() {
        let old = tempfile::tempdir_in(cache.parent().unwrap()).unwrap();
        fs::rename(cache, old.path()).unwrap();
        copy_tree(old.path(), cache).unwrap();
    }
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match Box::pin(RunningAgent::start(&config)).await {
            Ok(agent) => return agent,
            Err(error) => assert!(Instant::now() < deadline, "{error:#}"),
        }
        sleep(JUMP_MAX).await;
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_file() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir(to)?;
    fs::set_permissions(to, from.metadata()?.permissions())?;
    fs::read_dir(from)?.try_for_each(|entry| {
        let name = entry?.file_name();
        copy_tree(&from.join(&name), &to.join(&name))
    })
}
