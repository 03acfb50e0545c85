//! Memory for what is read for clients, used again: new memory would be cleared first, and is in no processor's cache.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use darter_common::lock::lock;

use super::verify::CHUNK_BYTES;

/// Buffers that are kept while nobody needs them: 8 MiB.
const KEPT_MAX: usize = 32;

/// Buffers of a chunk that nobody needs at the moment.
#[derive(Debug, Default)]
pub(super) struct Buffers(Mutex<Vec<Vec<u8>>>);

/// The beginning of a buffer, which goes back when the last who reads it is done.
struct Lent {
    buffer: Vec<u8>,
    length: usize,
    home: Arc<Buffers>,
}

impl Buffers {
    /// Has `fill` write `length` bytes, a chunk at most; nothing if it cannot.
    pub(super) fn filled(
        self: &Arc<Self>,
        length: usize,
        fill: impl FnOnce(&mut [u8]) -> bool,
    ) -> Option<Bytes> {
        if length <= CHUNK_BYTES / 2 {
            // A client that is slow to take a few bytes shall not hold a whole buffer.
            let mut bytes = vec![0; length];
            return fill(&mut bytes).then(|| bytes.into());
        }
        let spare = lock(&self.0).pop();
        let buffer = spare.unwrap_or_else(|| vec![0; CHUNK_BYTES]);
        let mut lent = Lent {
            buffer,
            length,
            home: Arc::clone(self),
        };
        let filled = lent.buffer.get_mut(..length).is_some_and(fill);
        filled.then(|| Bytes::from_owner(lent))
    }
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let mut spare = lock(&self.home.0);
        if spare.len() < KEPT_MAX {
            spare.push(std::mem::take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_when_its_last_reader_is_done() {
        let buffers = Arc::new(Buffers::default());
        let spare = || lock(&buffers.0).len();
        let fill = |byte| {
            move |into: &mut [u8]| {
                into.fill(byte);
                true
            }
        };
        let first = buffers.filled(CHUNK_BYTES, fill(1)).unwrap();
        let part = first.slice(5..9);
        drop(first);
        assert_eq!((spare(), &part[..]), (0, &[1; 4][..]));
        drop(part);
        assert_eq!(spare(), 1);
        assert_eq!(
            buffers.filled(CHUNK_BYTES - 1, fill(2)).unwrap(),
            vec![2; CHUNK_BYTES - 1]
        );
        assert!(
            buffers.filled(CHUNK_BYTES, |_| false).is_none()
                && buffers.filled(CHUNK_BYTES + 1, fill(3)).is_none()
        );
        assert_eq!(spare(), 1);
        assert_eq!(buffers.filled(3, fill(4)).unwrap(), vec![4; 3]);
        let all: Vec<_> = (0..2 * KEPT_MAX)
            .map(|_| buffers.filled(CHUNK_BYTES, fill(5)).unwrap())
            .collect();
        drop(all);
        assert_eq!(spare(), KEPT_MAX);
    }
}
