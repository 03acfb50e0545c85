//! One preheat: its request, and the work that follows from it.
//!
//! The content is first downloaded to this node. Other nodes are then told to keep, fetch or unpack
//! it, as the request says.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use darter_common::headers::FILE_REQUEST_HEADER;
use darter_common::model::{FilePatterns, Model};
use darter_common::readable::abbreviated_list;
use darter_common::registry::{RegistryPath, Resource, sibling_url};
use darter_common::url::{UNCLEAR_HOST_MESSAGE, has_clear_host, redact};
use darter_config::KEPT_COPIES_MAX;
use darter_exchange::command::{CommandReport, Commander, NodeSelector};
use darter_exchange::gossip::Member;
use darter_exchange::member_names::MemberNames;
use darter_exchange::pull::Pulls;
use darter_exchange::reports::MemberQueries;
use darter_images::{ImageName, Images};
use darter_proxy::Proxy;
use darter_store::Store;
use darter_swarm::hash::add_field;
use darter_tracker::{Digest, TaskId};
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::client::{PreheatClient, PreheatProgress};
use super::error::FetchError;
use super::image::{self, PlatformFilter};
use super::model::HubModel;
use super::{members, unpack};

/// How long a preheat waits for nodes to unpack its image, counted from the preheat's start. This
/// applies if the request itself asks for unpacking.
const UNPACK_WAIT: Duration = Duration::from_secs(3 * 3600);

/// Replaces `UNPACK_WAIT` if only the repository's `unpack` setting in the configuration asks for
/// unpacking. The request may then come from the Harbor registry, which counts a preheat as failed
/// after 30 minutes.
const IMPLICIT_UNPACK_WAIT: Duration = Duration::from_secs(25 * 60);

/// The kind of content to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PreheatKind {
    /// All blobs of an image, named by the URL of its manifest.
    Image,
    /// The file at a URL.
    File,
    /// The files of a model, named as `hf://ORG/MODEL`.
    Model,
}

/// A preheat request. The Harbor registry sends such requests too, with further fields. Those are
/// ignored, because they repeat parts of the URL.
#[derive(Clone, Serialize, Deserialize)]
pub struct PreheatRequest {
    /// The kind of content.
    #[serde(rename = "type")]
    pub kind: PreheatKind,
    /// The URL of the content.
    pub url: String,
    /// Query parameters to ignore when identifying a file, separated by `&`.
    #[serde(default)]
    pub filter: Option<String>,
    /// Distinguishes files that have the same URL.
    #[serde(default)]
    pub identifier: Option<String>,
    /// Headers to send to the upstream. They may contain credentials.
    #[serde(default)]
    pub headers: BTreeMap<String, serde_json::Value>,
    /// The platform to select from an image index: `linux/arm64`, or `all`. Defaults to this
    /// node's.
    #[serde(default)]
    pub platform: Option<String>,
    /// The target nodes: `all`, a number of nodes, `zone=NAME` or a label selector. This node is
    /// always a target, and a number includes it. Defaults to this node only.
    #[serde(default)]
    pub nodes: Option<String>,
    /// The number of nodes that keep the image pinned until `darter images --release`.
    #[serde(default)]
    pub keep: Option<u8>,
    /// Whether the nodes also unpack the image. Harbor cannot send this field, so the default is
    /// the repository's `unpack` setting.
    #[serde(default)]
    pub unpack: Option<bool>,
    /// The patterns for the files of a model that are fetched. Defaults to all files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub include: Vec<String>,
    /// The patterns for the files of a model that are skipped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
}

impl PreheatRequest {
    /// Returns a request for this node only, without options.
    #[must_use]
    pub fn new(kind: PreheatKind, url: String) -> Self {
        Self {
            kind,
            url,
            filter: None,
            identifier: None,
            headers: BTreeMap::new(),
            platform: None,
            nodes: None,
            keep: None,
            unpack: None,
            include: Vec::new(),
            exclude: Vec::new(),
        }
    }

    fn patterns(&self) -> Result<FilePatterns, String> {
        let parse = |texts: &[String]| {
            texts
                .iter()
                .map(|text| text.parse())
                .collect::<Result<_, _>>()
        };
        let patterns = FilePatterns::new(parse(&self.include)?, parse(&self.exclude)?)?;
        if self.kind != PreheatKind::Model && !patterns.is_empty() {
            return Err("include and exclude are for models".into());
        }
        Ok(patterns)
    }
}

/// The parts of the agent that preheats use.
#[derive(Clone)]
pub struct PreheatContext {
    /// Authorizes and routes the preheats' requests.
    pub proxy: Arc<Proxy>,
    /// The URL of the model hub; `None` if `endpoints.hf` is null.
    pub hub: Option<Uri>,
    /// Sends commands to other members; `None` without peers, which means that the agent has no
    /// cluster secret.
    pub commander: Option<Commander>,
    /// This node's name.
    pub node_name: String,
    /// The names of the other members; `None` without peers.
    pub member_names: Option<Arc<MemberNames>>,
    /// Collects the members' health reports. Preheats use it to wait for the successors of members
    /// that are restarting. `None` without peers.
    pub member_queries: Option<Arc<MemberQueries>>,
    /// Signals that the agent is ready: it has joined the cluster, or has found no member to join.
    /// Preheats wait for this token's cancellation before they download anything.
    pub agent_ready_signal: CancellationToken,
    pub keeper: Arc<crate::keep::Keeper>,
    /// Unpacks images.
    pub images: Arc<Images>,
    /// Looks up which downloads the cache has.
    pub pulls: Arc<Pulls>,
    /// The cache, whose size limits a preheat.
    pub store: Arc<Store>,
}

impl PreheatContext {
    /// Fails unless the cache has all `tasks`, each given with its length in bytes. The cache may
    /// have evicted a preheat's early downloads to make room for its later ones.
    pub(crate) async fn check_still_cached(
        &self,
        tasks: &[(TaskId, u64)],
    ) -> Result<(), FetchError> {
        let mut cached_bytes = 0;
        let mut total_bytes = 0;
        for &(task, length) in BTreeSet::from_iter(tasks) {
            total_bytes += length;
            if self.pulls.is_cached_after_pulls_end(task, length).await {
                cached_bytes += length;
            }
        }
        // Content beyond the cache's size limit counts as evicted, even while it is still there.
        let cached_bytes = cached_bytes.min(self.store.max_bytes());
        if cached_bytes < total_bytes {
            return Err(FetchError::Evicted {
                cached: cached_bytes,
                all: total_bytes,
            });
        }
        Ok(())
    }
}

/// The content that a request names.
enum PreheatSource {
    Image(Uri, PlatformFilter),
    File(Uri),
    /// A hub's URL, a model on it, and the selection of its files.
    Model(Uri, Model, FilePatterns),
}

impl PreheatSource {
    fn image_name(&self) -> Option<ImageName> {
        let Self::Image(url, _) = self else {
            return None;
        };
        ImageName::from_registry_path(url.authority()?.as_str(), &RegistryPath::parse(url.path())?)
    }

    /// Validates a request to keep this content on `copies` nodes.
    fn validate_keep(&self, copies: u8) -> Result<(ImageName, u8), String> {
        match self.image_name() {
            Some(name) if (1..=KEPT_COPIES_MAX).contains(&copies) => Ok((name, copies)),
            _ => Err(format!(
                "keep is for images, on 1 to {KEPT_COPIES_MAX} nodes"
            )),
        }
    }
}

/// Preheats whose requests differ only in their headers share these locks, so that they send their
/// commands to other nodes one at a time. Otherwise many preheats with different credentials would
/// exhaust a member's limit on concurrent streams, and fill that member's queue of images to
/// unpack. No preheat waits for its upstream while it holds one of these locks.
#[derive(Default)]
pub(crate) struct PreheatLocks {
    /// Held while other members are told to fetch the content.
    fetch: Mutex<()>,
    /// A node's lock is held while that node is told to unpack the image.
    unpack: unpack::UnpackLocksByNode,
}

/// A validated request.
pub(crate) struct PreheatJob {
    pub(crate) client: PreheatClient,
    source: PreheatSource,
    /// The sender of commands to other nodes, and the selection of those nodes. `None` if only this
    /// node is preheated.
    other_nodes: Option<(Commander, NodeSelector)>,
    /// The image to keep, and on how many nodes.
    pub(super) keep: Option<(ImageName, u8)>,
    /// The image to unpack.
    pub(super) unpack: Option<ImageName>,
    /// When to stop waiting for nodes to unpack.
    unpack_deadline: Instant,
}

impl PreheatJob {
    /// Validates a request. The error says what is wrong with it.
    pub(crate) fn new(request: &PreheatRequest, context: &PreheatContext) -> Result<Self, String> {
        let mut headers = HeaderMap::new();
        for (name, value) in &request.headers {
            let value = value.as_str().ok_or("a header value is not a string")?;
            let name = name.parse::<HeaderName>();
            let value = HeaderValue::from_bytes(value.as_bytes());
            let (Ok(name), Ok(value)) = (name, value) else {
                return Err("a header has an invalid name or value".into());
            };
            headers.insert(name, value);
        }
        let url = || {
            let url: Uri = request.url.parse().map_err(|_| "url is not a valid URL")?;
            match url.scheme_str() {
                Some("http" | "https") if has_clear_host(&request.url) => Ok(url),
                Some("http" | "https") => Err(UNCLEAR_HOST_MESSAGE),
                _ => Err("url must use http or https"),
            }
        };
        let patterns = request.patterns()?;
        let source = match request.kind {
            PreheatKind::Image => {
                // The cluster treats HTTP and HTTPS as two registries. So a URL at the registry
                // that the agent mirrors by default gets the scheme of `registry_mirror.remote`.
                let url = context.proxy.with_mirror_scheme(url()?);
                if !RegistryPath::parse(url.path()).is_some_and(|path| path.is_manifest()) {
                    return Err("url is not a manifest URL: .../v2/NAME/manifests/TAG".into());
                }
                let platform = match &request.platform {
                    Some(text) => text.parse(),
                    None => Ok(PlatformFilter::of_this_node()),
                };
                PreheatSource::Image(
                    url,
                    platform.map_err(|_| "platform must be all or look like linux/amd64")?,
                )
            }
            PreheatKind::File => PreheatSource::File(url()?),
            PreheatKind::Model => {
                let hub = context
                    .hub
                    .clone()
                    .ok_or("this agent has no hub: endpoints.hf is null")?;
                PreheatSource::Model(hub, request.url.parse()?, patterns)
            }
        };
        // `FILE_REQUEST_HEADER` tells the proxy to treat the URL as a file, and how to identify it.
        if !matches!(source, PreheatSource::Image(..)) {
            let mut file_options = form_urlencoded::Serializer::new(String::new());
            for (name, value) in [
                ("filter", &request.filter),
                ("identifier", &request.identifier),
            ] {
                if let Some(value) = value.as_ref().filter(|value| !value.is_empty()) {
                    file_options.append_pair(name, value);
                }
            }
            // Form encoding always produces a valid header value.
            headers.insert(
                FILE_REQUEST_HEADER,
                HeaderValue::try_from(file_options.finish()).map_err(|_| "invalid filter")?,
            );
        }
        let nodes = request
            .nodes
            .as_deref()
            .map(str::parse::<NodeSelector>)
            .transpose()?;
        let other_nodes = match (nodes, context.commander.clone()) {
            (Some(_), None) => return Err("this agent has no peers: it has no secret".into()),
            (nodes, commander) => commander.zip(nodes),
        };
        let keep = request
            .keep
            .map(|copies| source.validate_keep(copies))
            .transpose()?;
        let is_unpacked_by_default = |name: &ImageName| {
            context
                .images
                .repositories()
                .policy(name.qualified_repository())
                .unpack
        };
        let unpack = match request.unpack {
            Some(true) => Some(source.image_name().ok_or("unpack is for images")?),
            Some(false) => None,
            None => source.image_name().filter(is_unpacked_by_default),
        };
        let client = PreheatClient::new(context.proxy.clone(), headers);
        Ok(Self {
            client,
            source,
            other_nodes,
            keep,
            unpack,
            unpack_deadline: Instant::now()
                + request.unpack.map_or(IMPLICIT_UNPACK_WAIT, |_| UNPACK_WAIT),
        })
    }

    /// Returns the digest that the image's tag has now, if its registry reports it. The job then
    /// fetches that digest, even if the tag moves. Returns `None` for a file or a model.
    pub(crate) async fn resolve_and_use_image_digest(
        &mut self,
    ) -> Result<Option<Digest>, FetchError> {
        let PreheatSource::Image(url, _) = &mut self.source else {
            return Ok(None);
        };
        let digest = self.client.resolve_manifest_digest(url).await?;
        if let Some(by_digest) =
            digest.and_then(|digest| sibling_url(url, Resource::ManifestByDigest(digest)))
        {
            *url = by_digest;
        }
        Ok(digest)
    }

    /// Runs the preheat, and returns the tasks of the content with their lengths in bytes. A
    /// download that the swarm does not share, such as a file of less than 64 KiB, has no task.
    pub(crate) async fn run(
        mut self,
        context: &PreheatContext,
        locks: &PreheatLocks,
        progress: &PreheatProgress,
    ) -> Result<Vec<(TaskId, u64)>, FetchError> {
        // Only this node counts until `fetch_on_others` has selected the other nodes.
        progress.node_count.store(1, Ordering::Relaxed);
        // Wait until the agent is ready. Before it has joined the cluster, it would use the
        // upstream even for content that its peers have.
        context.agent_ready_signal.cancelled().await;
        // The downloads are meant for the cache, so they must wait even for a slow disk.
        self.client.waits_for_slow_disk = true;
        let member_queries = context.member_queries.as_deref();
        let mut manifests = Vec::new();
        let tasks = match &self.source {
            PreheatSource::Image(url, platform) => {
                // The manifests are only needed for unpacking.
                let on_manifest = |manifest| {
                    if self.unpack.is_some() {
                        manifests.push(manifest);
                    }
                };
                image::fetch(&self.client, url, platform, progress, on_manifest).await?
            }
            PreheatSource::File(url) => {
                let unknown_length = None;
                self.client
                    .download_all(vec![(url.clone(), unknown_length)], progress)
                    .await?
            }
            PreheatSource::Model(hub, model, patterns) => {
                let model = HubModel::new(&self.client, &context.pulls, hub, model, patterns);
                model.preheat(progress).await?
            }
        };
        context.check_still_cached(&tasks).await?;
        progress.done_node_count.store(1, Ordering::Relaxed);
        if let Some((name, copies)) = &self.keep {
            members::keep(&context.keeper, member_queries, name, *copies).await?;
        }
        let (members_with_content, others_fetch_result) = match &self.other_nodes {
            Some((commander, nodes)) => {
                let _fetch_guard = locks.fetch.lock().await;
                self.fetch_on_others(context, commander, nodes, &tasks, progress)
                    .await
            }
            None => (Vec::new(), Ok(())),
        };
        let (Some(name), PreheatSource::Image(url, _)) = (&self.unpack, &self.source) else {
            return others_fetch_result.map(|()| tasks);
        };
        let plans = match unpack::plan(&self.client, name, url, &manifests, &tasks).await {
            Ok(plans) => plans,
            // If other nodes have failed to fetch, that error takes precedence, because it names
            // those nodes.
            Err(error) => return others_fetch_result.and(Err(error)),
        };
        // `progress` now shows this node and these members as waiting to unpack.
        let nodes = unpack::list_nodes_as_waiting(
            context.member_names.as_deref(),
            &context.node_name,
            members_with_content,
            progress,
        )
        .await;
        let unpack_locks = &locks.unpack;
        let deadline = self.unpack_deadline;
        let unpacking = unpack::run(
            &context.images,
            member_queries,
            nodes,
            &plans,
            unpack_locks,
            deadline,
            progress,
        );
        others_fetch_result.and(unpacking.await).map(|()| tasks)
    }

    /// Returns the content's name for messages, without any secrets in its URL.
    fn content_name(&self) -> String {
        match &self.source {
            PreheatSource::Image(url, _) | PreheatSource::File(url) => redact(url),
            PreheatSource::Model(_, model, _) => model.to_string(),
        }
    }

    /// Makes other members fetch the `tasks` that this node now has, each given with its length in
    /// bytes. Returns the members that succeeded, and an error if any failed.
    async fn fetch_on_others(
        &self,
        context: &PreheatContext,
        commander: &Commander,
        nodes: &NodeSelector,
        tasks: &[(TaskId, u64)],
        progress: &PreheatProgress,
    ) -> (Vec<Member>, Result<(), FetchError>) {
        // For a number of nodes, `select_peers` ranks the members by the ID of one task. The
        // smallest ID is used, so that the choice does not depend on the order of the downloads.
        let Some((smallest_task, _)) = tasks.iter().min() else {
            return (
                Vec::new(),
                Err(FetchError::NotShareable {
                    path: self.content_name(),
                }),
            );
        };
        let images = &context.images;
        let member_queries = context.member_queries.as_deref();
        // A member that is restarting would otherwise be left out of the selection.
        if let Some(member_queries) = member_queries {
            member_queries.wait_for_roster_after_restarts().await;
        }
        let mut members = commander.select_peers(nodes, smallest_task).await;
        // This node counts too, here and in the error below.
        let node_count = members.len() + 1;
        progress
            .node_count
            .store(node_count as u64, Ordering::Relaxed);
        let on_done = || _ = progress.done_node_count.fetch_add(1, Ordering::Relaxed);
        // The other members also get an image's manifests, and the facts about its name. With
        // those, they can serve the image in an outage.
        let name = self.source.image_name();
        let mut tasks = tasks.to_vec();
        if let Some(name) = &name {
            tasks.extend(
                images
                    .manifest_tasks_and_lengths(name, &*context.proxy)
                    .await,
            );
        }
        // A member that restarts meanwhile is replaced in `members` by its successor.
        let fetch_outcome =
            members::tell_to_fetch(commander, member_queries, &mut members, &tasks, on_done).await;
        if let Some(name) = &name {
            images.share_facts(name, members.clone()).await;
        }
        if fetch_outcome.failed.is_empty() {
            return (members, Ok(()));
        }
        members.retain(|member| !fetch_outcome.failed.contains(&member.peer_address));
        let error = FetchError::NotOnAllNodes {
            done: fetch_outcome.done_count + 1,
            wanted: node_count,
            missing: describe_failures(&fetch_outcome),
        };
        (members, Err(error))
    }
}

/// Describes the members that failed, with advice.
fn describe_failures(report: &CommandReport) -> String {
    if report.failed.is_empty() {
        return String::new();
    }
    let members = abbreviated_list(&report.failed);
    format!("not on {members}: ask again to retry those nodes")
}

/// Derives a preheat's ID from its `id_without_headers` and from the request's headers. Requests
/// with the same ID share one preheat. The headers are included because they may contain
/// credentials, and a user must not get the result of another user's preheat. IDs are logged, and
/// the secret `salt` keeps a reader of the log from testing guessed passwords against the IDs.
pub(super) fn preheat_id(
    id_without_headers: &str,
    request: &PreheatRequest,
    salt: &[u8; 32],
) -> String {
    if request.headers.is_empty() {
        return id_without_headers.to_owned();
    }
    let hash_input = serde_json::json!([id_without_headers, request.headers]).to_string();
    blake3::keyed_hash(salt, hash_input.as_bytes()).to_hex()[..32].to_owned()
}

/// Derives an ID from everything in a request but its headers. `unpacks` replaces `request.unpack`,
/// because the configuration may have decided that the image is unpacked.
pub(super) fn id_without_headers(request: &PreheatRequest, unpacks: bool) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("darter: a preheat");
    let options = [&request.filter, &request.identifier, &request.platform]
        .map(|option| option.as_deref().unwrap_or_default());
    let nodes = request.nodes.as_deref();
    let kind = match request.kind {
        PreheatKind::Image => "image",
        PreheatKind::File => "file",
        PreheatKind::Model => "model",
    };
    for field in [kind, request.url.as_str()]
        .into_iter()
        .chain(options)
        .chain(nodes)
        .chain(unpacks.then_some("unpack"))
    {
        add_field(&mut hasher, field.as_bytes());
    }
    hasher.update(request.keep.as_slice());
    for (kind, patterns) in [("include", &request.include), ("exclude", &request.exclude)] {
        for pattern in patterns {
            add_field(&mut hasher, format!("{kind} {pattern}").as_bytes());
        }
    }
    hasher.finalize().to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_members_are_named_with_advice() {
        let report = CommandReport {
            failed: vec![([10, 0, 0, 1], 1).into()],
            ..CommandReport::default()
        };
        assert_eq!(
            describe_failures(&report),
            "not on 10.0.0.1:1: ask again to retry those nodes"
        );
    }
}
