//! Configures a node from an init container. It configures as many registries as it can, and saves
//! the problems of the others for the agent's health checks.
//!
//! The agent of the pod that this one replaces may still serve, so a runtime's file that stays the
//! same is not touched.

use std::io;

use anyhow::Context as _;
use darter_config::{Config, imported_cas};
use darter_images::{ImageName, listed};
use darter_tools::atomic_file;

use super::args::{NodeConfigureArgs, RuntimeKind};
use super::desired::DesiredFile;
use super::names::registry_name;
use super::problem::{self, PROBLEMS_FILE, Problem};
use super::record::{self, ChangeRecord};
use super::root::FsRoot;
use super::setup::{ALL_REGISTRIES_LABEL, RuntimeSetup, UNNAMED_REGISTRIES_LABEL};
use super::{company_proxy, connection, containerd, plan, report_lines, tls};

/// Restores the original files, and returns a report.
pub(crate) fn undo(args: &NodeConfigureArgs) -> String {
    let root = FsRoot::new(&args.root);
    let undone = record::undo_unedited(&root, args.runtime, &[])
        .map(|done| report_lines(&root, args.runtime, &done, None));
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
    let mut lines = Vec::new();
    let mut problems = Vec::new();
    let mut is_unobserved = false;
    match write(args, config, &mut problems).await {
        Ok(written) => {
            lines = written.lines;
            is_unobserved = written.is_unobserved;
        }
        Err(error) => {
            problems.push(Problem::from_error(&error, ALL_REGISTRIES_LABEL));
            // No file is wanted then, so this undoes the earlier changes to the runtime's files.
            lines.extend(undo_unwanted(&root, args.runtime, &[]));
        }
    }
    let problems: Vec<_> = problems
        .into_iter()
        .map(|problem| problem.with_remedy_step(rerun_step))
        .collect();
    // An empty list would tell the agent that the runtime pulls through it, which has not been
    // tested. So the list is removed instead.
    let saved = if is_unobserved && problems.is_empty() {
        problem::forget_problems(&cache).context(PROBLEMS_FILE)
    } else {
        problem::save(&cache, &problems)
    };
    if let Err(error) = saved {
        lines.push(format!("{error:#}"));
    }
    let report: Vec<_> = problems.iter().map(ToString::to_string).collect();
    [report, lines].concat().join("\n")
}

/// The result of [`write()`].
struct Written {
    /// The lines of the report.
    lines: Vec<String>,
    /// Whether the test that the runtime pulls through the agent (`connection`) was left out,
    /// because no agent could report the runtime's requests. That is no fault of the node.
    is_unobserved: bool,
}

/// Writes the files of the registries that can be configured, and tests that the runtime uses the
/// agent. Adds to `problems` the reasons why pulls still bypass the agent.
async fn write(
    args: &NodeConfigureArgs,
    config: Config,
    problems: &mut Vec<Problem>,
) -> anyhow::Result<Written> {
    let mut setup = RuntimeSetup::new(args, config)?;
    setup.is_in_pod = true;
    setup.query_runtime_version().await;
    // The plan is made as if this container's earlier changes had been undone. A registry that has
    // left the configuration then loses its files. `root` remains the real file system.
    let root = setup.root.clone();
    setup.root = setup.record.view_after_undo(&root);
    let mut plan = plan(&setup)?;
    // A registry is *refused* if it cannot be configured to use the agent. The problems of those
    // registries are reported first.
    let refused = plan.refused.iter();
    plan.problems.splice(
        ..0,
        refused.map(|(names, error)| Problem::from_error(error, names)),
    );
    // One refusal may list several registries.
    let is_refused = |name: &str| {
        let mut names = plan.refused.iter().flat_map(|(names, _)| names.split(", "));
        names.any(|refused| refused == name)
    };
    setup.includes_unnamed_registries &=
        !is_refused(ALL_REGISTRIES_LABEL) && !is_refused(UNNAMED_REGISTRIES_LABEL);
    setup.registries.retain(|host| {
        !plan.skipped.contains(host)
            && !is_refused(&host.to_string())
            && !is_refused(&registry_name(host))
    });

    let mut lines = std::mem::take(&mut plan.notes);
    lines.extend(
        plan.tls
            .client_certificate_warnings(&setup.config, &setup.registries),
    );
    let cas = plan
        .tls
        .cas_to_import(&setup.root, args.runtime, &setup.config);
    let cas_file = setup.config.cache.dir.join(imported_cas::FILE_NAME);
    tls::import_cas(&cas_file, args.runtime, cas, &mut lines);

    lines.extend(undo_unwanted(&root, args.runtime, &plan.files));
    let mut record = ChangeRecord::load(&root, args.runtime)?;
    record.mark_and_record_changes(&root, &mut plan.files)?;
    let done = record.write_changed_files(&root, args.runtime, &plan.files)?;
    if let Err(error) = list_images(&setup).await {
        lines.push(format!(
            "an outage may not cover the images that containerd already has: {error}"
        ));
    }
    let connection = connection::test(&setup, &plan).await;
    problems.extend(plan.problems);
    problems.extend(connection.problems);
    // A problem or the test already says what remains to be done, and CRI-O gets no next step in
    // any case. An empty text keeps `report_lines` from adding the usual one.
    let omits_next_step =
        connection.is_tested || !problems.is_empty() || args.runtime == RuntimeKind::Crio;
    let next_steps = if omits_next_step {
        Some(String::new())
    } else {
        plan.next_steps
    };
    problems.extend(company_proxy::find(&setup));
    lines.splice(..0, connection.summary);
    lines.extend(report_lines(&setup.root, args.runtime, &done, next_steps));
    Ok(Written {
        lines,
        is_unobserved: connection.was_skipped_as_unobservable,
    })
}

/// Undoes the recorded changes to all files but the `wanted` ones, and returns the report of a
/// failure.
fn undo_unwanted(root: &FsRoot, runtime: RuntimeKind, wanted: &[DesiredFile]) -> Option<String> {
    let error = record::undo_unedited(root, runtime, wanted).err()?;
    Some(format!("{error:#}"))
}

/// Saves a list of containerd's images in the cache directory, so that the agent can prepare to
/// serve them in an outage of their registry. It lists only the images of registries that use the
/// agent.
async fn list_images(setup: &RuntimeSetup<'_>) -> io::Result<()> {
    // The version is unknown if the runtime is not containerd, or containerd does not respond.
    if setup.containerd_version.is_none() {
        return Ok(());
    }
    let uses_agent = |name: &ImageName| {
        setup.includes_unnamed_registries
            || name
                .registry()
                .parse()
                .is_ok_and(|host| setup.is_selected_registry(&host))
    };
    let text = listed::text_from_containerd(&containerd::socket(setup), uses_agent).await?;
    let path = setup.config.cache.dir.join(listed::FILE_NAME);
    atomic_file::write(&path, &text, atomic_file::PUBLIC_MODE, true)
}
