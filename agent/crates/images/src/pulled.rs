//! Finds the images that clients have pulled through agents, from the cluster's facts, and says
//! which of them the nodes still have, on one node or spread over several.
//!
//! `inventory` knows only the images that are complete on one node and come from a trusted
//! registry, which is one that the operator has listed. This module also covers the other
//! registries, and the images that have lost a layer. It covers the images whose blobs are spread
//! over several nodes too, such as the seeds (the agents that store blobs for the others). It does
//! no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::server::Server;
use darter_facts::FactStore;
use darter_facts::fact::{Fact, FactValue, Scope, Subject};
use darter_facts::possession;
use darter_facts::store::trusted_image_repository;
use darter_tracker::{Digest, TaskId};

use crate::forecast::PullRoutes;
use crate::holdings::{Holdings, NodeOrSelfSet};
use crate::image::{ImageContent, ImageName, ManifestEntries};

/// How long a tag stays listed after its last pull, once no node has even its manifest. Facts last
/// for months, and the tags of old builds would crowd out the others.
const ABSENT_TAG_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// An image that a client has pulled, and what is left of it.
#[derive(Clone, Debug)]
pub(crate) struct PulledImage {
    pub(crate) name: ImageName,
    pub(crate) root: Digest,
    /// The repository at the server that has served it.
    pub(crate) scope: Scope,
    /// Whether any node has `root`, the image's manifest or index. If none has, the client has
    /// perhaps looked the image up without downloading it.
    pub(crate) has_root: bool,
    /// If the root is an index, those of its manifests that some node has, with their platforms.
    pub(crate) platforms: BTreeMap<Digest, String>,
    /// The manifests of which every blob is on some node. An index counts if one of its platforms
    /// does.
    pub(crate) complete_manifests: BTreeSet<Digest>,
    /// The nodes that have all manifests and blobs for at least one of the image's platforms.
    pub(crate) nodes_with_whole_image: NodeOrSelfSet,
    /// The length of the manifests and blobs of all platforms whose manifest some node has.
    pub(crate) bytes: u64,
}

/// A repository from which clients have pulled.
pub(crate) struct PulledRepository {
    scope: Scope,
    /// Any name in the repository, as clients spell it.
    name: ImageName,
    is_trusted: bool,
    facts: BTreeMap<Subject, Fact>,
}

/// Returns the repositories that have manifests among `facts`. `known` has further image names,
/// which help to name a repository whose facts do not.
pub(crate) fn repositories<'a>(
    facts: &FactStore,
    proxy: &dyn PullRoutes,
    known: impl Iterator<Item = &'a ImageName>,
) -> Vec<PulledRepository> {
    let known: BTreeMap<&str, &ImageName> = known
        .map(|name| (name.qualified_repository(), name))
        .collect();
    let mut known_by_scope = BTreeMap::new();
    for name in known.into_values() {
        for route in proxy.routes(name) {
            known_by_scope.insert(route.scope, name.clone());
        }
    }
    let mut found = Vec::new();
    for (scope, facts) in facts.read_all(Clone::clone) {
        if !facts.values().any(|fact| manifest_of(fact).is_some()) {
            continue;
        }
        let name = recorded_name(&facts)
            .or_else(|| known_by_scope.get(&scope).cloned())
            .or_else(|| name_at_server(&scope));
        let Some(name) = name else { continue };
        // If the proxy no longer sends pulls of `name` to the server of `scope`, a new node would
        // never look these facts up.
        let routes = proxy.routes(&name);
        if let Some(route) = routes.iter().find(|route| route.scope == scope) {
            found.push(PulledRepository {
                is_trusted: route.is_trusted,
                scope,
                name,
                facts,
            });
        }
    }
    found
}

/// Returns the name that a node has recorded. Only the nodes that have pulled from a trusted
/// registry record one. Only the repository is recorded, so the tag is a placeholder.
fn recorded_name(facts: &BTreeMap<Subject, Fact>) -> Option<ImageName> {
    let (registry, path) = trusted_image_repository(facts)?.split_once('/')?;
    ImageName::new(registry, path, "latest")
}

/// Returns the name under which a client asks the repository's server directly.
fn name_at_server(scope: &Scope) -> Option<ImageName> {
    let server: Server = scope.server.parse().ok()?;
    ImageName::new(&server.authority(), &scope.repository, "latest")
}

/// Returns the manifest that a fact names, even if the registry has since withdrawn it.
fn manifest_of(fact: &Fact) -> Option<ImageContent> {
    match fact.last_value {
        Some(FactValue::Manifest(resolved)) => Some(resolved.into()),
        _ => None,
    }
}

impl PulledRepository {
    /// Returns the repository's manifests, by their tasks.
    pub(crate) fn manifests(&self) -> impl Iterator<Item = (TaskId, ImageContent)> {
        let manifests = self.facts.values().filter_map(manifest_of);
        manifests.filter_map(|manifest| Some((self.own_task(manifest.digest)?, manifest)))
    }

    /// Returns the repository's images. For each of the [`Self::manifests`] that some node has,
    /// `entries` has the manifests or blobs that it lists.
    pub(crate) fn images(
        &self,
        holdings: &Holdings,
        entries: &BTreeMap<TaskId, ManifestEntries>,
    ) -> Vec<PulledImage> {
        let mut images = Vec::new();
        for (subject, fact) in &self.facts {
            // A narrow tag is a tag as it resolves for clients that accept no index.
            let reference = match subject {
                Subject::Tag(tag) | Subject::TagForNoIndexClients(tag) => tag.clone(),
                Subject::Manifest(digest) => digest.to_string(),
                _ => continue,
            };
            let name = ImageName::new(
                self.name.registry(),
                self.name.repository_path(),
                &reference,
            );
            let Some((name, root)) = name.zip(manifest_of(fact)) else {
                continue;
            };
            let is_recent_tag = name.tag().is_some() && is_recent(fact.confirmed_at);
            let image = self.locate(name, root, holdings, entries);
            // A fact has no value once the registry has withdrawn it. Such an image is listed only
            // if the nodes still have all of one platform.
            let is_in_use = fact.value().is_some() && (image.has_root || is_recent_tag);
            if is_in_use || !image.complete_manifests.is_empty() {
                images.push(image);
            }
        }
        images
    }

    /// Finds out which nodes have which of an image's manifests and blobs.
    fn locate(
        &self,
        name: ImageName,
        root: ImageContent,
        holdings: &Holdings,
        entries: &BTreeMap<TaskId, ManifestEntries>,
    ) -> PulledImage {
        let mut image = PulledImage {
            name,
            root: root.digest,
            scope: self.scope.clone(),
            has_root: self.entries_of(root, entries).is_some(),
            platforms: BTreeMap::new(),
            complete_manifests: BTreeSet::new(),
            nodes_with_whole_image: NodeOrSelfSet::new(),
            bytes: 0,
        };
        let mut lengths = BTreeMap::new();
        for (manifest, platform) in self.platforms(root, entries) {
            let Some(blobs) = self.entries_of(manifest, entries) else {
                continue;
            };
            if manifest != root {
                let platform = platform.unwrap_or_else(|| manifest.digest.to_string());
                image.platforms.insert(manifest.digest, platform);
            }
            let blobs = blobs.iter().map(|(blob, _)| *blob);
            let contents: Vec<ImageContent> = [root, manifest].into_iter().chain(blobs).collect();
            lengths.extend(contents.iter().map(|item| (item.digest, item.length)));
            let holders = contents
                .iter()
                .map(|item| holdings.holders_of_any(&self.tasks(*item)));
            let holders: Vec<NodeOrSelfSet> = holders.collect();
            if holders.iter().all(|nodes| !nodes.is_empty()) {
                image
                    .complete_manifests
                    .extend([root.digest, manifest.digest]);
            }
            let with_all = holders.into_iter().reduce(|some, others| &some & &others);
            image
                .nodes_with_whole_image
                .extend(with_all.unwrap_or_default());
        }
        // The lengths are what the manifest's pusher has claimed.
        image.bytes = lengths.into_values().fold(0, u64::saturating_add);
        image
    }

    /// Returns the manifests that list blobs: `root` itself, or those below it that the registry
    /// has served.
    fn platforms(
        &self,
        root: ImageContent,
        entries: &BTreeMap<TaskId, ManifestEntries>,
    ) -> ManifestEntries {
        if !is_index(root) {
            return vec![(root, None)];
        }
        let mut listed = self.entries_of(root, entries).cloned().unwrap_or_default();
        // If an index has entries with a platform, its other entries are attestations.
        if listed.iter().any(|(_, platform)| platform.is_some()) {
            listed.retain(|(_, platform)| platform.is_some());
        }
        listed.retain(|(manifest, _)| {
            let served = self.facts.get(&Subject::Manifest(manifest.digest));
            !is_index(*manifest) && served.and_then(manifest_of) == Some(*manifest)
        });
        listed
    }

    /// Returns what a manifest lists, or `None` if no node has the manifest.
    fn entries_of<'a>(
        &self,
        manifest: ImageContent,
        entries: &'a BTreeMap<TaskId, ManifestEntries>,
    ) -> Option<&'a ManifestEntries> {
        entries.get(&self.own_task(manifest.digest)?)
    }

    /// Returns the tasks from which the proxy would serve a manifest or blob in an outage.
    fn tasks(&self, item: ImageContent) -> Vec<TaskId> {
        let is_blob = item.manifest_type.is_none();
        match self.facts.get(&Subject::possession(item.digest)) {
            // A proof of possession lets the repository use the blob in other repositories' tasks.
            Some(proof) if !self.is_trusted && is_blob => {
                possession::readable_tasks(&self.scope, item.digest, proof)
            }
            _ => Vec::from_iter(self.own_task(item.digest)),
        }
    }

    /// Returns the task in which the repository's own pulls store a manifest or blob. An untrusted
    /// registry's repository has no task for a SHA-512 digest.
    fn own_task(&self, digest: Digest) -> Option<TaskId> {
        if self.is_trusted {
            Some(TaskId::blob(digest))
        } else {
            possession::repository_task(&self.scope, digest)
        }
    }
}

fn is_index(manifest: ImageContent) -> bool {
    manifest.manifest_type.is_some_and(|kind| kind.is_index())
}

fn is_recent(pulled_at: WallTime) -> bool {
    pulled_at.age() < ABSENT_TAG_TTL
}
