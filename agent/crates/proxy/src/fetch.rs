//! The one way to fetch content, for the HTTP server's clients and for the agent itself.
//!
//! `fetcher` gets the outcome of one request, whoever has made it. For that, `adapters` chooses the
//! adapter for the kind of upstream, and `answer` describes and opens the item, or falls back to a
//! stale response in an outage.
//!
//! A [`Fetch`] resolves a [`Source`] to a [`Listing`] of items, and opens each item for a
//! [`Destination`]. It sends its requests through a `session`, which has the caller's
//! [`Credentials`]. `image`, `model`, `artifact` and `bucket` list those kinds of source. `confirm`
//! asks registries about the images that containerd already has.

mod adapters;
mod answer;
mod artifact;
mod body;
mod bucket;
mod confirm;
mod error;
mod fetcher;
mod image;
mod model;
mod platform;
mod resolve;
mod session;
mod source;

pub use darter_hub::revision::RevisionFile as Item;

pub use self::body::ItemBody;
pub use self::error::FetchError;
pub use self::fetcher::Fetcher;
pub use self::platform::PlatformFilter;
pub use self::resolve::Fetch;
pub use self::source::{Credentials, Destination, FileIdentity, Listing, Source};
