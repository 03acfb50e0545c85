//! Images by name. The rest of the agent knows blobs by digest; this crate knows that some blobs together are
//! `registry.example.org/team/app:1.2`, which nodes have that image, and which nodes keep it.
//!
//! Reading order:
//!
//! 1. `image` has the vocabulary, and [`manifest`] reads manifests.
//! 2. `inventory` lists the images of this node: those that `containerd` names, and those that clients pulled through the agent.
//!    `content` finds their blobs.
//! 3. `search` finds an image on other nodes, with the requests in `members`.
//! 4. `keep` has a number of nodes hold an image.
//!
//! Not here: moving blobs (crate `exchange`), and answering clients (`proxy::shared`).

pub mod manifest;

mod containerd;
mod content;
mod image;
mod inventory;
mod keep;
mod members;
mod search;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_config::{Config, Repositories};
use darter_exchange::gossip::Roster;
use darter_exchange::pull::{BlobStream, Flights, PullError};
use darter_store::Store;
use darter_swarm::times;
use darter_transport::{NetError, Stream, Transport};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use content::Content;
pub use image::{ImageName, ImagePart, NameError};
use inventory::Inventory;
pub use keep::KeepError;
use keep::Keeper;
use members::{ImageRequest, Members};
use search::Search;
pub use search::{ListedImage, Listing};

/// How long a client waits for a blob of a fresh import, which its node reads once before it offers it. containerd waits 30 s.
const OFFER_PATIENCE: Duration = Duration::from_secs(20);

/// The images of one cluster, as one agent sees them.
pub struct Images {
    repositories: Repositories,
    flights: Arc<Flights>,
    inventory: Arc<Inventory>,
    search: Search,
    keeper: Keeper,
}

impl Images {
    /// Reads which images the last run kept, so it blocks for a moment. `peers` is `None` for an agent without a secret.
    #[must_use]
    pub fn new(
        config: &Config,
        store: Arc<Store>,
        flights: Arc<Flights>,
        peers: Option<(Transport, watch::Receiver<Arc<Roster>>)>,
    ) -> Arc<Self> {
        let content = Content::new(store.clone(), config.cache.runtime_blobs.clone());
        let inventory = Arc::new(Inventory::new(content, config.cache.runtime_socket.clone()));
        let members = Members::new(peers);
        Arc::new(Self {
            repositories: config.repositories.clone(),
            search: Search::new(inventory.clone(), members.clone()),
            keeper: Keeper::new(config, inventory.clone(), members, store, flights.clone()),
            inventory,
            flights,
        })
    }

    /// The operator's settings for repositories.
    #[must_use]
    pub fn repositories(&self) -> &Repositories {
        &self.repositories
    }

    /// Notes that a registry gave a client this manifest for this name.
    pub fn note_pulled(&self, name: ImageName, manifest: ImagePart) {
        self.inventory.note_pulled(name, manifest);
    }

    /// The manifest or blob that a tag or digest stands for in an image that some node has.
    pub async fn find(&self, name: &ImageName) -> Option<ImagePart> {
        let image = self.search.find(name).await?;
        let root = image.root()?.digest;
        self.flights.names().name(root, &image.name.to_string());
        self.flights
            .names()
            .list(root, image.parts.iter().map(|part| part.digest));
        image.part(name)
    }

    /// The same for a digest in an image that was found within the last minute. No node is asked.
    #[must_use]
    pub fn found_lately(&self, name: &ImageName) -> Option<ImagePart> {
        self.search.found_lately(name)
    }

    /// Opens a part of an image without its registry, and waits for the first bytes.
    ///
    /// # Errors
    /// If no node gives the part, or the cache has no room for it.
    pub async fn open(&self, part: ImagePart, range: Range<u64>) -> Result<BlobStream, PullError> {
        let deadline = Instant::now() + OFFER_PATIENCE;
        loop {
            let mut bytes = self
                .flights
                .open_from_peers(part.task(), part.length, range.clone())
                .await?;
            match bytes.next().await {
                Some(Err(
                    PullError::Unavailable { .. } | PullError::Refused | PullError::Resting,
                )) if Instant::now() < deadline => {}
                Some(Err(error)) => return Err(error),
                first => return Ok(stream::iter(first).chain(bytes).boxed()),
            }
            drop(bytes);
            sleep(times::PAUSE).await;
        }
    }

    /// Asks all members for their images.
    pub async fn list(&self) -> Listing {
        self.search.list().await
    }

    /// Has `copies` nodes keep an image that this node has, until it is released.
    ///
    /// # Errors
    /// See [`KeepError`].
    pub async fn keep(&self, name: &ImageName, copies: u8) -> Result<(), KeepError> {
        self.keeper.keep(name, copies).await
    }

    /// Ends the keeping of an image. Its blobs stay in the caches like any others.
    pub async fn release(&self, name: &ImageName) {
        self.keeper.release(name).await;
    }

    /// A problem that the operator has to mend, with the cure.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.inventory.problem().or_else(|| self.keeper.problem())
    }

    /// Follows the runtime's images and replaces lost copies. It never ends.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.keeper.run().await })
    }

    /// Answers the request of another member.
    pub fn serve(self: Arc<Self>, mut stream: Stream) -> BoxFuture<'static, Result<(), NetError>> {
        Box::pin(async move {
            let Ok(request) = timeout(times::TIMEOUT, stream.receive()).await else {
                return Ok(());
            };
            match request? {
                None => Ok(()),
                Some(ImageRequest::Has(name)) => {
                    stream.send_last(&self.inventory.find(&name).await).await
                }
                Some(ImageRequest::Find(name)) => {
                    stream.send_last(&self.search.survey(&name).await).await
                }
                Some(ImageRequest::List) => {
                    members::send_list(stream, self.inventory.list().await).await
                }
                Some(ImageRequest::Keep(order)) => {
                    members::send_when_done(stream, self.keeper.obey(order)).await
                }
            }
        })
    }
}
