//! The HTTP front end for Docker, containerd, CRI-O and other clients.
//!
//! This crate is internal: its items may change in any release.
//!
//! `listener` serves connections and tunnels, and opens a tracing span for each request. Every
//! request then passes through the four steps of `pipeline`:
//!
//! 1. `identify` parses it into a `ClientRequest`: who asks, for what, and which server is
//!    contacted.
//! 2. The adapter for its kind of upstream describes the requested item. The adapters are
//!    `registry`, `file`, `hub` (models), `index` (Python packages), `s3` and `other` (everything
//!    else). `authorize` decides whether the client may have the item, and `outage` whether the
//!    client gets a stale response while the upstream is down.
//! 3. `open` reads the item from the swarm. If the swarm cannot serve it, `forward` asks the
//!    upstream.
//! 4. `respond` turns the outcome into a response, and records the reason if the swarm was not
//!    used.
//!
//! Steps 2 and 3 belong to [`fetch`], which the agent's own downloads call directly.
//!
//! The less obvious of the other modules:
//!
//! | module | purpose |
//! |---|---|
//! | `background` | runs work that no client waits for |
//! | `browsers` | stops a web page in a browser from reading upstreams through the agent |
//! | `buffers` | has the memory for responses that are buffered whole, such as manifests |
//! | `clients` | has the accept loop and the limits on connections |
//! | `documents` | saves small responses, such as a hub's listings, in the cache for outages |
//! | `framing` | rejects ambiguous requests, to prevent request smuggling |
//! | `hijack` | intercepts TLS |
//! | `host_order` | serves the agent's later entries in containerd's `hosts.toml` |
//! | `links` | maps the URLs in an upstream's response to paths of the agent, where possible |
//! | `per_registry` | has the type for a setting that individual registries can override |
//! | `provider` | has the trait through which the proxy reads blobs from the swarm |
//! | `realm` | is the agent's own token service |
//! | `rewrite` | edits the pages of package indexes and the listings of hubs while they stream, so that clients download the listed files through the agent |
//! | `routes` | finds the routes that an image's pulls would take, so that `darter images` can forecast an outage |
//! | `runtime_requests` | records which runtime sends requests for which registry |
//! | `seal` | encrypts credentials so that only an agent can read them. The client gets the encrypted form and sends it with later requests, so the agent need not store them |
//! | `signed` | recognises the query parameters of signed URLs |
//!
//! The crate `darter_upstream` is the HTTP client for upstreams, and `darter_exchange::pull` brings
//! blobs to this node.

pub mod clients;
pub mod fetch;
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
mod cookies;
mod documents;
mod endpoint;
mod file;
mod forward;
mod framing;
mod held_config;
mod host_order;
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
mod span;
#[cfg(test)]
mod tests;

pub use hub::saved::HubDocuments;
pub use identify::node_credentials::{PasswordSealer, SEALED_PASSWORD_PREFIX};
pub use listener::transfers::{REQUEST_GAP_MAX, Transfer, TransferPurpose, Transfers};
pub use listener::{ListenerKind, Proxy};
pub use outcome::ServedFrom;
pub use tls::node::NodeCertificate;
