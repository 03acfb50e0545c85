//! The default inputs of the configuration: its file, and the environment of this process.

/// The default path of the agent's configuration.
pub const DEFAULT_CONFIG_FILE: &str = "/etc/darter/config.yaml";

/// The default path of the extractor's socket.
pub const DEFAULT_EXTRACTOR_SOCKET: &str = "/run/darter-extractor/socket";

/// Returns the environment. A variable whose name is not UTF-8 is skipped. A value that is not
/// UTF-8 is converted lossily.
pub fn env_variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| {
        Some((
            name.into_string().ok()?,
            value.to_string_lossy().into_owned(),
        ))
    })
}
