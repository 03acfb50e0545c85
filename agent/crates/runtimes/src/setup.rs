//! The input (`RuntimeSetup`) and the result (`RuntimePlan`) of planning the files that make a
//! runtime pull through the agent. All runtimes share these types.
//!
//! *The test* is that of `crate::connection`: it has the runtime request an image that cannot
//! exist, and checks that the request arrives at the agent. A *run* is one invocation of `darter
//! node configure` or of the Helm chart's init container, which does the same work.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;

use darter_common::runtime::Runtime;
use darter_common::terminal::print_to_stderr;
use darter_config::host::local_address;
use darter_config::{Config, HostPort};
use darter_tools::atomic_file::PUBLIC_MODE;

use super::args::{NodeConfigureArgs, RuntimeKind};
use super::certificate::{AgentCertificate, COPY_FILE};
use super::desired::DesiredFile;
use super::names::same_registry;
use super::problem::{Condition, LikelyCause, Problem};
use super::record::ChangeRecord;
use super::root::FsRoot;
use super::running::ContainerdVersion;
use super::tls::{self, RuntimeTls};
use super::unit::drop_in_path;
use super::{args, problem};

/// Messages use this name where a problem concerns every registry.
pub(super) const ALL_REGISTRIES_LABEL: &str = "all registries";
/// Messages use this name for the registries that neither the arguments nor the agent's
/// configuration name.
pub(super) const UNNAMED_REGISTRIES_LABEL: &str = "unnamed registries";

/// The name of CRI-O's systemd unit.
pub(super) const CRIO_SERVICE: &str = "crio";

/// Paths that show that a host has CRI-O, and not only podman.
const CRIO_PATHS: [&str; 3] = ["/run/crio", "/etc/crio", "/usr/bin/crio"];

/// The changes that a runtime needs.
#[derive(Debug, Default)]
pub(super) struct RuntimePlan {
    pub(super) files: Vec<DesiredFile>,
    /// The registries that the operator must configure by hand. Unlike those in `refused`, they do
    /// not make the command fail. `notes` explains why.
    pub(super) left_to_operator: Vec<HostPort>,
    /// The registries that cannot be configured to use the agent, each with the reason. `files` has
    /// nothing for them. The `String` is a registry's name, `ALL_REGISTRIES_LABEL` or
    /// `UNNAMED_REGISTRIES_LABEL`, or a list of such names with commas.
    pub(super) refused: Vec<(String, anyhow::Error)>,
    /// The certificates that the runtime has for registries.
    pub(super) tls: RuntimeTls,
    /// Messages for the operator.
    pub(super) notes: Vec<String>,
    /// The reasons why pulls bypass the agent even after the files are written.
    pub(super) problems: Vec<Problem>,
    /// The explanations for a registry that fails the test, most likely first.
    pub(super) likely_test_failure_causes: Vec<LikelyCause>,
    /// The problems of the registries for which the runtime asks another host before the agent. The
    /// test's request does arrive at the agent, because that host lacks the test image. Requests
    /// for real images do not, so these registries count as having failed the test.
    pub(super) hosts_before_agent: Vec<LikelyCause>,
    /// The explanation for a registry that fails the test and has no entry in
    /// `likely_test_failure_causes`, if it differs from `connection::usual_cause`.
    pub(super) default_test_failure_cause: Option<Problem>,
    /// Whether the unnamed registries are left out of the plan, and so do not use the agent.
    /// `notes` says why.
    pub(super) skips_unnamed_registries: bool,
    /// The steps that make the files take effect, if they differ from `restart::instructions`.
    pub(super) next_steps: Option<String>,
}

impl RuntimePlan {
    /// Adds all the files that `step` plans for a registry. If `step` fails, the registry is added
    /// to `refused` instead.
    pub(super) fn add_or_refuse_registry(
        &mut self,
        setup: &RuntimeSetup<'_>,
        registry: impl Display,
        step: impl FnOnce(&mut Self) -> anyhow::Result<()>,
    ) {
        if let Err(error) = self.all_or_nothing(setup, step) {
            self.refused.push((registry.to_string(), error));
        }
    }

    /// Runs `step`. Takes the files and notes that `step` has added out of the plan again, unless
    /// `step` succeeds and all those files may be written.
    pub(super) fn all_or_nothing(
        &mut self,
        setup: &RuntimeSetup<'_>,
        step: impl FnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let file_count = self.files.len();
        let note_count = self.notes.len();
        let result = step(self).and_then(|()| {
            for file in self.files.iter().skip(file_count) {
                setup.change_record.check_may_write(&setup.host_fs, file)?;
            }
            Ok(())
        });
        if result.is_err() {
            self.files.truncate(file_count);
            self.notes.truncate(note_count);
        }
        result
    }

    /// Records that `file` makes the runtime ask `other_host` before the agent, for `registry`.
    /// `None` stands for the unnamed registries.
    pub(super) fn record_host_before_agent(
        &mut self,
        registry: Option<&HostPort>,
        file: &Path,
        other_host: &str,
    ) {
        let file = file.display();
        let problem = Problem::new(
            format!("{file} lists {other_host} before the agent"),
            "move the agent's entry to the first place".to_owned(),
        );
        // The test uses one made-up host in place of all unnamed registries.
        let host = registry.cloned().unwrap_or_else(problem::unnamed_test_host);
        self.hosts_before_agent
            .push(LikelyCause::for_registries(&[host], problem));
    }

    /// Adds a problem, unless another registry has already added the same one.
    pub(super) fn add_problem(&mut self, problem: Problem) {
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    /// Returns the plan if no registry was refused, and otherwise the first refusal's error.
    pub(super) fn fail_if_any_registry_refused(mut self) -> anyhow::Result<Self> {
        if self.refused.is_empty() {
            return Ok(self);
        }
        let (_, error) = self.refused.remove(0);
        Err(error)
    }
}

/// The inputs of a plan: the agent's configuration, the state of the host, and the registries to
/// configure.
pub(super) struct RuntimeSetup<'a> {
    pub(super) args: &'a NodeConfigureArgs,
    /// The host's file system, which may be mounted below a directory of this process, as in a
    /// container. Its `rooted_path` turns a path of the host into a path for this process.
    pub(super) host_fs: FsRoot,
    /// The changes of earlier runs.
    pub(super) change_record: ChangeRecord,
    pub(super) config: Config,
    /// The registries to configure by name.
    pub(super) registries: Vec<HostPort>,
    /// Whether the agent is also to serve the registries that are not in `registries`.
    pub(super) includes_unnamed_registries: bool,
    /// Whether this is the Helm chart's init container, which runs before its agent starts.
    pub(super) is_in_pod: bool,
    /// The node's certificate. It is `None` for docker, and with `proxy.tls`.
    pub(super) certificate: Option<AgentCertificate>,
    /// The version of the running containerd, if it is known.
    pub(super) containerd_version: Option<ContainerdVersion>,
}

impl RuntimeSetup<'_> {
    /// Saves the problems in the agent's cache directory, where its health checks read them. Of the
    /// problems of earlier runs, only those that `untested_problems` returns stay there. A failure
    /// to save is only printed, because the runtime's files are correct regardless.
    pub(super) fn save_problems(&self, problems: Vec<Problem>) {
        let flags = [
            (self.args.selects_all_registries(), " --registry '*'"),
            (self.args.mirrors_only, " --mirrors-only"),
            (self.args.as_proxy, " --as-proxy"),
        ];
        let given = flags.into_iter().filter(|(is_given, _)| *is_given);
        let flags: String = given.map(|(_, flag)| flag).collect();
        let runtime = args::command_line_name(&self.args.runtime);
        let rerun_step = format!("run `darter node configure --runtime {runtime}{flags}` again");
        let mut problems: Vec<_> = problems
            .into_iter()
            .map(|problem| problem.with_remedy_step(&rerun_step))
            .collect();
        let cache_dir = self.host_fs.rooted_path(&self.config.cache.dir);
        problems.extend(self.untested_problems(&cache_dir));
        if let Err(error) = problem::save(&cache_dir, &problems) {
            print_to_stderr(&format!("{error:#}"));
        }
    }

    /// Returns the saved problems of registries that have failed an earlier test, and that this run
    /// does not test: those of another runtime, and those of the registries that `--registry`
    /// leaves out.
    fn untested_problems(&self, cache_dir: &Path) -> Vec<Problem> {
        let Some(mut saved) = problem::load(cache_dir) else {
            return Vec::new();
        };
        // The saved problems of all of the runtime's registries are outdated if this run covers
        // them all. A run for CRI-O always does, because it replaces the list of CRI-O's
        // registries.
        let covers_whole_runtime = self.args.registries.is_empty()
            || self.args.selects_all_registries()
            || self.args.runtime == RuntimeKind::Crio;
        // This removes the matching registries from each problem, and then any problem that has no
        // registry left.
        saved.drop_registries(|runtime, registry, _evidence| {
            let is_selected = registry
                .parse()
                .is_ok_and(|host| self.is_selected_registry(&host));
            RuntimeKind::from(runtime) == self.args.runtime && (covers_whole_runtime || is_selected)
        });
        let problems = saved.problems.into_iter();
        problems
            .filter(|problem| matches!(problem.condition, Condition::NotConnected { .. }))
            .collect()
    }

    /// Returns the runtime that this run configures. `--runtime crio` means podman on a host
    /// without CRI-O, since podman reads the same files.
    pub(super) fn runtime(&self) -> Runtime {
        match self.args.runtime {
            RuntimeKind::Containerd => Runtime::Containerd,
            RuntimeKind::Docker => Runtime::Docker,
            RuntimeKind::Crio if self.is_in_pod || has_crio(&self.host_fs) => Runtime::Crio,
            RuntimeKind::Crio => Runtime::Podman,
        }
    }

    /// Returns whether the agent becomes the runtime's HTTP proxy, and not only its mirror. With
    /// CRI-O, the nodes can share private images only through the proxy, but CRI-O then cannot pull
    /// while the agent is down. A first run chooses the proxy if it can. A later run keeps the
    /// earlier choice between the proxy and mirrors, unless `--as-proxy` or `--mirrors-only` is
    /// given.
    pub(super) fn uses_agent_as_proxy(&self) -> bool {
        match self.runtime() {
            Runtime::Docker => true,
            Runtime::Crio if self.args.mirrors_only || !self.can_be_crio_proxy() => false,
            Runtime::Crio => {
                self.args.as_proxy || !self.change_record.exists() || self.is_crio_proxy()
            }
            Runtime::Containerd | Runtime::Podman => false,
        }
    }

    /// Returns whether the agent's configuration lets it be CRI-O's proxy. The agent must intercept
    /// TLS for some hosts. Its own port must be plain HTTP, because CRI-O could not verify the
    /// certificate of a proxy.
    pub(super) fn can_be_crio_proxy(&self) -> bool {
        self.runtime() == Runtime::Crio
            && !self.config.hijack.hosts.is_empty()
            && self.agent_cert_file().is_none()
    }

    /// Returns whether an earlier run, or the operator, has made the agent CRI-O's proxy.
    fn is_crio_proxy(&self) -> bool {
        let drop_in = drop_in_path(CRIO_SERVICE);
        self.change_record.has_file(&drop_in) || self.host_fs.rooted_path(&drop_in).exists()
    }

    /// Returns whether this run removes the systemd drop-in with which an earlier run has made the
    /// agent CRI-O's proxy.
    pub(super) fn should_remove_proxy_drop_in(&self) -> bool {
        self.args.mirrors_only && self.change_record.has_file(&drop_in_path(CRIO_SERVICE))
    }

    /// Returns whether `host` is one of the registries to configure.
    pub(super) fn is_selected_registry(&self, host: &HostPort) -> bool {
        self.registries
            .iter()
            .any(|named| same_registry(named, host))
    }

    /// Returns the address at which the runtime reaches the agent's port for clients
    /// (`proxy.listen`), whether it uses the agent as a proxy or as a mirror.
    pub(super) fn proxy_address(&self) -> SocketAddr {
        local_address(self.config.proxy.listen)
    }

    /// Returns the certificate in `proxy.tls`, with which the agent serves only TLS.
    pub(super) fn agent_cert_file(&self) -> Option<&Path> {
        self.config
            .proxy
            .tls
            .as_ref()
            .map(|identity| identity.cert_file.as_path())
    }

    /// Returns the node's certificate as PEM, without its key.
    pub(super) fn node_certificate_pem(&self) -> Option<String> {
        Some(tls::pem(self.certificate.as_ref()?.certificate.der()))
    }

    /// Saves the node's certificate for the agent, unless `plan` has no files that could name it.
    pub(super) fn save_certificate(&self, plan: &RuntimePlan) -> anyhow::Result<()> {
        match &self.certificate {
            Some(certificate) if !plan.files.is_empty() => certificate.save(),
            _ => Ok(()),
        }
    }

    /// Returns the certificate that containerd must trust. A relative path begins at the directory
    /// of the settings that name it.
    pub(super) fn trusted_cert_path(&self) -> &Path {
        self.agent_cert_file().unwrap_or(Path::new(COPY_FILE))
    }

    /// Returns the copy of the node's certificate for the settings in `folder`. It lies beside
    /// them, and so is lost only with them. containerd fails every pull if it is missing.
    pub(super) fn certificate_copy(&self, folder: &Path) -> Option<DesiredFile> {
        let pem = self.node_certificate_pem()?;
        let path = folder.join(COPY_FILE);
        Some(DesiredFile::partly_owned(path, pem, PUBLIC_MODE))
    }

    /// Returns the URL of the agent as a mirror.
    pub(super) fn mirror_url(&self) -> String {
        format!("https://{}", self.proxy_address())
    }

    /// Returns the URL of the agent as a proxy.
    pub(super) fn agent_url(&self) -> String {
        let scheme = if self.agent_cert_file().is_some() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{}", self.proxy_address())
    }
}

fn has_crio(root: &FsRoot) -> bool {
    let mut paths = CRIO_PATHS.into_iter().map(Path::new);
    paths.any(|path| root.rooted_path(path).exists())
}
