//! Three nodes with containerd, whose agents name no registry, as with the published chart.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::lab::agent::LabAgent;
use crate::lab::cluster::LabCluster;
use crate::lab::containerd::{CONFIG, Containerd};
use crate::lab::containers::POLICY;
use crate::lab::etc::Etc;
use crate::lab::image::LabImage;
use crate::lab::ports::{ADMIN_PORT, GOSSIP_PORT};
use crate::lab::registry::{LabRegistry, PASSWORD, RegistryAccess, USER};
use crate::lab::skopeo::{self, LoginKind};
use crate::lab::world::World;
use chaos_support::command::{Invocation, wait_for};

/// A node that pulls nothing.
pub(super) const BYSTANDER: usize = 1;
pub(super) const BROKEN: usize = 2;

const LAYERS_BYTES: [usize; 2] = [6 << 20, 3 << 20];

/// The registry's traffic in copies of an image. Agents read a byte to check a client's right.
const COPIES_MAX: f64 = 1.05;

/// Runs a command without the machine's own runtimes in sight.
const SHELL: &str = r#"mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/lib && sh -c "$0""#;

const CRI_DEADLINE: Duration = Duration::from_secs(60);

pub(super) struct Site {
    pub(super) registry: LabRegistry,
    pub(super) cluster: LabCluster,
    etcs: Vec<Etc>,
    containerds: Vec<Containerd>,
    login: LoginKind,
    /// The configurations of the broken node's containerd and agent before any fault.
    original: [String; 2],
    images: usize,
}

impl Site {
    pub(super) async fn start(world: &mut World, access: RegistryAccess) -> Result<Self> {
        let registry = LabRegistry::start(world, access).await?;
        let hosts = world.hosts(BROKEN + 1).await?;
        let addresses = hosts
            .iter()
            .map(|it| format!("{}:{GOSSIP_PORT}", it.address));
        let config = json!({
            "registries": {}, "registry_mirror": {}, "hijack": {},
            "admin": {"listen": format!("0.0.0.0:{ADMIN_PORT}")},
            "discovery": [{"static": {"addresses": addresses.collect::<Vec<_>>()}}],
        });
        let mut site = Self {
            cluster: LabCluster::install(world, &hosts, registry.route(), &config).await?,
            registry,
            etcs: Vec::new(),
            containerds: Vec::new(),
            login: match access {
                RegistryAccess::Password => LoginKind::Right,
                _ => LoginKind::None,
            },
            original: Default::default(),
            images: 0,
        };
        for at in 0..hosts.len() {
            site.add_node(world, at).await?;
        }
        let agent = fs::read_to_string(&site.cluster.agents[BROKEN].config)?;
        site.original = [site.etc().read(CONFIG)?, agent];
        site.cluster.wait_for_members(hosts.len()).await?;
        Ok(site)
    }

    async fn add_node(&mut self, world: &World, at: usize) -> Result<()> {
        let login = self.login_lines();
        let agent = &mut self.cluster.agents[at];
        let etc = Etc::new(world, &agent.host).await?;
        etc.trust(self.registry.ca.as_deref().context("no CA")?)?;
        etc.write("containers/policy.json", POLICY)?;
        let config = Containerd::config(world, &agent.host)?;
        let config = config.lines().filter(|it| !it.starts_with("disabled_"));
        let config = config.collect::<Vec<_>>().join("\n");
        let imports = "imports = [\"/etc/containerd/conf.d/*.toml\"]";
        etc.write(CONFIG, &format!("{imports}\n{config}\n{login}"))?;
        let containerd = Containerd::start_configured(world, &agent.host, &etc).await?;
        agent.configure("cache", &json!({"runtime_blobs": containerd.blobs()}))?;
        agent.etc = Some(etc.clone());
        agent.resume().await?;
        self.etcs.push(etc);
        self.containerds.push(containerd);
        let configure = self.shell_on(at, "darter node configure")?;
        configure.output().await.map(drop)
    }

    /// Returns the lines that give containerd the registry's login, if it needs one.
    pub(super) fn login_lines(&self) -> String {
        match self.login {
            LoginKind::None => String::new(),
            _ => format!(
                "[plugins.\"io.containerd.grpc.v1.cri\".registry.configs.\"{}\".auth]\n\
                 username = \"{USER}\"\npassword = \"{PASSWORD}\"\n",
                self.registry.name
            ),
        }
    }

    /// Returns the broken node's /etc.
    pub(super) fn etc(&self) -> &Etc {
        &self.etcs[BROKEN]
    }

    /// Returns the broken node's agent.
    pub(super) fn agent(&mut self) -> &mut LabAgent {
        &mut self.cluster.agents[BROKEN]
    }

    /// Builds a command as its operator would type it on the broken node.
    pub(super) fn shell(&self, command: &str) -> Result<Invocation> {
        self.shell_on(BROKEN, command)
    }

    fn shell_on(&self, at: usize, command: &str) -> Result<Invocation> {
        let agent = &self.cluster.agents[at];
        let programs = agent.darter.parent().context("darter is in no directory")?;
        let command = format!("PATH={}:$PATH; {command}", programs.display());
        let shell = self.etcs[at].run("sh").args(["-c", SHELL, &command]);
        Ok(shell.env("DARTER_CONFIG", &agent.config))
    }

    pub(super) async fn restart_containerd(&mut self, world: &World) -> Result<()> {
        let host = &self.cluster.agents[BROKEN].host;
        let restarted = self.containerds.remove(BROKEN).restart(world, host).await?;
        self.containerds.push(restarted);
        Ok(())
    }

    pub(super) async fn restart_agent(&mut self) -> Result<()> {
        self.agent().stop().await?;
        self.agent().resume().await
    }

    /// Returns the broken node to its first state.
    pub(super) async fn reset(&mut self, world: &World) -> Result<()> {
        let [containerd, agent] = &self.original;
        self.etc().write(CONFIG, containerd)?;
        fs::write(&self.cluster.agents[BROKEN].config, agent)?;
        if let Some(ca) = &self.registry.ca {
            self.etc().trust(ca)?;
        }
        let undo = "darter node configure --undo && rm -rf /etc/containerd/conf.d";
        self.shell(undo)?.output().await?;
        self.restart_containerd(world).await?;
        self.restart_agent().await?;
        self.shell("darter node configure")?.output().await?;
        let agent = &self.cluster.agents[BROKEN];
        let all = agent.wait_for_status(&["--cluster"], |is_well, _| is_well);
        all.await.map(drop)
    }

    /// Pushes a new image, and pulls it on one node after the other. Returns its bytes.
    pub(super) async fn pull_new(&mut self, world: &World, nodes: &[usize]) -> Result<u64> {
        self.images += 1;
        let repository = format!("image-{}", self.images);
        let image = LabImage::build(&world.directory(&repository)?, &repository, &LAYERS_BYTES)?;
        let registry = &self.registry;
        let name = self.registry.image(&repository);
        skopeo::push(
            world,
            &registry.host,
            registry.route(),
            self.login,
            &image,
            &name,
        )
        .await?;
        for containerd in nodes.iter().map(|at| &self.containerds[*at]) {
            wait_for("the CRI", CRI_DEADLINE, || containerd.serves_kubernetes()).await?;
            containerd.pull_as_kubernetes(&name).await?;
        }
        Ok(image.bytes())
    }

    /// Checks that two nodes take one copy, and that all nodes are green afterwards.
    pub(super) async fn check_gain(&mut self, world: &World) -> Result<()> {
        let before = self.registry.blob_bytes().await?;
        let bytes = self.pull_new(world, &[0, BROKEN]).await?;
        let copies = (self.registry.blob_bytes().await? - before) as f64 / bytes as f64;
        let (is_well, text) = self.cluster.agents[0].status(&["--cluster"]).await?;
        ensure!(
            copies <= COPIES_MAX && is_well,
            "{copies:.3} copies\n{text}"
        );
        Ok(())
    }
}
