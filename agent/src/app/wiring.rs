//! Converts the configuration to each component's settings, so that components do not depend on its
//! format.

use std::sync::Arc;

use darter_common::rate::BandwidthLimits;
use darter_config::{Config, HostNames, LimitsConfig, VerifyMode};
use darter_store as store;

use darter_admin::AdminAccess;

/// Returns the cache's settings.
#[must_use]
pub fn store_settings(config: &Config) -> store::StoreSettings {
    store::StoreSettings {
        dir: config.cache.dir.clone(),
        runtime_blob_dir: config.cache.runtime_blobs_dir.clone(),
        max_size: config.cache.max_size,
        min_free: config.cache.min_free,
        // The cache may store this many bytes even if less than `min_free` is then free, so that
        // the node can pass blobs on to peers. The store adjusts the amount to the disk's free
        // space.
        relay_allowance_bytes: store::RELAY_ALLOWANCE_BYTES,
        // Without the configuration key `cache.idle`, an unused blob stays until its space is
        // needed.
        idle_timeout: config
            .cache
            .idle_timeout
            .unwrap_or(std::time::Duration::MAX),
        verify_before_stream: config.verify == VerifyMode::BeforeStream,
        // This memory for recently received pieces is separate from the write buffer.
        piece_cache_bytes: store::RECENT_PIECE_CACHE_BYTES,
        write_buffer_bytes: config.cache.write_buffer_bytes,
        // A blob below this size skips the write buffer, and goes to disk at once.
        buffered_blob_bytes_min: config.built_in_limits.buffered_blob_bytes_min,
        // Buffered blobs go to disk once the cache has received no piece for this long.
        write_delay: config.cache.write_delay,
    }
}

/// Returns the rate limits for all downloads, for all uploads to peers, and for the download of one
/// blob or file.
#[must_use]
pub fn bandwidth_limits(config: &Config) -> Arc<BandwidthLimits> {
    let LimitsConfig {
        download,
        upload,
        per_download,
    } = config.limits;
    BandwidthLimits::new(download, upload, per_download)
}

/// Returns the access rules for the admin port.
#[must_use]
pub fn admin_access(config: &Config) -> AdminAccess {
    AdminAccess {
        token: config
            .admin
            .token
            .as_ref()
            .map(|token| token.expose().as_str().into()),
        public_metrics: config.admin.public_metrics,
        allowed_host_names: HostNames::new(&config.node.name, &config.node.host_names),
    }
}
