//! Finds out which images the node identity may read, so that a new node is served those images in
//! an outage. The *node identity* is the cloud role behind the passwords that the kubelet's
//! credential providers issue. Below, "the identity" and "the role" both mean the node identity,
//! and "the provider" is the credential provider.
//!
//! Each kubelet pulls with a short-lived password of its own, which the agent cannot tell from a
//! pod's pull secret, and which no other node will ever send. So after such a pull, one node
//! requests the image with a password from its own credential provider. The registry's response is
//! recorded for [`OutageIdentity::Node`], which is the same on all nodes.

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

/// How often the cluster checks the identity's access to a manifest that clients keep pulling.
const CHECK_INTERVAL_AFTER_PULL: Duration = Duration::from_secs(3600);

/// How often the cluster checks the identity's access to a repository that refuses the nodes'
/// clients.
const CHECK_INTERVAL_AFTER_REFUSAL: Duration = Duration::from_secs(10);

/// The delays, in seconds, after which a node looks for the result of a check that it has left to
/// another member, or that has failed. Without a result, one node repeats the check. The repeats
/// matter because the registry may rate-limit a check during a rollout, and there may be no later
/// pull to start another.
const RETRY_DELAYS_S: [u64; 4] = [10, 30, 120, 600];

/// How long a check may take, including the time for the provider to issue a password. No client
/// waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// A check needs a witness, which is any blob that the repository is known to have. On the first
/// pull, none is known while the client has only the image's index, and has not yet requested a
/// platform's manifest. These are the delays, in milliseconds, before each look for a witness.
const WITNESS_DELAYS_MS: [u64; 6] = [0, 250, 750, 2000, 6000, 20_000];

/// Starts a check of the identity's access to a manifest that a client on this node has just got
/// with credentials.
pub(super) fn check_after_pull(request: &RegistryRequest<'_>, manifest: Digest) {
    let job_name = format!("node identity {manifest}");
    let recently_started = &request.state.started_identity_checks;
    if let Some(check) = IdentityCheck::new(request, &job_name, Some(manifest))
        && recently_started.insert_if_absent((request.repository.clone(), manifest))
    {
        let work = check.run(CHECK_INTERVAL_AFTER_PULL);
        // `spawn` drops this check if `MANIFEST_CHECKS_MAX` checks after pulls are running.
        request.state.identity_checks_after_pull.spawn(work);
    }
}

/// Starts a check of the identity's access to a repository that has just refused a client on this
/// node. If that client is the kubelet, the node's role may have lost its permission. The check is
/// left out unless the identity has a grant to lose.
pub(super) fn check_after_refusal(request: &RegistryRequest<'_>) {
    let job_name = "node identity";
    let manifest = None;
    if let Some(check) = IdentityCheck::new(request, job_name, manifest) {
        let work = async move {
            let grants = &check.authorizer.outage_grants;
            if grants
                .was_last_response_a_grant(&check.repository, OutageIdentity::Node)
                .await
            {
                check.run(CHECK_INTERVAL_AFTER_REFUSAL).await;
            }
        };
        request.state.identity_checks_after_refusal.spawn(work);
    }
}

/// Asks the provider for another password, if the request had a password of the node identity and
/// `status` may be a refusal of that password. If there is a new password, a copy of the request
/// with that password is put into the `notes` of the client's request, for a second attempt.
/// Returns whether the refused password may have expired.
pub(super) async fn renew_refused_password(
    request: &RegistryRequest<'_>,
    status: Option<StatusCode>,
) -> bool {
    let client_request = request.client_request;
    let refused_request = &client_request.upstream_request;
    let Some(identity) = &client_request.node_identity else {
        return false;
    };
    if !node_identity::is_used_by(refused_request) || !status.is_some_and(may_mean_expired_password)
    {
        return false;
    }
    match identity.renew_or_explain_refusal(refused_request).await {
        RefusalCause::OldPassword(renewed_request) => {
            client_request
                .notes
                .request_with_new_password
                .get_or_init(|| *renewed_request);
            true
        }
        RefusalCause::Unknown => true,
        RefusalCause::IdentityRefused => false,
    }
}

/// Returns whether a registry may send this status for an expired password. ECR uses 400 and 403
/// (see `sign_in::steps` in the crate `darter_upstream`).
fn may_mean_expired_password(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403)
}

/// The registry's response to the node identity.
enum CheckResult {
    Granted,
    Refused,
    /// The registry or the provider has failed, or there is no witness to request.
    Unknown,
}

/// One check of the identity's access.
struct IdentityCheck {
    authorizer: Arc<Authorizer>,
    identity: NodeIdentity,
    repository: Repository,
    /// A request to the repository without any of the client's headers, password or token. It
    /// presents the same TLS client certificate as the client's request, if any.
    request: UpstreamRequest,
    /// The manifest to request before the witness. A check after a refusal has none.
    manifest: Option<Digest>,
    /// Lets only one member carry out the check.
    job: ClusterJob,
}

impl IdentityCheck {
    /// Returns a check only if all of these hold:
    ///
    /// - The node has an identity for the repository.
    /// - The client has sent credentials, and the agent does not know them to be the identity's.
    /// - No setting makes the request a bypass.
    /// - The settings allow grants to be recorded.
    fn new(
        request: &RegistryRequest<'_>,
        job_name: &str,
        manifest: Option<Digest>,
    ) -> Option<Self> {
        let client_request = request.client_request;
        let identity = client_request.node_identity.clone()?;
        // This is the identity under which the client's own grants are recorded for outages.
        let client_identity = request.principal().identity;
        let is_needed = !client_identity.is_anonymous()
            && client_identity != OutageIdentity::Node
            && client_request.configured_bypass.is_none()
            && request
                .outage_grants()
                .records_grants(&request.repository, OutageIdentity::Node);
        if !is_needed {
            return None;
        }
        let mut bare_request = UpstreamRequest::new(client_request.url().clone(), HeaderMap::new());
        bare_request.auth.certificate = client_request.upstream_request.auth.certificate;
        bare_request.namespace = client_request.upstream_request.namespace.clone();
        Some(Self {
            authorizer: request.services.authorizer.clone(),
            identity,
            repository: request.repository.clone(),
            // `bare_request` has no headers to remove, so this only adds the agent's own headers.
            request: with_only_credentials(bare_request),
            manifest,
            job: ClusterJob::new(
                request.services.blobs.clone(),
                &request.repository,
                job_name,
            ),
        })
    }

    /// Carries out the check, unless a member has begun it within the last `interval`. In that case
    /// this node fetches the result from the cluster's facts, so that the grant is still known if
    /// that member leaves.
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
            // `try_claim` fails if any member has begun the check within the given time. With half
            // of the delay, an attempt that began before the sleep does not prevent a new one.
            if has_result() || (self.job.try_claim(delay / 2).await && self.ask_and_record().await)
            {
                return;
            }
        }
    }

    /// Returns the subjects, which are the keys of facts, of the identity's grants for the
    /// repository and for the manifest.
    fn subjects(&self) -> Vec<Subject> {
        let grants = &self.authorizer.outage_grants;
        let mut subjects = Vec::new();
        // The identity has one grantee for each current or retired cluster secret.
        for grantee in grants.node_identity_grantees(&self.repository) {
            let repository_access = Subject::Access(grantee);
            subjects.push(repository_access);
            subjects.extend(
                self.manifest
                    .map(|manifest| Subject::image_access(grantee, manifest)),
            );
        }
        subjects
    }

    /// Returns whether this node has a recent fact with the registry's response to the identity. A
    /// fact is recent if it is newer than `started_at` minus `interval`.
    fn has_result(&self, started_at: WallTime, interval: Duration) -> bool {
        self.subjects().iter().any(|subject| {
            let fact = self
                .authorizer
                .outage_grants
                .local_fact(&self.repository, subject);
            match fact.value() {
                // A grant for the repository does not settle the check of a manifest, because the
                // check of another manifest may have recorded it.
                Some(_) if self.manifest.is_some() && subject.granted_image().is_none() => false,
                Some(_) => fact.confirmed_at > started_at.minus(interval),
                // A refusal is recorded as a withdrawal. It counts for at most
                // `REFUSED_IDENTITY_CHECK_INTERVAL`, because the operator may be about to give the
                // role its permission.
                None => {
                    fact.withdrawn_at
                        > started_at.minus(interval.min(REFUSED_IDENTITY_CHECK_INTERVAL))
                }
            }
        })
    }

    /// Returns `true` if the registry has given a result, whether a grant or a refusal, and `false`
    /// if the check has failed.
    async fn ask_and_record(&self) -> bool {
        match timeout(CHECK_TIMEOUT, self.ask_with_password_renewal()).await {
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
                let refused_identities = [OutageIdentity::Node];
                self.authorizer
                    .revoke(repository, &refused_identities)
                    .await;
                true
            }
            Ok(CheckResult::Unknown) | Err(_) => false,
        }
    }

    async fn ask_with_password_renewal(&self) -> CheckResult {
        let mut request = self.request.clone();
        let Some(witness) = self.wait_for_witness().await else {
            return CheckResult::Unknown;
        };
        // This gets a password from the provider, and makes `request` sign in with that password.
        if !self.identity.try_attach_to(&mut request).await {
            return CheckResult::Unknown;
        }
        let result = self.ask(&request, witness).await;
        if !matches!(result, CheckResult::Refused) {
            return result;
        }
        match self.identity.renew_or_explain_refusal(&request).await {
            RefusalCause::OldPassword(renewed_request) => self.ask(&renewed_request, witness).await,
            RefusalCause::IdentityRefused => CheckResult::Refused,
            RefusalCause::Unknown => CheckResult::Unknown,
        }
    }

    async fn wait_for_witness(&self) -> Option<Digest> {
        let grants = &self.authorizer.outage_grants;
        for delay in WITNESS_DELAYS_MS.map(Duration::from_millis) {
            sleep(delay).await;
            let witness_fact = grants.local_fact(&self.repository, &Subject::Witness);
            if let Some(blob) = witness_fact.value() {
                return blob.digest();
            }
        }
        // This also asks other members for their fact.
        grants.witness(&self.repository).await
    }

    /// Requests the manifest, and then one byte of the witness. A registry may serve manifests to a
    /// role that is only allowed to push, so only a blob shows that the role may pull.
    async fn ask(&self, identity_request: &UpstreamRequest, witness: Digest) -> CheckResult {
        let manifest = self.manifest.map(|digest| {
            (
                Resource::ManifestByDigest(digest),
                RepositoryItem::manifest(digest),
            )
        });
        let blob = (Resource::Blob(witness), RepositoryItem::blob(witness));
        for (resource, item) in manifest.into_iter().chain([blob]) {
            let Some(url) = sibling_url(&identity_request.url, resource) else {
                return CheckResult::Unknown;
            };
            let request = UpstreamRequest {
                url,
                ..identity_request.clone()
            };
            // `recheck` always asks the registry. A cached grant would hide that the role has lost
            // its permission.
            match self
                .authorizer
                .recheck(&request, &self.repository, item)
                .await
            {
                AccessResult::Granted { .. } => {}
                // With a status such as 404, the image may have been deleted since the pull. So the
                // check goes on to the witness, which shows whether the registry hides the whole
                // repository. After a 400, 401 or 403 the witness is not requested, because its
                // grant would count for the whole repository, including the refused manifest.
                AccessResult::Refused(response)
                    if item.is_manifest && !may_mean_expired_password(response.status()) => {}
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
