//! Finds an image in the cluster. A *search* here is for an image's name, and not for the holders
//! of a task.
//!
//! Nodes do not gossip the names of images, so removing an image needs no message. Each name has a
//! home, as each blob does. On demand, the home runs a *survey*, in which it asks all members for
//! an image with that name. Concurrent requests for the name share one survey.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::single_flight::SingleFlight;
use darter_exchange::questions::MemberClient;
use tokio::time::timeout;

use crate::image::{ContentDescriptor, Image, ImageName};
use crate::inventory::Inventory;
use crate::questions::{FindInCluster, FindLocally};
use crate::recorded;

/// How long a home waits for the members' replies in a survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node waits for the home: the time of a survey, and a second for the reply.
const HOME_TIMEOUT: Duration = SURVEY_TIMEOUT.saturating_add(Duration::from_secs(1));

/// How long a home reuses the result of a survey.
const SURVEY_LIFETIME: Duration = Duration::from_secs(2);

/// How long the manifests and blobs of a found image are served without another search.
const FOUND_LIFETIME: Duration = Duration::from_secs(60);

/// The limit on the cached results of surveys, and separately on the found images. At the limit,
/// the least recently used is evicted, and the next request for it needs a new search.
const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(128).unwrap();

/// Searches for images on behalf of this node's clients. Also runs the surveys for each name whose
/// home is this node.
pub(crate) struct ImageSearch {
    inventory: Arc<Inventory>,
    members: MemberClient,
    running_surveys: SingleFlight<ImageName, Option<Image>>,
    /// The results of the surveys within `SURVEY_LIFETIME`, including those that have found
    /// nothing.
    survey_results: Expiring<ImageName, Option<Image>>,
    /// The images that searches have found for this node's clients within `FOUND_LIFETIME`.
    found: Expiring<ImageName, Image>,
}

impl ImageSearch {
    pub(crate) fn new(inventory: Arc<Inventory>, members: MemberClient) -> Self {
        Self {
            inventory,
            members,
            // There is no time limit for waiting for a running survey of the same name.
            running_surveys: SingleFlight::new(Duration::MAX),
            survey_results: Expiring::new(CACHED_MAX, SURVEY_LIFETIME),
            found: Expiring::new(CACHED_MAX, FOUND_LIFETIME),
        }
    }

    /// Returns an image that has the tag in `name`, or that contains a manifest or blob with the
    /// digest in `name`. This node runs the survey if it is the home, or if the home does not
    /// reply.
    ///
    /// Of several such images, it returns the one with the latest `named_at`: the time at which
    /// containerd pointed the image's name at it, or at which the registry confirmed that name.
    pub(crate) async fn latest_in_cluster(&self, name: &ImageName) -> Option<Image> {
        match self.query_home(name).await {
            Some(found) => {
                let matches_name = |image: &Image| image.resolve(name).is_some();
                found.filter(matches_name)
            }
            None => self.latest_from_all_members(name).await,
        }
    }

    /// Like [`Self::latest_in_cluster`], for a client that is about to pull an image of a shared
    /// repository. This also records the image as facts, so that this node can serve it too, and
    /// remembers the image for [`Self::recently_found`].
    pub(crate) async fn find_and_record_as_facts(&self, name: &ImageName) -> Option<Image> {
        let image = self.latest_in_cluster(name).await?;
        recorded::record_shared_image(&self.inventory.facts, &image);
        self.found.insert(name.clone(), image.clone());
        Some(image)
    }

    /// Looks for the manifest or blob with the digest in `name` among the images that were found
    /// within `FOUND_LIFETIME`. Returns `None` if `name` has no digest, because a tag always needs
    /// a search.
    pub(crate) fn recently_found(&self, name: &ImageName) -> Option<ContentDescriptor> {
        name.digest()?;
        self.found.find_map(|image| image.resolve(name))
    }

    /// Runs or joins a survey, unless `survey_results` has a result for the name.
    pub(crate) async fn latest_from_all_members(&self, name: &ImageName) -> Option<Image> {
        match self.survey_results.get(name) {
            Some(image) => image,
            None => {
                self.running_surveys
                    .run_or_join_sharing_result(name.clone(), self.run_survey(name))
                    .await
            }
        }
    }

    async fn run_survey(&self, name: &ImageName) -> Option<Image> {
        let question = &FindLocally(name.clone());
        let ask = |member| async move { self.members.ask(member, question).await.ok() };
        // A pull of the image usually follows. So the inventory also starts to import the image's
        // runtime blobs into the cache.
        let (on_this_node, on_other_members) = tokio::join!(
            self.inventory.find_and_start_cache_import(name),
            self.members.query_all(SURVEY_TIMEOUT, ask)
        );
        let images = on_other_members
            .into_iter()
            .flatten()
            .chain(on_this_node)
            .filter(|image| image.resolve(name).is_some());
        let latest = images.max_by_key(|image| image.named_at);
        self.survey_results.insert(name.clone(), latest.clone());
        latest
    }

    /// Queries the name's home. Returns `None` if the home does not reply or is this node, and
    /// `Some(None)` if the home has found no such image.
    async fn query_home(&self, name: &ImageName) -> Option<Option<Image>> {
        // In the ranking, `None` stands for this node.
        let home = (*self.members.ranked_as_home_of(&name.to_string()).first()?)?;
        let question = FindInCluster(name.clone());
        let answer = timeout(HOME_TIMEOUT, self.members.ask(home, &question)).await;
        answer.ok()?.ok()
    }
}
