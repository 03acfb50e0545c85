//! Gets proofs of possession for the layers that a client skips because its runtime already has
//! them, so that the whole image is available in an outage. In this module, a *proof* shows that a
//! repository of an untrusted registry has a layer's bytes. A registry is *untrusted* if the
//! configuration does not list it. Each repository of such a registry has its own task for a blob,
//! and that task stays empty if the runtime already has the layer. `darter_facts::possession` has
//! the background.
//!
//! Below, *the repository* is the one that has to give the proof. A *copy* is a task that has the
//! layer's bytes and is not the repository's own task. A copy may be on this node or on a peer.
//! Only a layer with a copy needs a proof. The repository must serve the whole layer, because a server
//! that knows all of it except for a short secret would pass any test by samples.
//!
//! One node gets each proof, with the credentials of the client that has got the manifest. The
//! proof is recorded as a fact, which also names the copies from the same registry that the
//! repository's clients may read in an outage.
//!
//! A trusted registry needs no proof, but its clients cannot read the tasks of untrusted
//! registries. So if a client of a trusted registry skips a layer that is only in such a task, one
//! node downloads the layer from the trusted registry.

use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::expiring::Expiring;
use darter_common::registry::{Resource, sibling_url};
use darter_exchange::pull::{BlobRequest, PullError};
use darter_facts::fact::{Fact, Scope, Subject};
use darter_facts::possession::{proof_value, readable_tasks, repository_task};
use darter_images::manifest::{ImageManifest, media_type};
use darter_images::{ContentDescriptor, Images, OtherCopy, index_entries};
use darter_swarm::tags::ManifestInfo;
use darter_tracker::{Digest, TaskId};
use darter_upstream::UpstreamRequest;
use futures_util::future::join_all;
use futures_util::{TryFutureExt as _, TryStreamExt as _};
use tokio::time::sleep;

use super::cluster_job::ClusterJob;
use super::request::RegistryRequest;
use super::withdraw::with_only_credentials;
use crate::authorize::{AccessResult, Authorizer, Repository, RepositoryItem};
use crate::provider::BlobProvider;

/// The delay before the proofs begin, in which the client requests its layers. A layer that it
/// requests needs no proof.
const START_DELAY: Duration = Duration::from_secs(1);

/// The delays, in seconds, before each further attempt. An attempt can fail because another image's
/// pull is still downloading the layer, or because of a rate limit. The agent retries by itself,
/// because there might never be another pull of the image.
///
/// A node also retries if it has left the proof to another node. Each attempt begins by fetching
/// the cluster's fact about the proof. So every node with the image stores that fact, which then
/// survives if the other node leaves the cluster.
const RETRY_DELAYS_S: [u64; 4] = [5, 15, 60, 300];

/// How long the other nodes leave a layer to the node that has begun an attempt. If that node's
/// download takes longer, they make attempts too, and share the download through the swarm.
const ATTEMPT_CLAIM_TTL: Duration = Duration::from_secs(4);

/// How long the other nodes leave a trusted registry's layer to the node that downloads it. This is
/// far longer than `ATTEMPT_CLAIM_TTL`, because no fact tells them when the download has succeeded.
const TRUSTED_DOWNLOAD_CLAIM_TTL: Duration = Duration::from_secs(3600);

/// The most copies of a layer that are looked for on other nodes. Each costs a query to all
/// members.
const REMOTE_COPIES_MAX: usize = 3;

/// The most entries of an index that are examined.
const PLATFORMS_MAX: usize = 64;

/// Starts to get the proofs that are missing for a manifest which the registry has just allowed the
/// client to read, by tag or by digest.
pub(super) fn prove_skipped_layers(request: &RegistryRequest<'_>, manifest: ManifestInfo) {
    let client_request = request.client_request;
    let Some(images) = request.state.images.clone() else {
        return;
    };
    if client_request.configured_bypass.is_some() || !request.repository.allows_stale() {
        return;
    }
    let services = request.services;
    let prover = Prover {
        images,
        authorizer: services.authorizer.clone(),
        blobs: services.blobs.clone(),
        attempted: request.state.attempted_proofs.clone(),
        scope: request.repository.fact_scope(),
        is_registry_trusted: client_request.is_upstream_trusted,
        repository: request.repository.clone(),
        credentialed_request: with_only_credentials(client_request.upstream_request.clone()),
    };
    request.state.possession_provers.spawn(async move {
        sleep(START_DELAY).await;
        prover.prove_image(manifest.into()).await;
    });
}

/// The result of an attempt to get a proof.
#[derive(PartialEq, Eq)]
enum Attempt {
    /// The proof exists, or the repository has served wrong bytes.
    Done,
    /// A later attempt may succeed.
    Retry,
}

/// Gets the proofs of one repository.
struct Prover {
    images: Arc<Images>,
    authorizer: Arc<Authorizer>,
    blobs: Arc<dyn BlobProvider>,
    /// The blobs whose proof this node has begun to get within the last hour. A blob is removed if
    /// its retries run out.
    attempted: Arc<Expiring<(Repository, Digest)>>,
    repository: Repository,
    /// The repository as facts name it.
    scope: Scope,
    is_registry_trusted: bool,
    /// A request to the repository with the client's credentials.
    credentialed_request: UpstreamRequest,
}

impl Prover {
    /// Gets the missing proofs for the blobs of a manifest. For an index, it does so for each
    /// platform whose manifest this node has.
    async fn prove_image(&self, root: ContentDescriptor) {
        if !root.manifest_type.is_some_and(|kind| kind.is_index()) {
            return self.prove_manifest_blobs(root).await;
        }
        let index = self.read_manifest(root).await.unwrap_or_default();
        let manifests = index_entries(&index).take(PLATFORMS_MAX);
        let proving = manifests.map(|(manifest, _)| self.prove_manifest_blobs(manifest));
        join_all(Vec::from_iter(proving)).await;
    }

    /// Gets the missing proofs for the blobs of one platform's manifest. For a trusted registry, it
    /// downloads the skipped blobs instead.
    async fn prove_manifest_blobs(&self, manifest: ContentDescriptor) {
        let Some((kind, bytes)) = manifest
            .manifest_type
            .zip(self.read_manifest(manifest).await)
        else {
            return;
        };
        if self.is_registry_trusted {
            let listed = ImageManifest::parse(media_type(kind), &bytes).unwrap_or_default();
            for blob in listed.blobs {
                self.download_if_skipped(blob.into()).await;
            }
            return;
        }
        // This parses the manifest, and extends the client's grant for it to the listed blobs.
        let listed = self.authorizer.record_cached_manifest_blob_grants(
            &self.repository,
            &self.credentialed_request,
            manifest.digest,
            media_type(kind),
            &bytes,
        );
        let mut pending = Vec::new();
        for blob in listed.blobs.into_iter().map(ContentDescriptor::from) {
            if self.needs_proof(blob).await
                && self
                    .attempted
                    .insert_if_absent((self.repository.clone(), blob.digest))
            {
                pending.push(blob);
            }
        }
        let is_first_attempt = true;
        pending = self.attempt(pending, is_first_attempt).await;
        for delay in RETRY_DELAYS_S.map(Duration::from_secs) {
            if pending.is_empty() {
                return;
            }
            sleep(delay).await;
            let is_first_attempt = false;
            pending = self.attempt(pending, is_first_attempt).await;
        }
        // These blobs still lack a proof. The next pull of the image may have better credentials or
        // find a copy, so it is allowed to try again.
        for blob in pending {
            self.attempted
                .remove(&(self.repository.clone(), blob.digest));
        }
    }

    /// Downloads a blob of a trusted registry, if this node has it only from an untrusted one. Does
    /// nothing if a member has begun that download within `TRUSTED_DOWNLOAD_CLAIM_TTL`.
    async fn download_if_skipped(&self, blob: ContentDescriptor) {
        let copies = self.images.blob_copies();
        if copies.has_any_piece(blob.digest_only_task()) || !self.is_only_in_other_task(blob).await
        {
            return;
        }
        let job_name = format!("skipped {}", blob.digest);
        let job = ClusterJob::new(self.blobs.clone(), &self.repository, &job_name);
        if !job.try_claim(TRUSTED_DOWNLOAD_CLAIM_TTL).await {
            return;
        }
        for delay in [0].into_iter().chain(RETRY_DELAYS_S) {
            sleep(Duration::from_secs(delay)).await;
            // As with a proof, a download that has yielded wrong bytes is not repeated.
            if let Some(request) = self.authorized_request(blob).await
                && let Ok(()) | Err(PullError::Poisoned) = self.download(blob, request).await
            {
                return;
            }
        }
    }

    /// Returns whether this node has `content`, but not in the repository's own task.
    async fn is_only_in_other_task(&self, content: ContentDescriptor) -> bool {
        let other_copies = self
            .images
            .blob_copies()
            .outside_repository(&self.scope, content)
            .await;
        let mut local_copies = other_copies
            .iter()
            .filter(|copy| copy.is_complete_locally)
            .peekable();
        // `outside_repository` always counts the task that the digest alone names as outside. For a
        // trusted registry, however, that is the repository's own task.
        local_copies.peek().is_some()
            && local_copies.all(|copy| Some(copy.task) != self.own_task(content))
    }

    /// Returns the repository's own task for some content. An untrusted registry has none for a
    /// SHA-512 digest.
    fn own_task(&self, content: ContentDescriptor) -> Option<TaskId> {
        if self.is_registry_trusted {
            return Some(content.digest_only_task());
        }
        repository_task(&self.scope, content.digest)
    }

    /// Tries to get the proofs for these blobs, and returns those that are worth another attempt.
    async fn attempt(
        &self,
        blobs: Vec<ContentDescriptor>,
        is_first_attempt: bool,
    ) -> Vec<ContentDescriptor> {
        let subjects = blobs.iter().map(|blob| Subject::possession(blob.digest));
        let subjects = subjects.collect();
        // Another member may have recorded a proof by now.
        self.images.facts().fetch(&self.scope, subjects).await;
        let mut pending = Vec::new();
        for blob in blobs {
            // If the repository's own task for the blob has pieces, the client is probably
            // downloading it. The first attempt then skips the blob. The blob stays pending, in
            // case the client breaks off.
            let has_begun = |task| self.images.blob_copies().has_any_piece(task);
            let is_postponed = is_first_attempt
                && repository_task(&self.scope, blob.digest).is_some_and(has_begun);
            if self.needs_proof(blob).await
                && (is_postponed || self.attempt_one(blob).await == Attempt::Retry)
            {
                pending.push(blob);
            }
        }
        pending
    }

    /// Returns whether a blob may have a copy from elsewhere that the repository's clients could
    /// not read in an outage.
    async fn needs_proof(&self, blob: ContentDescriptor) -> bool {
        let copies = self.images.blob_copies();
        let own_task = repository_task(&self.scope, blob.digest);
        if own_task.is_none_or(|task| copies.is_complete(task, blob.length)) {
            return false;
        }
        let other_copies = copies.outside_repository(&self.scope, blob).await;
        let proof = self.proof_fact(blob);
        if proof.value().is_none() {
            return !other_copies.is_empty();
        }
        // A proof exists, and lets the repository's clients read certain tasks in an outage. It
        // needs an update if none of this node's copies is among those tasks, and one of the copies
        // is from the same registry and so can be added.
        let readable = readable_tasks(&self.scope, blob.digest, &proof);
        let mut local_copies = other_copies.iter().filter(|copy| copy.is_complete_locally);
        !local_copies
            .clone()
            .any(|copy| readable.contains(&copy.task))
            && local_copies.any(|copy| copy.is_from_same_registry)
    }

    /// Makes one attempt for one blob, unless a member has begun one within `ATTEMPT_CLAIM_TTL`. If
    /// the proof already exists, this only adds this node's copy from the same registry to it.
    async fn attempt_one(&self, blob: ContentDescriptor) -> Attempt {
        let copies = self
            .images
            .blob_copies()
            .outside_repository(&self.scope, blob)
            .await;
        let local_copy = copies.iter().find(|copy| copy.is_complete_locally);
        if self.proof_fact(blob).value().is_some() {
            let same_registry_copy = local_copy.filter(|copy| copy.is_from_same_registry);
            self.record_proof(blob, same_registry_copy.map(|copy| copy.task));
            return Attempt::Done;
        }
        // The nodes without a local copy must not delay the nodes with one, so the two groups claim
        // jobs with different names.
        let place = if local_copy.is_some() {
            "local"
        } else {
            "remote"
        };
        let job_name = format!("possession {place} {}", blob.digest);
        let job = ClusterJob::new(self.blobs.clone(), &self.repository, &job_name);
        if !job.try_claim(ATTEMPT_CLAIM_TTL).await {
            return Attempt::Retry;
        }
        self.prove(blob, &copies).await
    }

    /// Returns the bytes of a manifest that the repository has served. A runtime also skips a
    /// manifest that it already has from elsewhere, and the agent then requests that manifest from
    /// the repository. The agent never reads the manifest from a copy. If it did, a registry that
    /// knows only the manifest's digest would learn the layers' digests from the agent's requests
    /// for them.
    async fn read_manifest(&self, manifest: ContentDescriptor) -> Option<Vec<u8>> {
        let copies = self.images.blob_copies();
        let task = self.own_task(manifest)?;
        if let Some(bytes) = copies.read_manifest(task, manifest.length).await {
            return Some(bytes);
        }
        if !self.is_only_in_other_task(manifest).await {
            return None;
        }
        let request = self.authorized_request(manifest).await?;
        self.download(manifest, request).await.ok()?;
        copies.read_manifest(task, manifest.length).await
    }

    /// Checks that the repository has one blob by downloading it, and records the proof.
    async fn prove(&self, blob: ContentDescriptor, copies: &[OtherCopy]) -> Attempt {
        // Without a copy, nothing shows that a runtime has the layer. The client may only have
        // looked at the manifest, or may read the layer in ranges later.
        let Some(copy) = self.first_available_copy(blob, copies).await else {
            return Attempt::Retry;
        };
        let Some(request) = self.authorized_request(blob).await else {
            return Attempt::Retry;
        };
        let same_registry_copy = copy.is_from_same_registry.then_some(copy.task);
        match self.download(blob, request).await {
            Ok(()) => {
                self.record_proof(blob, same_registry_copy);
                Attempt::Done
            }
            Err(PullError::Poisoned) => Attempt::Done,
            Err(_) => Attempt::Retry,
        }
    }

    /// Returns the first copy that this node or a peer has. A copy from the same registry is first
    /// fetched to this node, and counts only if its digest matches.
    async fn first_available_copy(
        &self,
        blob: ContentDescriptor,
        copies: &[OtherCopy],
    ) -> Option<OtherCopy> {
        let blob_copies = self.images.blob_copies();
        let mut remote_copy_count = 0;
        for copy in copies {
            remote_copy_count += usize::from(!copy.is_complete_locally);
            let is_over_limit = !copy.is_complete_locally && remote_copy_count > REMOTE_COPIES_MAX;
            let is_available = if is_over_limit {
                false
            } else if copy.is_from_same_registry {
                blob_copies.fetch_and_verify(copy.task, blob.length).await
            } else {
                // Reading one byte shows whether a peer has the copy.
                let last_byte = blob.length - 1..blob.length;
                copy.is_complete_locally
                    || blob_copies
                        .read(copy.task, blob.length, last_byte)
                        .await
                        .is_some()
            };
            if is_available {
                return Some(*copy);
            }
        }
        None
    }

    /// Returns a request for `content` with the client's credentials, if the registry allows the
    /// client to read it and reports the expected length.
    async fn authorized_request(&self, content: ContentDescriptor) -> Option<UpstreamRequest> {
        let digest = content.digest;
        // Only a manifest has a `manifest_type`.
        let (resource, item) = match content.manifest_type {
            Some(_) => (
                Resource::ManifestByDigest(digest),
                RepositoryItem::manifest(digest),
            ),
            None => (Resource::Blob(digest), RepositoryItem::blob(digest)),
        };
        let request = UpstreamRequest {
            url: sibling_url(&self.credentialed_request.url, resource)?,
            ..self.credentialed_request.clone()
        };
        match self
            .authorizer
            .check(&request, &self.repository, item)
            .await
        {
            AccessResult::Granted { length, .. } if length == content.length => Some(request),
            _ => None,
        }
    }

    /// Pulls some content into the repository's own task. It succeeds only if the digest matches.
    async fn download(
        &self,
        content: ContentDescriptor,
        request: UpstreamRequest,
    ) -> Result<(), PullError> {
        let task = self.own_task(content).ok_or(PullError::Refused)?;
        let mut whole_read = BlobRequest::whole(task, content.length, request);
        // This read has no client, so failing early would help nobody. With this flag, the read
        // waits for a failing registry as long as the pull keeps trying.
        whole_read.is_response_committed = true;
        // The bytes are read only to be stored, so they must not become stream-only.
        whole_read.intent.waits_for_slow_disk = true;
        let chunks = self.blobs.clone().open(whole_read).try_flatten_stream();
        let result = chunks.try_for_each(async |_| Ok(())).await;
        result.inspect_err(|error| {
            tracing::warn!(
                %task,
                %error,
                "cannot fetch a blob that the client's pull skipped; the image may be unavailable \
                 in an outage"
            );
        })
    }

    /// Returns this node's fact about the proof for a blob. It has no value if no proof is known.
    fn proof_fact(&self, blob: ContentDescriptor) -> Fact {
        let subject = Subject::possession(blob.digest);
        self.images.facts().get(&self.scope, &subject)
    }

    /// Records that the repository has proved that it has a blob. Its clients may then read
    /// `same_registry_copy` in an outage.
    fn record_proof(&self, blob: ContentDescriptor, same_registry_copy: Option<TaskId>) {
        let subject = Subject::possession(blob.digest);
        let value = proof_value(blob.digest, &self.proof_fact(blob), same_registry_copy);
        let facts = self.images.facts();
        facts.record(&self.scope, subject, value, WallTime::now());
    }
}
