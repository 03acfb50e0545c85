//! Inflates a layer on one thread and hashes it on another, while the caller writes its files.
//!
//! A fixed number of buffers circulates through the three stages, so the slowest one sets the pace,
//! and no byte is copied between them.

use std::io::{self, BufRead, BufReader, Read};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use darter_common::hash::DigestHasher;
use darter_tracker::Digest;
use flate2::bufread::MultiGzDecoder;

use crate::error::ExtractError;

/// The limit on a layer's uncompressed size.
const ARCHIVE_BYTES_MAX: u64 = 1 << 40;

/// The size of a buffer. It is still in the processor's cache when the next stage reads it.
const BUFFER_BYTES: usize = 256 << 10;

/// The number of buffers. They let inflating go on while many small files are written.
const BUFFER_COUNT: usize = 16;

/// How a layer's archive is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// It is a plain tar archive.
    None,
    /// It has one gzip member or several.
    Gzip,
    /// It has one zstd frame or several.
    Zstd,
}

/// The uncompressed archive.
pub(crate) struct ArchiveStream {
    hashed: Receiver<Vec<u8>>,
    free: SyncSender<Vec<u8>>,
    buffer: Vec<u8>,
    consumed: usize,
}

/// Lets `consume` read the uncompressed `blob`. Returns the digest and the length of the whole
/// archive, including whatever `consume` has left unread.
pub(crate) fn inflate_and_hash(
    blob: impl Read + Send,
    compression: Compression,
    is_cancelled: &AtomicBool,
    consume: impl FnOnce(&mut ArchiveStream) -> Result<(), ExtractError>,
) -> Result<(Digest, u64), ExtractError> {
    let (free_sender, free) = sync_channel(BUFFER_COUNT);
    let (inflated_sender, inflated) = sync_channel(BUFFER_COUNT);
    let (hashed_sender, hashed) = sync_channel(BUFFER_COUNT);
    // The stream starts with the last buffer.
    for _ in 1..BUFFER_COUNT {
        let _ = free_sender.send(Vec::new());
    }
    thread::scope(|scope| {
        let inflater = thread::Builder::new()
            .name("inflate".to_owned())
            .spawn_scoped(scope, || {
                inflate(blob, compression, is_cancelled, free, inflated_sender)
            });
        // If a thread cannot start, dropping the stream ends the other one.
        let mut stream = ArchiveStream {
            hashed,
            free: free_sender,
            buffer: Vec::new(),
            consumed: 0,
        };
        let inflater = inflater?;
        let hasher = thread::Builder::new()
            .name("hash".to_owned())
            .spawn_scoped(scope, || hash(inflated, hashed_sender))?;
        let consumed = consume(&mut stream);
        if consumed.is_ok() {
            io::copy(&mut stream, &mut io::sink())?;
        }
        drop(stream);
        // A blob that breaks off looks like a truncated archive, so the inflater's error goes first.
        let length = inflater
            .join()
            .unwrap_or_else(|panic| resume_unwind(panic))?;
        let digest = hasher.join().unwrap_or_else(|panic| resume_unwind(panic));
        consumed.map(|()| (digest, length))
    })
}

/// Fills buffers until the archive ends or the next stage has gone. Returns the number of bytes.
fn inflate(
    blob: impl Read,
    compression: Compression,
    is_cancelled: &AtomicBool,
    free: Receiver<Vec<u8>>,
    inflated: SyncSender<Vec<u8>>,
) -> Result<u64, ExtractError> {
    let blob = BufReader::with_capacity(BUFFER_BYTES, blob);
    let mut archive: Box<dyn Read> = match compression {
        Compression::None => Box::new(blob),
        Compression::Gzip => Box::new(MultiGzDecoder::new(blob)),
        // zstd refuses a window above 128 MiB, which bounds its memory.
        Compression::Zstd => Box::new(zstd::Decoder::with_buffer(blob)?),
    };
    let mut length = 0;
    for mut buffer in free {
        // The bytes that have arrived may inflate to gigabytes.
        if is_cancelled.load(Ordering::Relaxed) {
            return Err(ExtractError::Cancelled);
        }
        fill(&mut buffer, &mut archive)?;
        length += buffer.len() as u64;
        if length > ARCHIVE_BYTES_MAX {
            return Err(ExtractError::TooLarge(ARCHIVE_BYTES_MAX, "bytes"));
        }
        if buffer.is_empty() || inflated.send(buffer).is_err() {
            break;
        }
    }
    Ok(length)
}

/// Reads until `buffer` is full or `archive` ends. `read_to_end` would zero the buffer each time.
fn fill(buffer: &mut Vec<u8>, archive: &mut impl Read) -> io::Result<()> {
    buffer.resize(BUFFER_BYTES, 0);
    let mut filled = 0;
    while filled < buffer.len() {
        match archive.read(&mut buffer[filled..])? {
            0 => buffer.truncate(filled),
            count => filled += count,
        }
    }
    Ok(())
}

fn hash(inflated: Receiver<Vec<u8>>, hashed: SyncSender<Vec<u8>>) -> Digest {
    let mut hasher = DigestHasher::sha256();
    for buffer in inflated {
        hasher.update(&buffer);
        if hashed.send(buffer).is_err() {
            break;
        }
    }
    hasher.finish()
}

impl BufRead for ArchiveStream {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed == self.buffer.len()
            && let Ok(next) = self.hashed.recv()
        {
            // After the archive's end, nobody takes the buffer back.
            let _ = self.free.send(std::mem::replace(&mut self.buffer, next));
            self.consumed = 0;
        }
        Ok(&self.buffer[self.consumed..])
    }

    fn consume(&mut self, count: usize) {
        self.consumed += count;
    }
}

impl Read for ArchiveStream {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(target)?;
        self.consume(count);
        Ok(count)
    }
}
