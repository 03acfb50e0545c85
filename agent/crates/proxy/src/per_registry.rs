//! A setting that individual registries can override.

use darter_common::server::Server;
use darter_config::HostPattern;

/// A setting with its exceptions.
#[derive(Clone, Debug, Default)]
pub struct PerRegistry<T> {
    /// The value for registries that are not listed.
    pub default: T,
    /// Values by registry. The first match wins.
    pub registries: Vec<(HostPattern, T)>,
}

impl<T: Copy> PerRegistry<T> {
    /// Returns the value for `named`, the registry that the client means. If that is not listed,
    /// returns the value for `contacted`, the server that is asked in its place, such as a
    /// pull-through cache. If neither is listed, returns `default`.
    pub(crate) fn for_registry(&self, named: &Server, contacted: &Server) -> T {
        let override_for = |server: &Server| {
            self.registries
                .iter()
                .find(|(host, _)| server.matches(host))
        };
        override_for(named)
            .or(override_for(contacted))
            .map_or(self.default, |(_, value)| *value)
    }
}
