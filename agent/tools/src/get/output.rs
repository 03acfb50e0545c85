//! The file that is written: beside its name until it is whole and right, and kept there for the next call if this one ends early.
//!
//! `NAME.darter-part` holds the first bytes, `NAME.darter-state` the version that they are of. A thread of its own writes and
//! hashes, since disks block.

mod own;
mod part;

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use darter_common::readable::Size;
use darter_upstream::FileVersion;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::check::{Check, Expected, Mismatch};
use part::{Held, Part};

/// Parts of an answer that wait for the disk; some 64 KiB each. Then the sender waits, too.
const WAITING_MAX: usize = 16;

/// Why there is no file. Nothing stands under its name that was not there before.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutputError {
    /// It cannot have that name, and why.
    #[error("{0}")]
    Name(String),
    /// The system refuses.
    #[error("cannot write {path}")]
    Write {
        /// Which file.
        path: String,
        /// What it says.
        #[source]
        source: io::Error,
    },
    /// The file is larger than what is free. What had come is deleted.
    #[error("no room for {path}: {} are missing, {} are free", Size(*wanted), Size(*free))]
    Room {
        /// Which file.
        path: String,
        /// Bytes that have to be written yet.
        wanted: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// It is whole and another one than expected. It is deleted.
    #[error(transparent)]
    Wrong(#[from] Mismatch),
}

impl OutputError {
    fn write(path: &Path, source: io::Error) -> Self {
        Self::Write {
            path: path.display().to_string(),
            source,
        }
    }
}

/// Where a file is to stand.
#[derive(Clone, Debug)]
pub(super) struct Target(PathBuf);

impl Target {
    /// Judges a name and makes its folder.
    pub(super) fn new(path: &Path) -> Result<Self, OutputError> {
        let text = path.display().to_string();
        let wrong = match std::fs::metadata(path) {
            // What other programs call standard output.
            _ if text == "-" => {
                "a file is checked before anybody gets it, so it cannot go to standard output; ./- is a file called -"
                    .to_owned()
            }
            Ok(there) if there.is_dir() => format!("{text} is a folder: name the file, as in -o {text}/NAME"),
            // A device, for example, would be replaced.
            Ok(there) if !there.is_file() => format!("{text} is no regular file"),
            _ if path.file_name().is_none() || text.ends_with('/') => format!("{text:?} names no file"),
            _ => {
                std::fs::create_dir_all(folder(path)).map_err(|source| OutputError::write(path, source))?;
                return Ok(Self(path.to_owned()));
            }
        };
        Err(OutputError::Name(wrong))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

/// The folder of a file.
fn folder(path: &Path) -> &Path {
    path.parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// What is to be done with the file, in this order.
enum Order {
    /// Begin with the first byte of this version, which has this length.
    Begin(Option<FileVersion>, Option<u64>),
    /// Go on behind so many bytes.
    GoOn(u64),
    Write(Bytes),
    Publish,
}

/// Takes a file's bytes.
pub(super) struct Sink {
    orders: mpsc::Sender<Order>,
    writer: JoinHandle<Result<(), OutputError>>,
    held: Held,
}

impl Sink {
    /// Opens the part of `target` that a call for the same `url` may have left.
    pub(super) fn open(
        target: &Target,
        url: &str,
        expected: &[Expected],
    ) -> Result<Self, OutputError> {
        let (part, held) = Part::open(target, url)?;
        let (orders, next) = mpsc::channel(WAITING_MAX);
        let check = Check::new(expected.iter().copied());
        let writer = tokio::task::spawn_blocking(move || write(part, check, next));
        Ok(Self {
            orders,
            writer,
            held,
        })
    }

    /// How many bytes have been taken.
    pub(super) fn position(&self) -> u64 {
        self.held.bytes
    }

    /// Where the next answer may begin, and of which version it has to be then. Of a file that is whole the last byte is asked for
    /// again, since only the source knows whether it is still the same.
    pub(super) fn held(&self) -> Option<(u64, &FileVersion)> {
        let last = self
            .held
            .length
            .map_or(u64::MAX, |length| length.saturating_sub(1));
        let position = self.held.bytes.min(last);
        self.held
            .version
            .as_ref()
            .filter(|_| position > 0)
            .map(|version| (position, version))
    }

    /// How long the file is, if its source said so.
    pub(super) fn length(&self) -> Option<u64> {
        self.held.length
    }

    /// What is held is worth nothing.
    pub(super) fn forget(&mut self) {
        self.held.version = None;
    }

    /// Begins with the first byte.
    pub(super) async fn begin(
        &mut self,
        version: Option<FileVersion>,
        length: Option<u64>,
    ) -> Result<(), OutputError> {
        self.held = Held {
            bytes: 0,
            length,
            version: version.clone(),
        };
        self.order(Order::Begin(version, length)).await
    }

    /// Goes on behind the first `position` bytes, which are held.
    pub(super) async fn go_on(&mut self, position: u64) -> Result<(), OutputError> {
        self.held.bytes = position;
        self.order(Order::GoOn(position)).await
    }

    /// Takes the next bytes. Waits while the disk is behind.
    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), OutputError> {
        self.held.bytes += bytes.len() as u64;
        self.order(Order::Write(bytes)).await
    }

    /// Gives the file its name, if it is the right one, once it is on the disk.
    pub(super) async fn publish(mut self) -> Result<u64, OutputError> {
        self.order(Order::Publish).await?;
        drop(self.orders);
        ended(self.writer.await)?;
        Ok(self.held.bytes)
    }

    async fn order(&mut self, order: Order) -> Result<(), OutputError> {
        if self.orders.send(order).await.is_ok() {
            return Ok(());
        }
        // The writer ends before it is told to only with an error.
        ended((&mut self.writer).await)
    }
}

fn ended(
    writer: Result<Result<(), OutputError>, tokio::task::JoinError>,
) -> Result<(), OutputError> {
    writer.unwrap_or_else(|error| {
        Err(OutputError::write(
            Path::new("the file"),
            io::Error::other(error),
        ))
    })
}

/// Does what it is told until nobody is there to tell it.
fn write(
    mut part: Part,
    mut check: Check,
    mut orders: mpsc::Receiver<Order>,
) -> Result<(), OutputError> {
    while let Some(order) = orders.blocking_recv() {
        match order {
            Order::Begin(version, length) => {
                check.restart();
                part.begin(version.as_ref(), length)?;
            }
            Order::GoOn(position) => {
                part.go_on(position)?;
                if !check.is_at(position) {
                    check.restart();
                    part.read(position, |bytes| check.update(bytes))?;
                }
            }
            Order::Write(bytes) => {
                check.update(&bytes);
                part.write(&bytes)?;
            }
            Order::Publish => return part.publish(&mut check),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
