//! What the commands that query an agent have in common: their arguments, and the reading of
//! responses.

use anyhow::Context as _;
use darter_tools::admin_client::AdminArgs;
use serde::de::DeserializeOwned;
use serde_json::Value;

use darter_admin::OutagesView;

/// Arguments of the commands that print a list.
#[derive(Clone, Debug, clap::Args)]
pub struct ListArgs {
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Fetches the requests that failed or bypassed the swarm. Returns `null` after any error.
pub(super) async fn fetch_misses(agent: &AdminArgs) -> Value {
    agent.get("/api/v1/missed").await.unwrap_or_default()
}

/// Fetches the upstreams that are down, and the list of the stale responses that the agent has
/// served. Returns an empty view after any error.
pub(super) async fn fetch_outages(agent: &AdminArgs) -> OutagesView {
    parse_or_default(&agent.get("/api/v1/outages").await.unwrap_or_default())
}

/// Deserializes a response. `T` is this release's type for it, so the response of an agent of
/// another release may not fit.
pub(super) fn parse<T: DeserializeOwned>(response: &Value) -> anyhow::Result<T> {
    T::deserialize(response).context(
        "the agent's response cannot be read; run this command with the same release of darter \
             as the agent",
    )
}

/// Like [`parse`], but returns the default if the response cannot be read, as when it is the `null`
/// that stands for a failed request.
pub(super) fn parse_or_default<T: DeserializeOwned + Default>(response: &Value) -> T {
    parse(response).unwrap_or_default()
}
