//! The protobuf messages that several of containerd's gRPC services have in common.

use std::time::{Duration, SystemTime};

use prost::Message;

/// An OCI descriptor: the media type, digest and size of a manifest or a blob.
#[derive(Message)]
pub(super) struct DescriptorMessage {
    #[prost(string, tag = "1")]
    pub(super) media_type: String,
    #[prost(string, tag = "2")]
    pub(super) digest: String,
    #[prost(uint64, tag = "3")]
    pub(super) size: u64,
}

/// A `google.protobuf.Timestamp`: a time since the Unix epoch.
#[derive(Message)]
pub(super) struct Timestamp {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint32, tag = "2")]
    nanos: u32,
}

impl Timestamp {
    /// Returns `None` if `SystemTime` cannot represent the time.
    pub(super) fn into_system_time(self) -> Option<SystemTime> {
        let nanos = Duration::from_nanos(self.nanos.into());
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(self.seconds).checked_add(nanos)?)
    }
}
