//! Finds an image in the cluster.
//!
//! Nodes do not announce names, so removing an image needs no message. Each name has a home, which
//! queries all members on demand and shares the result among concurrent requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use darter_exchange::gossip::Member;
use darter_swarm::{rendezvous, times};
use darter_tracker::{Digest, TaskId};
use lru::LruCache;
use serde::Serialize;
use tokio::time::{Instant, timeout};

use crate::image::{Image, ImageName, ImagePart, ImageSummary};
use crate::inventory::Inventory;
use crate::members::{ImageRequest, MemberClient};

/// How long a home waits for the members.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a home reuses the result of a survey.
const SURVEY_LIFETIME: Duration = Duration::from_secs(2);

/// How long the parts of a found image are served without another search.
const FOUND_LIFETIME: Duration = Duration::from_secs(60);

/// The number of cached surveys and found images. The oldest is evicted and searched for again.
const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(128).unwrap();

/// The last survey for a name: when it ended, and its result. The lock is held while the members
/// are asked.
type Survey = tokio::sync::Mutex<Option<(Instant, Option<Image>)>>;

/// The images of the cluster.
#[derive(Debug, Serialize)]
pub struct ImageListing {
    /// Sorted by name. A tag that refers to different images on different nodes has an entry for
    /// each.
    pub images: Vec<ListedImage>,
    /// Members that did not reply, or whose release does not support images.
    pub silent: Vec<SocketAddr>,
}

/// One image of the cluster.
#[derive(Debug, Serialize)]
pub struct ListedImage {
    name: ImageName,
    digest: String,
    bytes: u64,
    /// The number of nodes that have it.
    nodes: usize,
    /// The number of those that keep it.
    kept: usize,
}

/// Finds images.
pub(crate) struct ImageSearch {
    inventory: Arc<Inventory>,
    members: MemberClient,
    surveys: Mutex<LruCache<ImageName, Arc<Survey>>>,
    found: Mutex<LruCache<ImageName, (Instant, Image)>>,
}

impl ImageSearch {
    pub(crate) fn new(inventory: Arc<Inventory>, members: MemberClient) -> Self {
        let surveys = Mutex::new(LruCache::new(CACHED_MAX));
        Self {
            inventory,
            members,
            surveys,
            found: Mutex::new(LruCache::new(CACHED_MAX)),
        }
    }

    /// Returns the latest image with this tag or part. If the home does not reply, this node runs
    /// the survey.
    pub(crate) async fn find(&self, name: &ImageName) -> Option<Image> {
        let image = match self.query_home(name).await {
            Some(answer) => answer.filter(|image| image.part(name).is_some())?,
            None => self.survey(name).await?,
        };
        self.inventory.record_found(&image);
        lock(&self.found).put(name.clone(), (Instant::now(), image.clone()));
        Some(image)
    }

    pub(crate) fn find_recent(&self, name: &ImageName) -> Option<ImagePart> {
        name.digest()?;
        let found = lock(&self.found);
        found
            .iter()
            .filter(|(_, (at, _))| at.elapsed() < FOUND_LIFETIME)
            .find_map(|(_, (_, image))| image.part(name))
    }

    /// Queries all members, unless a recent result is cached.
    pub(crate) async fn survey(&self, name: &ImageName) -> Option<Image> {
        let survey = lock(&self.surveys)
            .get_or_insert(name.clone(), Arc::default)
            .clone();
        let mut survey = survey.lock().await;
        if let Some((_, image)) = survey
            .as_ref()
            .filter(|(ended, _)| ended.elapsed() < SURVEY_LIFETIME)
        {
            return image.clone();
        }
        let ask = |member| self.members.image(member, ImageRequest::Has(name.clone()));
        let (own, others) = tokio::join!(
            self.inventory.find(name),
            self.members.query_all(SURVEY_TIMEOUT, ask)
        );
        let images = others
            .into_iter()
            .flatten()
            .chain(own)
            .filter(|image| image.part(name).is_some());
        let latest = images.max_by_key(|image| image.named_at);
        *survey = Some((Instant::now(), latest.clone()));
        latest
    }

    pub(crate) async fn list(&self) -> ImageListing {
        let ask =
            |member: Member| async move { Some((member.peer, self.members.list(member).await?)) };
        let (own, others) = tokio::join!(
            self.inventory.list(),
            self.members.query_all(times::STALE, ask)
        );
        let others: BTreeMap<_, _> = others.into_iter().collect();
        let addresses = self.members.others().into_iter().map(|member| member.peer);
        let silent = addresses
            .filter(|address| !others.contains_key(address))
            .collect();
        let mut images = BTreeMap::new();
        for ImageSummary {
            name,
            digest,
            bytes,
            is_kept,
        } in own.into_iter().chain(others.into_values().flatten())
        {
            let entry = images.entry((name.clone(), digest));
            let listed = entry.or_insert_with(|| ListedImage {
                name,
                digest: digest.to_string(),
                bytes,
                nodes: 0,
                kept: 0,
            });
            listed.nodes += 1;
            listed.kept += usize::from(is_kept);
        }
        ImageListing {
            images: images.into_values().collect(),
            silent,
        }
    }

    /// Queries the name's home. Returns `None` if it does not reply or is this node.
    async fn query_home(&self, name: &ImageName) -> Option<Option<Image>> {
        let roster = self.members.roster()?;
        let key = TaskId::blob(Digest::Sha256(
            blake3::hash(name.to_string().as_bytes()).into(),
        ));
        let all = roster
            .members
            .values()
            .chain([&roster.me])
            .map(|member| (member.id, member.role));
        let home = *roster.members.get(rendezvous::order(&key, all).first()?)?;
        timeout(
            SURVEY_TIMEOUT + times::PAUSE,
            self.members.image(home, ImageRequest::Find(name.clone())),
        )
        .await
        .ok()?
    }
}
