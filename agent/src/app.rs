//! The composition root: starts the agent's components, and stops or replaces them in order.
//!
//! An *agent* here is one set of running components. A new agent, the *successor*, can take over
//! from the running one: within the same process in a reload, or from another process in a hot
//! restart. The replaced agent is then *retired*, and only finishes its clients' transfers.
//!
//! | module | purpose |
//! |---|---|
//! | [`launch`] | starts the first agent of the process |
//! | `service` | the main loop: reacts to signals, changed files and successors |
//! | `start`, [`wiring`] | build the components; derive their settings from the configuration |
//! | `running` | a running agent: how it serves, stops, or hands over to a successor |
//! | `inheritance` | what a successor gets: the sockets, and the key that seals URLs and tokens |
//! | [`hot_restart`] | the protocol that passes the inheritance to another process |
//! | `back_channel` | lets retired agents reach the newest agent, which has the cache |
//! | `fd_passing` | sends file descriptors over a Unix socket |
//! | `standby` | lets a retired agent take over again if its successor in another container fails |
//! | `credential_watch`, `hold_watch` | notice changed secrets; notice changes to the `hold` list |
//! | `pass_through` | the fallback configuration, for when the operator's is unusable |
//! | `housekeeping` | keeps the cache within its limits, and announces evictions |
//! | `seed` | on a seed, downloads and stores blobs for the other members |
//! | [`epoch`] | numbers the agent's starts, so that peers recognise messages from an earlier one |
//! | `known_members` | saves the members' addresses, so that a restarted node can rejoin |
//! | `blob_reports` | tells each blob's home that this node has the blob |
//! | [`telemetry`] | sets up logging |
//! | `descriptors` | raises the open file limit |
//! | `zone`, `taint` | find the node's zone; remove the node's Kubernetes startup taint |
//! | [`activation`], [`notify`] | take listeners from systemd; tell systemd the agent's state |

pub mod activation;
mod back_channel;
mod blob_reports;
mod credential_watch;
pub(crate) mod descriptors;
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
