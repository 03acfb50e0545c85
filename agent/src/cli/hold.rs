//! `darter hold`: shows how far the nodes are with the entries of `hold`, or waits for them.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use darter_common::readable::plain_json;
use darter_common::terminal::{complain, print};
use darter_config::quantity;
use tokio::time::{Instant, sleep};

use super::agent::AdminArgs;
use crate::hold::EntryView;

/// The interval between two looks, each of which asks all members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which a wait shows its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// Arguments of `darter hold`.
#[derive(Clone, Debug, clap::Args)]
pub struct HoldArgs {
    /// The entries. Defaults to all.
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Wait up to this long, such as 30m, until all their nodes hold the revisions that the sources
    /// have now, or had before an outage. Exit with status 1 if they do not.
    #[arg(long, value_name = "DURATION", value_parser = quantity::duration)]
    pub wait: Option<Duration>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
}

/// Prints the entries, after waiting for them if so asked.
///
/// # Errors
/// Fails if the agent does not answer or lacks an entry, or if the wait ends. Both may be due to an
/// upgrade, so a wait outlasts them.
pub async fn hold(args: &HoldArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let mut next_report = began + POLL_INTERVAL;
    loop {
        let age_max = args.wait.map(|_| began.elapsed());
        let views = entries(&args.agent, &args.names, age_max).await;
        let is_ready = |views: &Vec<EntryView>| views.iter().all(|it| it.is_ready);
        let is_late = args.wait.is_none_or(|wait| began.elapsed() >= wait);
        if is_late || views.as_ref().is_ok_and(is_ready) {
            let views = views?;
            let printed = match args.json {
                true => print(&plain_json(&serde_json::to_value(&views)?)),
                false => print(&text(&views)),
            };
            ensure!(args.wait.is_none() || is_ready(&views), "not ready in time");
            return Ok(printed);
        }
        if Instant::now() >= next_report {
            next_report = Instant::now() + REPORT_INTERVAL;
            let report = views.map_or_else(|error| error.to_string(), |it| text(&it));
            report.lines().for_each(complain);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the entries with these names, or all. With `age_max`, a node is ready only if it has
/// looked at their sources within that time.
pub(super) async fn entries(
    agent: &AdminArgs,
    names: &[String],
    age_max: Option<Duration>,
) -> anyhow::Result<Vec<EntryView>> {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(age_max.map(|it| ("age_max_ms", it.as_millis().to_string())))
        .extend_pairs(names.iter().map(|it| ("name", it)))
        .finish();
    let path = format!("/api/v1/hold?{query}");
    let mut views: Vec<EntryView> = serde_json::from_value(agent.get(&path).await?)?;
    if let Some(name) = names
        .iter()
        .find(|name| views.iter().all(|it| it.name != **name))
    {
        bail!("this agent's configuration has no entry {name} in hold");
    }
    ensure!(
        !views.is_empty(),
        "this agent's configuration has no entries in hold"
    );
    views.retain(|it| names.is_empty() || names.contains(&it.name));
    Ok(views)
}

pub(super) fn text(views: &[EntryView]) -> String {
    Vec::from_iter(views.iter().flat_map(EntryView::lines)).join("\n")
}
