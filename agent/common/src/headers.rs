//! HTTP headers between the agent and darter's own clients.

use http::HeaderName;

/// Marks a request for the swarm regardless of the rules, and describes the file beyond its URL.
/// The agent does not forward this header.
pub const FILE_MARK: HeaderName = HeaderName::from_static("darter-file");

/// The URL at which the client of a marked request can follow its progress.
pub const FILE_PROGRESS: HeaderName = HeaderName::from_static("darter-progress");

/// The URL of an agent's model hub. An agent sends it in response to an `OPTIONS *` that has this
/// header, with any value.
pub const HUB_NAME: HeaderName = HeaderName::from_static("darter-hub");

/// Marks a response that the cluster has given in the place of its source. The value is `down` or
/// `limiting`, and for content `; age=` with the seconds since the source last confirmed it.
pub const STAND_IN: HeaderName = HeaderName::from_static("darter-stand-in");
