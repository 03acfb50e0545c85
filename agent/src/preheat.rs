//! Fetches images and files before anybody asks for them, as the `/preheats` of Dragonfly v1 did: Harbor calls them when an image is
//! pushed, `darter preheat` when a person wants to.
//!
//! A preheat is a client of this node's own proxy whose bytes nobody keeps: what it may have, and where that comes from, is decided
//! as for every other client. What it has fetched is in the cache, and the cluster gets it from there: at once where the request
//! names nodes, else when somebody asks.
//!
//! Not here: the routes (`admin::preheats`).

mod client;
mod image;
mod model;

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use darter_tracker::TaskId;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use lru::LruCache;
use serde::{Deserialize, Serialize};
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::client::{Client, Failure};
pub use self::image::Platform;
use darter_common::headers::FILE_MARK;
use darter_common::lock::lock;
use darter_common::model::Model;
use darter_common::readable::named;
use darter_config::KEEP_MAX;
use darter_exchange::command::{Commander, Nodes, Report};
use darter_exchange::pull::tasks_of;
use darter_images::{ImageName, Images};

/// Preheats that run at a time; further ones are refused, and may be asked for again.
const RUNNING_MAX: usize = 16;

/// Preheats that can be asked about. Of the oldest nothing is known any more, whatever became of it.
const KNOWN_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// So long after its end a preheat is not made again: a tag may mean another image by then.
const FRESH: Duration = Duration::from_secs(60);

/// Longer than any image takes.
const LONGEST: Duration = Duration::from_secs(6 * 3600);

/// Opens a connection to the proxy, like one from a client on this host.
pub type Connect = Arc<dyn Fn() -> DuplexStream + Send + Sync>;

/// What is to be fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// All blobs of an image, named by the URL of its manifest.
    Image,
    /// What a URL gives.
    File,
    /// Files of a model, which is named as in `hf://ORG/MODEL`.
    Model,
}

/// A request for a preheat. What Harbor says besides is in the URL already.
#[derive(Clone, Deserialize)]
pub struct Request {
    /// Of what.
    #[serde(rename = "type")]
    pub kind: Kind,
    /// Where it is.
    pub url: String,
    /// Parameters of the URL that do not tell files apart, separated by `&`.
    #[serde(default)]
    pub filter: Option<String>,
    /// Tells files apart that have the same URL.
    #[serde(default)]
    pub identifier: Option<String>,
    /// Sent along. They may hold credentials.
    #[serde(default)]
    pub headers: std::collections::BTreeMap<String, serde_json::Value>,
    /// Which of the images of an index: `linux/arm64`, or `all`. This node's own if nothing is said.
    #[serde(default)]
    pub platform: Option<String>,
    /// Where it is wanted: `all`, a number of nodes, or `zone=NAME`. On this node alone if nothing is said.
    #[serde(default)]
    pub nodes: Option<String>,
    /// The number of nodes that keep the image until it is released.
    #[serde(default)]
    pub keep: Option<u8>,
}

/// Why there is no preheat.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The asker's mistake.
    #[error("{0}")]
    Wrong(String),
    /// Later may work.
    #[error("{RUNNING_MAX} preheats are running already")]
    Busy,
}

impl Refusal {
    /// What HTTP calls it.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Wrong(_) => StatusCode::BAD_REQUEST,
            Self::Busy => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// What came of a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It runs.
    Started(String),
    /// It was done a moment ago.
    Done(String),
}

/// What is told of a preheat, in the words of Dragonfly v1; the bytes are new.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Shown {
    #[serde(rename = "ID")]
    id: String,
    start_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    finish_time: Option<String>,
    /// `RUNNING`; `SUCCESS`, all of it is in the cache; or `FAILED`, it has ended early, and what came is kept.
    status: &'static str,
    error_msg: String,
    /// Bytes that are known to be wanted so far, and those that have come.
    bytes: u64,
    done: u64,
    /// Nodes that are to have it, and those that do.
    nodes: u64,
    nodes_done: u64,
}

impl Shown {
    /// What Dragonfly 2 calls its state, and why it has failed.
    #[must_use]
    pub fn state(&self) -> (&'static str, &str) {
        let state = match self.status {
            "RUNNING" => "PENDING",
            "FAILED" => "FAILURE",
            other => other,
        };
        (state, &self.error_msg)
    }

    /// Its name.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// When it began and when it was last seen to go on, in the words of RFC 3339.
    #[must_use]
    pub fn times(&self) -> [&str; 2] {
        [
            &self.start_time,
            self.finish_time.as_ref().unwrap_or(&self.start_time),
        ]
    }
}

/// How far a preheat is.
#[derive(Debug, Default)]
struct Progress {
    wanted: AtomicU64,
    done: AtomicU64,
    nodes: AtomicU64,
    nodes_done: AtomicU64,
}

struct Task {
    started: SystemTime,
    ended: Option<(SystemTime, Result<(), String>)>,
    progress: Arc<Progress>,
    stop: CancellationToken,
}

/// The preheats of this node.
pub struct Preheats {
    connect: Connect,
    /// Where models are.
    hub: Option<Uri>,
    /// Reaches the others; `None` without peers.
    commander: Option<Commander>,
    images: Arc<Images>,
    tasks: Mutex<LruCache<String, Task>>,
    jobs: TaskTracker,
    stopping: CancellationToken,
}

impl Preheats {
    /// None yet. They end when `stopping` says so.
    #[must_use]
    pub fn new(
        connect: Connect,
        hub: Option<Uri>,
        commander: Option<Commander>,
        images: Arc<Images>,
        jobs: TaskTracker,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            connect,
            hub,
            commander,
            images,
            tasks: Mutex::new(LruCache::new(KNOWN_MAX)),
            jobs,
            stopping,
        })
    }

    /// Begins a preheat, unless the same one runs or was done a moment ago.
    ///
    /// # Errors
    /// See [`Refusal`]; nothing has begun.
    pub fn start(self: &Arc<Self>, request: Request) -> Result<Outcome, Refusal> {
        let id = id_of(&request);
        let job = Job::new(request, self)?;
        let mut tasks = lock(&self.tasks);
        if let Some(task) = tasks.get(&id) {
            match &task.ended {
                None => return Ok(Outcome::Started(id)),
                // A kept image may have been released since.
                Some((at, Ok(())))
                    if job.keep.is_none() && at.elapsed().is_ok_and(|ago| ago < FRESH) =>
                {
                    return Ok(Outcome::Done(id));
                }
                Some(_) => {}
            }
        }
        if tasks
            .iter()
            .filter(|(_, task)| task.ended.is_none())
            .count()
            >= RUNNING_MAX
        {
            return Err(Refusal::Busy);
        }
        let (progress, stop) = (Arc::<Progress>::default(), self.stopping.child_token());
        let task = Task {
            started: SystemTime::now(),
            ended: None,
            progress: progress.clone(),
            stop: stop.clone(),
        };
        tasks.put(id.clone(), task);
        drop(tasks);
        let (this, name) = (self.clone(), id.clone());
        self.jobs.spawn(async move {
            let work = tokio::time::timeout(LONGEST, job.run(&progress));
            let ended = match stop.run_until_cancelled(work).await {
                Some(Ok(ended)) => ended.map_err(|failure| failure.to_string()),
                Some(Err(_)) => Err(format!(
                    "it was not done after {} h",
                    LONGEST.as_secs() / 3600
                )),
                None => Err("it was stopped".to_owned()),
            };
            match &ended {
                Ok(()) => tracing::info!(
                    preheat = name,
                    bytes = progress.done.load(Ordering::Relaxed),
                    "preheated"
                ),
                Err(error) => tracing::warn!(preheat = name, error, "a preheat failed"),
            }
            if let Some(task) = lock(&this.tasks)
                .peek_mut(&name)
                .filter(|task| Arc::ptr_eq(&task.progress, &progress))
            {
                task.ended = Some((SystemTime::now(), ended));
            }
        });
        Ok(Outcome::Started(id))
    }

    /// How a preheat is; none if it is not known.
    #[must_use]
    pub fn look(&self, id: &str) -> Option<Shown> {
        let mut tasks = lock(&self.tasks);
        let Task {
            started,
            ended,
            progress,
            ..
        } = tasks.get(id)?;
        let time = |at: SystemTime| humantime::format_rfc3339_seconds(at).to_string();
        let (status, error) = match ended {
            None => ("RUNNING", ""),
            Some((_, Ok(()))) => ("SUCCESS", ""),
            Some((_, Err(error))) => ("FAILED", error.as_str()),
        };
        Some(Shown {
            id: id.to_owned(),
            start_time: time(*started),
            finish_time: ended.as_ref().map(|(at, _)| time(*at)),
            status,
            error_msg: error.to_owned(),
            bytes: progress.wanted.load(Ordering::Relaxed),
            done: progress.done.load(Ordering::Relaxed),
            nodes: progress.nodes.load(Ordering::Relaxed),
            nodes_done: progress.nodes_done.load(Ordering::Relaxed),
        })
    }

    /// The whole name of the preheat that begins so.
    #[must_use]
    pub fn find(&self, beginning: &str) -> Option<String> {
        lock(&self.tasks)
            .iter()
            .map(|(id, _)| id)
            .find(|id| id.starts_with(beginning))
            .cloned()
    }

    /// Stops a preheat and forgets it; tells whether it was known. What came stays in the cache.
    pub fn forget(&self, id: &str) -> bool {
        let task = lock(&self.tasks).pop(id);
        task.is_some_and(|task| {
            task.stop.cancel();
            true
        })
    }
}

/// What a request names.
enum Source {
    Image(Uri, Platform),
    File(Uri),
    /// A model of the hub that is there.
    Model(Uri, Model),
}

impl Source {
    /// Checks an order to keep it on so many nodes.
    fn kept(&self, copies: u8) -> Result<(ImageName, u8), Refusal> {
        let name = match self {
            Self::Image(url, _) => url
                .authority()
                .and_then(|host| ImageName::of_path(host.as_str(), url.path())),
            Self::File(_) | Self::Model(..) => None,
        };
        let order = name
            .filter(|_| (1..=KEEP_MAX).contains(&copies))
            .map(|name| (name, copies));
        order.ok_or_else(|| Refusal::Wrong(format!("keep is for images, on 1 to {KEEP_MAX} nodes")))
    }
}

/// A request that was checked.
struct Job {
    client: Client,
    source: Source,
    /// Who else is to have it.
    others: Option<(Commander, Nodes)>,
    /// The image that is to be kept, and on how many nodes.
    keep: Option<(ImageName, u8)>,
    images: Arc<Images>,
}

impl Job {
    fn new(request: Request, preheats: &Preheats) -> Result<Self, Refusal> {
        let wrong = |what: &str| Refusal::Wrong(what.to_owned());
        let mut headers = HeaderMap::new();
        for (name, value) in &request.headers {
            let value = value
                .as_str()
                .ok_or_else(|| wrong("a header is not text"))?;
            let header = (name.parse::<HeaderName>().ok()).zip(HeaderValue::from_str(value).ok());
            let (name, value) = header.ok_or_else(|| wrong("a header cannot be sent"))?;
            headers.insert(name, value);
        }
        let url = || {
            let url: Uri = request.url.parse().map_err(|_| wrong("url is none"))?;
            let known = matches!(url.scheme_str(), Some("http" | "https"));
            known
                .then_some(url)
                .ok_or_else(|| wrong("url is not one of http or https"))
        };
        let source = match request.kind {
            Kind::Image => {
                let url = url()?;
                if !image::is_manifest(&url) {
                    return Err(wrong(
                        "url is not that of a manifest: .../v2/NAME/manifests/TAG",
                    ));
                }
                let platform = request
                    .platform
                    .as_deref()
                    .map_or_else(|| Ok(Platform::own()), str::parse);
                Source::Image(
                    url,
                    platform.map_err(|_| wrong("platform is not like linux/amd64, nor all"))?,
                )
            }
            Kind::File => Source::File(url()?),
            Kind::Model => {
                let hub = preheats
                    .hub
                    .clone()
                    .ok_or_else(|| wrong("this agent has no hub: endpoints.hf is null"))?;
                Source::Model(hub, request.url.parse().map_err(Refusal::Wrong)?)
            }
        };
        if !matches!(source, Source::Image(..)) {
            let mut form = form_urlencoded::Serializer::new(String::new());
            for (name, value) in [
                ("filter", &request.filter),
                ("identifier", &request.identifier),
            ] {
                if let Some(value) = value.as_ref().filter(|value| !value.is_empty()) {
                    form.append_pair(name, value);
                }
            }
            // What is encoded so is always a header value.
            headers.insert(
                FILE_MARK,
                HeaderValue::try_from(form.finish()).map_err(|_| wrong("filter is none"))?,
            );
        }
        let nodes = request
            .nodes
            .as_deref()
            .map(str::parse::<Nodes>)
            .transpose()
            .map_err(Refusal::Wrong)?;
        let others = match (nodes, preheats.commander.clone()) {
            (Some(_), None) => return Err(wrong("this agent has no peers: it has no secret")),
            (nodes, commander) => commander.zip(nodes),
        };
        let keep = request.keep.map(|copies| source.kept(copies)).transpose()?;
        let client = Client::new(preheats.connect.clone(), headers);
        Ok(Self {
            client,
            source,
            others,
            keep,
            images: preheats.images.clone(),
        })
    }

    async fn run(self, progress: &Progress) -> Result<(), Failure> {
        progress.nodes.store(1, Ordering::Relaxed);
        let files = |files: Vec<(TaskId, u64)>| {
            files
                .into_iter()
                .flat_map(|(task, length)| tasks_of(task, length))
        };
        let tasks = match &self.source {
            Source::Image(url, platform) => {
                image::fetch(&self.client, url, platform, progress).await?
            }
            Source::File(url) => {
                let (length, task) = self.client.drain(url, None, progress).await?;
                files(task.map(|task| (task, length)).into_iter().collect()).collect()
            }
            Source::Model(hub, model) => {
                files(model::fetch(&self.client, hub, model, progress).await?).collect()
            }
        };
        progress.nodes_done.store(1, Ordering::Relaxed);
        if let Some((name, copies)) = &self.keep {
            self.images.keep(name, *copies).await?;
        }
        match &self.others {
            Some((commander, nodes)) => self.spread(commander, nodes, &tasks, progress).await,
            None => Ok(()),
        }
    }

    /// What people call it.
    fn name(&self) -> String {
        match &self.source {
            Source::Image(url, _) | Source::File(url) => url.path().to_owned(),
            Source::Model(_, model) => model.to_string(),
        }
    }

    /// Has other members get what is here now.
    async fn spread(
        &self,
        commander: &Commander,
        nodes: &Nodes,
        tasks: &[(TaskId, u64)],
        progress: &Progress,
    ) -> Result<(), Failure> {
        // The same one each time, however they came.
        let Some((first, _)) = tasks.iter().min() else {
            return Err(Failure::Unshared { path: self.name() });
        };
        let members = commander.others(nodes, first);
        let wanted = members.len() + 1;
        progress.nodes.store(wanted as u64, Ordering::Relaxed);
        let done = || _ = progress.nodes_done.fetch_add(1, Ordering::Relaxed);
        let report = commander.fetch(members, tasks, done).await;
        if report.failed.is_empty() {
            return Ok(());
        }
        Err(Failure::Nodes {
            done: report.done + 1,
            wanted,
            missing: missing(&report),
        })
    }
}

/// Which members do not have it, and what can be done about that.
fn missing(report: &Report) -> String {
    let others: Vec<_> = report
        .failed
        .iter()
        .filter(|member| !report.earlier.contains(member))
        .collect();
    let others = (!others.is_empty())
        .then(|| format!("not on {}: ask again to try those once more", named(others)));
    let earlier = (!report.earlier.is_empty()).then(|| {
        let members = named(&report.earlier);
        format!("not on {members}: an earlier release runs there, which cannot be told to, and fetches it when somebody pulls it there")
    });
    others
        .into_iter()
        .chain(earlier)
        .collect::<Vec<_>>()
        .join("; ")
}

/// Names what is asked for. Who asks does not matter: the cache is the same.
fn id_of(request: &Request) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("darter: a preheat");
    let said = [&request.filter, &request.identifier, &request.platform]
        .map(|said| said.as_deref().unwrap_or_default());
    let nodes = request.nodes.as_deref();
    let kind = match request.kind {
        Kind::Image => "image",
        Kind::File => "file",
        Kind::Model => "model",
    };
    for part in [kind, request.url.as_str()]
        .into_iter()
        .chain(said)
        .chain(nodes)
    {
        hasher
            .update(&(part.len() as u64).to_le_bytes())
            .update(part.as_bytes());
    }
    hasher.update(request.keep.as_slice());
    hasher.finalize().to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_to_be_asked_again_and_who_never_will_is_said() {
        let member = |last: u8| std::net::SocketAddr::from(([10, 0, 0, last], 1));
        let said = |failed: &[u8], earlier: &[u8]| {
            let members = |all: &[u8]| all.iter().copied().map(member).collect();
            missing(&Report {
                failed: members(failed),
                earlier: members(earlier),
                ..Report::default()
            })
        };
        assert_eq!(
            said(&[1], &[]),
            "not on 10.0.0.1:1: ask again to try those once more"
        );
        let (both, old) = (said(&[1, 2], &[2]), said(&[2], &[2]));
        assert!(
            both.starts_with("not on 10.0.0.1:1: ask again") && both.ends_with(&old),
            "{both}"
        );
        assert!(
            old.starts_with("not on 10.0.0.2:1: an earlier release") && !old.contains("ask again"),
            "{old}"
        );
    }
}
