//! Plays a script: starts its sources and agents, takes its steps, and has the oracle judge every
//! conversation beside its twin.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_demo::authority::CertificateAuthority;
use darter_demo::cluster::Subnet;
use darter_metrics::Metrics;
use darter_testing::digest;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::clients::{self, Outcome, own};
use crate::clock::{self, TICK};
use crate::cluster::TwinCluster;
use crate::content::{SHARED_BYTES_MIN, USUAL_BYTES, marks};
use crate::journal::Journal;
use crate::layout::{Layout, Site};
use crate::letdown::Letdown;
use crate::oracle::history::History;
use crate::oracle::{self, AgentCounts, Finding, Trial};
use crate::script::{Belongings, Program, Script, Step, TwinConversation, Way};
use crate::settings::{AgentPort, NODES};
use crate::sizes::{BUFFER_IS_FULL, WRITE_BUFFER_BYTES};
use crate::sources::{SharedSources, Sources, listen};
use crate::tally::Tally;
use crate::wire::{AgentLink, Sightings, Wire};
use crate::world::{Change, ProjectId, SHORT_RETRY_AFTER, TwinWorld};
use crate::{direct, known, provider};

/// More requests than an agent sends to one host at once.
const CROWD_REQUESTS: usize = 40;

/// The time in which an agent passes a crowd's requests on.
const CROWD_ARRIVAL: Duration = Duration::from_millis(500);

/// The time in which an agent gets the proofs for skipped layers, which count towards their pull.
const PROOFS: Duration = Duration::from_secs(3);

/// The time between two steps, in which the news of one reaches the other members.
const STEP_GAP: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct PlayReport {
    pub(crate) findings: Vec<Finding>,
    pub(crate) tally: Tally,
    pub(crate) journal: Journal,
}

pub(crate) fn play(script: &Script) -> PlayReport {
    let subnet = Subnet::claim().unwrap();
    let network = match subnet.registry_ip() {
        IpAddr::V4(network) if network.octets()[1] != 0 => network,
        _ => panic!("each host needs a loopback address of its own"),
    };
    let layout = Arc::new(Layout {
        network,
        ..script.layout.clone()
    });
    let journal = Journal::default();
    let _log = journal.capture_log();
    clock::run(async {
        let player = Player::start(layout, script, journal).await;
        player.take_steps(&script.steps, false).await;
        for node in player.cluster.running() {
            player.inspect(node).await;
        }
        let mut report = player.report.into_inner();
        report.tally.count_large_cases(&report.journal.text());
        report
    })
}

struct Player<'a> {
    layout: Arc<Layout>,
    script: &'a Script,
    authority: CertificateAuthority,
    sources: SharedSources,
    cluster: TwinCluster,
    journal: Journal,
    /// The open connections of the latest crowd.
    crowd: RefCell<Vec<TcpStream>>,
    /// The layers that each node's runtime has, by their digests.
    layers: RefCell<[BTreeMap<String, u32>; NODES]>,
    history: RefCell<History>,
    report: RefCell<PlayReport>,
}

impl<'a> Player<'a> {
    async fn start(layout: Arc<Layout>, script: &'a Script, journal: Journal) -> Self {
        let hosts = Site::ALL.map(|site| layout.address(site).ip().to_string());
        let authority = CertificateAuthority::new("twin", &hosts.each_ref().map(String::as_str));
        let authority = authority.unwrap();
        let world = TwinWorld::new(layout.clone());
        let sources = Sources::shared(world.clone());
        listen::start(&layout, &sources, &authority, &journal).await;
        Self {
            cluster: TwinCluster::start(layout.clone(), script.settings.clone(), &authority).await,
            crowd: RefCell::default(),
            layers: RefCell::default(),
            history: RefCell::new(History::new(world)),
            report: RefCell::new(PlayReport {
                findings: Vec::new(),
                tally: Tally::default(),
                journal: journal.clone(),
            }),
            layout,
            script,
            authority,
            sources,
            journal,
        }
    }

    /// Takes steps, which may be inside another conversation.
    fn take_steps<'s>(&'s self, steps: &'s [Step], is_inside: bool) -> LocalBoxFuture<'s, ()> {
        Box::pin(async move {
            for step in steps {
                sleep(if is_inside { TICK } else { STEP_GAP }).await;
                self.journal.note(format!("{step:?}"));
                match step {
                    Step::Talk(talk) => self.talk(talk, is_inside).await,
                    Step::Change(change) => self.change(change),
                    Step::Wait(duration) => {
                        self.history.borrow_mut().note_wait();
                        self.pass(*duration).await;
                    }
                    Step::ShutDown(duration) => self.shut_down(*duration).await,
                    Step::Start(node) => self.start_node(*node).await,
                    Step::Stop(node) => self.stop_node(*node, false).await,
                    Step::Kill(node) => self.stop_node(*node, true).await,
                    Step::UpdateLogin => {
                        self.cluster.write_login(self.world().login_serial);
                        self.history.borrow_mut().note_login_update();
                    }
                    Step::Crowd(project, node) => self.gather_crowd(*project, *node).await,
                }
            }
        })
    }

    fn world(&self) -> TwinWorld {
        self.sources.lock().unwrap().world.clone()
    }

    async fn pass(&self, duration: Duration) {
        self.cluster.date_passwords(duration);
        clock::pass(duration).await;
    }

    fn change(&self, change: &Change) {
        self.sources.lock().unwrap().world.apply(change);
        self.history.borrow_mut().note_change(change, self.world());
        if matches!(change, Change::Recover) {
            self.crowd.take();
        }
    }

    /// Starts an agent, or restarts it if it is running.
    async fn start_node(&self, node: usize) {
        if self.cluster.running().contains(&node) {
            self.inspect(node).await;
            self.cluster.remove(node).stop().await;
        }
        self.cluster.start_node(node).await;
        self.cluster.agree().await;
        self.history.borrow_mut().note_membership(node);
    }

    async fn shut_down(&self, duration: Duration) {
        let running = self.cluster.running();
        for &node in &running {
            self.inspect(node).await;
            self.cluster.remove(node).stop().await;
        }
        self.pass(duration).await;
        for node in running {
            self.cluster.start_node(node).await;
            self.history.borrow_mut().note_membership(node);
        }
        self.cluster.agree().await;
    }

    /// Stops an agent, unless it is the last. The script goes on before a death is noticed.
    async fn stop_node(&self, node: usize, is_death: bool) {
        let running = self.cluster.running();
        if running.len() == 1 || !running.contains(&node) {
            return;
        }
        self.inspect(node).await;
        if is_death {
            self.cluster.remove(node).vanish().await
        } else {
            self.cluster.remove(node).stop().await
        }
        self.history.borrow_mut().note_loss(node);
    }

    async fn gather_crowd(&self, project: ProjectId, node: usize) {
        let agent = AgentPort::Proxy.address(&self.layout, self.cluster.running_from(node));
        let name = project.name;
        let registry = self.layout.address(project.site);
        let mut crowd = Vec::new();
        for number in 0..CROWD_REQUESTS {
            let digest = digest("sha256", &number.to_le_bytes());
            let target = format!("/v2/{name}/manifests/{digest}?ns={registry}");
            let head = format!("GET {target} HTTP/1.1\r\nHost: {agent}\r\n\r\n");
            let mut stream = TcpStream::connect(agent).await.unwrap();
            stream.write_all(head.as_bytes()).await.unwrap();
            crowd.push(stream);
        }
        self.crowd.replace(crowd);
        sleep(CROWD_ARRIVAL).await;
    }

    /// Plays a conversation twice, and judges it.
    async fn talk(&self, talk: &TwinConversation, is_inside: bool) {
        let mut talk = talk.clone();
        talk.node = self.cluster.running_from(talk.node);
        talk.twists.belongings = self.belongings(&talk);
        let twin = direct::twin_of(&talk, &self.script.settings, &self.layout);
        let direct = direct::play(&twin, &self.world());
        if talk.program == Program::Get && direct.outcome.as_ref().is_err_and(Letdown::is_trouble) {
            // Its timeouts and retries would pass in real time.
            talk.program = twin.program;
        }
        let counts = || self.cluster.metrics(talk.node, count).unwrap_or_default();
        let began = Instant::now();
        let before = counts();
        let first_line = self.journal.len();
        let (first_visit, outer) = {
            let mut sources = self.sources.lock().unwrap();
            let outer = (sources.mishap, sources.hiccup, sources.is_slow);
            sources.mishap = talk.twists.mishap;
            sources.hiccup = talk.twists.hiccup;
            sources.is_slow |= talk.twists.is_slow;
            (sources.visits.len(), outer)
        };
        let (outcome, sightings, late_interlude) = self.talk_to_agent(&talk, &direct.outcome).await;
        self.journal
            .note(format!("  {}", oracle::describe(&outcome)));
        if talk.twists.skips_layers {
            self.store_layers(&talk, &outcome);
            sleep(PROOFS).await;
        }
        {
            let mut sources = self.sources.lock().unwrap();
            (sources.mishap, sources.hiccup, sources.is_slow) = outer;
            let history = self.history.borrow();
            let trial = Trial {
                talk: &talk,
                twin: &twin,
                is_inside,
                began,
                direct,
                outcome,
                sightings,
                visits: &sources.visits[first_visit..],
                all_visits: &sources.visits,
                log: self.journal.log_from(first_line),
                counts: counts() - before,
                settings: &self.script.settings,
                world: &sources.world,
                history: &history,
            };
            let mut report = self.report.borrow_mut();
            report.tally.count(&trial);
            for finding in oracle::judge(&trial) {
                self.journal.note(format!("  FOUND {finding}"));
                match known::find(&trial, &finding) {
                    Some(known) => report.tally.count_known(known, self.script.seed),
                    None => report.findings.push(finding),
                }
            }
            let lesson = trial.lesson();
            drop(history);
            self.history.borrow_mut().note_lesson(lesson);
        }
        // The next twin knows nothing of a pause that this hiccup has asked for.
        if talk.twists.hiccup.is_some() {
            sleep(SHORT_RETRY_AFTER).await;
        }
        if let Some(steps) = late_interlude {
            steps.await;
        }
    }

    fn belongings(&self, talk: &TwinConversation) -> Belongings {
        let layers = &self.layers.borrow()[talk.node];
        let layers = talk.twists.skips_layers.then(|| layers.clone());
        Belongings {
            // No two conversations begin at the same line of the journal.
            password_serial: provider::password_serial(WallTime::now(), self.journal.len()),
            layers: layers.unwrap_or_default(),
        }
    }

    /// Adds the layers that a client has saved to its node's runtime.
    fn store_layers(&self, talk: &TwinConversation, outcome: &Outcome) {
        let world = self.world();
        let releases = world.project(talk.project).releases.iter();
        let saved = releases
            .flat_map(|release| &release.files)
            .filter(|layer| outcome.iter().flatten().any(|it| *it == layer.bytes));
        let saved = saved.map(|layer| (layer.digest.to_string(), layer.id));
        self.layers.borrow_mut()[talk.node].extend(saved);
    }

    /// Returns the outcome, the client's sightings, and the interlude if its moment never came.
    async fn talk_to_agent<'s>(
        &'s self,
        talk: &'s TwinConversation,
        direct: &Outcome,
    ) -> (Outcome, Sightings, Option<LocalBoxFuture<'s, ()>>) {
        let layout = &self.layout;
        let cluster = &self.cluster;
        let link = AgentLink {
            proxy: (talk.way == Way::Proxy).then(|| AgentPort::Proxy.address(layout, talk.node)),
            tls: self.authority.client_config().unwrap(),
            journal: self.journal.clone(),
            sealed_login: cluster.sealed_login(talk),
        };
        let interlude = talk
            .twists
            .interlude
            .as_ref()
            .map(|(moment, steps)| (*moment, self.take_steps(steps, true)));
        let mut wire = Wire::new(&self.sources, Some(link), interlude);
        let outcome = match talk.program {
            Program::Preheat => own::preheat(talk, layout, cluster).await,
            Program::Get => {
                let is_short = direct
                    .iter()
                    .flatten()
                    .any(|it| it.len() < SHARED_BYTES_MIN);
                own::get(talk, layout, cluster, is_short).await
            }
            _ => {
                clients::converse(talk, layout, &mut wire)
                    .boxed_local()
                    .await
            }
        };
        let (mut sightings, interlude) = wire.finish();
        let saved = outcome.iter().flatten();
        sightings.contents.extend(saved.flat_map(|it| marks(it)));
        (outcome, sightings, interlude)
    }

    /// Has the oracle read what an agent's admin port tells, and notes a write buffer that has no
    /// room for a layer.
    async fn inspect(&self, node: usize) {
        for (route, text) in self.cluster.reports(node).await {
            let found = oracle::secrets::printed(route, &text);
            self.report.borrow_mut().findings.extend(found);
        }
        let buffered = self
            .cluster
            .metrics(node, |it| it.write_buffer_bytes.get() as usize);
        if self.script.settings.has_small_sizes()
            && buffered > Some(WRITE_BUFFER_BYTES - USUAL_BYTES)
        {
            self.journal
                .note(format!("  node {node}: {BUFFER_IS_FULL}"));
        }
    }
}

fn count(metrics: &Metrics) -> AgentCounts {
    AgentCounts {
        shared_bytes: metrics.client_bytes.get(),
        peer_bytes: metrics.peer_received_bytes.get(),
        misses: metrics.misses.records().iter().map(|it| it.requests).sum(),
    }
}
