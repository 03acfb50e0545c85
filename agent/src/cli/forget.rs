//! `darter forget`: has the cluster ask a registry anew what a tag means.

use anyhow::{Context as _, bail};
use http::Method;
use serde_json::Value;

use super::agent::Agent;
use super::{preheat, print};

/// Arguments of `darter forget`.
#[derive(Clone, Debug, clap::Args)]
pub struct ForgetArgs {
    /// An image with its tag, as docker names it.
    #[arg(value_name = "IMAGE")]
    pub image: String,
    /// Which agent.
    #[command(flatten)]
    pub agent: Agent,
}

/// Forgets a tag that was overwritten past the agents.
///
/// # Errors
/// If the image has no tag, or the agent cannot be asked.
pub async fn forget(args: &ForgetArgs) -> anyhow::Result<()> {
    let name = preheat::full_name(&args.image);
    let name = name.with_context(|| {
        format!(
            "'{}' is no image with a tag; what a digest means never changes",
            args.image
        )
    })?;
    let (status, _) = args
        .agent
        .call(
            Method::DELETE,
            &format!("/api/v1/tags/{name}"),
            &Value::Null,
        )
        .await?;
    if !status.is_success() {
        bail!("the agent does not forget {name}: {status}");
    }
    // It is done, whether or not somebody reads that.
    let _ = print(&format!(
        "{name} is forgotten: the next who pulls it has the registry asked"
    ));
    Ok(())
}
