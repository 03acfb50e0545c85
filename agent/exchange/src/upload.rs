//! Serves other members: pieces, sessions for a task, and tracker calls to this node's home.

pub mod serve;

pub use self::serve::{ServeImages, Uploader};
