//! The composition root: starts the agent's components, and stops or replaces them in order.
//!
//! In a reload or a hot restart, a new agent, the *successor*, takes over from the running one. The
//! replaced agent is then *retired*, and only finishes its clients' transfers. `hold` is the
//! configuration's list of images and models that nodes must always have.
//!
//! | module | purpose |
//! |---|---|
//! | [`launch`] | starts the first agent of the process |
//! | `service` | the main loop: reacts to signals, changed files and successors |
//! | `start`, [`wiring`] | build the components; derive their settings from the configuration |
//! | `running` | stops a running agent, or replaces it |
//! | `inheritance` | the sockets and the encryption key that a successor gets |
//! | [`hot_restart`] | the protocol that passes the inheritance to another process |
//! | `back_channel` | connects retired agents to the current one |
//! | `fd_passing` | sends file descriptors over a Unix socket |
//! | `standby` | takes over again if a successor in another container fails |
//! | `credential_watch`, `hold_watch` | notice changed secrets; notice changed entries of `hold` |
//! | `pass_through` | the fallback configuration, for when the operator's is unusable |
//! | `housekeeping` | maintains the cache |
//! | `seed` | downloads blobs for other members |
//! | [`epoch`] | numbers the agent's starts, so that peers can tell them apart |
//! | `known_members` | saves the members' addresses, so that a restarted node can rejoin |
//! | `blob_reports` | reports local blobs to their homes |
//! | [`telemetry`] | sets up logging |
//! | `descriptors` | raises the open file limit |
//! | `zone`, `taint` | find the node's zone; remove its startup taint |
//! | [`activation`], [`notify`] | take listeners from systemd; report the agent's state to it |

pub mod activation;
mod back_channel;
mod blob_reports;
mod credential_watch;
mod descriptors;
pub mod epoch;
mod fd_passing;
mod hold_watch;
pub mod hot_restart;
mod housekeeping;
mod inheritance;
mod known_members;
pub mod launch;
pub mod notify;
mod pass_through;
mod running;
mod seed;
mod service;
mod standby;
mod start;
mod taint;
pub mod telemetry;
pub mod wiring;
mod zone;

pub use running::RunningAgent;
