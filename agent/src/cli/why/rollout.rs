//! Finds the latest rollout among the pulls that the nodes remember. The *query* is the argument of
//! `darter why`, which names the content to explain.
//!
//! A *rollout* here is a group of pulls of the same content, on any nodes, with no gap of more than
//! `GAP_MAX` between them. It is inferred from the pulls' times alone, without asking Kubernetes.

use std::cmp::Reverse;
use std::time::{Duration, SystemTime};

use darter_admin::pull_summary::PullSummary;
use darter_admin::why::WhyQuery;

/// A rollout ends when no node has pulled for this long. The gap must be long, because a rolling
/// update waits for each pod to become ready before the next node pulls.
const GAP_MAX: Duration = Duration::from_secs(5 * 60);

/// The name of a node, and one of its pulls. A pull here covers all layers of an image, or all
/// files of a model.
pub(super) type NodePull<'a> = (&'a str, &'a PullSummary);

/// Returns the pulls of the latest rollout, and all other pulls. In both lists, the running pulls
/// come first, and the ended ones follow, the latest first.
pub(super) fn split_latest_from_others<'a>(
    query: &WhyQuery<'_>,
    mut pulls: Vec<NodePull<'a>>,
) -> (Vec<NodePull<'a>>, Vec<NodePull<'a>>) {
    pulls.sort_by_key(|(_, pull)| Reverse((pull.is_running, end_time(pull))));
    let Some(&(_, newest)) = pulls.first() else {
        return (Vec::new(), Vec::new());
    };
    // An image's name without a tag matches all tags, but each tag has a rollout of its own. So
    // only the pulls that match the newest pull's name count. A file's name is parsed like an
    // image's, so it gets the same filter. The other kinds of query (`hf://`, `s3://` or a digest)
    // need no such filter, because all of their pulls belong together.
    let name_filter = WhyQuery::parse(&newest.name)
        .ok()
        .filter(|_| query.is_image_or_file_name());
    let mut rollout_started_at = start_time(newest);
    pulls.into_iter().partition(|(_, pull)| {
        let is_same_content = pull.name == newest.name
            || name_filter
                .as_ref()
                .is_none_or(|name_filter| name_filter.matches_name(&pull.name));
        let gap = rollout_started_at
            .duration_since(end_time(pull))
            .unwrap_or_default();
        let is_in_rollout = is_same_content && gap <= GAP_MAX;
        if is_in_rollout {
            rollout_started_at = rollout_started_at.min(start_time(pull));
        }
        is_in_rollout
    })
}

/// Returns whether `time` (RFC 3339) lies more than `GAP_MAX` before the start of the rollout that
/// consists of `pulls`.
pub(super) fn is_long_before(time: &str, pulls: &[NodePull<'_>]) -> bool {
    let started_at = pulls.iter().map(|(_, pull)| start_time(pull)).min();
    started_at.is_some_and(|started_at| {
        started_at
            .duration_since(parse_time_or_1970(time))
            .is_ok_and(|gap| gap > GAP_MAX)
    })
}

fn start_time(pull: &PullSummary) -> SystemTime {
    let started_at = end_time(pull).checked_sub(Duration::from_millis(pull.duration_ms));
    started_at.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// For a running pull, this is the time at which its node has made the summary.
fn end_time(pull: &PullSummary) -> SystemTime {
    parse_time_or_1970(&pull.ended)
}

fn parse_time_or_1970(time: &str) -> SystemTime {
    humantime::parse_rfc3339(time).unwrap_or(SystemTime::UNIX_EPOCH)
}
