//! The HTTP client for upstreams: it forwards clients' requests, and fetches pieces of blobs on
//! behalf of clients.
//!
//! This crate is internal: its items may change in any release.
//!
//! The agent has no credentials of its own unless the operator configures some. It requests the
//! client's URL with the client's headers, and drops all credentials when a redirect leads to
//! another server. The store, not this crate, verifies the bytes against their digest.
//!
//! | subject | modules, in reading order |
//! |---|---|
//! | what is sent | `request`, `auth`, `headers`, `target` (URLs), `version` (of a file), `body` |
//! | sending | `client`, `pool` (of connections), `dial`, `error`, `refusal` (error responses) |
//! | downloads | `redirect`, `redirect_cache`, `fetch` (ranges), `limit` (on concurrent fetches) |
//! | S3 | `verbatim` (signed headers, which are sent unchanged), `checksum` (of an object) |
//! | signing in | `sign_in`, `realm`, `token`, `authorization_header`, `token_refresh` |
//! | what a sign-in remembers | `accounts`, `session` (sign-in sessions), `lockout` |
//! | the operator's credentials | `credentials_file`, `certificate` (TLS client certificates) |
//!
//! Three modules have formats that must not change, because agents of other releases use the same
//! data. `credential_hash` computes the hash that tells clients apart by their credentials.
//! `stored_form` encodes an `Auth` as headers, which are hashed or passed to a successor.
//! `serialized` has the serde forms in which HTTP types pass to a successor.

pub mod authorization_header;
pub mod dial;
pub mod token;

mod accounts;
mod auth;
mod body;
mod certificate;
mod chain;
mod checksum;
mod client;
mod credential_hash;
mod credentials_file;
mod error;
mod fetch;
mod headers;
mod limit;
mod lockout;
mod pool;
mod realm;
mod redirect;
mod redirect_cache;
mod refusal;
mod request;
#[doc(hidden)]
pub mod serialized;
mod session;
mod sign_in;
mod stored_form;
mod target;
mod token_refresh;
mod verbatim;
mod version;

pub use auth::{Auth, Credentials, Delegation, Owner, Secret};
pub use body::UpstreamRequestBody;
pub use certificate::{CertificateId, ClientCertificate};
pub use chain::{follow_chain, redirect_target};
pub use client::{ConnectionPolicy, Upstream, UpstreamSettings, wait_until_transfer_is_idle};
pub use credential_hash::CredentialHash;
pub use credentials_file::{CREDENTIALS_BYTES_MAX, basic_credentials};
pub use darter_swarm::retry::ErrorClass;
pub use error::{UpstreamError, error_class_of, time_until_rate_limit_reset};
pub use fetch::{RangeBody, content_length, content_range, has_content_encoding, parse_decimal};
pub use headers::{
    RedactedHeaders, retain_headers, retain_only_credentials, strip_credentials, strip_hop_by_hop,
};
pub use limit::FETCHES_MAX;
pub use redirect::FollowedResponse;
pub use request::{FilePart, PullThroughNamespace, UpstreamRequest, VerbatimHeaders};
pub use session::KeepTokenGuard;
pub use target::{TargetError, is_redirect, resolve_location};
pub use version::FileVersion;
