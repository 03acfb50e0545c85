//! The list of containerd's images that the pod's init container writes for an agent that has no
//! access to containerd's socket.
//!
//! The list is never updated, so no client is served on its basis. It only decides which images
//! `darter images` shows, and which ones the agent asks their registries to confirm (`confirm`).

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;

use crate::containerd;
use crate::image::ImageName;
use crate::naming::ImageRecord;

/// The list's name in the cache directory.
pub const FILE_NAME: &str = "runtime-images.json";

/// The most names that are listed and confirmed. The oldest are left out.
const NAMES_MAX: usize = 4096;

/// A longer file is ignored.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// How long the init container, which delays the agent's start, waits for containerd.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Asks containerd for its images, and returns the file's text with the wanted ones.
///
/// # Errors
/// If containerd does not respond in time, or responds with an error.
pub async fn text_from_containerd(
    socket: &Path,
    is_wanted: impl Fn(&ImageName) -> bool,
) -> io::Result<String> {
    let images = timeout(TIMEOUT, containerd::images(socket)).await??;
    let wanted = images.into_iter().filter(|image| is_wanted(&image.name));
    let records = wanted.map(|image| ImageRecord {
        name: image.name,
        named_at: image.updated_at,
        root: image.root,
    });
    Ok(serde_json::to_string(&latest(records.collect()))?)
}

/// Reads the list in the cache directory. Blocking.
pub(crate) fn read(directory: &Path) -> Vec<ImageRecord> {
    let Ok(file) = File::open(directory.join(FILE_NAME)) else {
        return Vec::new();
    };
    serde_json::from_reader(BufReader::new(file.take(FILE_BYTES_MAX)))
        .inspect_err(|error| tracing::warn!(%error, "{FILE_NAME} in the cache is ignored"))
        .map(latest)
        .unwrap_or_default()
}

/// Returns up to [`NAMES_MAX`] records, latest first.
pub(crate) fn latest(mut records: Vec<ImageRecord>) -> Vec<ImageRecord> {
    records.sort_by_key(|record| Reverse(record.named_at));
    records.truncate(NAMES_MAX);
    records
}
