//! Configures a node from an init container. It configures as many registries as it can, and saves
//! the problems of the others for the agent's health checks.
//!
//! The previous pod's agent may still serve, so a file that stays the same is not touched.

use std::fs;
use std::io;
use std::path::Path;

use darter_config::{Config, adopted};
use darter_images::{ImageName, listed};
use darter_tools::atomic_file;

use super::args::{NodeConfigureArgs, RuntimeKind};
use super::desired::DesiredFile;
use super::problem::{self, Problem};
use super::record::{self, ChangeRecord};
use super::root::FsRoot;
use super::setup::{ALL_REGISTRIES, RuntimeSetup, UNNAMED_REGISTRIES};
use super::{containerd, crio, plan, report_lines, running, tls};

/// An empty file in the cache directory, written when the runtime needs a restart. If the runtime
/// started before the file was written, it still has its old settings.
const RESTART_MARKER: &str = "runtime-restart";

/// Restores the original files, and returns a report.
pub(crate) fn undo(args: &NodeConfigureArgs) -> String {
    let root = FsRoot::new(&args.root);
    let undone = record::undo_unedited(&root, args.runtime, &[])
        .and_then(|done| report_lines(&root, args.runtime, &done, None));
    match undone {
        Ok(lines) => lines.join("\n"),
        Err(error) => format!("this node's runtime still asks the agent first: {error:#}"),
    }
}

/// Configures the runtime, saves the remaining problems and returns a report. `rerun_step` tells
/// the operator how to run this again.
pub(crate) async fn configure(
    args: &NodeConfigureArgs,
    config: Config,
    rerun_step: &str,
) -> String {
    let root = FsRoot::new(&args.root);
    let cache = config.cache.dir.clone();
    let drop_in_before = crio::drop_in(&root);
    let mut lines = Vec::new();
    let mut problems = Vec::new();
    match write(args, config, &mut problems).await {
        Ok(done) => lines.extend(done),
        Err(error) => {
            problems.push(Problem::from_error(&error, ALL_REGISTRIES));
            lines.extend(undo_unwanted(&root, args.runtime, &[]));
        }
    }
    let (socket, restart) = match args.runtime {
        RuntimeKind::Crio => (crio::SOCKET, "systemctl restart crio"),
        _ => containerd::service(&root, args.containerd),
    };
    let outdated = Problem::needing_restart(
        "the runtime has not read its new settings, so its pulls bypass the agent".to_owned(),
        format!("run on the node: {restart} (containers keep running)"),
    );
    if args.runtime == RuntimeKind::Crio
        && crio::drop_in(&root) != drop_in_before
        && !crio::reloads_by_itself(&root)
    {
        problems.push(outdated.clone());
    }
    let marker = cache.join(RESTART_MARKER);
    if problems.iter().any(|problem| problem.needs_restart) {
        // Without the marker, only the reminder to restart is lost.
        let _ = atomic_file::write(&marker, "", atomic_file::PUBLIC_MODE, true);
    } else if started_before(&root.locate(Path::new(socket)), &marker) {
        problems.push(outdated);
    } else {
        let _ = fs::remove_file(marker);
    }
    let problems: Vec<_> = problems
        .into_iter()
        .map(|problem| problem.followed_by(rerun_step))
        .collect();
    if let Err(error) = problem::save(&cache, &problems) {
        lines.push(format!("{error:#}"));
    }
    let report: Vec<_> = problems.iter().map(ToString::to_string).collect();
    [report, lines].concat().join("\n")
}

/// Returns whether the runtime at `socket` started before `marker` was written.
fn started_before(socket: &Path, marker: &Path) -> bool {
    let marked = fs::symlink_metadata(marker)
        .and_then(|marker| marker.modified())
        .ok();
    running::start_time(socket)
        .zip(marked)
        .is_some_and(|(started, marked)| started < marked)
}

/// Writes the files that can be written, and returns the lines of the report.
async fn write(
    args: &NodeConfigureArgs,
    config: Config,
    problems: &mut Vec<Problem>,
) -> anyhow::Result<Vec<String>> {
    let mut setup = RuntimeSetup::new(args, config)?;
    setup.has_kubelet = true;
    setup.query_runtime_version().await;
    // The plan is made as if earlier runs had been undone. A registry that has left the
    // configuration then loses its files.
    let root = setup.root.clone();
    setup.root = setup.record.view_after_undo(&root);
    let mut plan = plan(&setup)?;
    // The problems of refused registries are reported first.
    let refused = plan.refused.iter();
    plan.problems.splice(
        ..0,
        refused.map(|(images, error)| Problem::from_error(error, images)),
    );
    let is_refused = |name: &str| plan.refused.iter().any(|(refused, _)| refused == name);
    setup.covers_all &= !is_refused(ALL_REGISTRIES) && !is_refused(UNNAMED_REGISTRIES);
    setup
        .registries
        .retain(|host| !plan.skipped.contains(host) && !is_refused(&host.to_string()));

    let mut lines = plan.notes;
    lines.extend(
        plan.tls
            .client_certificate_warnings(&setup.config, &setup.registries),
    );
    let cas = plan
        .tls
        .cas_to_import(&setup.root, args.runtime, &setup.config);
    let cas_file = setup.config.cache.dir.join(adopted::FILE_NAME);
    tls::import_cas(&cas_file, args.runtime, cas, &mut lines);

    lines.extend(undo_unwanted(&root, args.runtime, &plan.files));
    let mut record = ChangeRecord::load(&root, args.runtime)?;
    record.compare(&root, &mut plan.files)?;
    let done = record.write(&root, args.runtime, &plan.files)?;
    if let Err(error) = list_images(&setup).await {
        lines.push(format!(
            "an outage may not cover the images that containerd already has: {error}"
        ));
    }
    // A problem already says what remains to be done.
    let next_steps = if plan.problems.is_empty() && args.runtime != RuntimeKind::Crio {
        plan.next_steps
    } else {
        Some(String::new())
    };
    lines.extend(report_lines(&setup.root, args.runtime, &done, next_steps)?);
    problems.extend(plan.problems);
    Ok(lines)
}

/// Restores the files that are no longer wanted, and returns the report of a failure.
fn undo_unwanted(root: &FsRoot, runtime: RuntimeKind, wanted: &[DesiredFile]) -> Option<String> {
    let error = record::undo_unedited(root, runtime, wanted).err()?;
    Some(format!("{error:#}"))
}

/// Saves a list of containerd's images in the cache directory, so that the agent can make them
/// available offline. It lists only the images of registries that use the agent.
async fn list_images(setup: &RuntimeSetup<'_>) -> io::Result<()> {
    // An unknown version means that no containerd is running.
    if setup.version.is_none() {
        return Ok(());
    }
    let (socket, _) = containerd::service(&setup.root, setup.args.containerd);
    let uses_agent = |name: &ImageName| {
        setup.covers_all
            || name
                .registry()
                .parse()
                .is_ok_and(|host| setup.is_named(&host))
    };
    let text = listed::query(&setup.root.locate(Path::new(socket)), uses_agent).await?;
    let path = setup.config.cache.dir.join(listed::FILE_NAME);
    atomic_file::write(&path, &text, atomic_file::PUBLIC_MODE, true)
}
