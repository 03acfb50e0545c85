//! Finds the local agent's admin address and token in its configuration. Users who can read that
//! configuration need not pass the token to a command.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::{env, fs};

use darter_common::sockets;
use darter_config::{Config, DEFAULT_CONFIG_FILE, env_variables, host};

fn load_config() -> Option<Config> {
    let file = env::var_os("DARTER_CONFIG")
        .map_or_else(|| PathBuf::from(DEFAULT_CONFIG_FILE), PathBuf::from);
    // Variables named `DARTER_*` override configuration keys. `DARTER_ADMIN` is left out, because
    // it sets the command's option `--admin` instead.
    let variables = env_variables().filter(|(name, _)| name != "DARTER_ADMIN");
    Config::load(&file, variables).ok()
}

/// Returns the address at which a command on this host reaches the configured admin port.
pub(super) fn admin_address() -> Option<SocketAddr> {
    Some(host::local_address(load_config()?.admin.listen))
}

/// Returns the configured token if `admin_address` is the address of the local agent's admin port,
/// some process listens there, and every such process belongs to root or to the agent's user.
pub(super) fn token(admin_address: SocketAddr) -> Option<String> {
    let config = load_config()?;
    let is_local_admin_port =
        admin_address.port() == config.admin.listen.port() && host::has_address(admin_address.ip());
    // Another user could listen on the port while the agent is down, and must not get the token.
    // The agent's user is taken to be the owner of the cache directory.
    let agent_uid = fs::metadata(&config.cache.dir).ok()?.uid();
    let listener_uids = sockets::listener_user_ids(admin_address);
    // If nobody listens at this moment, any user could take the port before the token is sent.
    let are_listeners_trusted = !listener_uids.is_empty()
        && listener_uids
            .iter()
            .all(|&uid| uid == 0 || uid == agent_uid);
    let token = config.admin.token?;
    (is_local_admin_port && are_listeners_trusted).then(|| token.expose().clone())
}
