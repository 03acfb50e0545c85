//! Holds back an image's configuration from containerd while the extractor unpacks the image.
//!
//! containerd fetches no layer before it has the configuration, and none whose snapshot exists by
//! then. The layers are requested as containerd would request them, so the same rules apply.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use darter_common::expiring::Expiring;
use darter_common::hash::sha256;
use darter_common::image::{MANIFEST_BYTES_MAX, Manifest};
use darter_common::lock::lock;
use darter_common::registry::{RegistryPath, Resource};
use darter_common::runtime::Runtime;
use darter_images::{ImageName, Images, LayerStream, PullLayers, UnpackPlan, WaitingPull};
use darter_tracker::{Digest, TaskId};
use darter_upstream::content_range;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use http::header::RANGE;
use http::request::Parts;
use http::{Method, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::Instrument as _;

use crate::background::BackgroundTasks;
use crate::body::{self, ResponseBody};
use crate::client_request::ClientRequest;
use crate::clients::Caller;
use crate::identify::inbound::Inbound;
use crate::outcome::{Outcome, Reply, ServedFrom};
use crate::runtime_requests;

/// How long after a manifest its configuration is held back. containerd asks for it at once.
const MANIFEST_TTL: Duration = Duration::from_secs(30);

/// The limit on the remembered manifests, and on the pulls that use the extractor. containerd
/// unpacks further images itself.
const PULLS_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// How long a configuration is held back at most, if it has the bytes for that.
const HOLD_MAX: Duration = Duration::from_secs(3600);

/// The range of the time between two bytes of a held configuration. containerd cancels a pull that
/// gets nothing for `image_pull_progress_timeout`, which is at least a minute by default.
const BYTE_INTERVAL_MIN: Duration = Duration::from_secs(2);
const BYTE_INTERVAL_MAX: Duration = Duration::from_secs(20);

/// What a held pull needs of the pipeline.
pub(crate) trait RequestHandler: Send + Sync {
    /// Handles a request without a body.
    fn handle<'a>(&'a self, head: Parts, inbound: &'a Inbound) -> BoxFuture<'a, Outcome>;

    /// Returns the name under which reports show the requested image.
    fn image_name(&self, request: &ClientRequest) -> String;
}

/// The pulls of this host's containerd.
pub(crate) struct HeldConfigs {
    images: Arc<Images>,
    /// The manifests that containerd has just been given, by repository and configuration.
    manifests: Expiring<(String, Digest), Arc<GivenManifest>>,
    extractions: BackgroundTasks,
}

struct GivenManifest {
    name: ImageName,
    digest: Digest,
    manifest: Manifest,
}

/// containerd's request for a configuration, as the model for the requests of the layers.
pub(crate) struct RuntimeRequest {
    pipeline: Arc<dyn RequestHandler>,
    head: Parts,
    inbound: Inbound,
    tasks: Mutex<BTreeMap<Digest, TaskId>>,
}

impl HeldConfigs {
    pub(crate) fn new(images: Arc<Images>) -> Self {
        Self {
            images,
            manifests: Expiring::new(PULLS_MAX, MANIFEST_TTL),
            extractions: BackgroundTasks::new(PULLS_MAX.get()),
        }
    }

    /// Returns the request if it is a download of this host's containerd, and an extractor runs.
    pub(crate) fn select(
        &self,
        pipeline: &Arc<impl RequestHandler + 'static>,
        head: &Parts,
        inbound: &Inbound,
    ) -> Option<RuntimeRequest> {
        let is_selected = head.method == Method::GET
            && inbound.caller == Some(Caller::Privileged)
            && runtime_requests::sender_if_host_runtime(head, inbound) == Some(Runtime::Containerd)
            && self.images.unpacker().has_extractor();
        is_selected.then(|| RuntimeRequest {
            pipeline: pipeline.clone(),
            head: head.clone(),
            inbound: inbound.clone(),
            tasks: Mutex::default(),
        })
    }

    /// Waits until containerd has the layers that its pulls have skipped.
    pub(crate) async fn finish(&self) {
        self.extractions.finish().await;
    }

    /// Remembers a manifest, or holds back its configuration. Leaves any other reply as it is.
    pub(crate) async fn inspect(
        &self,
        request: RuntimeRequest,
        client_request: &ClientRequest,
        reply: &mut Reply,
    ) -> Option<()> {
        let repository = client_request.client_repository_name()?;
        let path = RegistryPath::parse(client_request.requested_url.path())?;
        let name = request.pipeline.image_name(client_request);
        let unpacker = self.images.unpacker();
        match path.resource {
            Resource::Tag(_) | Resource::ManifestByDigest(_) => {
                let host = client_request.named_server.authority();
                let bytes = read_small_body(reply).await?;
                let manifest = Manifest::parse(&bytes).ok()?;
                let (config, _) = UnpackPlan::config_digest_and_length(&manifest).ok()?;
                let given = GivenManifest {
                    name: ImageName::from_registry_path(&host, &path)?,
                    digest: sha256(&bytes),
                    manifest,
                };
                unpacker.forget_pull(&name);
                self.manifests.insert((repository, config), given.into());
            }
            Resource::Blob(config) => {
                let given = self.manifests.get(&(repository, config))?;
                let bytes = read_small_body(reply).await?;
                let task_of = |digest| Some(TaskId::blob(digest));
                let plan = UnpackPlan::new(given.name.clone(), &given.manifest, &bytes, task_of);
                let plan = plan.inspect_err(|error| unpacker.record_unsuited(&name, error));
                let pull = WaitingPull {
                    plan: plan.ok()?,
                    name,
                    manifest: given.digest,
                    config,
                };
                let (may_go_on, receiver) = watch::channel(false);
                let images = self.images.clone();
                self.extractions.spawn(async move {
                    let unpacker = images.unpacker();
                    unpacker.extract_during(&pull, &request, may_go_on).await;
                });
                *reply.response.body_mut() = trickle(bytes, receiver);
            }
            _ => {}
        }
        Some(())
    }
}

/// Returns a copy of a whole body that is no longer than a manifest may be.
async fn read_small_body(reply: &mut Reply) -> Option<Bytes> {
    let response = &mut reply.response;
    let length = response.body().size_hint().exact()?;
    // A containerd that fetches in parts asks for the range `0-`.
    let is_whole = response.status() == StatusCode::OK
        || content_range(response.headers()) == Some((0..length, length));
    if !is_whole || length > MANIFEST_BYTES_MAX as u64 {
        return None;
    }
    let collected = response.body_mut().collect().await;
    let bytes = collected.map(|collected| collected.to_bytes());
    let copy = bytes.as_ref().ok().cloned();
    *response.body_mut() = body::streamed(stream::iter([bytes]), Some(length));
    copy
}

/// Sends `bytes` one by one, and the rest once `may_go_on` changes or loses its sender.
fn trickle(bytes: Bytes, may_go_on: watch::Receiver<bool>) -> ResponseBody {
    let length = bytes.len() as u64;
    let interval = (HOLD_MAX / length.max(1) as u32).clamp(BYTE_INTERVAL_MIN, BYTE_INTERVAL_MAX);
    let chunks = stream::unfold(
        (bytes, may_go_on),
        move |(mut rest, mut may_go_on)| async move {
            if rest.is_empty() {
                return None;
            }
            let count = match timeout(interval, may_go_on.changed()).await {
                Ok(_) => rest.len(),
                Err(_) => 1,
            };
            Some((Ok(rest.split_to(count)), (rest, may_go_on)))
        },
    );
    body::streamed(chunks, Some(length))
}

impl RuntimeRequest {
    async fn open_layer(&self, digest: Digest) -> io::Result<LayerStream> {
        let mut head = self.head.clone();
        head.headers.remove(RANGE);
        head.uri = with_digest(&head.uri, digest).ok_or(io::ErrorKind::InvalidInput)?;
        let reply = self.pipeline.handle(head, &self.inbound).await;
        let reply = reply.map_err(|failure| match failure.status() {
            Some(status) => io::Error::other(format!("its request got {status}")),
            None => io::Error::other("the agent has refused its request"),
        })?;
        // Only the swarm is sure to check the digest, and to keep the layer for containerd.
        let ServedFrom::Swarm(Some(task)) = reply.served_from else {
            return Err(io::Error::other("it bypasses the swarm"));
        };
        lock(&self.tasks).insert(digest, task);
        let chunks = reply.response.into_data_stream();
        Ok(chunks.map_err(io::Error::other).boxed())
    }
}

/// Replaces the digest in a blob's URL. The query stays, because it names the registry.
fn with_digest(url: &Uri, digest: Digest) -> Option<Uri> {
    let (_, old_digest) = url.path().rsplit_once('/')?;
    let text = url.to_string().replace(old_digest, &digest.to_string());
    text.parse().ok()
}

impl PullLayers for RuntimeRequest {
    fn open(&self, digest: Digest) -> BoxFuture<'_, io::Result<LayerStream>> {
        // Otherwise each layer would add its task to the span of the configuration's request.
        let span = tracing::info_span!("layer", task = tracing::field::Empty);
        self.open_layer(digest).instrument(span).boxed()
    }

    fn task(&self, digest: Digest) -> Option<TaskId> {
        lock(&self.tasks).get(&digest).copied()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn a_range_counts_only_if_it_is_the_whole_body() {
        for (range, expected) in [("bytes 0-2/3", Some("abc")), ("bytes 0-2/4", None)] {
            let headers = [(http::header::CONTENT_RANGE, range.try_into().unwrap())];
            let status = StatusCode::PARTIAL_CONTENT;
            let mut reply = Reply::in_memory(status, headers.into_iter().collect(), "abc");
            assert_eq!(read_small_body(&mut reply).await, expected.map(Bytes::from));
            assert_eq!(reply.response.collect().await.unwrap().to_bytes(), "abc");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_configuration_trickles_until_it_is_released() {
        let (may_go_on, receiver) = watch::channel(false);
        let mut chunks = trickle(Bytes::from("abcde"), receiver).into_data_stream();
        let began = Instant::now();
        for expected in ["a", "b"] {
            assert_eq!(chunks.try_next().await.unwrap().unwrap(), expected);
        }
        may_go_on.send_replace(true);
        assert_eq!(chunks.try_next().await.unwrap().unwrap(), "cde");
        assert!(chunks.next().await.is_none());
        assert_eq!(began.elapsed(), 2 * BYTE_INTERVAL_MAX);
    }
}
