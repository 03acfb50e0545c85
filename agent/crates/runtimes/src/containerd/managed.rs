//! Handles the operating systems Talos and Bottlerocket. They generate containerd's files from the
//! machine's settings, so `darter node configure` only checks the files, and writes none.

use std::path::Path;

use crate::hosts::{HOSTS_FILE, registry_of_folder};
use crate::last_resort;
use crate::problem::{LikelyCause, Problem};
use crate::setup::{RuntimePlan, RuntimeSetup};
use crate::upstream::host_before_agent;

/// An operating system that generates containerd's files.
struct ManagedSystem {
    name: &'static str,
    /// A path that only this system has.
    marker_path: &'static str,
    /// containerd's generated configuration file.
    config_file: &'static str,
    /// The generated directory with each registry's `hosts.toml`.
    hosts_dir: &'static str,
    /// The instructions for adding a mirror. `LIST` is a placeholder for the endpoints.
    remedy: &'static str,
}

const SYSTEMS: [ManagedSystem; 2] = [
    ManagedSystem {
        name: "Talos",
        marker_path: "/etc/cri/containerd.toml",
        config_file: "/etc/cri/conf.d/cri.toml",
        hosts_dir: "/etc/cri/conf.d/hosts",
        remedy: "add this to the machine's configuration, but only with Talos 1.9 or later:\n\
               machine:\n  registries:\n    mirrors:\n      \
               \"*\": {endpoints: LIST}",
    },
    ManagedSystem {
        name: "Bottlerocket",
        marker_path: "/var/lib/bottlerocket",
        config_file: super::settings::MAIN_CONFIG_FILE,
        // This is containerd's `certs.d`. Despite its name, it also has the `hosts.toml` files.
        hosts_dir: super::settings::CERTS_DIR,
        remedy: "add this to the node's user data:\n[[settings.container-registry.mirrors]]\n\
               registry = \"*\"\nendpoint = LIST",
    },
];

/// Returns a plan without files, if the node runs one of `SYSTEMS`. After planning, the command
/// tests for each registry whether the runtime pulls through the agent. The plan lists likely
/// causes, which are shown only for a registry that fails that test. Even if the test's request
/// reaches the agent, a registry fails if its `hosts.toml` lists another host for pulls before the
/// agent. That host lacks the test's image, but would serve real ones.
pub(super) fn plan(setup: &RuntimeSetup<'_>) -> Option<RuntimePlan> {
    let fs_root = &setup.host_fs;
    let endpoints = last_resort::endpoint_list(&setup.mirror_url());
    let is_running =
        |system: &&ManagedSystem| fs_root.rooted_path(Path::new(system.marker_path)).exists();
    let system = SYSTEMS.iter().find(is_running)?;
    let name = system.name;
    let remedy = format!(
        "give the agents a certificate that containerd trusts (docs/platforms.md), and {}",
        system.remedy.replace("LIST", &endpoints)
    );
    let mut plan = RuntimePlan {
        // This text replaces the usual instructions for making the written files take effect.
        next_steps: Some(format!(
            "{name} generates containerd's files, so none was written"
        )),
        default_test_failure_cause: Some(Problem::new(
            format!("{name} generates containerd's files, and they do not put the agent first"),
            remedy.clone(),
        )),
        ..RuntimePlan::default()
    };
    if let Err(error) = add_likely_failure_causes(setup, system, &remedy, &mut plan) {
        plan.notes.push(format!("cannot check {error:#}"));
    }
    Some(plan)
}

/// Reads the generated files, and adds to `plan` the reasons why pulls would not reach the agent.
fn add_likely_failure_causes(
    setup: &RuntimeSetup<'_>,
    system: &ManagedSystem,
    remedy: &str,
    plan: &mut RuntimePlan,
) -> anyhow::Result<()> {
    let fs_root = &setup.host_fs;
    let url = setup.mirror_url();
    // An operator may have named the agent without TLS.
    let address = format!("://{}", setup.proxy_address());
    let name = system.name;
    let config = fs_root
        .read(Path::new(system.config_file))?
        .unwrap_or_default();
    let mut does_any_file_name_agent = config.contains(&address);
    for folder in fs_root.entries(Path::new(system.hosts_dir))? {
        if !fs_root.rooted_path(&folder).is_dir() {
            continue;
        }
        let file = folder.join(HOSTS_FILE);
        let text = fs_root.read(&file)?.unwrap_or_default();
        // `registry_of_folder` returns `None` for a folder that names no registry, such as
        // `_default`, which applies to all registries that have no folder of their own.
        if text.contains(&address) {
            does_any_file_name_agent = true;
            if let Some(earlier_host) = host_before_agent(&text, &url) {
                let registry = registry_of_folder(&folder);
                plan.record_host_before_agent(registry.as_ref(), &file, &earlier_host);
            }
        } else if let Some(host) = registry_of_folder(&folder) {
            let problem = Problem::new(
                format!("the settings of {name} have an entry for {host} without the agent"),
                format!(
                    "put \"{url}\" first in that entry's endpoints. If they list another mirror, \
                     set registries.\"{host}\".via to that mirror in the agent's configuration"
                ),
            );
            if setup.is_selected_registry(&host) {
                plan.likely_test_failure_causes
                    .push(LikelyCause::for_registries(&[host], problem));
            } else if setup.includes_unnamed_registries {
                // The operator wants all registries to pull through the agent, but has not named
                // this one.
                plan.notes.push(format!(
                    "left out: {host} will not pull through the agent, because {problem}"
                ));
            }
        }
    }
    if !does_any_file_name_agent {
        let cause = format!("{name} generates containerd's files, and none names the agent");
        let problem = Problem::new(cause, remedy.to_owned());
        plan.likely_test_failure_causes
            .push(LikelyCause::for_all_registries(problem));
    }
    Ok(())
}
