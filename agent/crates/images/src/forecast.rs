//! Predicts whether a new node could start an image while its registry is down.
//!
//! The forecast asks `darter_facts::access::may_serve`, as the proxy would, on behalf of a runtime
//! that accepts every type of manifest. The forecast also applies the rules of
//! `proxy::registry::shared`, which serves the nodes' images of a repository that is configured as
//! `shared` even if the registry lacks them. This module does no IO. The module `gap` has the
//! reasons why an image is not available offline, and `kept` makes the forecasts for the images
//! that this node keeps.

mod gap;
pub(crate) mod kept;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_config::{RepositoryPolicies, WhenRegistryDown};
use darter_facts::FactStore;
use darter_facts::access::{
    AccessRequest, CredentialName, Credentials, NotServed, Reach, RequiredGrant, ServeReason,
    may_serve,
};
use darter_facts::fact::{Fact, FactValue, Grantee, SHORT_LIVED_PASSWORD_MARK, Scope, Subject};
use darter_facts::filter::FactFilter;
use darter_facts::tag::resolve_tag;
use darter_tracker::Digest;
use serde::{Deserialize, Serialize};

pub use self::gap::OfflineReadinessGap;
use crate::attachment::is_attachment_name;
use crate::image::ImageName;

/// The proxy's knowledge of where pulls go.
pub trait PullRoutes: Sync {
    /// Returns the routes to an image's repository, one for each server that a pull may contact:
    /// the registry itself or a pull-through cache. The route of containerd's pulls comes first.
    fn routes(&self, name: &ImageName) -> Vec<PullRoute>;
}

/// How the agent treats a pull on one route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullRoute {
    /// The repository at the server that is contacted.
    pub scope: Scope,
    /// The value of `when_registry_down` for this server.
    pub policy: WhenRegistryDown,
    /// Whether the operator has listed the server as a trusted registry.
    pub is_trusted: bool,
    /// Whether the configuration makes the pull bypass the swarm.
    pub is_bypassed: bool,
    /// Whether this node has a credential provider for the repository. A new node is assumed to
    /// have the same.
    pub has_node_identity: bool,
    /// The grantees that stand for the node identity in the repository's facts.
    pub node_identity_grantees: Vec<Grantee>,
}

/// The clients that would get an image in an outage. The variants go from the fewest clients to the
/// most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OutageAudience {
    /// No client.
    Nobody,
    /// The agent cannot tell.
    #[default]
    Unknown,
    /// The clients whose credentials have pulled the image before.
    #[serde(rename = "login")]
    KnownCredentials,
    /// Every client on a node that has a credential provider, and those of
    /// [`Self::KnownCredentials`].
    #[serde(rename = "node")]
    NodeIdentity,
    /// Every client.
    Anybody,
}

/// The effect of an outage on one image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageForecast {
    /// Who gets this image under its name.
    pub by_name: OutageAudience,
    /// Who gets this image by its digest.
    pub by_digest: OutageAudience,
    /// The platforms to which `by_digest` does not apply: nodes have them, but fewer clients would
    /// get them. `by_digest` and `by_name` describe the platform that the most clients get.
    pub except_platforms: Vec<String>,
    /// Why this image is not available offline under its name.
    pub gap: Option<OfflineReadinessGap>,
    /// The `gap` and its remedy, as sentences.
    #[serde(rename = "says")]
    pub message: Option<String>,
}

/// An image, and what the nodes have of it.
#[derive(Clone, Debug)]
pub(crate) struct LocatedImage {
    pub(crate) name: ImageName,
    /// The digest of its index, or of its only manifest.
    pub(crate) root: Digest,
    /// The manifests below an index, with their platforms.
    pub(crate) platforms: BTreeMap<Digest, String>,
    /// Whether a node lists the image among its own images (see `inventory`). That node then has
    /// all the image's blobs, in the tasks that are named by a blob's digest alone. Only the
    /// clients of trusted registries read those tasks.
    pub(crate) is_in_inventory: bool,
    /// The manifests for which each blob is on at least one node. Each is paired with the
    /// repository whose clients could read those blobs.
    pub(crate) complete_manifests: BTreeSet<(Scope, Digest)>,
    /// Whether a member has not said which blobs it has, and so may have one that seems missing.
    pub(crate) lacks_member_replies: bool,
    /// Whether the image's repository is `shared`, and a node serves the image to others, so that
    /// the module `search` finds it by its digest. The init container of an agent's pod saves a
    /// list of containerd's images (see `listed`). A node does not serve an image that it knows
    /// only from that list.
    pub(crate) is_served_in_shared_repository: bool,
    /// The digest of the image that the module `search` finds under `name`, if the repository is
    /// `shared`.
    pub(crate) shared_digest_for_name: Option<Digest>,
}

/// The clients that have a grant. The variants go from the fewest clients to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum GrantedClients {
    /// Only clients with a cloud's short-lived password, which a new node would not have.
    ShortLivedPassword,
    LongLivedCredentials,
    /// Every client on a node that has the node identity.
    NodeIdentity,
    Anybody,
}

impl GrantedClients {
    fn audience(self) -> OutageAudience {
        match self {
            Self::ShortLivedPassword | Self::LongLivedCredentials => {
                OutageAudience::KnownCredentials
            }
            Self::NodeIdentity => OutageAudience::NodeIdentity,
            Self::Anybody => OutageAudience::Anybody,
        }
    }
}

/// Who would get a manifest or an image in an outage, or why nobody would.
type Availability = Result<GrantedClients, OfflineReadinessGap>;

/// Makes forecasts for a set of images.
pub(crate) struct Forecaster<'a> {
    repositories: &'a RepositoryPolicies,
    /// The routes of each repository. The key is `ImageName::qualified_repository`.
    routes: BTreeMap<String, Vec<PullRoute>>,
}

impl<'a> Forecaster<'a> {
    pub(crate) fn new(
        repositories: &'a RepositoryPolicies,
        proxy: &dyn PullRoutes,
        images: &[LocatedImage],
    ) -> Self {
        let mut routes = BTreeMap::new();
        for LocatedImage { name, .. } in images {
            routes
                .entry(name.qualified_repository().to_owned())
                .or_insert_with(|| proxy.routes(name));
        }
        Self {
            repositories,
            routes,
        }
    }

    /// Returns a filter that selects the facts which the forecasts of these images need. It is a
    /// Bloom filter over *words*: repository names, tags, and digests in their text form.
    pub(crate) fn fact_filter(&self, images: &[LocatedImage]) -> FactFilter {
        let mut words = Vec::new();
        for image in images {
            words.extend(
                self.routes(image)
                    .iter()
                    .map(|route| route.scope.repository.clone()),
            );
            words.extend(image.name.tag().map(str::to_owned));
            words.extend(
                image
                    .platforms
                    .keys()
                    .chain([&image.root])
                    .map(Digest::to_string),
            );
        }
        words.sort_unstable();
        words.dedup();
        FactFilter::new(&words)
    }

    /// Returns the forecast for the route on which the most clients would get the image. That is
    /// taken to be the route on which nodes have pulled the image, and a new node is assumed to use
    /// it too.
    pub(crate) fn forecast(&self, facts: &FactStore, image: &LocatedImage) -> OutageForecast {
        let is_shared = self
            .repositories
            .policy(image.name.qualified_repository())
            .is_shared;
        let pulls = self.routes(image).iter().map(|route| OutagePull {
            facts,
            route,
            image,
            is_shared: is_shared && route.is_trusted && !route.is_bypassed,
        });
        let forecasts =
            pulls.map(|pull| (pull.forecast(), pull.fact(Subject::Manifest(image.root))));
        // Among equally good routes, the one whose server has most recently confirmed or withdrawn
        // the image gives the most useful `gap`. `rev` makes the first route win any remaining tie.
        let best = forecasts.rev().max_by_key(|(forecast, root_fact)| {
            (
                forecast.by_name,
                forecast.by_digest,
                root_fact.confirmed_or_withdrawn_at(),
            )
        });
        best.map(|(forecast, _)| forecast).unwrap_or_default()
    }

    /// Returns the manifests to which the image's tag now resolves, on all routes.
    fn current_digests(&self, facts: &FactStore, image: &LocatedImage) -> Vec<Digest> {
        let resolved = |route: &PullRoute| {
            resolve_tag_for_runtime(facts, &route.scope, image.name.tag()?).ok()
        };
        self.routes(image).iter().filter_map(resolved).collect()
    }

    fn routes(&self, image: &LocatedImage) -> &[PullRoute] {
        self.routes
            .get(image.name.qualified_repository())
            .map_or(&[], Vec::as_slice)
    }
}

/// A hypothetical pull of one image on one route, by a new node during an outage.
struct OutagePull<'a> {
    facts: &'a FactStore,
    route: &'a PullRoute,
    image: &'a LocatedImage,
    /// Whether the repository is `shared`, and the route is trusted and does not bypass the swarm.
    /// The nodes' images are then served without any fact.
    is_shared: bool,
}

impl OutagePull<'_> {
    fn forecast(&self) -> OutageForecast {
        let for_root = self.availability_of(self.image.root);
        // A client needs both the index and its platform's manifest.
        let for_platform = |digest: &Digest| Ok(for_root?.min(self.availability_of(*digest)?));
        let platforms: Vec<Availability> = self.image.platforms.keys().map(for_platform).collect();
        let by_digest = platforms
            .iter()
            .copied()
            .max_by_key(|availability| availability.ok())
            .unwrap_or(for_root);
        let named_platforms = self.image.platforms.values().zip(platforms);
        let excepted =
            named_platforms.filter(|(_, availability)| availability.ok() < by_digest.ok());
        let by_name = by_digest.and_then(|granted| {
            self.check_name()?;
            Ok(granted)
        });
        let gap = match by_name {
            Ok(GrantedClients::ShortLivedPassword) => {
                Some(OfflineReadinessGap::OnlyShortLivedPasswords)
            }
            _ => by_name.err(),
        };
        let audience = |availability: Availability| match availability {
            Ok(granted) => granted.audience(),
            // This is `Nobody`, or `Unknown` for a gap that only makes the forecast uncertain.
            Err(gap) => gap.audience(),
        };
        OutageForecast {
            by_name: audience(by_name),
            by_digest: audience(by_digest),
            except_platforms: excepted.map(|(name, _)| name.clone()).collect(),
            gap,
            message: gap.map(|gap| gap.to_string()),
        }
    }

    /// Checks that the name leads to this image.
    fn check_name(&self) -> Result<(), OfflineReadinessGap> {
        let LocatedImage { name, root, .. } = self.image;
        let resolved = match (name.tag(), self.image.shared_digest_for_name) {
            (None, _) => *root,
            // The module `keep` has made this tag up for an *attachment*: an untagged manifest,
            // such as a signature, that refers to an image. Clients request it by its digest.
            _ if is_attachment_name(name, *root) => *root,
            (_, Some(found)) if self.is_shared => found,
            (Some(tag), _) => resolve_tag_for_runtime(self.facts, &self.route.scope, tag)?,
        };
        if resolved == *root {
            Ok(())
        } else {
            Err(OfflineReadinessGap::TagMoved)
        }
    }

    /// Returns who gets a manifest, and with it the blobs that it lists.
    fn availability_of(&self, digest: Digest) -> Availability {
        if self.is_shared && self.image.is_served_in_shared_repository {
            return Ok(GrantedClients::Anybody);
        }
        if self.route.is_bypassed {
            return Err(OfflineReadinessGap::BypassesSwarm);
        }
        let granted = match self.granted_clients(digest) {
            Ok(granted) => granted,
            // The agent itself asks a registry to confirm the images that containerd already has
            // (see `confirm`), but only a trusted registry. So the lack of trust is reported as the
            // reason why this image is unconfirmed.
            Err(NotServed::Unconfirmed) if !self.route.is_trusted => {
                return Err(OfflineReadinessGap::UntrustedRegistry);
            }
            // The operator has set `login_ttl` (`credentials_outage_ttl` in the code) to zero, so
            // no grant to credentials is valid.
            Err(NotServed::NoGrant)
                if self.facts.credentials_outage_ttl() == Some(Duration::ZERO) =>
            {
                return Err(OfflineReadinessGap::LoginTtlZero);
            }
            Err(reason) => return Err(reason.into()),
        };
        self.check_complete(digest)?;
        Ok(granted)
    }

    /// Checks that the nodes have all blobs of a manifest, in tasks that the clients of this route
    /// may read.
    fn check_complete(&self, manifest: Digest) -> Result<(), OfflineReadinessGap> {
        let image = self.image;
        let is_complete = (image.is_in_inventory && self.route.is_trusted)
            || image
                .complete_manifests
                .contains(&(self.route.scope.clone(), manifest));
        if is_complete {
            Ok(())
        } else if image.lacks_member_replies {
            // The member that has not replied may have the missing blobs.
            Err(OfflineReadinessGap::BlobHoldersUnknown)
        } else {
            Err(OfflineReadinessGap::Incomplete)
        }
    }

    /// Returns the largest group of clients that may be served a manifest.
    fn granted_clients(&self, manifest: Digest) -> Result<GrantedClients, NotServed> {
        let node_identity_grantees = &self.route.node_identity_grantees;
        let mut client_grantees = self.facts.grantees_with_credentials(&self.route.scope);
        client_grantees.retain(|grantee| !node_identity_grantees.contains(grantee));
        let short_lived_mark = FactValue::Text(SHORT_LIVED_PASSWORD_MARK.to_owned());
        // `Subject::Access` is a grantee's grant for the whole repository. Its value is
        // `short_lived_mark` if the grantee is a short-lived password. `last_value` has that value
        // even after the grant is withdrawn.
        let is_short_lived = |grantee: &Grantee| {
            self.fact(Subject::Access(*grantee)).last_value.as_ref() == Some(&short_lived_mark)
        };
        let (short_lived, long_lived) = client_grantees.into_iter().partition(is_short_lived);
        let grantees_of_new_node = if self.route.has_node_identity {
            node_identity_grantees.clone()
        } else {
            Vec::new()
        };
        let manifest_fact = self.fact(Subject::Manifest(manifest));
        for (granted, grantees) in [
            (GrantedClients::NodeIdentity, grantees_of_new_node),
            (GrantedClients::LongLivedCredentials, long_lived),
            (GrantedClients::ShortLivedPassword, short_lived),
        ] {
            let reach = match granted {
                GrantedClients::NodeIdentity => Reach::Repository,
                _ => Reach::PulledImages,
            };
            let request = self.access_request(manifest, grantees, reach);
            match may_serve(self.facts, &request, Some(&manifest_fact), WallTime::now()) {
                // `when_registry_down` is `allow`, or the registry has served anonymous clients.
                Ok(ServeReason::AllowPolicy | ServeReason::Public) => {
                    return Ok(GrantedClients::Anybody);
                }
                Ok(ServeReason::Credentials) => return Ok(granted),
                Err(NotServed::NoGrant) => {}
                Err(reason) => return Err(reason),
            }
        }
        Err(NotServed::NoGrant)
    }

    /// Returns the request of a client that has the credentials of all these `grantees`.
    ///
    /// One set of credentials has one grantee for the cluster's present secret, and one for each
    /// former secret. The forecast has no passwords, so it cannot tell which grantees belong
    /// together, and judges each alone. Nor can it look up whether the registry has rejected a
    /// password. That does no harm, because the fact store withdraws the grants of a rejected
    /// password.
    fn access_request(
        &self,
        manifest: Digest,
        grantees: Vec<Grantee>,
        reach: Reach,
    ) -> AccessRequest {
        let credentials_of = |in_repository| Credentials {
            names: vec![CredentialName {
                in_repository,
                // `at_server` is the grantee under which a password's rejection is recorded.
                // Computing it needs the password.
                at_server: None,
            }],
            reach,
        };
        AccessRequest {
            scope: self.route.scope.clone(),
            policy: self.route.policy,
            credentials_outage_ttl: self.facts.credentials_outage_ttl(),
            credentials: grantees.into_iter().map(credentials_of).collect(),
            // A pull reads blobs too, so a grant that allows only the reading of manifests is not
            // enough. The client needs a grant for the repository, or a lasting grant for the
            // image.
            needs: RequiredGrant::Repository,
            // A lasting grant for either of these manifests counts, because the grant for an index
            // also covers the manifests of its platforms.
            covering_image_manifests: vec![self.image.root, manifest],
        }
    }

    fn fact(&self, subject: Subject) -> Fact {
        self.facts.get(&self.route.scope, &subject)
    }
}

/// Returns the manifest that a tag resolves to, for a runtime that accepts every type of manifest.
fn resolve_tag_for_runtime(
    facts: &FactStore,
    scope: &Scope,
    tag: &str,
) -> Result<Digest, OfflineReadinessGap> {
    // A tag has two facts, because a registry may resolve it to one platform's manifest for the
    // clients that accept no multi-platform index.
    let for_index_clients = facts.get(scope, &Subject::Tag(tag.to_owned()));
    let for_no_index_clients = facts.get(scope, &Subject::TagForNoIndexClients(tag.to_owned()));
    let accepts_every_index = |_manifest_type| true;
    let (manifest, _) = resolve_tag(
        &for_index_clients,
        &for_no_index_clients,
        accepts_every_index,
    )?;
    Ok(manifest.digest)
}

#[cfg(test)]
mod tests {
    use darter_swarm::tags::{ManifestInfo, ManifestType};

    use super::*;

    #[test]
    fn an_index_is_available_for_the_platforms_that_were_known_at_the_grant() {
        let [index, amd64, arm64] = [0, 1, 2].map(|byte| Digest::Sha256([byte; 32]));
        let facts = FactStore::without_peers_or_disk();
        let route = PullRoute {
            scope: Scope {
                server: "https://r.example:443".into(),
                repository: "a".into(),
            },
            // Under this policy, a client needs a grant.
            policy: WhenRegistryDown::Seen,
            is_trusted: true,
            is_bypassed: false,
            has_node_identity: false,
            node_identity_grantees: Vec::new(),
        };
        let forecast = || {
            let image = LocatedImage {
                name: "r.example/a:1".parse().unwrap(),
                root: index,
                platforms: [(amd64, "amd64".into()), (arm64, "arm64".into())].into(),
                is_in_inventory: true,
                complete_manifests: BTreeSet::new(),
                lacks_member_replies: false,
                is_served_in_shared_repository: false,
                shared_digest_for_name: None,
            };
            OutagePull {
                facts: &facts,
                route: &route,
                image: &image,
                is_shared: true,
            }
            .forecast()
        };
        let at = |seconds| WallTime::default().plus(Duration::from_secs(seconds));
        let confirm = |digest, media_type, seconds| {
            let value = FactValue::Manifest(ManifestInfo {
                digest,
                media_type,
                length: 1,
            });
            facts.record(&route.scope, Subject::Manifest(digest), value, at(seconds));
        };
        facts.record(
            &route.scope,
            Subject::Access(Grantee::NoCredentials),
            FactValue::Yes,
            at(2),
        );
        confirm(index, ManifestType::OciIndex, 1);
        // No platform's manifest is confirmed yet.
        assert_eq!(forecast().by_digest, OutageAudience::Nobody);
        confirm(amd64, ManifestType::OciImage, 2);
        // This manifest becomes known at second 3. The anonymous grant of second 2 covers only what
        // was known by then.
        confirm(arm64, ManifestType::OciImage, 3);
        let forecast = forecast();
        assert_eq!(forecast.by_digest, OutageAudience::Anybody);
        assert_eq!(forecast.except_platforms, ["arm64"]);
        assert_eq!(
            forecast.gap,
            Some(OfflineReadinessGap::Unconfirmed),
            "the registry has not confirmed the tag"
        );
    }
}
