//! Utilities shared by the agent's crates.
//!
//! This crate is internal: its items may change in any release.
//!
//! - General tools: [`rate`] limits, the [`clock`], an [`expiring`] cache, request
//!   coalescing ([`single_flight`]), a bounded map ([`table`]), and a [`lock`] function that
//!   ignores a mutex's poisoning.
//! - Output: [`readable`] text, text in [`columns`], the output and exit codes of commands
//!   ([`terminal`]), a rotating [`log_file`], a [`url`] without its secrets and the program's
//!   [`version`].
//! - Networking: [`host`] names, a [`server`] in canonical form, the [`dot_segments`] of a URL's
//!   path, darter's own HTTP [`headers`], the header `Proxy-Status` ([`proxy_status`]), one-off
//!   [`http`] requests, a way to [`resolve`] host names, this host's source address on the
//!   kernel's [`route`] to another host, and the owners of its [`sockets`].
//! - Nodes: their [`labels`], and selectors for them.
//! - Clients: the [`quirks`] of client programs, the kinds of container [`runtime`], and the header
//!   `Cache-Control` ([`cache_control`]).
//! - Content: [`registry`] paths, [`image`] names and manifests, [`model`] and [`bucket`] names,
//!   the [`file_name`] of a URL, a way to [`hash`] bytes, and the [`sizes`] that decide how content
//!   is shared.
//!
//! Code that only one crate needs does not belong here.

pub mod bucket;
pub mod cache_control;
pub mod clock;
pub mod columns;
pub mod dot_segments;
pub mod expiring;
pub mod file_name;
pub mod hash;
pub mod headers;
pub mod host;
pub mod http;
pub mod image;
pub mod labels;
pub mod lock;
pub mod log_file;
pub mod model;
pub mod proxy_status;
pub mod quirks;
pub mod rate;
pub mod readable;
pub mod registry;
pub mod resolve;
pub mod route;
pub mod runtime;
pub mod server;
pub mod single_flight;
pub mod sizes;
pub mod sockets;
pub mod table;
pub mod terminal;
pub mod url;
pub mod version;

/// The longest blob or file that agents share: 8 TiB. A longer one bypasses the swarm. An upstream
/// can claim any length, so this limit bounds all work that is proportional to a length.
pub const CONTENT_BYTES_MAX: u64 = 1 << 43;
