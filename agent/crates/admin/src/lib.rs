//! The admin port: the web page, health checks, metrics, traffic figures and process information.
//!
//! This crate is internal: its items may change in any release.
//!
//! The port listens on loopback by default (security rule S19), and `access` decides who may use
//! it. It is read-only except for these actions: starting or cancelling a preheat, removing a task
//! from the cache, making the cluster forget a tag's digest, and *releasing* an image, so that
//! nodes no longer keep it.
//!
//! `server` joins the routes of `api`, `probes`, `metrics`, the web page (`page`) and the preheat
//! APIs of Dragonfly v1 (`preheats`) and Dragonfly 2 (`jobs`). `state` has the parts of the agent
//! that the handlers use, and `response` encodes JSON. Each other module provides the data of one
//! subject. `missed` has the requests that failed or bypassed the swarm, and `runtime` has the
//! health checks of the container runtime. `history` saves the byte counts and the list of recent
//! pulls, so that a restart does not lose them. `why` collects what all nodes have recorded about
//! one image, file or model, for `darter why`.

mod access;
mod api;
mod certificates;
mod cluster;
mod degradations;
mod health;
mod history;
mod jobs;
mod members;
mod metrics;
mod missed;
mod outages;
mod page;
mod preheats;
mod probes;
mod process;
pub mod pull_summary;
mod response;
mod runtime;
pub mod server;
mod state;
mod tasks;
pub mod why;

pub use self::access::AdminAccess;
pub use self::certificates::Certificates;
pub use self::cluster::{ClusterStatusEntry, NodeHealthState};
pub use self::degradations::{Degradation, Degradations};
#[cfg(feature = "examples")]
pub use self::health::example::example_report;
pub use self::health::{RUNTIME_NOT_CONNECTED_MESSAGE_START, UNSHARED_DOWNLOADS_MESSAGE_START};
pub use self::history::History;
pub use self::members::MemberView;
pub use self::missed::MissView;
pub use self::outages::{DownUpstreamView, OutagesView};
pub use self::runtime::RuntimeConfigProblems;
pub use self::state::{AdminState, Readiness, WebPageViewerPermits};
pub use self::tasks::TaskView;
