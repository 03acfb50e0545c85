//! The one way to ask other members anything outside the data path.
//!
//! The crate that owns a subject defines a [`Question`], registers a function for it in
//! [`Answerers`], and asks it through [`MemberClient`]. Each question has a stream of its own. It
//! gets one answer or, for long lists and for progress, a series of them.

mod answerers;
mod client;
mod homes;
mod question;
#[cfg(test)]
mod tests;

pub use self::answerers::{AnswerSender, Answerers};
pub use self::client::{Answers, AskError, MemberClient};
pub(crate) use self::homes::Homes;
pub use self::question::{IfAbandoned, Question};
