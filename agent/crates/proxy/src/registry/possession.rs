//! Has a repository of an untrusted registry prove that it has the layers that its client skips, so
//! that the whole image is available in an outage. `darter_facts::possession` has the background.
//!
//! A proof is needed only for a layer that the node has got elsewhere. There are two kinds:
//!
//! - If another repository of the same registry has served the layer, the repository must serve a
//!   few random ranges that match it.
//! - Otherwise it must serve the whole layer. Any server can list a digest, and one that knows all
//!   of a layer but a secret in it would pass a test of samples.
//!
//! One node gets each proof, with the credentials of the client that has got the manifest.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::expiring::Expiring;
use darter_common::registry::{Resource, sibling_url};
use darter_exchange::pull::BlobRequest;
use darter_facts::fact::{Scope, Subject};
use darter_facts::possession::{own_task, proof_value, readable_tasks};
use darter_images::manifest::media_type;
use darter_images::{ImageContent, Images, OtherCopy, index_entries};
use darter_swarm::tags::ResolvedTag;
use darter_tracker::{Digest, TaskId};
use darter_upstream::{Upstream, UpstreamRequest, content_range};
use futures_util::{TryFutureExt as _, TryStreamExt as _};
use http::StatusCode;
use http_body_util::{BodyExt as _, Limited};
use tokio::time::{sleep, timeout};

use super::cluster_job::ClusterJob;
use super::request::RegistryRequest;
use super::tags::TagHomes;
use super::withdraw::with_only_credentials;
use crate::authorize::{AccessVerdict, Authorizer, Repository, RepositoryItem};
use crate::provider::BlobProvider;

/// How long the client's own requests go first. A layer that it requests needs no proof.
const START_DELAY: Duration = Duration::from_secs(1);

/// How long the other nodes leave a layer to the node that has begun its proof.
const PROOF_INTERVAL: Duration = Duration::from_secs(600);

/// How long such a node waits before it fetches the other node's proof. It keeps a copy, because
/// that node may leave the cluster.
const OTHERS_PROOF_DELAY: Duration = Duration::from_secs(10);

/// The ranges of a proof by samples, and the length of each.
const SAMPLES: usize = 4;
const SAMPLE_BYTES: u64 = 64 * 1024;

/// A layer up to this length is downloaded whole, which costs no more than the samples' requests.
const WHOLE_BYTES_MAX: u64 = 1 << 20;

/// How long the registry has for one sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The most copies of a layer that are looked for on other nodes. Each costs a search.
const REMOTE_COPIES_MAX: usize = 3;

/// The most entries of an index that are examined.
const PLATFORMS_MAX: usize = 64;

/// Starts to get the proofs that are missing for a manifest which the registry has just granted.
pub(super) fn prove_skipped_layers(request: &RegistryRequest<'_>, manifest: ResolvedTag) {
    let client_request = request.client_request;
    let Some(images) = request.state.images.clone() else {
        return;
    };
    if client_request.is_trusted
        || client_request.bypass.is_some()
        || !request.repository.allows_stale()
    {
        return;
    }
    let services = request.services;
    let prover = Prover {
        images,
        authorizer: services.authorizer.clone(),
        upstream: services.upstream.clone(),
        blobs: services.blobs.clone(),
        homes: request.state.tags.homes.clone(),
        examined: request.state.examined_manifests.clone(),
        scope: request.repository.scope(),
        repository: request.repository.clone(),
        client: with_only_credentials(client_request.upstream_request.clone()),
    };
    request.state.proofs.spawn(async move {
        sleep(START_DELAY).await;
        prover.examine_image(manifest.into()).await;
    });
}

/// The result of comparing the repository's ranges with a copy.
#[derive(PartialEq, Eq)]
enum Comparison {
    Equal,
    /// The registry has responded with more than a range.
    RangeIgnored,
    /// The bytes differ, or a request has failed.
    Unproved,
}

/// Gets the proofs of one repository.
struct Prover {
    images: Arc<Images>,
    authorizer: Arc<Authorizer>,
    upstream: Arc<Upstream>,
    blobs: Arc<dyn BlobProvider>,
    homes: Arc<dyn TagHomes>,
    /// The manifests whose layers this node is working on, or has recently dealt with.
    examined: Arc<Expiring<(Repository, Digest)>>,
    repository: Repository,
    scope: Scope,
    /// A request to the repository with the client's credentials.
    client: UpstreamRequest,
}

impl Prover {
    /// Examines a manifest, or those platforms of an index that this node has.
    async fn examine_image(&self, root: ImageContent) {
        if !root.manifest.is_some_and(|kind| kind.is_index()) {
            return self.examine_manifest(root).await;
        }
        let index = self.read_manifest(root).await.unwrap_or_default();
        for (manifest, _) in index_entries(&index).take(PLATFORMS_MAX) {
            self.examine_manifest(manifest).await;
        }
    }

    async fn examine_manifest(&self, manifest: ImageContent) {
        let key = (self.repository.clone(), manifest.digest);
        if self.examined.contains(&key) {
            return;
        }
        let Some((kind, bytes)) = manifest.manifest.zip(self.read_manifest(manifest).await) else {
            return;
        };
        if !self.examined.insert_new(key.clone()) {
            return;
        }
        let listed = self.authorizer.record_cached_manifest(
            &self.repository,
            &self.client,
            manifest.digest,
            media_type(kind),
            &bytes,
        );
        let mut is_settled = true;
        let mut left_to_others = Vec::new();
        for (blob, copies) in self
            .unproved(listed.blobs.into_iter().map(Into::into))
            .await
        {
            let name = format!("(possession) {}", blob.digest);
            let job = ClusterJob::new(self.homes.clone(), &self.repository, &name);
            if !job.begin(PROOF_INTERVAL).await {
                left_to_others.push(blob);
            } else if !self.prove(blob, &copies).await {
                is_settled = false;
                job.give_up().await;
            }
        }
        if !left_to_others.is_empty() {
            sleep(OTHERS_PROOF_DELAY).await;
            is_settled &= self.unproved(left_to_others).await.is_empty();
        }
        if !is_settled {
            // The next pull tries again.
            self.examined.remove(&key);
        }
    }

    /// Returns the bytes of a manifest that the repository has served. A runtime requests no
    /// manifest that it has either, so the agent requests it in that case. It never uses the other
    /// copy, because it would then reveal the digests in that copy to the registry.
    async fn read_manifest(&self, manifest: ImageContent) -> Option<Vec<u8>> {
        let copies = self.images.copies();
        let task = own_task(&self.scope, manifest.digest)?;
        if let Some(bytes) = copies.read_manifest(task, manifest.length).await {
            return Some(bytes);
        }
        let others = copies.others(&self.scope, manifest).await;
        if !others.iter().any(|copy| copy.is_local) {
            return None;
        }
        let request = self.authorized_request(manifest).await?;
        self.download(manifest, request).await;
        copies.read_manifest(task, manifest.length).await
    }

    /// Returns the blobs that no client has requested here, that have other copies, and for which
    /// the cluster has no proof. It adds this node's copy to any proof that exists.
    async fn unproved(
        &self,
        blobs: impl IntoIterator<Item = ImageContent>,
    ) -> Vec<(ImageContent, Vec<OtherCopy>)> {
        let copies = self.images.copies();
        let facts = self.images.facts();
        let proof_of =
            |blob: &ImageContent| facts.get(&self.scope, &Subject::possession(blob.digest));
        let mut skipped = Vec::new();
        for blob in Vec::from_iter(blobs) {
            if own_task(&self.scope, blob.digest).is_none_or(|task| copies.has_begun(task)) {
                continue;
            }
            let others = copies.others(&self.scope, blob).await;
            if !others.is_empty() {
                skipped.push((blob, others));
            }
        }
        let unknown = skipped
            .iter()
            .filter(|(blob, _)| proof_of(blob).value().is_none())
            .map(|(blob, _)| Subject::possession(blob.digest));
        facts.fetch(&self.scope, unknown.collect()).await;
        skipped.retain(|(blob, others)| {
            let proof = proof_of(blob);
            if proof.value().is_none() {
                return true;
            }
            let readable = readable_tasks(&self.scope, blob.digest, &proof);
            let mut local = others.iter().filter(|copy| copy.is_local);
            if !local.clone().any(|copy| readable.contains(&copy.task))
                && let Some(copy) = local.find(|copy| copy.is_from_same_registry)
            {
                self.record_proof(*blob, Some(copy.task));
            }
            false
        });
        skipped
    }

    /// Has the repository prove one blob, and returns whether it has.
    async fn prove(&self, blob: ImageContent, copies: &[OtherCopy]) -> bool {
        // Without a copy, nothing shows that a runtime has the layer. Its client may only have
        // looked at the manifest, or may read the layer in ranges later.
        let Some(copy) = self.first_available(blob, copies).await else {
            return false;
        };
        let Some(request) = self.authorized_request(blob).await else {
            return false;
        };
        if copy.is_from_same_registry && blob.length > WHOLE_BYTES_MAX {
            match self.compare_samples(blob, copy.task, &request).await {
                Comparison::Equal => {
                    self.record_proof(blob, Some(copy.task));
                    return true;
                }
                Comparison::Unproved => return false,
                Comparison::RangeIgnored => {}
            }
        }
        let is_proved = self.download(blob, request).await;
        if is_proved {
            self.record_proof(blob, copy.is_from_same_registry.then_some(copy.task));
        }
        is_proved
    }

    /// Returns the first copy that this node has, or that a peer delivers.
    async fn first_available(&self, blob: ImageContent, copies: &[OtherCopy]) -> Option<OtherCopy> {
        let reader = self.images.copies();
        let last_byte = blob.length - 1..blob.length;
        let mut searches = 0;
        for copy in copies {
            if copy.is_local {
                return Some(*copy);
            }
            searches += 1;
            if searches <= REMOTE_COPIES_MAX
                && let read = reader.read(copy.task, blob.length, last_byte.clone())
                && read.await.is_some()
            {
                return Some(*copy);
            }
        }
        None
    }

    /// Returns the client's request for some content, if the registry grants that.
    async fn authorized_request(&self, content: ImageContent) -> Option<UpstreamRequest> {
        let digest = content.digest;
        let (resource, item) = match content.manifest {
            Some(_) => (Resource::Manifest(digest), RepositoryItem::manifest(digest)),
            None => (Resource::Blob(digest), RepositoryItem::blob(digest)),
        };
        let request = UpstreamRequest {
            url: sibling_url(&self.client.url, resource)?,
            ..self.client.clone()
        };
        match self
            .authorizer
            .check(&request, &self.repository, item)
            .await
        {
            AccessVerdict::Granted { length, .. } if length == content.length => Some(request),
            _ => None,
        }
    }

    async fn compare_samples(
        &self,
        blob: ImageContent,
        copy: TaskId,
        request: &UpstreamRequest,
    ) -> Comparison {
        for range in sample_ranges(blob.length) {
            let compared = self.compare_range(blob, copy, request, range);
            match timeout(SAMPLE_TIMEOUT, compared).await {
                Ok(Some(Comparison::Equal)) => {}
                Ok(Some(other)) => return other,
                Ok(None) | Err(_) => return Comparison::Unproved,
            }
        }
        Comparison::Equal
    }

    /// Returns `None` if the registry or the copy does not deliver the range.
    async fn compare_range(
        &self,
        blob: ImageContent,
        copy: TaskId,
        request: &UpstreamRequest,
        range: Range<u64>,
    ) -> Option<Comparison> {
        let ranges = [range.clone()];
        let followed = self
            .upstream
            .get_ranges_from_cached_target(request, &ranges);
        let response = followed.await.ok()?.response;
        let served_range = content_range(response.headers());
        match response.status() {
            StatusCode::PARTIAL_CONTENT if served_range == Some((range.clone(), blob.length)) => {}
            StatusCode::PARTIAL_CONTENT | StatusCode::OK => return Some(Comparison::RangeIgnored),
            _ => return None,
        }
        let body = Limited::new(response.into_body(), SAMPLE_BYTES as usize);
        let served = body.collect().await.ok()?.to_bytes();
        let expected = self.images.copies().read(copy, blob.length, range).await?;
        if served != expected {
            tracing::warn!(
                registry = %self.repository.registry,
                repository = self.repository.name,
                digest = %blob.digest,
                "a repository serves other bytes than the digest that it lists"
            );
            return Some(Comparison::Unproved);
        }
        Some(Comparison::Equal)
    }

    /// Pulls some content into the repository's own task. Returns whether its digest has matched.
    async fn download(&self, content: ImageContent, request: UpstreamRequest) -> bool {
        let Some(task) = own_task(&self.scope, content.digest) else {
            return false;
        };
        let mut whole = BlobRequest::whole(task, content.length, request);
        whole.is_committed = true;
        whole.intent.keeps_copy = true;
        let chunks = self.blobs.clone().open(whole).try_flatten_stream();
        let result = chunks.try_for_each(async |_| Ok(())).await;
        if let Err(error) = &result {
            tracing::warn!(%task, %error, "cannot fetch a blob that a pull left out");
        }
        result.is_ok()
    }

    fn record_proof(&self, blob: ImageContent, other_task: Option<TaskId>) {
        let facts = self.images.facts();
        let subject = Subject::possession(blob.digest);
        let value = proof_value(blob.digest, &facts.get(&self.scope, &subject), other_task);
        facts.record(&self.scope, subject, value, WallTime::now());
    }
}

/// Returns the ranges of a proof by samples. The last is the end of the layer, where gzip has a
/// checksum of all its content (RFC 1952, 2.3.1).
fn sample_ranges(length: u64) -> Vec<Range<u64>> {
    let last_start = length - SAMPLE_BYTES;
    let random_starts = (1..SAMPLES).map(|_| rand::random_range(0..last_start));
    let starts = random_starts.chain([last_start]);
    starts.map(|start| start..start + SAMPLE_BYTES).collect()
}
