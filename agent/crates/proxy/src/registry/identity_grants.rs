//! Finds out which images the node identity may read, so that a new node gets those in an outage.
//! The *node identity* is the cloud role behind the passwords that the kubelet's credential
//! providers issue. "The identity", "the role" and "the provider" below refer to these.
//!
//! Each kubelet pulls with a short-lived password of its own, which the agent cannot tell from a
//! pod's secret, and which no other node will ever send. So after such a pull, one node requests
//! the image with a password from its own credential provider. The registry's response is recorded
//! for [`OutageIdentity::Node`], which is the same on all nodes.

use std::sync::Arc;
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::registry::{Resource, sibling_url};
use darter_facts::fact::Subject;
use darter_tracker::Digest;
use darter_upstream::UpstreamRequest;
use http::{HeaderMap, StatusCode};
use tokio::time::{sleep, timeout};

use super::cluster_job::ClusterJob;
use super::request::{REFUSED_IDENTITY_CHECK_INTERVAL, RegistryRequest};
use super::withdraw::{is_blob_unknown, with_only_credentials};
use crate::authorize::{AccessResult, Authorizer, OutageIdentity, Repository, RepositoryItem};
use crate::node_identity::{self, NodeIdentity, RefusalCause};

/// How often the cluster checks the identity's access to a manifest that is in use.
const PULL_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// How often the cluster checks the identity's access to a repository that refuses the nodes'
/// clients.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The delays, in seconds, after which a node looks for the result of a check that it has left to
/// another member, or that has failed. Without a result, one node repeats the check. During a
/// rollout the registry may limit its rate, and the image may never be pulled again.
const RETRY_DELAYS_S: [u64; 4] = [10, 30, 120, 600];

/// How long a check may take, including a run of the provider. No client waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// A check needs a witness, which is any blob that the repository is known to have. On the first
/// pull, none is known while the client has only the index, and has not yet requested a platform's
/// manifest. These are the delays, in milliseconds, before each look for a witness.
const WITNESS_DELAYS_MS: [u64; 6] = [0, 250, 750, 2000, 6000, 20_000];

/// Starts a check of the identity's access to a manifest that a client on this node has just got
/// with credentials.
pub(super) fn check_after_pull(request: &RegistryRequest<'_>, manifest: Digest) {
    let name = format!("(node identity) {manifest}");
    let started = &request.state.started_identity_checks;
    if let Some(check) = IdentityCheck::new(request, &name, Some(manifest))
        && started.insert_if_absent((request.repository.clone(), manifest))
    {
        let work = check.run(PULL_CHECK_INTERVAL);
        request.state.identity_checks_after_pull.spawn(work);
    }
}

/// Starts a check of the identity's access to a repository that has just refused a client on this
/// node. If that client is the kubelet, the node's role may have lost its permission. The check is
/// left out unless the identity has a grant to lose.
pub(super) fn check_after_refusal(request: &RegistryRequest<'_>) {
    if let Some(check) = IdentityCheck::new(request, "(node identity)", None) {
        let work = async move {
            let grants = &check.authorizer.outage_grants;
            if grants
                .was_last_granted(&check.repository, OutageIdentity::Node)
                .await
            {
                check.run(RECHECK_INTERVAL).await;
            }
        };
        request.state.identity_checks_after_refusal.spawn(work);
    }
}

/// Asks the provider for another password, if the request had a password of the node identity and
/// `status` may be a refusal of that password. A new password is noted for a second attempt.
/// Returns whether the old one may have expired.
pub(super) async fn renew_refused_password(
    request: &RegistryRequest<'_>,
    status: Option<StatusCode>,
) -> bool {
    let client_request = request.client_request;
    let refused = &client_request.upstream_request;
    let Some(identity) = &client_request.node_identity else {
        return false;
    };
    if !node_identity::is_used_by(refused) || !status.is_some_and(is_about_password) {
        return false;
    }
    match identity.explain_refusal(refused).await {
        RefusalCause::OldPassword(renewed) => {
            client_request
                .notes
                .request_with_new_password
                .get_or_init(|| *renewed);
            true
        }
        RefusalCause::Unknown => true,
        RefusalCause::IdentityRefused => false,
    }
}

/// Returns whether a registry may send this status for an expired password. ECR uses 400 and 403
/// (see `sign_in::steps` in the crate `darter_upstream`).
fn is_about_password(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403)
}

/// The registry's response to the node identity.
enum CheckResult {
    Granted,
    Refused,
    /// The registry or the provider has failed.
    Unknown,
}

/// One check of the identity's access.
struct IdentityCheck {
    authorizer: Arc<Authorizer>,
    identity: NodeIdentity,
    repository: Repository,
    /// A request to the repository without any of the client's headers, password or token. It may
    /// present the same client certificate.
    request: UpstreamRequest,
    /// The manifest to check, besides a blob.
    manifest: Option<Digest>,
    job: ClusterJob,
}

impl IdentityCheck {
    /// Returns `None` unless the node has an identity, the client has sent credentials that the
    /// agent does not know as the identity's, and the settings allow grants to be recorded. `name`
    /// is the name of the check's [`ClusterJob`].
    fn new(request: &RegistryRequest<'_>, name: &str, manifest: Option<Digest>) -> Option<Self> {
        let client_request = request.client_request;
        let identity = client_request.node_identity.clone()?;
        let client = request.principal().identity;
        let applies = !client.is_anonymous()
            && client != OutageIdentity::Node
            && client_request.configured_bypass.is_none()
            && request
                .outage_grants()
                .records_grants(&request.repository, OutageIdentity::Node);
        if !applies {
            return None;
        }
        let mut bare = UpstreamRequest::new(client_request.url().clone(), HeaderMap::new());
        bare.auth.certificate = client_request.upstream_request.auth.certificate;
        // A `ClusterJob` is a made-up tag, whose home lets only one member do the work.
        let homes = request.state.tags.homes.clone();
        Some(Self {
            authorizer: request.services.authorizer.clone(),
            identity,
            repository: request.repository.clone(),
            // `bare` has no headers to remove, so this only adds the agent's own.
            request: with_only_credentials(bare),
            manifest,
            job: ClusterJob::new(homes, &request.repository, name),
        })
    }

    /// Carries out the check, unless a member has begun it within `interval`. In that case this
    /// node fetches the result from the cluster's facts, so that the grant is still known if that
    /// member leaves.
    async fn run(self, interval: Duration) {
        let started_at = WallTime::now();
        let has_result = || self.has_result(started_at, interval);
        if self.job.try_claim(interval).await && self.ask_and_record().await {
            return;
        }
        for delay in RETRY_DELAYS_S.map(Duration::from_secs) {
            if has_result() {
                return;
            }
            sleep(delay).await;
            let facts = &self.authorizer.outage_grants.facts;
            facts
                .fetch(&self.repository.fact_scope(), self.subjects())
                .await;
            if has_result() || (self.job.try_claim(delay / 2).await && self.ask_and_record().await)
            {
                return;
            }
        }
    }

    /// Returns the subjects of the identity's grants for the repository and for the manifest.
    fn subjects(&self) -> Vec<Subject> {
        let grants = &self.authorizer.outage_grants;
        let mut subjects = Vec::new();
        for name in grants.node_identity_names(&self.repository) {
            subjects.push(Subject::Access(name));
            subjects.extend(
                self.manifest
                    .map(|image| Subject::image_access(name, image)),
            );
        }
        subjects
    }

    /// Returns whether this node knows of a response that is recent enough for a check that began
    /// at `started_at`.
    fn has_result(&self, started_at: WallTime, interval: Duration) -> bool {
        self.subjects().iter().any(|subject| {
            let fact = self
                .authorizer
                .outage_grants
                .local_fact(&self.repository, subject);
            match fact.value() {
                // This grant for the repository may be the result for another manifest.
                Some(_) if self.manifest.is_some() && subject.granted_image().is_none() => false,
                Some(_) => fact.confirmed_at > started_at.minus(interval),
                // A refusal counts only briefly, because the operator may be granting the
                // permission.
                None => {
                    fact.withdrawn_at
                        > started_at.minus(interval.min(REFUSED_IDENTITY_CHECK_INTERVAL))
                }
            }
        })
    }

    /// Returns whether the registry has granted or refused the identity.
    async fn ask_and_record(&self) -> bool {
        match timeout(CHECK_TIMEOUT, self.ask_with_valid_password()).await {
            // The authorizer has recorded the grants.
            Ok(CheckResult::Granted) => true,
            Ok(CheckResult::Refused) => {
                let repository = &self.repository;
                tracing::info!(
                    registry = %repository.registry,
                    repository = repository.name,
                    "the node's role may not read this repository, so its images need their pull \
                     secret in an outage"
                );
                let refused = [OutageIdentity::Node];
                self.authorizer.revoke(repository, &refused).await;
                true
            }
            Ok(CheckResult::Unknown) | Err(_) => false,
        }
    }

    async fn ask_with_valid_password(&self) -> CheckResult {
        let mut request = self.request.clone();
        let Some(blob) = self.wait_for_witness().await else {
            return CheckResult::Unknown;
        };
        if !self.identity.try_attach_to(&mut request).await {
            return CheckResult::Unknown;
        }
        let result = self.ask(&request, blob).await;
        if !matches!(result, CheckResult::Refused) {
            return result;
        }
        match self.identity.explain_refusal(&request).await {
            RefusalCause::OldPassword(renewed) => self.ask(&renewed, blob).await,
            RefusalCause::IdentityRefused => CheckResult::Refused,
            RefusalCause::Unknown => CheckResult::Unknown,
        }
    }

    async fn wait_for_witness(&self) -> Option<Digest> {
        let grants = &self.authorizer.outage_grants;
        for delay in WITNESS_DELAYS_MS.map(Duration::from_millis) {
            sleep(delay).await;
            let known = grants.local_fact(&self.repository, &Subject::Witness);
            if let Some(blob) = known.value() {
                return blob.digest();
            }
        }
        grants.witness(&self.repository).await
    }

    /// Requests the manifest, and then one byte of a blob. A role that may only push gets manifests
    /// too, so only the blob shows that it may pull.
    async fn ask(&self, signed_in: &UpstreamRequest, blob: Digest) -> CheckResult {
        let manifest = self.manifest.map(|digest| {
            (
                Resource::ManifestByDigest(digest),
                RepositoryItem::manifest(digest),
            )
        });
        let blob = (Resource::Blob(blob), RepositoryItem::blob(blob));
        for (resource, item) in manifest.into_iter().chain([blob]) {
            let Some(url) = sibling_url(&signed_in.url, resource) else {
                return CheckResult::Unknown;
            };
            let request = UpstreamRequest {
                url,
                ..signed_in.clone()
            };
            // A cached grant would hide that the role has lost its permission.
            match self
                .authorizer
                .recheck(&request, &self.repository, item)
                .await
            {
                AccessResult::Granted { .. } => {}
                // The image may have been deleted since the pull. The request for the blob shows
                // whether the registry hides the whole repository. After a 400, 401 or 403 the blob
                // is not requested, because its grant would count for the whole repository,
                // including the refused manifest.
                AccessResult::Refused(response)
                    if item.is_manifest && !is_about_password(response.status()) => {}
                // `BLOB_UNKNOWN` only says that the witness is gone, and nothing about access.
                AccessResult::Refused(response) if !is_blob_unknown(&response) => {
                    return CheckResult::Refused;
                }
                _ => return CheckResult::Unknown,
            }
        }
        CheckResult::Granted
    }
}
