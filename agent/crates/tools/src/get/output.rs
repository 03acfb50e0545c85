//! The output file of `darter get`. It is written under a temporary name until it is complete and
//! verified. That *partial file* is kept for resuming if the command ends early and the file's
//! version is known.
//!
//! For an output file NAME, `NAME.darter-part` has the bytes so far, and `NAME.darter-state` says
//! which download they belong to. The second file also records the *version* of those bytes: the
//! upstream's entity tag or modification date. A separate thread writes and hashes, because disk
//! I/O blocks.
//!
//! The module `part` manages these two files. The module `own` opens files safely in a directory
//! such as `/tmp`, where another user may have put a file or a link under the same name.

mod own;
mod part;

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use darter_common::readable::ByteSize;
use darter_upstream::FileVersion;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::check::{ChecksumMismatch, ChecksumVerifier, ExpectedChecksum};
pub(super) use part::boot_id;
use part::{PartialFile, ResumePoint};

/// How much of a partial file is compared with the upstream's before it is resumed.
const COMPARED_BYTES: u64 = 16 << 10;

/// The limit on the chunks that are queued for the disk. Each has about 64 KiB. A full queue blocks
/// the sender.
const QUEUED_CHUNKS_MAX: usize = 16;

/// The file could not be written. Nothing new exists under its final name, unless the rename has
/// succeeded and only the sync of the directory has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutputError {
    /// The path is unusable, for the given reason.
    #[error("{0}")]
    InvalidPath(String),
    /// An I/O error.
    #[error("cannot write {path}")]
    Write {
        /// The file's path.
        path: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The file does not fit on the disk. The partial file is deleted.
    #[error("not enough space for {path}: {} needed, {} free", ByteSize(*wanted), ByteSize(*free))]
    NoSpace {
        /// The file's path.
        path: String,
        /// The bytes still to be written.
        wanted: u64,
        /// The bytes available.
        free: u64,
    },
    /// The complete file does not have the expected hash or length. It is deleted.
    #[error(transparent)]
    WrongHashOrLength(#[from] ChecksumMismatch),
}

impl OutputError {
    fn write_failed(path: &Path, source: io::Error) -> Self {
        Self::Write {
            path: path.display().to_string(),
            source,
        }
    }
}

/// The output path.
#[derive(Clone, Debug)]
pub(super) struct OutputPath {
    path: PathBuf,
    /// Whether the file waits in a staged folder. It is then not synced, as with `cp`, which would
    /// take most of the time for many small files.
    pub(super) is_staged: bool,
}

impl OutputPath {
    /// Validates a path and creates its directory.
    pub(super) fn new(path: &Path) -> Result<Self, OutputError> {
        let text = path.display().to_string();
        let message = match std::fs::metadata(path) {
            // Other programs take `-` for standard output.
            _ if text == "-" => {
                "cannot write to standard output, because the file must be verified first; use ./- \
                 for a file named -"
                    .to_owned()
            }
            Ok(metadata) if metadata.is_dir() => {
                format!("{text} is a folder: name the file, as in -o {text}/NAME")
            }
            // The final rename would replace a device, for example.
            Ok(metadata) if !metadata.is_file() => format!("{text} is not a regular file"),
            _ if path.file_name().is_none() || text.ends_with('/') => {
                format!("{text:?} has no file name")
            }
            _ => {
                std::fs::create_dir_all(parent_directory(path))
                    .map_err(|source| OutputError::write_failed(path, source))?;
                return Ok(Self {
                    path: path.to_owned(),
                    is_staged: false,
                });
            }
        };
        Err(OutputError::InvalidPath(message))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns the directory of a file.
fn parent_directory(path: &Path) -> &Path {
    path.parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// A command for the writer thread.
enum WriteCommand {
    /// Start from the first byte. The fields are the file's version and total length, if known.
    Begin(Option<FileVersion>, Option<u64>),
    /// Resume after this many bytes.
    Resume(u64),
    /// Append these bytes.
    Write(Bytes),
    /// Verify the file, and give it its final name.
    Publish,
}

/// Accepts a file's bytes.
pub(super) struct FileSink {
    commands: mpsc::Sender<WriteCommand>,
    writer: JoinHandle<Result<(), OutputError>>,
    /// How far the download has come. Bytes that are still queued count as written.
    resume_point: ResumePoint,
    /// The beginning of an earlier invocation's partial file, until it has been compared.
    pub(super) first_bytes: Vec<u8>,
}

impl FileSink {
    /// Opens the partial file of `target`. The bytes that an earlier invocation has left there can
    /// be reused if it had the same `resume_key`. That key identifies the download, so that the
    /// bytes of another URL are not resumed.
    pub(super) fn open(
        target: &OutputPath,
        resume_key: &str,
        expected: &[ExpectedChecksum],
    ) -> Result<Self, OutputError> {
        let (mut partial, resume_point) = PartialFile::open(target, resume_key)?;
        let mut first_bytes = Vec::new();
        // A checksum finds any change.
        if expected.is_empty() {
            let length = resume_point.written_bytes.min(COMPARED_BYTES);
            partial.read_prefix(length, |bytes| first_bytes.extend_from_slice(bytes))?;
        }
        let (commands, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let verifier = ChecksumVerifier::new(expected.iter().copied());
        let writer = tokio::task::spawn_blocking(move || run_writer(partial, verifier, receiver));
        Ok(Self {
            commands,
            writer,
            resume_point,
            first_bytes,
        })
    }

    /// Returns the offset of the next byte to write.
    pub(super) fn position(&self) -> u64 {
        self.resume_point.written_bytes
    }

    /// Returns the offset and version with which to request the missing bytes, if the download can
    /// be resumed. For a complete file the last byte is requested again, because the upstream has
    /// to confirm the version, and a range cannot be empty.
    pub(super) fn resume_offset_and_version(&self) -> Option<(u64, &FileVersion)> {
        let last_byte_offset = self
            .resume_point
            .total_length
            .map_or(u64::MAX, |length| length.saturating_sub(1));
        let position = self.resume_point.written_bytes.min(last_byte_offset);
        let version = self.resume_point.version.as_ref()?;
        (position > 0).then_some((position, version))
    }

    /// Returns the length of the complete file, if the upstream has reported it.
    pub(super) fn length(&self) -> Option<u64> {
        self.resume_point.total_length
    }

    /// Marks the bytes so far as unusable, so that the next request is for the whole file.
    pub(super) fn mark_not_resumable(&mut self) {
        self.resume_point.version = None;
    }

    /// Starts from the first byte.
    pub(super) async fn begin(
        &mut self,
        version: Option<FileVersion>,
        total_length: Option<u64>,
    ) -> Result<(), OutputError> {
        self.resume_point = ResumePoint {
            written_bytes: 0,
            total_length,
            version: version.clone(),
        };
        self.first_bytes.clear();
        self.send(WriteCommand::Begin(version, total_length)).await
    }

    /// Resumes after the first `position` bytes, which the file must have.
    pub(super) async fn resume(&mut self, position: u64) -> Result<(), OutputError> {
        self.resume_point.written_bytes = position;
        self.send(WriteCommand::Resume(position)).await
    }

    /// Writes the next bytes, waiting while the queue for the disk is full.
    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), OutputError> {
        self.resume_point.written_bytes += bytes.len() as u64;
        self.send(WriteCommand::Write(bytes)).await
    }

    /// Verifies and syncs the file, then renames it to its final name. Returns its length.
    pub(super) async fn verify_and_rename(mut self) -> Result<u64, OutputError> {
        self.send(WriteCommand::Publish).await?;
        drop(self.commands);
        writer_result(self.writer.await)?;
        Ok(self.resume_point.written_bytes)
    }

    async fn send(&mut self, command: WriteCommand) -> Result<(), OutputError> {
        if self.commands.send(command).await.is_ok() {
            return Ok(());
        }
        // The writer has exited before `Publish`, which it does only after an error.
        writer_result((&mut self.writer).await)
    }
}

/// Flattens the result of the writer thread. A panic becomes a write error.
fn writer_result(
    writer: Result<Result<(), OutputError>, tokio::task::JoinError>,
) -> Result<(), OutputError> {
    writer.unwrap_or_else(|error| {
        Err(OutputError::write_failed(
            Path::new("the file"),
            io::Error::other(error),
        ))
    })
}

/// Executes commands until one fails, `Publish` is done, or the channel closes.
fn run_writer(
    mut partial: PartialFile,
    mut verifier: ChecksumVerifier,
    mut commands: mpsc::Receiver<WriteCommand>,
) -> Result<(), OutputError> {
    while let Some(command) = commands.blocking_recv() {
        match command {
            WriteCommand::Begin(version, length) => {
                verifier.restart();
                partial.truncate_and_begin(version.as_ref(), length)?;
            }
            WriteCommand::Resume(position) => {
                partial.resume(position)?;
                // The hash must cover exactly the first `position` bytes. It does not if an earlier
                // invocation has written them, or if the last byte is requested again.
                if !verifier.is_caught_up_to(position) {
                    verifier.restart();
                    partial.read_prefix(position, |bytes| verifier.update(bytes))?;
                }
            }
            WriteCommand::Write(bytes) => {
                verifier.update(&bytes);
                partial.write(&bytes)?;
            }
            WriteCommand::Publish => return partial.verify_and_publish(&verifier),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
