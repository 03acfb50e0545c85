//! `darter hold`: shows on how many nodes each entry of `hold` is ready, or waits until all are.
//!
//! `hold` is a section of the configuration. Each of its *entries* is an image, a model or a file
//! that chosen nodes must always have.

use std::process::ExitCode;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use darter_common::readable::{sanitized, sanitized_json};
use darter_common::terminal::{print, print_error};
use darter_config::quantity;
use darter_discovery::kubernetes;
use darter_tools::admin_client::AdminArgs;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::pod::PodEnvironment;
use crate::hold::EntryView;

/// The interval between two polls, each of which makes the agent ask all members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which a wait shows its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// The key of the configuration file in the chart's ConfigMap.
const CONFIG_KEY: &str = "agent.yaml";

/// The error for entries that the pod's ConfigMap has, but that the agent has not applied yet.
const AWAITS_CONFIG_MAP: &str = "this agent does not follow the newest ConfigMap yet";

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
    /// The pod in which this command runs.
    #[command(flatten)]
    pub pod: PodEnvironment,
}

/// The conditions under which `--wait` accepts an entry as ready.
pub(super) struct Freshness {
    /// The longest allowed time since a node last asked the entry's upstream for its current
    /// version.
    age_max: Duration,
    /// The hash of the configuration file whose entries the agent must have applied. It is `None`
    /// if there is no ConfigMap to read that file from.
    config: Option<blake3::Hash>,
    /// Whether that file has no entries, so that the wait is for their removal.
    is_empty: bool,
}

/// Prints the entries, after waiting for them if so asked.
///
/// # Errors
/// Fails if the agent does not answer or lacks an entry, or if the wait times out. A missing answer
/// or entry may be due to an upgrade, so `--wait` then tries again, unless the pod's ConfigMap
/// lacks the entry too. `--wait` also fails if the ConfigMap's file is not YAML.
pub async fn hold(args: &HoldArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let mut next_report = began + POLL_INTERVAL;
    loop {
        let newest = match args.wait {
            Some(_) => newest_config(&args.pod).await,
            None => None,
        };
        let count = newest
            .as_ref()
            .map(|config| count_entries(config, &args.names));
        let is_empty = count.transpose()? == Some(0);
        let freshness = args.wait.map(|_| Freshness {
            config: newest.as_ref().map(|text| blake3::hash(text.as_bytes())),
            // Every node must check its upstream after this command has begun.
            age_max: began.elapsed(),
            is_empty,
        });
        let views = entries(&args.agent, &args.names, freshness).await;
        let is_ready = |views: &Vec<EntryView>| views.iter().all(|view| view.is_ready);
        let is_last_poll = args.wait.is_none_or(|wait| began.elapsed() >= wait);
        if is_last_poll || views.as_ref().is_ok_and(is_ready) {
            // The error may be that no entries are left. The files of removed entries may still
            // take space, so that space is shown with the error.
            if views.is_err()
                && let Some(space) = folder_space_summary(&args.agent).await
            {
                print_error(&space);
            }
            let views = views?;
            let printed = if args.json {
                print(&sanitized_json(&serde_json::to_value(&views)?))
            } else {
                let mut lines = Vec::from_iter(views.iter().flat_map(EntryView::lines));
                if lines.is_empty() {
                    lines.push("hold has no entries".to_owned());
                }
                lines.extend(folder_space_summary(&args.agent).await);
                print(&lines.join("\n"))
            };
            ensure!(args.wait.is_none() || is_ready(&views), "not ready in time");
            return Ok(printed);
        }
        if Instant::now() >= next_report {
            next_report = Instant::now() + REPORT_INTERVAL;
            let report = match views {
                Ok(views) => text(&views),
                Err(error) => error.to_string(),
            };
            report.lines().for_each(print_error);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Reads the configuration in the pod's ConfigMap from the API server. The kubelet takes a minute
/// or more to update the mounted file, and a deployment script must not mistake the old entries for
/// the new ones. Returns `None` if the pod names no ConfigMap, or the file cannot be read from it.
async fn newest_config(pod: &PodEnvironment) -> Option<String> {
    static WARNING: Once = Once::new();
    match kubernetes::config_map_value(pod.pod_config_map.as_ref()?, CONFIG_KEY).await {
        Ok(text) => text,
        Err(error) => {
            WARNING.call_once(|| print_error(&format!("the entries may be out of date: {error}")));
            None
        }
    }
}

/// Returns the number of entries in a configuration. Fails if it lacks one of `names`, because
/// waiting would not help then.
fn count_entries(config: &str, names: &[String]) -> anyhow::Result<usize> {
    let config: Value = serde_saphyr::from_str(config).context("the ConfigMap is not YAML")?;
    let entries = config["hold"].as_object().cloned().unwrap_or_default();
    match names.iter().find(|name| !entries.contains_key(*name)) {
        Some(name) => bail!("the ConfigMap has no entry {name} in hold"),
        None => Ok(entries.len()),
    }
}

/// Returns the entries with these names, or all if `names` is empty. `freshness` is `None` unless
/// the command waits. Having no entries is an error, unless the wait is for their removal.
pub(super) async fn entries(
    agent: &AdminArgs,
    names: &[String],
    freshness: Option<Freshness>,
) -> anyhow::Result<Vec<EntryView>> {
    let age_max = freshness.as_ref().map(|freshness| freshness.age_max);
    let may_be_empty = freshness
        .as_ref()
        .is_some_and(|freshness| freshness.is_empty);
    let config = freshness.and_then(|freshness| freshness.config);
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(age_max.map(|age| ("age_max_ms", age.as_millis().to_string())))
        .extend_pairs(config.map(|hash| ("config", hash.to_string())))
        .extend_pairs(names.iter().map(|name| ("name", name)))
        .finish();
    let path = format!("/api/v1/hold?{query}");
    let mut views: Vec<EntryView> = serde_json::from_value(agent.get(&path).await?)?;
    if views.is_empty() && may_be_empty {
        return Ok(views);
    }
    let is_missing = |name: &&String| views.iter().all(|view| view.name != **name);
    let missing = names.iter().find(is_missing);
    if config.is_some() && (missing.is_some() || views.is_empty()) {
        bail!(AWAITS_CONFIG_MAP);
    }
    if let Some(name) = missing {
        bail!("this agent's configuration has no entry {name} in hold");
    }
    ensure!(
        !views.is_empty(),
        "this agent's configuration has no entries in hold"
    );
    views.retain(|view| names.is_empty() || names.contains(&view.name));
    Ok(views)
}

/// Says how much space the entries that are stored as folders of plain files take on the agent's
/// node. Returns `None` if they take none, or if the agent is of a release that does not say.
pub(super) async fn folder_space_summary(agent: &AdminArgs) -> Option<String> {
    let space = agent.get("/api/v1/folders").await.ok()?;
    Some(sanitized(space["summary"].as_str()?).into_owned())
}

/// Returns the entries as text.
pub(super) fn text(views: &[EntryView]) -> String {
    Vec::from_iter(views.iter().flat_map(EntryView::lines)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_fails_at_once_for_entries_that_the_config_map_lacks() {
        let listed = "hold: {a: {source: alpine}}";
        for (config, name, count) in [
            (listed, None, Some(1)),
            (listed, Some("a"), Some(1)),
            (listed, Some("b"), None),
            ("hold: {}", None, Some(0)),
            ("drain: 5s", None, Some(0)),
            ("drain: 5s", Some("a"), None),
        ] {
            let names = Vec::from_iter(name.map(str::to_owned));
            assert_eq!(count_entries(config, &names).ok(), count, "{config}");
        }
    }
}
