//! `darter hold`: shows on how many nodes each entry of `hold` is ready, or waits until every entry
//! is ready on all of its nodes.
//!
//! `hold` is a section of the configuration. Each of its *entries* is an image, a model or a file
//! that chosen nodes must always have. On Kubernetes, the configuration is in a ConfigMap of the
//! Helm chart, which the agent's pod mounts.

use std::process::ExitCode;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use darter_common::readable::{sanitized, sanitized_json};
use darter_common::terminal::{print, print_to_stderr};
use darter_config::quantity;
use darter_discovery::kubernetes;
use darter_tools::admin_client::AdminArgs;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::pod::PodEnvironment;
use darter_placement::hold::EntryView;

/// The interval between two polls, each of which makes the agent ask all members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which `--wait` shows its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// The key under which the ConfigMap has the configuration file.
const CONFIG_MAP_KEY: &str = "agent.yaml";

/// The error for entries that the pod's ConfigMap has, but that the agent has not applied yet.
const CONFIG_MAP_NOT_APPLIED: &str = "this agent has not applied the newest ConfigMap yet";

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

/// How up to date the agent's entries must be for `--wait` to accept them.
pub(super) struct Freshness {
    /// The longest allowed time since a node last asked the entry's upstream for its current
    /// revision.
    age_max: Duration,
    /// The hash of the configuration file whose entries the agent must have applied. It is `None`
    /// if there is no ConfigMap to read that file from.
    config_hash: Option<blake3::Hash>,
    /// Whether that file has no entries, so that `--wait` waits until the agent has removed its
    /// earlier ones.
    has_no_entries: bool,
}

/// Prints the entries. With `--wait`, first waits until they are ready.
///
/// # Errors
/// Fails if the agent does not answer or lacks a requested entry, or if the wait times out. The
/// first two can also happen briefly during an upgrade, so `--wait` tries again after them. But
/// `--wait` fails at once if the pod's ConfigMap lacks a requested entry, or if the ConfigMap's
/// file is not YAML.
pub async fn hold(args: &HoldArgs) -> anyhow::Result<ExitCode> {
    let started_at = Instant::now();
    let mut next_report_at = started_at + POLL_INTERVAL;
    loop {
        let config_map_text = match args.wait {
            Some(_) => read_config_from_config_map(&args.pod).await,
            None => None,
        };
        let entry_count = config_map_text
            .as_ref()
            .map(|config| count_entries(config, &args.names));
        let has_no_entries = entry_count.transpose()? == Some(0);
        let freshness = args.wait.map(|_| Freshness {
            config_hash: config_map_text
                .as_ref()
                .map(|text| blake3::hash(text.as_bytes())),
            // This age means that every node must have checked the entry's upstream since this
            // command started.
            age_max: started_at.elapsed(),
            has_no_entries,
        });
        let views = fetch_entries(&args.agent, &args.names, freshness).await;
        // A pool at zero has no node to wait for.
        let are_all_ready =
            |views: &Vec<EntryView>| views.iter().all(|view| view.is_ready || view.has_no_nodes);
        let is_last_poll = args.wait.is_none_or(|wait| started_at.elapsed() >= wait);
        if is_last_poll || views.as_ref().is_ok_and(are_all_ready) {
            // `fetch_entries` also fails if all entries have been removed. Their held folders may
            // still take disk space, so the folders' size is printed ahead of the error.
            if views.is_err()
                && let Some(space) = folder_space_summary(&args.agent).await
            {
                print_to_stderr(&space);
            }
            let views = views?;
            let exit_code = if args.json {
                print(&sanitized_json(&serde_json::to_value(&views)?))
            } else {
                let mut lines = Vec::from_iter(views.iter().flat_map(EntryView::lines));
                if lines.is_empty() {
                    lines.push("hold has no entries".to_owned());
                }
                lines.extend(folder_space_summary(&args.agent).await);
                print(&lines.join("\n"))
            };
            ensure!(
                args.wait.is_none() || are_all_ready(&views),
                "not ready in time"
            );
            return Ok(exit_code);
        }
        if Instant::now() >= next_report_at {
            next_report_at = Instant::now() + REPORT_INTERVAL;
            let report = match views {
                Ok(views) => entries_as_text(&views),
                Err(error) => error.to_string(),
            };
            report.lines().for_each(print_to_stderr);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Reads the configuration in the pod's ConfigMap from the Kubernetes API server, and not from the
/// mounted file. The kubelet takes a minute or more to update that file, and a deployment script
/// must not mistake the old entries for the new ones. Returns `None` if the pod names no ConfigMap,
/// or the file cannot be read from it.
async fn read_config_from_config_map(pod: &PodEnvironment) -> Option<String> {
    static WARNING: Once = Once::new();
    match kubernetes::config_map_value(pod.pod_config_map.as_ref()?, CONFIG_MAP_KEY).await {
        Ok(text) => text,
        Err(error) => {
            WARNING
                .call_once(|| print_to_stderr(&format!("the entries may be out of date: {error}")));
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
/// the command waits. It is an error if the agent has no entries, unless `freshness` says that the
/// ConfigMap has none either.
pub(super) async fn fetch_entries(
    agent: &AdminArgs,
    names: &[String],
    freshness: Option<Freshness>,
) -> anyhow::Result<Vec<EntryView>> {
    let age_max = freshness.as_ref().map(|freshness| freshness.age_max);
    let may_be_empty = freshness
        .as_ref()
        .is_some_and(|freshness| freshness.has_no_entries);
    let config_hash = freshness.and_then(|freshness| freshness.config_hash);
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(age_max.map(|age| ("age_max_ms", age.as_millis().to_string())))
        .extend_pairs(config_hash.map(|hash| ("config", hash.to_string())))
        .extend_pairs(names.iter().map(|name| ("name", name)))
        .finish();
    let path = format!("/api/v1/hold?{query}");
    let mut views: Vec<EntryView> = serde_json::from_value(agent.get(&path).await?)?;
    if views.is_empty() && may_be_empty {
        return Ok(views);
    }
    let is_missing = |name: &&String| views.iter().all(|view| view.name != **name);
    let missing = names.iter().find(is_missing);
    if config_hash.is_some() && (missing.is_some() || views.is_empty()) {
        bail!(CONFIG_MAP_NOT_APPLIED);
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

/// Says how much space the held folders take on the agent's node. Returns `None` if they take none,
/// or if the agent does not answer.
pub(super) async fn folder_space_summary(agent: &AdminArgs) -> Option<String> {
    let space = agent.get("/api/v1/folders").await.ok()?;
    Some(sanitized(space["summary"].as_str()?).into_owned())
}

/// Returns the entries as text.
pub(super) fn entries_as_text(views: &[EntryView]) -> String {
    Vec::from_iter(views.iter().flat_map(EntryView::lines)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_fails_at_once_for_entries_that_the_config_map_lacks() {
        let with_entry_a = "hold: {a: {source: alpine}}";
        // `name` is the entry that the command names, if any. A count of `None` means a failure.
        for (config, name, expected_count) in [
            (with_entry_a, None, Some(1)),
            (with_entry_a, Some("a"), Some(1)),
            (with_entry_a, Some("b"), None),
            ("hold: {}", None, Some(0)),
            ("drain: 5s", None, Some(0)),
            ("drain: 5s", Some("a"), None),
        ] {
            let names = Vec::from_iter(name.map(str::to_owned));
            let count = count_entries(config, &names).ok();
            assert_eq!(count, expected_count, "{config}");
        }
    }
}
