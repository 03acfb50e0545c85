//! Combines the pulls of single layers and files into one summary per image or model, and describes
//! that summary in words. `darter status`, `darter why` and the web page all show these summaries.
//!
//! Users think of a whole image or model as one pull, so a summary is called a pull too. A
//! `DownloadSummary` is the record of a single layer or file.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use darter_common::model;
use darter_exchange::pull::{DownloadSummary, PullError, Wait, Waits};
use serde::{Deserialize, Serialize};

/// Pulls of one name belong together unless this much time lies between them. The limit leaves time
/// for a runtime to unpack one layer before it asks for the next.
const GAP_MAX_MS: u64 = 30_000;

/// A running pull is sampled at intervals, to record what it is waiting for. A whole image or model
/// that takes less than this has too few samples to name its main wait.
const PULL_MS_MIN_FOR_MAIN_WAIT: u64 = 500;

/// The pull of one image, model or file on one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PullSummary {
    pub name: String,
    /// The words for the upstream in a sentence: "the registry" for an image, and the host for
    /// anything else.
    pub upstream: String,
    /// Whether any layer or file is still being pulled.
    #[serde(rename = "running")]
    pub is_running: bool,
    /// When the pull of the last layer or file ended (RFC 3339). A running pull counts as ending at
    /// the time of the summary.
    pub ended: String,
    /// The time from the start of the first layer or file to the end of the last.
    #[serde(rename = "ms")]
    pub duration_ms: u64,
    /// The bytes that were downloaded. Each layer or file counts with at most its length, because a
    /// piece may arrive twice.
    pub bytes: u64,
    /// The bytes from peers. Here and in `from_upstream`, a piece that arrives twice counts twice.
    pub from_peers: u64,
    /// The bytes from the upstream.
    #[serde(rename = "from_source")]
    pub from_upstream: u64,
    /// The reason that the upstream was used although peers may have had the bytes.
    #[serde(rename = "reason")]
    pub upstream_reason: Option<String>,
    /// The reason that a layer or file is unfinished.
    pub error: Option<String>,
    /// How long the layers or files have waited for each cause, summed over all of them. They are
    /// pulled in parallel, so the sum may exceed `duration_ms`.
    pub waited_ms: Waits,
}

/// The pulls that make up one summary, newest first.
struct PullGroup<'a> {
    name: String,
    is_running: bool,
    /// From the start of the first pull to the end of the last.
    span_unix_ms: Range<u64>,
    pulls: Vec<&'a DownloadSummary>,
}

impl PullSummary {
    /// Groups the pulls in `running` and `ended` by image or model, and returns a summary of each
    /// group. A running pull is given as the record that it would have if it ended now. `ended` and
    /// the result have the newest first.
    pub fn group_by_image_or_model(
        running: &[DownloadSummary],
        ended: &[DownloadSummary],
    ) -> Vec<Self> {
        let mut groups: Vec<PullGroup<'_>> = Vec::new();
        for (index, pull) in running.iter().chain(ended).enumerate() {
            let name = model_name(pull).unwrap_or_else(|| pull.name.clone());
            let span = active_span_unix_ms(pull);
            let belongs_to = |group: &&mut PullGroup<'_>| {
                group.name == name && group.span_unix_ms.start.saturating_sub(span.end) < GAP_MAX_MS
            };
            match groups.iter_mut().find(belongs_to) {
                Some(group) => {
                    group.span_unix_ms.start = group.span_unix_ms.start.min(span.start);
                    group.span_unix_ms.end = group.span_unix_ms.end.max(span.end);
                    group.pulls.push(pull);
                }
                None => groups.push(PullGroup {
                    name,
                    is_running: index < running.len(),
                    span_unix_ms: span,
                    pulls: vec![pull],
                }),
            }
        }
        groups.into_iter().map(Self::of_group).collect()
    }

    fn of_group(group: PullGroup<'_>) -> Self {
        let ended = SystemTime::UNIX_EPOCH + Duration::from_millis(group.span_unix_ms.end);
        let mut summary = Self {
            name: group.name,
            upstream: upstream_name(group.pulls[0]),
            is_running: group.is_running,
            ended: humantime::format_rfc3339_seconds(ended).to_string(),
            duration_ms: group.span_unix_ms.end - group.span_unix_ms.start,
            error: unresolved_error(&group.pulls),
            ..Self::default()
        };
        for pull in group.pulls {
            let received = pull.from_peers + pull.from_upstream;
            // `pull.bytes` is the length of the layer or file, or of the requested range if the
            // file is pulled in parts. It is 0 while the pull is running, and if the pull of a file
            // of unknown length has failed.
            summary.bytes += match pull.bytes {
                0 => received,
                length => received.min(length),
            };
            summary.from_peers += pull.from_peers;
            summary.from_upstream += pull.from_upstream;
            summary.upstream_reason = summary
                .upstream_reason
                .or_else(|| pull.upstream_reason.clone());
            for (wait, ms) in pull.waited_ms.longest_first() {
                summary.waited_ms.add(wait, ms);
            }
        }
        summary
    }

    /// Says where the bytes came from.
    pub fn describe_byte_sources(&self) -> String {
        describe_byte_sources(self.from_peers, self.from_upstream, &self.upstream)
    }

    /// Returns what the pull has waited for longest. Returns `None` if the pull was shorter than
    /// `PULL_MS_MIN_FOR_MAIN_WAIT`, or if the waits of all its layers or files add up to less than
    /// half of its duration. The time in which a client does not read, for example, does not count
    /// as a wait.
    pub fn main_wait(&self) -> Option<Wait> {
        let (wait, _) = *self.waited_ms.longest_first().first()?;
        let is_mostly_sampled = self.waited_ms.total_ms() >= self.duration_ms / 2;
        (self.duration_ms >= PULL_MS_MIN_FOR_MAIN_WAIT && is_mostly_sampled).then_some(wait)
    }

    /// Returns the words for `wait` in a sentence such as "It waited mainly for peers".
    pub fn wait_name(&self, wait: Wait) -> String {
        let upstream = &self.upstream;
        match wait {
            Wait::Upstream => upstream.clone(),
            Wait::UpstreamRetry => format!("retries after errors of {upstream}"),
            Wait::Peers => "peers".to_owned(),
            Wait::DownloadByPeers => "other nodes to download it".to_owned(),
            Wait::Home => "the node that coordinates the download".to_owned(),
            Wait::Limit => "the configured bandwidth limit".to_owned(),
            Wait::Storing => "its own disk and CPU".to_owned(),
            Wait::Unknown => "something that this release cannot name".to_owned(),
        }
    }

    /// Says where the bytes came from and why, and what the pull has mainly waited for. The text
    /// may contain control characters, which the caller must sanitise.
    pub fn describe_details(&self) -> String {
        let mut text = self.describe_byte_sources();
        if let Some(reason) = &self.upstream_reason {
            text += &format!(", because {reason}");
        }
        let is_obvious = |wait: &Wait| match wait {
            Wait::Upstream => self.from_peers == 0,
            Wait::Peers => self.from_upstream == 0,
            _ => false,
        };
        if let Some(wait) = self.main_wait().filter(|wait| !is_obvious(wait)) {
            text += &format!("; waited mainly for {}", self.wait_name(wait));
        }
        text
    }
}

/// Says how the bytes are split between peers and the upstream. `upstream` has the words for the
/// upstream, as in `PullSummary::upstream`.
pub fn describe_byte_sources(from_peers: u64, from_upstream: u64, upstream: &str) -> String {
    match (from_peers, from_upstream) {
        (0, 0) => "nothing had to be downloaded".to_owned(),
        (_, 0) => "all from peers".to_owned(),
        (0, _) => format!("all from {upstream}"),
        _ => {
            let share = percent(from_peers, from_peers.saturating_add(from_upstream));
            format!("{share} % from peers and {} % from {upstream}", 100 - share)
        }
    }
}

/// Returns `part` as a percentage of `whole`. It is 0 or 100 only if that is exact.
pub fn percent(part: u64, whole: u64) -> u64 {
    if part == 0 {
        return 0;
    }
    if part == whole {
        return 100;
    }
    let exact = part as f64 * 100.0 / whole.max(1) as f64;
    (exact.round() as u64).clamp(1, 99)
}

/// Returns `hf://ORG/MODEL` if the pull is of a file at a hub.
fn model_name(pull: &DownloadSummary) -> Option<String> {
    // `short_name` and `name` are the same for a file, and differ for an image.
    if pull.short_name != pull.name {
        return None;
    }
    let segments = Vec::from_iter(pull.name.split('/'));
    // A file's name contains `resolve-cache/KIND/ORG/MODEL/REVISION` or
    // `KIND/ORG/MODEL/resolve/REVISION`. In the second form, a model has no KIND, so `kind` is then
    // whatever precedes ORG, such as the host. A hub may have a path prefix, so either form can
    // begin at any segment.
    segments.windows(5).find_map(|window| {
        let (["resolve-cache", kind, organisation, name, _]
        | [kind, organisation, name, "resolve", _]) = *window
        else {
            return None;
        };
        let scheme = model::SCHEME;
        Some(match kind {
            "datasets" | "spaces" | "kernels" => format!("{scheme}{kind}/{organisation}/{name}"),
            _ => format!("{scheme}{organisation}/{name}"),
        })
    })
}

/// Returns the value of `PullSummary::upstream`.
fn upstream_name(pull: &DownloadSummary) -> String {
    // `short_name` and `name` are the same for a file. For an image, `short_name` lacks the
    // registry and the tag.
    match pull.name.split_once('/') {
        Some((host, _)) if pull.short_name == pull.name => host.to_owned(),
        _ => "the registry".to_owned(),
    }
}

/// Returns the period in which a pull was at work.
fn active_span_unix_ms(pull: &DownloadSummary) -> Range<u64> {
    let start = pull.ended_unix_ms.saturating_sub(pull.duration_ms);
    if is_abandoned(pull) {
        // A pull that its client has abandoned stays open for up to five seconds, in case the
        // client returns. That idle time is left out, so the span is only as long as the pull's
        // sampled waits.
        return start..start + pull.waited_ms.total_ms().min(pull.duration_ms);
    }
    start..pull.ended_unix_ms
}

fn is_abandoned(pull: &DownloadSummary) -> bool {
    pull.error == Some(PullError::Abandoned.to_string())
}

/// Returns the error of a layer or file whose latest pull has failed. An abandoned pull counts only
/// if every pull in `newest_first` has an error.
fn unresolved_error(newest_first: &[&DownloadSummary]) -> Option<String> {
    // Even an image pull that succeeds abandons some downloads. For example, the agent starts a
    // layer when the manifest is requested, and the runtime turns out to have that layer already.
    let has_success = newest_first.iter().any(|pull| pull.error.is_none());
    let mut seen_tasks = BTreeSet::new();
    let latest_pull_per_task = newest_first
        .iter()
        .filter(|pull| seen_tasks.insert(&pull.task));
    latest_pull_per_task
        .filter(|pull| !has_success || !is_abandoned(pull))
        .find_map(|pull| pull.error.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a pull that has taken one second, of a layer of 100 bytes.
    fn layer(image: &str, task: &str, ended_unix_seconds: u64) -> DownloadSummary {
        DownloadSummary {
            task: task.to_owned(),
            short_name: "app".to_owned(),
            name: image.to_owned(),
            ended_unix_ms: ended_unix_seconds * 1000,
            duration_ms: 1000,
            bytes: 100,
            from_peers: 100,
            ..DownloadSummary::default()
        }
    }

    fn file(name: &str) -> DownloadSummary {
        DownloadSummary {
            short_name: name.to_owned(),
            ..layer(name, name, 10)
        }
    }

    #[test]
    fn the_layers_of_an_image_are_one_pull_unless_a_gap_lies_between_them() {
        let running = [layer("r/app:1", "c", 105)];
        let ended = [
            layer("r/app:2", "x", 104),
            layer("r/app:1", "b", 103),
            layer("r/app:1", "a", 101),
            layer("r/app:1", "a", 50),
        ];
        let summaries = PullSummary::group_by_image_or_model(&running, &ended);
        let figures = summaries
            .iter()
            .map(|pull| (&*pull.name, pull.is_running, pull.bytes, pull.duration_ms));
        assert_eq!(
            Vec::from_iter(figures),
            [
                ("r/app:1", true, 300, 5000),
                ("r/app:2", false, 100, 1000),
                ("r/app:1", false, 100, 1000)
            ]
        );
    }

    #[test]
    fn the_files_of_a_model_are_one_pull_from_its_hub() {
        let ended = [
            file("hub.example/org/m/resolve/abc/a.bin"),
            file("hub.example/api/resolve-cache/models/org/m/abc/config.json"),
            file("hub.example/datasets/org/m/resolve/abc/a.bin"),
            file("files.example/a.bin"),
        ];
        let summaries = PullSummary::group_by_image_or_model(&[], &ended);
        let figures = summaries
            .iter()
            .map(|pull| (&*pull.name, &*pull.upstream, pull.bytes));
        assert_eq!(
            Vec::from_iter(figures),
            [
                ("hf://org/m", "hub.example", 200),
                ("hf://datasets/org/m", "hub.example", 100),
                ("files.example/a.bin", "files.example", 100)
            ]
        );
    }

    #[test]
    fn only_an_unresolved_error_makes_a_pull_unfinished() {
        let failed = |task, error: PullError| DownloadSummary {
            error: Some(error.to_string()),
            ..layer("r/app", task, 1)
        };
        let done = |task| layer("r/app", task, 1);
        for (ended, is_unfinished) in [
            (vec![done("a"), failed("a", PullError::Poisoned)], false),
            (vec![done("a"), failed("b", PullError::Poisoned)], true),
            (vec![failed("a", PullError::Abandoned), done("b")], false),
            (vec![failed("a", PullError::Abandoned)], true),
        ] {
            let summary = &PullSummary::group_by_image_or_model(&[], &ended)[0];
            assert_eq!(summary.error.is_some(), is_unfinished, "{ended:?}");
        }
    }

    #[test]
    fn the_idle_end_of_an_abandoned_layer_does_not_make_a_pull_slow() {
        let abandoned = DownloadSummary {
            error: Some(PullError::Abandoned.to_string()),
            duration_ms: 6000,
            ..layer("r/app", "b", 15)
        };
        let summaries =
            PullSummary::group_by_image_or_model(&[], &[abandoned, layer("r/app", "a", 10)]);
        assert_eq!(summaries[0].duration_ms, 1000);
        assert_eq!(summaries[0].ended, "1970-01-01T00:00:10Z");
    }

    #[test]
    fn a_percentage_is_0_or_100_only_if_that_is_exact() {
        let shares = [(0, 0), (0, 5), (5, 5), (1, 1000), (999, 1000), (2, 3)];
        let percentages = shares.map(|(part, whole)| percent(part, whole));
        assert_eq!(percentages, [0, 0, 100, 1, 99, 67]);
    }
}
