//! Small values that survive a restart. Each is encoded with the `postcard` crate, and has its own
//! file in the cache directory. A `SavedFile` gives that file's name and current format version.

use std::io;
use std::path::Path;
use std::sync::Mutex;

use darter_common::lock::lock;
use darter_store::SavedFile;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads a value. A missing or unreadable file yields the default. The body is decoded as `T` in
/// every format version up to the current one, so all those versions must encode the value alike.
pub fn read<T: DeserializeOwned + Default>(file: SavedFile, directory: &Path) -> T {
    let parse = |_version, body: &[u8]| {
        let (value, rest) = postcard::take_from_bytes(body).ok()?;
        rest.is_empty().then_some(value)
    };
    file.read(directory, parse).unwrap_or_default()
}

/// Encodes a value, and replaces the file atomically.
pub async fn write(file: SavedFile, directory: &Path, value: &impl Serialize) -> io::Result<()> {
    let body = postcard::to_vec(value).map_err(io::Error::other)?;
    write_bytes(file, directory, body).await
}

/// Like [`write()`], for a value that is encoded already.
pub async fn write_bytes(file: SavedFile, directory: &Path, body: Vec<u8>) -> io::Result<()> {
    /// A write continues after its caller is cancelled. It must not overlap with the next write of
    /// that file, because both use the same temporary file.
    static WRITING: Mutex<()> = Mutex::new(());
    let directory = directory.to_owned();
    let write = move || {
        let _writing = lock(&WRITING);
        file.write(&directory, &body)
    };
    tokio::task::spawn_blocking(write).await?
}
