//! Small values that survive a restart, each in a file of the cache directory.

use std::io;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;

/// Reads a value. A missing or damaged file yields the default.
pub(crate) fn read<T: DeserializeOwned + Default>(file: &Path) -> T {
    let bytes = std::fs::read(file).unwrap_or_default();
    postcard::from_bytes(&bytes).unwrap_or_default()
}

/// Replaces the file atomically.
pub(crate) async fn write(file: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_stdvec(value).map_err(io::Error::other)?;
    let path = file.with_extension("new");
    let mut new = tokio::fs::File::create(&path).await?;
    new.write_all(&bytes).await?;
    new.flush().await?;
    new.sync_all().await?;
    tokio::fs::rename(path, file).await
}
