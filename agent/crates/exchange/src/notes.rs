//! Short texts that one member leaves at a key's home for the others, such as the time at which an
//! upstream last served a file. Notes are a cache in memory, so any note may be lost.

use std::future::ready;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_swarm::times;
use darter_tracker::TaskId;
use serde::{Deserialize, Serialize};

use crate::questions::{Answerers, Homes, Question};

/// Limit on the notes that one home stores.
const NOTES_MAX: NonZeroUsize = NonZeroUsize::new(16384).unwrap();
/// Limit on the length of a note. An attempt to write a longer one deletes the stored note.
const NOTE_BYTES_MAX: usize = 2048;
const NOTE_LIFETIME: Duration = times::LONGEST_WAIT;

/// A note as it is read.
#[derive(Debug, Serialize, Deserialize)]
pub struct Note {
    pub text: Vec<u8>,
    /// The time since it was written.
    pub age: Duration,
}

/// Asks a key's home for its note.
#[derive(Serialize, Deserialize)]
pub struct ReadNote(TaskId);

impl Question for ReadNote {
    const NAME: &str = "read note";
    const TIMEOUT: Duration = times::SILENCE;
    type Answer = Option<Note>;
}

/// Sets the note at a key's home. `None` leaves the key without one.
#[derive(Serialize, Deserialize)]
pub struct WriteNote(TaskId, Option<Vec<u8>>);

impl Question for WriteNote {
    const NAME: &str = "write note";
    const TIMEOUT: Duration = times::SILENCE;
    type Answer = ();
}

/// The cluster's notes.
pub struct Notes {
    homes: Homes,
    /// The notes whose home is this node.
    stored: Expiring<TaskId, Vec<u8>>,
}

impl Notes {
    pub(crate) fn new(homes: Homes) -> Self {
        Self {
            homes,
            stored: Expiring::new(NOTES_MAX, NOTE_LIFETIME),
        }
    }

    pub(crate) fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        answerers.register(self, |notes, _, read: ReadNote| {
            ready(notes.read_here(read))
        });
        answerers.register(self, |notes, _, write: WriteNote| async move {
            notes.write_here(write)
        });
    }

    /// Returns a key's note, or `None` if there is none or its home does not answer.
    pub async fn read(&self, key: TaskId) -> Option<Note> {
        let read_here = |read| self.read_here(read);
        self.homes.ask_first(key, ReadNote(key), read_here).await?
    }

    /// Replaces a key's note. `None` erases it.
    pub async fn write(&self, key: TaskId, text: Option<Vec<u8>>) {
        let write_here = |write| self.write_here(write);
        self.homes
            .ask_first(key, WriteNote(key, text), write_here)
            .await;
    }

    fn read_here(&self, ReadNote(key): ReadNote) -> Option<Note> {
        let (text, age) = self.stored.get_with_age(&key)?;
        Some(Note { text, age })
    }

    fn write_here(&self, WriteNote(key, text): WriteNote) {
        match text.filter(|text| text.len() <= NOTE_BYTES_MAX) {
            Some(text) => self.stored.insert(key, text),
            None => self.stored.remove(&key),
        }
    }
}
