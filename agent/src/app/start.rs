//! Builds and starts all components of an agent.
//!
//! An agent stops in two steps, each with a cancellation token. `stop_clients` ends the tokio tasks
//! that accept work from clients. `stop_peers` then ends those that serve peers, and all other
//! background work. `client_tasks` and `peer_tasks` track these two groups.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use darter_config::{Config, DRAIN_MIN, Redacted};
use darter_discovery::{Discovery, Seeds};
use darter_exchange::command::Commander;
use darter_metrics::Metrics;

use darter_exchange::gossip::{Gossip, GossipSettings, Roster};
use darter_exchange::member_names::MemberNames;
use darter_exchange::node::NodeHandle;
use darter_exchange::pull::{PullContext, Pulls, RuntimeBlobSharer, repair};
use darter_exchange::questions::{Answerers, MemberClient};
use darter_exchange::reports::MemberQueries;
use darter_exchange::traces::{self, TraceExporter, Traces};
use darter_exchange::upload::PeerStreamServer;
use darter_exchange::upload::requests::PeerRequests;
use darter_images::Images;
use darter_kubelet::CredentialProviders;
use darter_proxy::{ListenerKind, Proxy, settings as proxy_settings};
use darter_store::Store;
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_tracker::Role;
use darter_transport::{Transport, TransportMode};
use darter_upstream::Upstream;
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::blob_reports::{BlobReporter, wait_for_members};
use super::hot_restart::STEP_TIMEOUT;
use super::inheritance::Inheritance;
use super::running::{
    AgentSetup, AgentTasks, Backend, PeerNetwork, RunningAgent, STOP_MAX_WITH_SHORTEST_DRAIN,
    UPLOAD_DRAIN,
};
use super::{epoch, housekeeping, known_members, seed, taint, wiring, zone};
use darter_admin::{AdminState, History, Readiness, RuntimeConfigProblems, WebPageViewerPermits};
use darter_placement::Reconciler;
use darter_placement::hold::{self, HoldStatus};
use darter_placement::keep::Keeper;
use darter_placement::preheat::Preheats;
use darter_rollout::{make_room, rollback};

/// The interval between attempts to start, while another process has the cache locked or a port
/// bound.
const START_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How long the agent waits for a gossip reply from a bootstrap address before it reports itself
/// ready. A cluster's first node gets none.
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the agent then waits for its list of members to stop changing before it reports itself
/// ready.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Like [`start`], but retries after any error, because another process may still have the cache
/// locked or a port bound. It gives up after `STEP_TIMEOUT`, the limit for one step of a hot
/// restart, which is long enough for the other process to close a large cache.
pub(super) async fn start_with_retries(
    setup: &AgentSetup,
    inheritance: &Inheritance,
) -> anyhow::Result<RunningAgent> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut has_waited = false;
    loop {
        // `with_listeners_for` reuses the inherited sockets, and binds those that the configuration
        // adds.
        let attempt = async { start(setup, &inheritance.with_listeners_for(&setup.config)?).await };
        match attempt.await {
            Err(error) if Instant::now() < deadline => {
                if !has_waited {
                    tracing::warn!("cannot start yet: {error:#}");
                    has_waited = true;
                }
                sleep(START_RETRY_INTERVAL).await;
            }
            started => return started,
        }
    }
}

/// Starts an agent, which accepts no client before [`RunningAgent::serve`].
///
/// # Errors
/// Fails if a component cannot start. The cache is then unlocked again.
pub(super) async fn start(
    setup: &AgentSetup,
    inheritance: &Inheritance,
) -> anyhow::Result<RunningAgent> {
    let config = &*setup.config;
    let kinds = listener_kinds(setup)?;
    let metrics = Arc::new(Metrics::default());
    let upstream = build_upstream(config, &metrics)?;
    let (mut backend, peer_requests, member_names) =
        Box::pin(start_backend(config, &upstream, metrics)).await?;
    let proxy = match backend.proxy(config, upstream, inheritance.sealing_key) {
        Ok(proxy) => Arc::new(proxy),
        Err(error) => {
            backend.close().await;
            return Err(error);
        }
    };
    let admin = backend.admin(setup, &proxy, member_names);
    if let Some(member_queries) = &admin.member_queries {
        // During an outage, requests wait for any member that is in a hot restart, because it may
        // be the only one with the facts or the bytes for a stale response.
        proxy.enable_waiting_for_successors(member_queries.clone());
    }
    backend.serve_peers(peer_requests, admin.clone());
    // An agent in pass-through mode could not use the operator's configuration, and only forwards
    // requests. Its fallback configuration has no `hold` list, so it would conclude that the
    // operator has removed every entry from that list.
    if !setup.is_pass_through_mode {
        backend.start_holding(setup, &admin);
    }
    backend.start_maintenance(config, admin.readiness.clone());
    // The history has this node's byte counts and recent pulls, and is saved in the cache's
    // directory for the node's next agent.
    let stop = backend.tasks.stop_peers.clone();
    let save_history = admin
        .clone()
        .save_history_until(config.cache.dir.clone(), stop);
    backend.tasks.peer_tasks.spawn(save_history);
    if let Some(pod) = &setup.pod.pod_name {
        let tasks = &backend.tasks;
        // After a failed hot restart, `darter status` shows the failure. This clears it once a
        // rollback has deleted the pod of the failed successor.
        tasks.spawn_until_stop_peers(rollback::run(pod.clone(), admin.clone()));
        // `make_room` gets this pod deleted if, in a rolling update, the pod that is to replace it
        // does not fit on the node. An agent that intercepts TLS must stay, because it is docker's
        // proxy, without which docker could not pull the new pod's image.
        if config.hijack.hosts.is_empty() {
            tasks.spawn_until_stop_peers(make_room::run(pod.clone(), admin.clone()));
        }
    }
    if config.cache.runtime_blobs_dir.is_some() {
        // Registries are asked for the images that containerd has obtained without the agent, so
        // that the cluster can serve those images during an outage.
        let confirmer = backend.images.confirmer();
        let proxy = proxy.clone();
        backend
            .tasks
            .spawn_until_stop_peers(async move { confirmer.run(&**proxy.fetcher()).await });
    }
    Ok(RunningAgent {
        setup: setup.clone(),
        inheritance: inheritance.clone(),
        listener_kinds: kinds,
        proxy,
        admin,
        backend,
    })
}

/// Opens the cache and joins the cluster. Also returns the handle through which peers' requests
/// reach the node's loop, and the means to look up the members' names.
async fn start_backend(
    config: &Config,
    upstream: &Arc<Upstream>,
    metrics: Arc<Metrics>,
) -> anyhow::Result<(Backend, PeerRequests, Option<Arc<MemberNames>>)> {
    let store = Store::open(wiring::store_settings(config), metrics.clone())
        .context("the cache cannot be used")?;
    let (keys, node_key) = create_keys(config)?;
    let tasks = AgentTasks::default();
    let zone_name = Arc::default();
    let (peers, discovery) = join(config, &keys, &node_key, &metrics, &tasks, &zone_name)
        .await?
        .unzip();

    let (handle, node_loop) =
        NodeHandle::start(node_key.id(), store.clone(), peers.clone(), metrics.clone());
    let tracker = handle.tracker;
    let transport_and_roster = peers
        .as_ref()
        .map(|(gossip, transport)| (transport.clone(), gossip.roster()));
    let member_names = transport_and_roster.clone().map(|(transport, roster)| {
        Arc::new(MemberNames::new(
            transport,
            roster,
            config.node.name.clone(),
            zone_name,
        ))
    });
    let (gossip, transport) = peers.clone().unzip();
    let pulls = Pulls::new(PullContext {
        store: store.clone(),
        upstream: upstream.clone(),
        queue: handle.pulls,
        tracker: tracker.clone(),
        transport,
        gossip,
        keys,
        node_key: node_key.clone(),
        limits: wiring::bandwidth_limits(config),
        piece_size: config.piece_size,
        built_in_limits: config.built_in_limits,
        metrics: metrics.clone(),
        traces: start_traces(config, &node_key, upstream, &tasks),
    });
    // If `ADVERTISERS_MAX` other members announce a complete layer, this node's cache may drop it
    // instead of writing it to disk. A seed drops none, because it exists to store blobs for the
    // others. Nor does a node that has shared repositories, or repositories with a `keep` setting,
    // because an image of such a repository is available only if some node has all its layers.
    if config.node.role == Role::Node && !config.repositories.has_shared_or_kept() {
        pulls.enable_dropping_redundant_layers();
    }
    let images = Images::new(
        config,
        store.clone(),
        pulls.clone(),
        metrics.clone(),
        transport_and_roster.clone(),
    )
    .await;
    let members = MemberClient::new(transport_and_roster);
    let keeper = Keeper::new(
        config,
        images.clone(),
        members,
        store.clone(),
        pulls.clone(),
    );
    let backend = Backend {
        id: node_key.id(),
        metrics,
        peers,
        discovery,
        tracker,
        pulls,
        images,
        keeper: keeper.into(),
        store,
        node_loop: AbortOnDropHandle::new(node_loop),
        tasks,
    };
    Ok((backend, handle.peer_requests, member_names))
}

/// Builds the client for upstreams, with the agent's own credentials for pull-through caches.
fn build_upstream(config: &Config, metrics: &Arc<Metrics>) -> anyhow::Result<Arc<Upstream>> {
    let mut upstream = Upstream::new(proxy_settings::upstream(config), metrics.clone())?;
    for registry in config.registries.values() {
        if let Some((via, file)) = registry
            .via
            .as_ref()
            .zip(registry.via_credentials_file.clone())
        {
            upstream.add_credentials_file(via, file)?;
        }
    }
    Ok(Arc::new(upstream))
}

/// Returns the cluster's keys and a new node key for this start of the agent.
fn create_keys(config: &Config) -> anyhow::Result<(Arc<ClusterKeys>, Arc<NodeKey>)> {
    let keys = match config.cluster_keys()? {
        Some(keys) => keys,
        // Without a cluster secret, a random one will do, because nothing that is signed with it
        // leaves this node.
        None => ClusterKeys::new(&config.node.cluster, &[rand::rng().random::<[u8; 32]>()])?,
    };
    let epoch = epoch::advance_and_save(&config.cache.dir);
    let node_key =
        NodeKey::new(&keys, &rand::rng().random(), epoch).context("cannot generate a key pair")?;
    Ok((Arc::new(keys), Arc::new(node_key)))
}

/// Returns what each of [`Config::client_listeners`] serves.
fn listener_kinds(setup: &AgentSetup) -> anyhow::Result<Vec<ListenerKind>> {
    let mut kinds = vec![ListenerKind::Proxy];
    for mirror in &setup.config.registry_mirror.listeners {
        kinds.push(ListenerKind::Mirror(mirror.remote.to_string().parse()?));
    }
    if setup.config.endpoints.listen.is_some() {
        kinds.push(ListenerKind::Endpoints);
    }
    if setup.is_pass_through_mode {
        kinds.fill(ListenerKind::PassThrough);
    }
    Ok(kinds)
}

/// Joins the cluster, and sets `zone_name` once this node's zone is known. Returns `None` if no
/// cluster secret is configured.
async fn join(
    config: &Config,
    keys: &Arc<ClusterKeys>,
    node_key: &Arc<NodeKey>,
    metrics: &Arc<Metrics>,
    tasks: &AgentTasks,
    zone_name: &Arc<OnceLock<String>>,
) -> anyhow::Result<Option<(PeerNetwork, Discovery)>> {
    if config.secrets.is_empty() {
        // This node is the only member.
        metrics.members.set(1);
        return Ok(None);
    }
    let transport = Transport::bind(
        config.peer.listen,
        config.peer.transport,
        keys.clone(),
        node_key,
        metrics.clone(),
    )
    .context("peer.listen")?;
    // Gossip carries a zone as a number. The lookup of this node's zone may have to ask Kubernetes.
    // If the lookup takes longer than `zone::LOOKUP_TIMEOUT`, the agent starts without a zone, and
    // the lookup goes on in the background.
    let mut zone_lookup = Box::pin(zone::look_up_number(config, zone_name.clone()));
    let known_zone = tokio::time::timeout(zone::LOOKUP_TIMEOUT, &mut zone_lookup)
        .await
        .ok();
    // Discovery leaves this agent's own addresses out of its results. The listen address is one of
    // them, because a wildcard there stands for every address of this host.
    let own_addresses = vec![
        SocketAddr::new(config.node.advertise, config.gossip.listen.port()),
        config.gossip.listen,
    ];
    let discovery_sources = config
        .discovery
        .iter()
        .cloned()
        .chain(known_members::load(&config.cache.dir))
        .collect();
    let discovery = Discovery::start(discovery_sources, own_addresses);
    let settings = GossipSettings {
        listen: config.gossip.listen,
        advertise: config.node.advertise,
        advertise_is_detected: config.node.is_advertise_detected,
        falls_back_to_tcp: config.peer.transport != TransportMode::Quic,
        peer_port: transport.local_addr().port(),
        role: config.node.role,
        // The default, 0, stands for no zone.
        zone: known_zone.unwrap_or_default(),
    };
    let gossip = Arc::new(Gossip::start(
        &settings,
        keys.clone(),
        node_key.clone(),
        &discovery,
        metrics.clone(),
    )?);
    if known_zone.is_none() {
        let gossip = gossip.clone();
        tasks.spawn_until_stop_peers(async move { gossip.set_zone(zone_lookup.await).await });
    }
    Ok(Some(((gossip, transport), discovery)))
}

/// Starts the trace exporter, if a collector is configured.
fn start_traces(
    config: &Config,
    node_key: &NodeKey,
    upstream: &Arc<Upstream>,
    tasks: &AgentTasks,
) -> Traces {
    let Some(url) = &config.trace_collector_url else {
        return Traces::default();
    };
    let host = config.node.name.clone();
    let cluster = config.node.cluster.clone();
    let resource = traces::TraceResource {
        host,
        cluster,
        instance: node_key.id().to_string(),
    };
    let (traces, exporter) = TraceExporter::new(upstream.clone(), url.clone(), resource);
    tasks
        .peer_tasks
        .spawn(exporter.run(tasks.stop_peers.clone()));
    traces
}

impl Backend {
    /// Builds the proxy. `sealing_key` comes from the [`Inheritance`], which a successor gets too,
    /// so the URLs and tokens that the proxy seals stay valid after a hot restart.
    fn proxy(
        &self,
        config: &Config,
        upstream: Arc<Upstream>,
        sealing_key: [u8; 32],
    ) -> anyhow::Result<Proxy> {
        let mut settings = proxy_settings::proxy(config)?;
        // The drain timeout is how long a stop waits for clients' transfers. When the agent's drain
        // timeout ends, the agent stops the pulls, which ends their responses. The proxy must not
        // close any connection before that, so its own drain timeout is made longer. The added time
        // is the most that a stop may take apart from its drain.
        settings.drain_timeout += STOP_MAX_WITH_SHORTEST_DRAIN - DRAIN_MIN;
        settings.sealed_url_key = blake3::derive_key("darter ticket v1", &sealing_key);
        if config.secrets.is_empty() {
            // Without a cluster secret, the inherited key takes its place.
            settings.secrets = vec![Redacted::new(sealing_key.into())];
        }
        settings.credential_providers = config
            .credential_provider
            .as_ref()
            .map(|paths| Arc::new(CredentialProviders::load(&paths.config, &paths.bin_dir)));
        let facts = self.images.facts().clone();
        let proxy = Proxy::new(
            &settings,
            upstream,
            self.pulls.clone(),
            facts,
            self.metrics.clone(),
        )?;
        // Members share their lookups of a tag through the tag's home. The tracker is the client
        // for calls to homes.
        let tag_homes = self.tracker.clone();
        Ok(proxy
            .with_shared_tag_lookups(proxy_settings::tag_ttls(config), tag_homes)
            .with_images(self.images.clone()))
    }

    /// Builds the state behind the admin port.
    fn admin(
        &self,
        setup: &AgentSetup,
        proxy: &Arc<Proxy>,
        member_names: Option<Arc<MemberNames>>,
    ) -> Arc<AdminState> {
        let config = &*setup.config;
        let AgentTasks {
            stop_clients,
            client_tasks,
            ..
        } = &self.tasks;
        // The commander sends this node's commands, such as a preheat, to other members.
        let commander = self.peers.as_ref().map(|(gossip, transport)| Commander {
            members: MemberClient::new(Some((transport.clone(), gossip.roster()))),
            store: self.store.clone(),
            built_in_limits: config.built_in_limits,
        });
        let member_queries = self.peers.as_ref().map(|(gossip, transport)| {
            Arc::new(MemberQueries::new(transport.clone(), gossip.roster()))
        });
        let readiness = Readiness::default();
        Arc::new(AdminState {
            metrics: self.metrics.clone(),
            gossip: self.gossip(),
            discovery: self.discovery.as_ref().map(Seeds::from),
            tracker: self.tracker.clone(),
            store: self.store.clone(),
            pulls: self.pulls.clone(),
            images: self.images.clone(),
            keeper: self.keeper.clone(),
            preheats: Preheats::new(
                Arc::new(Reconciler {
                    proxy: proxy.clone(),
                    commander: commander.clone(),
                    node_name: config.node.name.clone(),
                    member_names: member_names.clone(),
                    member_queries: member_queries.clone(),
                    agent_ready_signal: readiness.cancelled_when_ready(),
                    images: self.images.clone(),
                    keeper: self.keeper.clone(),
                    pulls: self.pulls.clone(),
                    store: self.store.clone(),
                }),
                client_tasks.clone(),
                stop_clients.clone(),
            ),
            hold: Arc::new(HoldStatus::new(
                config,
                setup.hold_list(),
                setup.pod.pod_node.clone(),
            )),
            commander,
            member_names,
            member_queries,
            runtime_problems: RuntimeConfigProblems::default(),
            trusted_registries: config.registries.keys().cloned().collect(),
            // These are the hosts of `hijack.hosts` for which the CA may sign.
            hijack_hosts: config.hijack.signable_hosts(),
            built_in_limits: config.built_in_limits,
            // With the runtime's socket, the agent also lists images that were imported into the
            // runtime or built on this node. So images are expected to arrive without a pull.
            expects_unpulled_images: config.cache.runtime_socket.is_some(),
            node_name: config.node.name.clone(),
            certificates: darter_admin::Certificates::new(config, &self.metrics),
            access: wiring::admin_access(config),
            // These limit the number of browsers that have the agent's web page open.
            web_page_viewer_permits: WebPageViewerPermits::default(),
            stop_clients: stop_clients.clone(),
            cluster: config.node.cluster.clone(),
            proxy_address: config.proxy.listen,
            proxy: proxy.clone(),
            readiness,
            // `make_room` sets this to get this pod replaced.
            is_yielding_to_new_pod: AtomicBool::new(false),
            predecessor_history: History::load(&config.cache.dir).into(),
            degradations: setup.degradations.clone(),
        })
    }

    /// Starts to serve the streams of other members. Without a cluster secret, it does nothing.
    fn serve_peers(&self, requests: PeerRequests, admin: Arc<AdminState>) {
        let member_names = admin.member_names.clone();
        let Some(((_, transport), member_names)) = self.peers.as_ref().zip(member_names) else {
            return;
        };
        let AgentTasks {
            stop_peers,
            peer_tasks,
            ..
        } = &self.tasks;
        let mut answerers = Answerers::default();
        self.images.register_answerers(&mut answerers);
        self.keeper.register_answerers(&mut answerers);
        admin.hold.register_answerers(&mut answerers);
        admin.register_answerers(&mut answerers);
        let stream_server =
            PeerStreamServer::new(self.pulls.clone(), requests, member_names, answerers);
        peer_tasks.spawn(stream_server.run(transport.clone(), stop_peers.clone(), UPLOAD_DRAIN));
    }

    /// Downloads and maintains the entries of `hold`, until the agent stops accepting clients.
    fn start_holding(&self, setup: &AgentSetup, admin: &AdminState) {
        // If the list of entries comes from a ConfigMap, this agent's version of the list may be
        // out of date. `hold::run` then deletes no unlisted entry until the ConfigMap has been read
        // again.
        let is_list_from_config_map = setup.pod.pod_config_map.is_some();
        let holding = Box::pin(hold::run(
            &setup.config,
            is_list_from_config_map,
            admin.hold.clone(),
            admin.preheats.reconciler().clone(),
            // Blocking work on the disk is spawned among these tokio tasks, so that a stopping
            // agent waits for it.
            self.tasks.peer_tasks.clone(),
        ));
        let stop = self.tasks.stop_clients.clone();
        self.tasks
            .spawn_until_stop_peers(async move { _ = stop.run_until_cancelled(holding).await });
    }

    /// Starts the background tokio tasks, which maintain the cache and keep what this node gossips
    /// or saves up to date. Also sets `readiness`, at once or when the agent has joined the
    /// cluster.
    fn start_maintenance(&self, config: &Config, readiness: Readiness) {
        let store = self.store.clone();
        let pulls = self.pulls.clone();
        let tracker = self.tracker.clone();
        let repair_corrupt_pieces = repair::run(pulls.clone(), config.cache.scrub_interval);
        self.tasks.spawn_until_stop_peers(repair_corrupt_pieces);
        let evict_blobs = housekeeping::run(store.clone(), self.gossip(), tracker.clone());
        self.tasks.spawn_until_stop_peers(evict_blobs);
        self.tasks.spawn_until_stop_peers(self.images.clone().run());
        let keeper = self.keeper.clone();
        self.tasks
            .spawn_until_stop_peers(async move { keeper.run().await });
        let remove_startup_taint = taint::remove_taint(config);
        let Some((gossip, discovery)) = self.gossip().zip(self.discovery.as_ref()) else {
            // Without a cluster secret, there is no cluster to wait for.
            readiness.set();
            return self.tasks.spawn_until_stop_peers(remove_startup_taint);
        };
        self.tasks
            .spawn_until_stop_peers(known_members::save_on_change(
                config.cache.dir.clone(),
                gossip.roster(),
            ));
        // This imports a runtime blob into the cache as soon as a peer needs it.
        self.tasks
            .spawn_until_stop_peers(RuntimeBlobSharer::share_blobs_on_peer_demand(pulls.clone()));
        if config.node.role == Role::Seed {
            // A seed downloads from its peers the blobs whose home it is.
            let seeding = seed::run(
                tracker.subscribe_to_completed_tasks(),
                pulls.clone(),
                store.clone(),
            );
            self.tasks.spawn_until_stop_peers(seeding);
        }
        let bootstrap_addresses = discovery.seeds.clone();
        self.tasks.spawn_until_stop_peers(become_ready(
            readiness,
            discovery.first_round.clone(),
            bootstrap_addresses,
            remove_startup_taint,
            BlobReporter {
                gossip,
                tracker,
                store,
                pulls,
            },
        ));
    }

    fn gossip(&self) -> Option<Arc<Gossip>> {
        self.peers.as_ref().map(|(gossip, _)| gossip.clone())
    }
}

/// Marks the agent as ready once discovery has had its first answers and the agent has joined the
/// cluster, or these waits have timed out. Then removes the startup taint, and starts to tell the
/// homes of this node's blobs that this node has them. It also starts to import the runtime's blobs
/// into the cache one by one, without waiting for a peer to need them.
async fn become_ready(
    readiness: Readiness,
    mut is_first_discovery_over: watch::Receiver<bool>,
    bootstrap_addresses: watch::Receiver<BTreeSet<SocketAddr>>,
    remove_startup_taint: impl Future<Output = ()>,
    reporter: BlobReporter,
) {
    // An error means that discovery has stopped, so there are no answers to wait for.
    let _ = is_first_discovery_over.wait_for(|is_over| *is_over).await;
    if !bootstrap_addresses.borrow().is_empty() {
        wait_until_joined(reporter.gossip.roster()).await;
    }
    readiness.set();
    let report_blobs = async {
        tokio::select! {
            () = reporter.run() => {}
            () = reporter.share_runtime_blobs() => {}
        }
    };
    tokio::join!(remove_startup_taint, report_blobs);
}

/// Waits until this node and the other members know each other. Before that, this node would ask
/// the registry for blobs that the other members already have.
async fn wait_until_joined(mut roster: watch::Receiver<Arc<Roster>>) {
    let first_member_known = roster.wait_for(|roster| !roster.other_members.is_empty());
    if tokio::time::timeout(FIRST_REPLY_TIMEOUT, first_member_known)
        .await
        .is_ok()
    {
        let _ = tokio::time::timeout(JOIN_TIMEOUT, wait_for_members(roster.clone())).await;
    }
}
