//! The signals that stop a command.

use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that completes on SIGINT, SIGTERM or SIGHUP. After this call, these signals no
/// longer end the process.
pub fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}
