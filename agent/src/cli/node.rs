//! `darter node configure`: the files with which a container runtime pulls through this node's agent.
//!
//! In this order: what the files should say (`containerd`, `docker`, `crio`; they read what is there and refuse
//! where it would have to go), whether the agent can do what they promise (`probe`), and only then the writing, with a
//! record of what was there before (`record`), so that it can be undone to the byte.
//!
//! Not here: restarting a runtime. That ends containers on some hosts, so it is said and left to the operator.

pub mod args;
mod containerd;
mod crio;
mod docker;
mod hosts;
mod probe;
mod rancher;
mod record;
mod restart;
#[cfg(test)]
mod tests;
mod trial;
mod upstream;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use darter_config::{Config, HostPort};
use darter_proxy::address::HUB;

use super::{complain, file, print};
use args::{NodeConfigureArgs, Runtime};
use record::{Record, Root};

/// A file as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Wanted {
    path: PathBuf,
    text: String,
    /// Whether `text` keeps what is there now. If not, a file of somebody else is in the way.
    merged: bool,
    /// Whether it is a link, and `text` where it leads.
    link: bool,
    /// The permissions, if the file is new.
    mode: u32,
    /// Whether it is not there yet as it should be; see [`Record::compare`].
    changed: bool,
}

impl Wanted {
    /// A file that only the agent needs.
    fn own(path: impl Into<PathBuf>, text: String) -> Self {
        Self {
            path: path.into(),
            text,
            merged: false,
            link: false,
            mode: file::PUBLIC_MODE,
            changed: false,
        }
    }

    /// A link to another path of the host.
    fn link(path: PathBuf, to: &Path) -> Self {
        // Relative, so that it holds below another root as well.
        let up = path.components().skip(2).map(|_| "../").collect::<String>();
        let to = format!("{up}{}", to.display().to_string().trim_start_matches('/'));
        Self {
            link: true,
            ..Self::own(path, to)
        }
    }

    /// A file that others have a part in, which `text` keeps.
    fn merged(path: impl Into<PathBuf>, text: String, mode: u32) -> Self {
        Self {
            merged: true,
            mode,
            ..Self::own(path, text)
        }
    }
}

/// What a runtime needs.
#[derive(Debug, Default)]
struct Plan {
    files: Vec<Wanted>,
    /// Registries that stay as they are, which `notes` explains.
    left_out: Vec<HostPort>,
    /// What the operator has to know or to do.
    notes: Vec<String>,
    /// What has to be done for the files to take effect, where it is not the usual.
    effect: Option<String>,
}

/// What a runtime is to be told: the agent as its clients see it, and whose images it is asked for.
struct Setup<'a> {
    args: &'a NodeConfigureArgs,
    root: Root,
    config: Config,
    registries: Vec<HostPort>,
}

impl<'a> Setup<'a> {
    fn new(args: &'a NodeConfigureArgs, config: Config) -> anyhow::Result<Self> {
        let root = Root::new(&args.root);
        let registries = registries(args, &root, &config)?;
        Ok(Self {
            args,
            root,
            config,
            registries,
        })
    }

    fn proxy(&self) -> SocketAddr {
        local(self.config.proxy.listen)
    }

    /// The certificate that the agent serves TLS with, if it does.
    fn tls_cert(&self) -> Option<&Path> {
        self.config
            .proxy
            .tls
            .as_ref()
            .map(|identity| identity.cert_file.as_path())
    }

    fn url(&self) -> String {
        format!(
            "{}://{}",
            if self.tls_cert().is_some() {
                "https"
            } else {
                "http"
            },
            self.proxy()
        )
    }
}

/// The address under which a listener is reached from its own host.
fn local(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

/// Configures a runtime, or undoes that, and says what became of each file.
///
/// # Errors
/// If something was refused or cannot be read or written. Some files may be written already: `--undo` takes them back.
pub async fn configure(args: &NodeConfigureArgs) -> anyhow::Result<()> {
    if args.undo {
        let root = Root::new(&args.root);
        return report(
            &root,
            args.runtime,
            &record::undo(&root, args.runtime)?,
            None,
        );
    }
    let config = Config::load(&args.config, super::config::variables())
        .map_err(|problems| anyhow!("the agent's configuration cannot be used\n{problems}"))?;
    let mut setup = Setup::new(args, config)?;
    if args.pull.is_some() && !setup.root.is_host() {
        bail!("--pull asks a runtime of this host, and --root names the files of another");
    }
    let (mut plan, mut record) = prepare(&mut setup)?;
    let changes = plan.files.iter().any(|file| file.changed);
    if changes && args.force {
        complain(
            "WARNING: --force: not tried whether the agent delivers; if it does not, pulls may fail",
        );
    } else if changes || args.probe.is_some() {
        let others = probe::run(&setup).await;
        let others = others
            .context("the probe failed, so nothing was written (--force writes all the same)")?;
        if !others.is_empty() {
            setup
                .registries
                .retain(|host| !others.iter().any(|(other, _)| other == host));
            (plan, record) = prepare(&mut setup)?;
            plan.notes.extend(others.into_iter().map(|(_, why)| why));
        }
    }
    let done = record.write(&setup.root, args.runtime, &plan.files)?;
    plan.notes.iter().for_each(|note| complain(note));
    report(&setup.root, args.runtime, &done, plan.effect)?;
    trial::run(&setup).await
}

/// What a runtime needs, compared with what is there. Registries that are left out are no longer among those that are meant.
fn prepare(setup: &mut Setup<'_>) -> anyhow::Result<(Plan, Record)> {
    let mut plan = plan(setup)?;
    setup
        .registries
        .retain(|host| !plan.left_out.contains(host));
    let mut record = Record::load(&setup.root, setup.args.runtime)?;
    record.compare(&setup.root, &mut plan.files)?;
    Ok((plan, record))
}

/// What a runtime needs.
fn plan(setup: &Setup<'_>) -> anyhow::Result<Plan> {
    let args = setup.args;
    for (option, given, runtime) in [
        (
            "--containerd",
            args.containerd.is_some(),
            Runtime::Containerd,
        ),
        ("--no-proxy", !args.no_proxy.is_empty(), Runtime::Docker),
    ] {
        if given && args.runtime != runtime {
            bail!("{option} goes with --runtime {}", args::name(&runtime));
        }
    }
    match args.runtime {
        Runtime::Containerd => containerd::plan(setup),
        Runtime::Docker => docker::plan(setup),
        Runtime::Crio => crio::plan(setup),
    }
}

/// Says what became of each file, and what is left to do: `effect`, or what is usual.
fn report(
    root: &Root,
    runtime: Runtime,
    done: &[(PathBuf, &str)],
    effect: Option<String>,
) -> anyhow::Result<()> {
    for (path, done) in done {
        let _ = print(&format!("{done} {}", path.display()));
    }
    let files: Vec<&Path> = done.iter().map(|(path, _)| path.as_path()).collect();
    let told = effect.map_or_else(|| restart::told(root, runtime, &files), Ok)?;
    let before = done.iter().all(|(_, done)| *done == "unchanged");
    let told = match told.strip_prefix(restart::TO_TAKE_EFFECT) {
        Some(how) if before => format!("unless that was done before: {how}"),
        _ => told,
    };
    let _ = print(&told);
    Ok(())
}

/// The registries that are meant: those asked for, or those of the agent's configuration; without repetition.
fn registries(
    args: &NodeConfigureArgs,
    root: &Root,
    config: &Config,
) -> anyhow::Result<Vec<HostPort>> {
    let mirrored = || {
        config
            .registry_mirror
            .remote
            .as_ref()?
            .authority()?
            .as_str()
            .parse::<HostPort>()
            .ok()
    };
    let named = config
        .hijack
        .hosts
        .iter()
        .filter(|pattern| !pattern.below)
        .map(|pattern| pattern.host.clone());
    let found: Vec<HostPort> = match (args.registries.as_slice(), args.runtime) {
        ([], Runtime::Docker) => {
            let plain = docker::plain(root, config, &args.no_proxy)?;
            named
                .chain(plain.iter().filter_map(|it| it.parse().ok()))
                .collect()
        }
        ([], Runtime::Crio) => crio::mirrors(config)
            .into_iter()
            .map(|mirror| mirror.registry)
            .collect(),
        ([], Runtime::Containerd) => {
            // The hub is the default, which is no word of somebody who wants it asked through the agent.
            let mirrored = mirrored().filter(|_| config.is_given("registry_mirror.remote"));
            config
                .registries
                .keys()
                .cloned()
                .chain(named)
                .chain(mirrored)
                .collect()
        }
        (given, _) => given.to_vec(),
    };
    let mut seen = BTreeSet::new();
    let found: Vec<_> = found
        .into_iter()
        .filter(|host| seen.insert(reference(host)))
        .collect();
    if found.is_empty() {
        let named: Vec<_> = config.registries.keys().cloned().collect();
        if args.runtime == Runtime::Crio && !named.is_empty() {
            bail!(crio::unmirrored(config, &named));
        }
        bail!(match args.runtime {
            Runtime::Containerd =>
                "the agent's configuration names no registry: --registry names one",
            Runtime::Docker =>
                "hijack.hosts in the agent's configuration names no registry: docker needs it there",
            Runtime::Crio => {
                "CRI-O and podman do not say which registry they mean: set registry_mirror.remote in the agent's configuration \
                 to it, and registry_mirror.listeners for others"
            }
        });
    }
    Ok(found)
}

/// A registry's name as it stands in references of images. Safe as the name of a folder: it has no slash, and is no dot.
fn reference(host: &HostPort) -> String {
    match (HUB.contains(&host.host.as_str()), host.port) {
        (true, None | Some(443)) => HUB[0].to_owned(),
        (false, None) if host.host.contains(':') => format!("[{}]", host.host),
        _ => host.to_string(),
    }
}

/// Whether two names mean the same registry.
fn same_registry(a: &HostPort, b: &HostPort) -> bool {
    let name = |host: &HostPort| {
        reference(&HostPort {
            port: host.port.filter(|port| *port != 443),
            ..host.clone()
        })
    };
    name(a) == name(b)
}

/// The URL of a registry.
fn server(host: &HostPort, config: &Config) -> String {
    let plain = config
        .registries
        .get(host)
        .is_some_and(|registry| registry.insecure_http);
    let name = match reference(host) {
        name if name == HUB[0] => HUB[1].to_owned(),
        name => name,
    };
    format!("{}://{name}", if plain { "http" } else { "https" })
}

/// The text of a certificate of the agent's.
fn certificate(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| path.display().to_string())
}

/// A TOML document; nothing is an empty one.
fn toml(path: &Path, text: Option<&str>) -> anyhow::Result<toml_edit::DocumentMut> {
    text.unwrap_or_default()
        .parse()
        .with_context(|| format!("{} is not TOML, so it is left alone", path.display()))
}
