//! The admin port: the web page, health checks, metrics, traffic figures and process information.
//!
//! It listens on loopback by default (security rule S19). It is read-only except for four actions.
//! A *preheat* downloads content to chosen nodes before any client asks for it, and can be
//! cancelled. The other three remove a task from the cache, forget a cached tag, and *release* an
//! image, so that nodes no longer keep it. `access` decides which clients may use it.
//!
//! `server` has the table of paths, except those of `page` and of the preheats (`preheats`,
//! `jobs`). `state` holds the parts of the agent that they use, and `response` builds responses.
//! Each other module provides the data of one subject.

mod access;
mod certificates;
mod cluster;
mod degradations;
mod health;
mod history;
mod jobs;
mod members;
mod missed;
mod outages;
mod page;
mod preheats;
mod process;
pub(crate) mod pull_summary;
mod response;
mod runtime;
pub mod server;
mod state;
mod tasks;
pub(crate) mod why;

pub use self::access::AdminAccess;
pub use self::certificates::Certificates;
pub(crate) use self::cluster::{NodeCondition, NodeView};
pub use self::degradations::{Degradation, Degradations};
#[cfg(test)]
pub(crate) use self::health::tests::example_report;
pub(crate) use self::health::{NOT_CONNECTED_MESSAGE_START, UNSHARED_DOWNLOADS_MESSAGE_START};
pub use self::history::History;
pub(crate) use self::members::MemberView;
pub(crate) use self::missed::MissView;
pub(crate) use self::outages::{DownUpstreamView, OutagesView};
pub use self::runtime::RuntimeProblems;
pub use self::state::{AdminState, OpenPagePermits, Readiness};
pub(crate) use self::tasks::TaskView;
