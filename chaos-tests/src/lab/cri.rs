//! Calls a runtime's image service as a kubelet does: with gRPC, on the runtime's socket.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};

use super::client::{CompletedPull, wait_until};
use chaos_support::command::Invocation;

/// Time limit for a call that pulls nothing.
const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// Returns whether the image service is ready.
pub(crate) async fn answers(socket: &Path) -> bool {
    call(socket, "ListImages", &[], CALL_DEADLINE).await.is_ok()
}

/// The credentials of a pod's imagePullSecret.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PullSecret<'a> {
    pub(crate) user: &'a str,
    pub(crate) password: &'a str,
}

/// Pulls and unpacks the image `name`.
pub(crate) async fn pull(
    socket: &Path,
    name: &str,
    secret: Option<PullSecret<'_>>,
    deadline: Duration,
) -> Result<()> {
    let mut message = image_field(name)?;
    if let Some(secret) = secret {
        let user = field(1, secret.user.as_bytes())?;
        let password = field(2, secret.password.as_bytes())?;
        message.extend(field(2, &[user, password].concat())?);
    }
    call(socket, "PullImage", &message, deadline)
        .await
        .with_context(|| format!("the runtime did not pull {name}"))
}

/// Removes the image `name`.
pub(crate) async fn remove(socket: &Path, name: &str) -> Result<()> {
    call(socket, "RemoveImage", &image_field(name)?, CALL_DEADLINE).await
}

/// Encodes the `ImageSpec` with which a request about an image begins.
fn image_field(name: &str) -> Result<Vec<u8>> {
    field(1, &field(1, name.as_bytes())?)
}

/// Encodes a protobuf field of fewer than 128 bytes, whose length then takes one byte.
fn field(number: u8, value: &[u8]) -> Result<Vec<u8>> {
    const LENGTH_DELIMITED: u8 = 2;
    let length = i8::try_from(value.len())?.unsigned_abs();
    Ok([&[number << 3 | LENGTH_DELIMITED, length], value].concat())
}

/// Times a pull that starts at `at` or immediately. The parent process enforces the time limit.
pub(crate) async fn timed_pull(
    socket: &Path,
    name: &str,
    at: Option<SystemTime>,
) -> Result<CompletedPull> {
    if let Some(at) = at {
        wait_until(at).await;
    }
    let began = SystemTime::now();
    let begin = Instant::now();
    pull(socket, name, None, Duration::MAX).await?;
    Ok(CompletedPull {
        blobs: Vec::new(),
        began,
        took: begin.elapsed(),
    })
}

/// Makes one call. Its request and its status pass through files.
async fn call(socket: &Path, method: &str, message: &[u8], deadline: Duration) -> Result<()> {
    let length = u32::try_from(message.len())?.to_be_bytes();
    let folder = tempfile::tempdir()?;
    let request = folder.path().join("request");
    let trailers = folder.path().join("trailers");
    fs::write(&request, [&[0], length.as_slice(), message].concat())?;
    Invocation::new("curl")
        .args(["-sS", "--http2-prior-knowledge", "--output", "/dev/null"])
        .args(["--header", "content-type: application/grpc"])
        .args(["--header", "te: trailers"])
        .arg("--unix-socket")
        .arg(socket)
        .arg("--dump-header")
        .arg(&trailers)
        .arg("--data-binary")
        .arg(format!("@{}", request.display()))
        .arg(format!("http://localhost/runtime.v1.ImageService/{method}"))
        .within(deadline)
        .output()
        .await?;
    let told = fs::read_to_string(&trailers)?;
    let succeeded = told.lines().any(|line| line.trim() == "grpc-status: 0");
    ensure!(succeeded, "{told}");
    Ok(())
}
