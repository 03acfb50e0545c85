//! What the asker and the answerer of a question agree on.

use std::time::Duration;

use darter_swarm::times;
use darter_swarm::wire::{EncodedQuestion, OpeningFrame};
use darter_transport::NetError;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A request to another member. It must fit into a frame, and so must each answer.
pub trait Question: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Identifies the question on the wire. A change to its type or its answer's needs a new name.
    const NAME: &str;
    /// The limit on opening the stream.
    const OPEN_TIMEOUT: Duration = times::GONE;
    /// The limit on the wait for each frame. An answerer at work sends one every second.
    const SILENCE_TIMEOUT: Duration = times::TIMEOUT;
    /// The limit on the whole exchange. It does not apply to a series.
    const TIMEOUT: Duration = Duration::MAX;
    /// What the answerer does if the asker stops listening.
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Finish;

    /// The answer, or one of a series.
    type Answer: Serialize + DeserializeOwned + Send + Sync + 'static;

    /// Returns the frame that asks the question.
    ///
    /// # Errors
    /// If postcard cannot encode the question.
    fn to_frame(&self) -> Result<OpeningFrame, NetError> {
        Ok(OpeningFrame::Question(EncodedQuestion {
            name: Self::NAME.to_owned(),
            body: postcard::to_vec(self).map_err(|_| NetError::Malformed)?,
        }))
    }
}

/// The fate of the work on an answer that can no longer be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfAbandoned {
    /// It runs to its end.
    Finish,
    /// It is dropped.
    Cancel,
}
