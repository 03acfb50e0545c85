//! Extractors unpack images into real containerds, during a pull or ahead of it.
//!
//! `node` and `site` are the stage of these cases.

mod ahead;
mod compared;
mod fallback;
mod killed;
mod node;
mod pulls;
mod site;

pub(super) use self::ahead::{ahead, times};
pub(super) use self::compared::compared;
pub(super) use self::fallback::fallback;
pub(super) use self::killed::killed;
pub(super) use self::pulls::pulls;
