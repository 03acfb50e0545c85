//! `darter node configure`: writes the files that make a container runtime pull through the agent.
//!
//! There are four steps. The module `containerd`, `docker` or `crio` plans the files, and refuses
//! if existing settings would be lost. `probe` checks that the agent works. `record` saves the old
//! contents in a *change record* on disk, so that the change can be undone exactly, and then writes
//! the files. `connection` tests whether the running runtime now uses the agent.
//!
//! [`problem`] has the reasons why pulls still do not go through the agent. It saves them in the
//! cache directory, where the agent's health checks read them. `tls` gives the agent the runtime's
//! CAs. [`pod`] and `unattended` configure the runtime from an init container. They skip the probe,
//! and when one registry cannot be configured, they still configure the others.
//!
//! In this crate, a *run* is one invocation of this command. *The probe* is the second step above,
//! and the *connection test* is the fourth.
//!
//! Restarting the runtime is left to the operator, because it stops containers on some hosts.

pub mod args;
// Replacements for `print` and `print_to_stderr`, whose output the test harness captures.
#[cfg(test)]
mod captured;
mod certificate;
// Finds the outbound HTTP proxy through which the runtime reaches registries.
mod company_proxy;
mod connection;
mod containerd;
mod crio;
// The content that a plan wants a file to have.
mod desired;
mod docker;
// The paths and the restart command of each kind of containerd installation.
mod flavour;
// Finds and reads containerd's `hosts.toml` files.
mod hosts;
mod last_resort;
// The names of registries and the agent's address, as a runtime's files spell them.
mod names;
pub mod pod;
mod probe;
pub mod problem;
// Makes the agent the HTTPS proxy of docker or CRI-O.
mod proxy;
// Configures the containerd of k3s and RKE2.
mod rancher;
// Reads files, with errors that name the file.
mod read;
mod record;
// The instructions for making a runtime reload its files.
mod restart;
// Access to the host's file system, which may be mounted at `--root`.
mod root;
// Finds the version of the running containerd.
mod running;
// The input and the result of planning a runtime's files.
mod setup;
// The real pull that `--pull` asks for.
mod test_pull;
#[cfg(test)]
mod tests;
mod tls;
mod unattended;
// Reads a runtime's systemd unit.
mod unit;
// Finds the host from which containerd would pull without the agent.
mod upstream;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
#[cfg(not(test))]
use darter_common::terminal::{print, print_to_stderr};
use darter_config::{Config, HostPort, imported_cas};

use args::{NodeConfigureArgs, RegistryChoice, RuntimeKind};
#[cfg(test)]
use captured::{print, print_to_stderr};
use certificate::AgentCertificate;
use names::registry_name;
pub use problem::remove_saved_problems;
use problem::{PROBLEMS_FILE, Problem};
pub use proxy::possible_ca_copy_paths;
use record::ChangeRecord;
use root::FsRoot;
pub use root::locate_below;
use setup::{RuntimePlan, RuntimeSetup};

/// Printed when containerd's files have changed and its connection to the agent has been tested.
/// This command does not apply the tip itself, because that needs a restart of containerd.
const UNPACKING_TIP: &str =
    "Tip: igzip shortens pulls further. See \"Faster unpacking\" in docs/runtimes.md.";

impl<'a> RuntimeSetup<'a> {
    fn on_host(args: &'a NodeConfigureArgs, config: Config) -> anyhow::Result<Self> {
        Self::new(args, config, false)
    }

    fn in_pod(args: &'a NodeConfigureArgs, config: Config) -> anyhow::Result<Self> {
        Self::new(args, config, true)
    }

    fn new(args: &'a NodeConfigureArgs, config: Config, is_in_pod: bool) -> anyhow::Result<Self> {
        let root = FsRoot::new(&args.root);
        // docker speaks TLS with the registry's name, inside its tunnel through the agent.
        let needs_certificate = config.proxy.tls.is_none() && args.runtime != RuntimeKind::Docker;
        let certificate = needs_certificate
            .then(|| AgentCertificate::load_or_generate(args, &config, is_in_pod))
            .transpose()?;
        let mut setup = Self {
            args,
            includes_unnamed_registries: false,
            is_in_pod,
            certificate,
            containerd_version: None,
            change_record: ChangeRecord::load(&root, args.runtime)?,
            host_fs: root,
            config,
            registries: Vec::new(),
        };
        setup.registries = registries_to_configure(&setup)?;
        setup.includes_unnamed_registries =
            setup.registries.is_empty() || args.selects_all_registries();
        Ok(setup)
    }

    /// Sets `containerd_version`, if the runtime is a containerd that is running.
    async fn query_runtime_version(&mut self) {
        if self.args.runtime == RuntimeKind::Containerd {
            self.containerd_version = running::version(&containerd::socket(self)).await;
        }
    }
}

/// Configures a runtime or undoes that, and reports the outcome for each file.
///
/// # Errors
/// Fails on invalid arguments or an invalid configuration, on a conflict with existing settings, on
/// an I/O error, and if the probe or the pull of `--pull` fails. Some files may already be written;
/// `--undo` restores them.
pub async fn configure(args: &NodeConfigureArgs) -> anyhow::Result<()> {
    let config = Config::load(&args.config, darter_config::env_variables());
    let lacks_root_rights =
        FsRoot::new(&args.root).is_own_root() && !rustix::process::geteuid().is_root();
    let result = match config {
        // An invalid configuration must not prevent an undo.
        config if args.undo => undo(args, config.ok().as_ref()),
        Ok(config) => connect_runtime(args, config).await,
        // The configuration may be valid, but refer to files that only root can read.
        Err(problems) if lacks_root_rights => Err(anyhow!("{problems}")),
        Err(problems) => Err(anyhow!("the agent's configuration is invalid\n{problems}")),
    };
    if lacks_root_rights {
        return result
            .context("run this as root, since it reads secrets and changes files in /etc");
    }
    result
}

fn undo(args: &NodeConfigureArgs, config: Option<&Config>) -> anyhow::Result<()> {
    let root = FsRoot::new(&args.root);
    let file_outcomes = record::undo(&root, args.runtime)?;
    if let Some(cas_file) = imported_ca_file(args, config) {
        tls::save_imported_cas(&cas_file, args.runtime, Vec::new())?;
    }
    if let Some(config) = config {
        let cache_dir_below_root = root.rooted_path(&config.cache.dir);
        remove_saved_problems(&cache_dir_below_root).context(PROBLEMS_FILE)?;
    }
    let next_steps = None;
    let lines = report_lines(&root, args.runtime, &file_outcomes, next_steps);
    let _ = print(&lines.join("\n"));
    Ok(())
}

/// Returns the path of the file that lists the imported CAs (see `tls`). The agent looks for that
/// file beside its configuration file and in its cache directory. The returned path is normally
/// beside the configuration file.
///
/// With `--root`, this command configures another file system than its own. A configuration file
/// outside that file system may belong to another agent, which must not get the CAs. The path is
/// then in the cache directory below `--root`.
///
/// Returns `None` if the cache directory is needed and `config` is `None`.
fn imported_ca_file(args: &NodeConfigureArgs, config: Option<&Config>) -> Option<PathBuf> {
    let root = FsRoot::new(&args.root);
    if args.has_config_below_root() {
        return Some(args.config.with_file_name(imported_cas::FILE_NAME));
    }
    Some(
        root.rooted_path(&config?.cache.dir)
            .join(imported_cas::FILE_NAME),
    )
}

/// Makes the runtime pull through the agent, in the four steps of this crate's overview.
async fn connect_runtime(args: &NodeConfigureArgs, config: Config) -> anyhow::Result<()> {
    let cas_file =
        imported_ca_file(args, Some(&config)).context("the cache directory is unknown")?;
    let mut setup = RuntimeSetup::on_host(args, config)?;
    if args.pull.is_some() && !setup.host_fs.is_own_root() {
        bail!("--pull uses this host's runtime, so it cannot be combined with --root");
    }
    // The agent's CA may be unable to sign certificates for some hosts in `hijack.hosts`.
    if let Some(problem) = setup.config.hijack.unsignable_hosts_problem() {
        print_to_stderr(&format!("WARNING: {problem}"));
    }
    setup.query_runtime_version().await;
    let (mut plan, mut record) = plan_changes(&mut setup).map_err(|error| {
        let Some(problem) = error.downcast_ref::<Problem>() else {
            return error;
        };
        // The problem is saved only if this run covers all registries. With `--registry`, it must
        // not replace the saved problems of the other registries.
        if args.registries.is_empty() || args.selects_all_registries() {
            setup.save_problems(vec![problem.clone()]);
        }
        problem.clone().with_remedy_step("run this again").into()
    })?;
    let certificate_warnings = plan
        .tls
        .client_certificate_warnings(&setup.config, &setup.registries);
    for warning in &certificate_warnings {
        print_to_stderr(warning);
    }

    // The CAs are saved before the probe, because the agent needs them to reach the registries.
    let mut notes = Vec::new();
    let cas = plan
        .tls
        .cas_to_import(&setup.host_fs, args.runtime, &setup.config);
    // `earlier_cas` is `Some` only if the list of imported CAs has changed.
    let earlier_cas = tls::import_cas(&cas_file, args.runtime, cas, &mut notes);
    let changes_runtime_files = plan.files.iter().any(|file| file.needs_writing);
    let changes_anything = earlier_cas.is_some() || changes_runtime_files;
    // The runtime has a client certificate that the agent lacks. The probe then runs even if
    // nothing changes, because it shows whether the registry requires that certificate.
    let may_lack_client_certificate = !certificate_warnings.is_empty() && !args.force;
    let has_image_to_probe = args.probe.is_some();
    if changes_anything && args.force {
        print_to_stderr(
            "WARNING: --force skips the probe; pulls may fail if the agent does not work",
        );
    } else if changes_anything || has_image_to_probe || may_lack_client_certificate {
        // This loads the CAs that were just saved.
        setup.config = setup.config.reload_files()?;
        // With new CAs, the probe gives the agent time to load them.
        let has_new_cas = earlier_cas.is_some();
        let mut probe_result = probe::run(&setup, has_new_cas).await;
        if let (Err(error), Some(earlier)) = (&probe_result, earlier_cas) {
            if changes_runtime_files || has_image_to_probe {
                // The command is about to fail, so it puts the earlier CAs back.
                tls::save_imported_cas(&cas_file, args.runtime, earlier)?;
            } else {
                // Only the CAs have changed. The runtime's files already name the agent, so failing
                // here would not protect any pull from a broken agent.
                print_to_stderr(&format!("WARNING: the probe failed: {error:#}"));
                let non_registries = Vec::new();
                probe_result = Ok(non_registries);
            }
        }
        // If the runtime reaches registries through an outbound HTTP proxy, the probe may have
        // failed because the agent does not use that proxy.
        if let (Err(_), Some(proxy_problem)) = (&probe_result, company_proxy::find(&setup)) {
            print_to_stderr(&proxy_problem.to_string());
        }
        let non_registries = probe_result
            .context("the probe failed, so nothing was written (--force writes anyway)")?;
        if !non_registries.is_empty() {
            // The probe has found that these hosts are not registries. They get no files, so the
            // plan is made again without them.
            setup
                .registries
                .retain(|host| !non_registries.iter().any(|(server, _)| server == host));
            (plan, record) = plan_changes(&mut setup)?;
            plan.notes
                .extend(non_registries.into_iter().map(|(_, note)| note));
        }
    }
    setup.save_certificate(&plan)?;
    if changes_runtime_files && !args.force {
        probe::check_certificate(&setup)
            .await
            .context("the probe failed, so the runtime was left unchanged")?;
    }
    let file_outcomes = write_files(&setup, &mut plan, record)?;
    for note in notes.iter().chain(&plan.notes) {
        print_to_stderr(note);
    }
    let connection_test = connection::test(&setup, &plan).await;
    // If the connection test has run, its problems say all that the operator still has to do. An
    // empty text keeps `report_lines` from adding the runtime's usual next step, such as a restart.
    let next_steps = if connection_test.is_tested {
        Some(String::new())
    } else {
        plan.next_steps
    };
    let mut lines = report_lines(&setup.host_fs, args.runtime, &file_outcomes, next_steps);
    lines.extend(connection_test.summary);
    if changes_runtime_files && connection_test.is_tested && args.runtime == RuntimeKind::Containerd
    {
        lines.push(UNPACKING_TIP.to_owned());
    }
    // The *proxy drop-in* is the systemd file that makes the agent CRI-O's proxy.
    let has_removed_proxy_drop_in = setup.should_remove_proxy_drop_in();
    if has_removed_proxy_drop_in && connection_test.is_tested {
        let step = restart::CRIO_RESTART_STEP;
        lines.push(format!(
            "CRI-O keeps the agent as its proxy, and cannot pull private images, until you {step}"
        ));
    }
    let mut problems = [plan.problems, connection_test.problems].concat();
    // A problem is not printed if the lines so far already have its remedy.
    let report = lines.join("\n");
    let unreported = problems
        .iter()
        .filter(|problem| !report.contains(&problem.remedy));
    lines.extend(unreported.map(ToString::to_string));
    if !problems.is_empty() {
        lines.push("Afterwards, run this command again to check the result.".to_owned());
    }
    let _ = print(&lines.join("\n"));
    // The runtime's outbound HTTP proxy is saved as a possible problem. The agent reports it only
    // if it has no such proxy itself, and gets no response from a registry.
    problems.extend(company_proxy::find(&setup));
    setup.save_problems(problems);
    test_pull::run(&setup).await
}

/// Plans the files, and sets `needs_writing` for those that differ from the disk. Returns the plan
/// with the updated change record, which is not saved yet. Removes from `setup` the registries that
/// the operator must configure by hand. Fails if any other registry cannot be configured to use the
/// agent.
fn plan_changes(setup: &mut RuntimeSetup<'_>) -> anyhow::Result<(RuntimePlan, ChangeRecord)> {
    let mut plan = plan(setup)?.fail_if_any_registry_refused()?;
    setup
        .registries
        .retain(|host| !plan.left_to_operator.contains(host));
    let mut record = setup.change_record.clone();
    record.plan_and_record_writes(&setup.host_fs, &mut plan.files)?;
    Ok((plan, record))
}

/// Writes the files of `plan`. Returns the outcome, such as `unchanged`, for each of them, and for
/// each file that was removed.
fn write_files(
    setup: &RuntimeSetup<'_>,
    plan: &mut RuntimePlan,
    mut record: ChangeRecord,
) -> anyhow::Result<Vec<(PathBuf, &'static str)>> {
    let root = &setup.host_fs;
    let runtime = setup.args.runtime;
    let mut file_outcomes = Vec::new();
    if setup.should_remove_proxy_drop_in() {
        // An earlier run has made the agent CRI-O's proxy with a systemd drop-in, and
        // `--mirrors-only` now undoes every earlier change that the plan does not need. If somebody
        // has edited the drop-in, `undo_except` fails without restoring any file. A partial undo
        // would leave CRI-O with the proxy but without the agent's CA, and its pulls would fail.
        file_outcomes = record::undo_except(root, runtime, &plan.files)?;
        record = ChangeRecord::load(root, runtime)?;
        record.plan_and_record_writes(root, &mut plan.files)?;
    }
    // A run that finds no change record makes the agent CRI-O's proxy if it can. If a record exists
    // and lacks the drop-in, the agent stays a mirror. So a record is saved even if no file
    // changes.
    if setup.args.mirrors_only && !record.exists() {
        record.save(root, runtime)?;
    }
    file_outcomes.extend(record.write_changed_files(root, runtime, &plan.files)?);
    Ok(file_outcomes)
}

/// Rejects options that belong to another runtime, and then has the runtime's module plan its
/// files.
fn plan(setup: &RuntimeSetup<'_>) -> anyhow::Result<RuntimePlan> {
    let args = setup.args;
    for (option, is_given, required_runtime) in [
        (
            "--containerd",
            args.containerd.is_some(),
            RuntimeKind::Containerd,
        ),
        (
            "--no-runtime-blobs",
            args.no_runtime_blobs,
            RuntimeKind::Containerd,
        ),
        (
            "--registry '*'",
            args.selects_all_registries(),
            RuntimeKind::Containerd,
        ),
        ("--mirrors-only", args.mirrors_only, RuntimeKind::Crio),
        ("--as-proxy", args.as_proxy, RuntimeKind::Crio),
    ] {
        if is_given && args.runtime != required_runtime {
            bail!(
                "{option} requires --runtime {}",
                args::command_line_name(&required_runtime)
            );
        }
    }
    if !args.no_proxy.is_empty() && !setup.uses_agent_as_proxy() {
        bail!("--no-proxy requires --runtime docker, or the agent as CRI-O's proxy");
    }
    match args.runtime {
        RuntimeKind::Containerd => containerd::plan(setup),
        RuntimeKind::Docker => docker::plan(setup),
        RuntimeKind::Crio => crio::plan(setup),
    }
}

/// Returns a line for each file in `file_outcomes` with its outcome, and a last line with
/// `next_steps`. `None` stands for the runtime's usual next step, and an empty text for no such
/// line.
fn report_lines(
    root: &FsRoot,
    runtime: RuntimeKind,
    file_outcomes: &[(PathBuf, &str)],
    next_steps: Option<String>,
) -> Vec<String> {
    let files: Vec<&Path> = file_outcomes
        .iter()
        .map(|(path, _)| path.as_path())
        .collect();
    let mut instructions = match next_steps {
        Some(steps) => steps,
        None => restart::instructions(root, runtime, &files),
    };
    // A runtime reads its certificates at every pull, so a change to them needs no restart.
    let needs_no_new_restart = file_outcomes.iter().all(|(path, outcome)| {
        *outcome == "unchanged"
            || path.starts_with(docker::CERTS_DIR)
            || path.ends_with(hosts::AGENT_CERT_FILE)
            || path.ends_with(certificate::COPY_FILE)
    });
    if needs_no_new_restart && let Some(how) = instructions.strip_prefix(restart::NEXT_STEP_PREFIX)
    {
        let has_new_certificates = file_outcomes
            .iter()
            .any(|(_, outcome)| *outcome != "unchanged");
        instructions = if has_new_certificates {
            "new certificates need no restart".to_owned()
        } else {
            format!("if you have not done so already: {how}")
        };
    }
    let mut lines: Vec<String> = file_outcomes
        .iter()
        .map(|(path, outcome)| format!("{outcome} {}", path.display()))
        .collect();
    if !instructions.is_empty() {
        lines.push(instructions);
    }
    lines
}

/// Returns the registries to configure, without duplicates. They come from the arguments, or else
/// from the agent's configuration. With `--registry '*'` they come from both.
fn registries_to_configure(setup: &RuntimeSetup<'_>) -> anyhow::Result<Vec<HostPort>> {
    let RuntimeSetup {
        args,
        host_fs: root,
        config,
        ..
    } = setup;
    let mirrored_registry = || {
        config
            .registry_mirror
            .remote
            .as_ref()?
            .authority()?
            .as_str()
            .parse::<HostPort>()
            .ok()
    };
    let intercepted = proxy::intercepted_hosts(config).into_iter();
    let from_arguments = args.registries.iter().filter_map(|choice| match choice {
        RegistryChoice::One(host) => Some(host.clone()),
        RegistryChoice::All => None,
    });
    let configured: Vec<HostPort> = match args.runtime {
        _ if !args.registries.is_empty() && !args.selects_all_registries() => Vec::new(),
        RuntimeKind::Docker => {
            let plain_http_hosts = docker::plain_http_registries(root, config, &args.no_proxy)?;
            intercepted
                .chain(
                    plain_http_hosts
                        .iter()
                        .filter_map(|entry| entry.parse().ok()),
                )
                .collect()
        }
        RuntimeKind::Crio => crio::mirrors(config)
            .into_iter()
            .map(|mirror| mirror.registry)
            .chain(intercepted.filter(|_| setup.uses_agent_as_proxy()))
            .collect(),
        RuntimeKind::Containerd => {
            // `registry_mirror.remote` defaults to Docker Hub, so it counts only if the operator
            // has set it.
            let mirrored_registry =
                mirrored_registry().filter(|_| config.is_set_explicitly("registry_mirror.remote"));
            config
                .registries
                .keys()
                .cloned()
                .chain(intercepted)
                .chain(mirrored_registry)
                .collect()
        }
    };
    let mut seen = BTreeSet::new();
    let found: Vec<_> = from_arguments
        .chain(configured)
        .filter(|host| seen.insert(registry_name(host)))
        .collect();
    if args.runtime == RuntimeKind::Docker && found.is_empty() {
        bail!(
            "docker shares only the images of the registries in hijack.hosts, and the agent's \
             configuration names none there. Create a CA with `darter gen-ca`, and set hijack"
        );
    }
    Ok(found)
}
