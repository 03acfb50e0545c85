//! Makes a node's runtime pull through the agent, from an init container of the agent's pod. It
//! does so for as many registries as it can, and saves the problems of the other registries in the
//! cache directory, where the agent's health checks read them.
//!
//! The runtime may still be pulling through the agent of the previous pod, so the runtime's
//! configuration files are rewritten only if their contents change.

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

/// Restores the runtime's original configuration files, and returns a report.
pub(crate) fn undo(args: &NodeConfigureArgs) -> String {
    let root = FsRoot::new(&args.root);
    let wanted_files: &[DesiredFile] = &[];
    let custom_next_steps = None;
    let undone = record::undo_unedited(&root, args.runtime, wanted_files)
        .map(|file_outcomes| report_lines(&root, args.runtime, &file_outcomes, custom_next_steps));
    match undone {
        Ok(lines) => lines.join("\n"),
        Err(error) => format!(
            "cannot restore the original settings, so this node's runtime still asks the agent \
             first: {error:#}"
        ),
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
    let cache_dir = config.cache.dir.clone();
    let mut lines = Vec::new();
    let mut problems = Vec::new();
    let mut was_test_skipped = false;
    match write_and_test(args, config, &mut problems).await {
        Ok(written) => {
            lines = written.lines;
            was_test_skipped = written.was_test_skipped;
        }
        Err(error) => {
            problems.push(Problem::from_error(&error, ALL_REGISTRIES_LABEL));
            // This failure concerns every registry. So the list of wanted files is empty, and all
            // recorded changes to the runtime's files are undone.
            lines.extend(undo_unwanted(&root, args.runtime, &[]));
        }
    }
    let problems: Vec<_> = problems
        .into_iter()
        .map(|problem| problem.with_remedy_step(rerun_step))
        .collect();
    // An empty list of problems would tell the agent that the runtime pulls through the agent. If
    // the connection test was skipped and there is no problem, the saved list is removed instead.
    let saved = if was_test_skipped && problems.is_empty() {
        problem::remove_saved_problems(&cache_dir).context(PROBLEMS_FILE)
    } else {
        problem::save(&cache_dir, &problems)
    };
    if let Err(error) = saved {
        lines.push(format!("{error:#}"));
    }
    let problem_lines: Vec<_> = problems.iter().map(ToString::to_string).collect();
    [problem_lines, lines].concat().join("\n")
}

/// The result of `write_and_test`.
struct Written {
    /// The lines of the report.
    lines: Vec<String>,
    /// Whether the test that the runtime pulls through the agent (`connection`) was skipped because
    /// its result could not be observed: there was no agent that reports the requests which it gets
    /// from the runtime. This does not count as a problem.
    was_test_skipped: bool,
}

/// Writes the files of the registries that can be configured, and tests that the runtime uses the
/// agent. Adds to `problems` the reasons why pulls still bypass the agent.
async fn write_and_test(
    args: &NodeConfigureArgs,
    config: Config,
    problems: &mut Vec<Problem>,
) -> anyhow::Result<Written> {
    let mut setup = RuntimeSetup::in_pod(args, config)?;
    setup.query_runtime_version().await;
    // The plan is made as if the recorded changes of earlier runs had been undone, so that the plan
    // has no files for a registry that the agent's configuration no longer names. `setup.host_fs`
    // becomes a view of the file system without those changes, and `root` remains the real one.
    let root = setup.host_fs.clone();
    setup.host_fs = setup.change_record.view_after_undo(&root);
    let mut plan = plan(&setup)?;
    // A registry is *refused* if it cannot be configured to use the agent. The problems of those
    // registries are reported first.
    let refused = plan.refused.iter();
    plan.problems.splice(
        ..0,
        refused.map(|(names, error)| Problem::from_error(error, names)),
    );
    // One entry of `plan.refused` may name several registries, separated by commas. In place of a
    // name, it may have a label such as "all registries".
    let is_refused = |name: &str| {
        let mut names = plan.refused.iter().flat_map(|(names, _)| names.split(", "));
        names.any(|refused| refused == name)
    };
    setup.includes_unnamed_registries &=
        !is_refused(ALL_REGISTRIES_LABEL) && !is_refused(UNNAMED_REGISTRIES_LABEL);
    // A registry may be refused under its host, or under the name that it has in image references,
    // such as `docker.io`. The registries in `left_to_operator` must be configured by hand, but do
    // not count as refused.
    setup.registries.retain(|host| {
        !plan.left_to_operator.contains(host)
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
        .cas_to_import(&setup.host_fs, args.runtime, &setup.config);
    let cas_file = setup.config.cache.dir.join(imported_cas::FILE_NAME);
    tls::import_cas(&cas_file, args.runtime, cas, &mut lines);

    setup.save_certificate(&plan)?;
    lines.extend(undo_unwanted(&root, args.runtime, &plan.files));
    let mut record = ChangeRecord::load(&root, args.runtime)?;
    record.plan_and_record_writes(&root, &mut plan.files)?;
    let file_outcomes = record.write_changed_files(&root, args.runtime, &plan.files)?;
    if let Err(error) = save_image_list(&setup).await {
        lines.push(format!(
            "the images that containerd already has may be unavailable to other nodes in an \
             outage: {error}"
        ));
    }
    let connection_test = connection::test(&setup, &plan).await;
    problems.extend(plan.problems);
    problems.extend(connection_test.problems);
    // The report ends with the operator's next step, such as a restart of the runtime. That step is
    // always omitted for CRI-O. For other runtimes, it is omitted if a problem has been found so
    // far or the connection test has run, because the problems then say all that remains to be
    // done. For `report_lines`, an empty text means no next step, and `None` the runtime's usual
    // one.
    let omits_next_step =
        connection_test.is_tested || !problems.is_empty() || args.runtime == RuntimeKind::Crio;
    let next_steps = if omits_next_step {
        Some(String::new())
    } else {
        plan.next_steps
    };
    // It is a problem if the runtime uses an outbound HTTP proxy other than the agent.
    problems.extend(company_proxy::find(&setup));
    lines.splice(..0, connection_test.summary);
    lines.extend(report_lines(
        &setup.host_fs,
        args.runtime,
        &file_outcomes,
        next_steps,
    ));
    Ok(Written {
        lines,
        was_test_skipped: connection_test.was_skipped_as_unobservable,
    })
}

/// Undoes the recorded changes to all files but the `wanted` ones, and returns a line for the
/// report if that fails. A file that somebody has edited since is left as it is, and counts as a
/// failure.
fn undo_unwanted(root: &FsRoot, runtime: RuntimeKind, wanted: &[DesiredFile]) -> Option<String> {
    let error = record::undo_unedited(root, runtime, wanted).err()?;
    Some(format!("{error:#}"))
}

/// Saves a list of containerd's images in the cache directory, so that the agent can prepare to
/// serve them in an outage of their registry. It lists only the images of registries that use the
/// agent.
async fn save_image_list(setup: &RuntimeSetup<'_>) -> io::Result<()> {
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
    let overwrite = true;
    atomic_file::write(&path, &text, atomic_file::PUBLIC_MODE, overwrite)
}
