//! The HTTP front end for Docker, containerd, CRI-O and other clients.
//!
//! This crate is internal: its items may change in any release.
//!
//! `listener` accepts connections and tunnels, and opens a tracing span for each request. Every
//! request then passes through the four steps of `pipeline`:
//!
//! 1. `identify` parses it into a `ClientRequest`: who asks, for what, and which server is
//!    contacted.
//! 2. The adapter for its kind of upstream describes the item: `registry`, `file`, `hub`, `index`,
//!    `s3` or `other`. `authorize` decides whether the client may have it, and `outage` whether the
//!    client gets a stale response while the upstream is down.
//! 3. `open` reads it from the swarm. If that cannot serve it, `forward` asks the upstream.
//! 4. `respond` turns the outcome into a response, and records why the swarm was not used.
//!
//! The crate `darter_upstream` is the HTTP client for upstreams, and `darter_exchange::pull` brings
//! blobs to this node.

pub mod clients;
pub mod hijack;
pub mod settings;
pub mod tls;

mod adapter;
mod authorize;
mod background;
mod body;
mod browsers;
mod buffers;
mod client_request;
mod confirm;
mod cookies;
mod documents;
mod endpoint;
mod file;
mod forward;
mod framing;
mod hub;
mod identify;
mod index;
mod links;
mod listener;
mod node_identity;
mod open;
mod other;
mod outage;
mod outcome;
mod per_registry;
mod pipeline;
mod provider;
mod range;
mod realm;
mod registry;
mod respond;
mod rewrite;
mod routes;
mod runtime_requests;
mod s3;
mod seal;
mod signed;
#[cfg(test)]
mod tests;

pub use body::ResponseBody;
pub use hub::saved::HubDocuments;
pub use identify::node_credentials::{PasswordSealer, SEALED_PASSWORD_PREFIX};
pub use listener::transfers::{REQUEST_GAP_MAX, Transfer, TransferPurpose, Transfers};
pub use listener::{ListenerKind, Proxy};
pub use outcome::{Failure, Reply, ServedFrom};
pub use signed::has_signature;
