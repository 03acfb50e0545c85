//! Keeps an image on a number of nodes, its *keepers*, and replaces any keeper that leaves.
//!
//! An *order* asks a node to keep an image, and says how many nodes should do so. It comes from an
//! operator's command, or from a *rule*, which is the `keep` setting of a repository. A *release*
//! is an order for zero copies, which ends the keeping of that image.
//!
//! All members rank the nodes the same way (`ranking`). Each node that has an order periodically
//! *places* it: it sends the order to the nodes in rank order, until enough nodes have replied that
//! they keep the image. If those keepers do not include the sending node, it drops the order from
//! its *ledger*, which is the list of its orders in the cache directory (see the module `ledger`).
//! Placing needs no coordinator, and a copy is dropped only after its replacement is complete.
//!
//! The module `sent_orders` remembers which orders from rules this node has already sent.

mod ledger;
mod question;
mod sent_orders;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_common::readable::abbreviated_list;
use darter_config::{Config, RepositoryPolicies};
use darter_exchange::gossip::Member;
use darter_exchange::pull::Pulls;
use darter_exchange::questions::{Answerers, MemberClient};
use darter_images::{ContentDescriptor, Image, ImageName, Images};
use darter_store::Store;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use self::ledger::KeepLedger;
use self::question::{KeepOrder, KeepReply};
use self::sent_orders::SentKeepOrders;
use crate::ranking::{self, STAND_INS_MAX};

/// How often a node checks for new images and membership changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How often a node sends its orders again while the members stay the same.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// The number of attempts to pull one blob, a second apart. A peer that has the blob only in its
/// runtime must hash the blob before it can share it. That hashing may still be in progress.
const FETCH_ATTEMPTS: usize = 10;

/// How long members may take to accept a release.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node reports that it has declined an order. An order that is still in force comes
/// again in each round.
const DECLINED_REPORT_TTL: Duration = ROUND_INTERVAL.saturating_mul(2);

/// The reason an image is not kept as ordered.
#[derive(Debug, thiserror::Error)]
pub enum KeepError {
    /// The image is not complete on this node, so no order was sent. The message names the likely
    /// causes.
    #[error(
        "{0} cannot be kept: it has to fit into this node's cache, and `registries` has to name \
         its registry"
    )]
    NotHere(ImageName),
    /// Too few nodes keep the image. The existing keepers continue to look for further keepers.
    #[error(
        "{name} is kept on {kept} of {copies} nodes. More nodes with enough cache space are \
         needed: kept images may fill at most half of cache.max_size, and must leave \
         cache.min_free free"
    )]
    TooFewNodes {
        /// The image.
        name: ImageName,
        /// The number of nodes that keep the image.
        kept: usize,
        /// The requested number of copies.
        copies: u8,
    },
    /// Too few nodes keep the image, and some did not answer.
    #[error(
        "{name} is kept on {kept} of {copies} nodes, and {} did not answer. Open the port of these \
         addresses between the nodes, for TCP and UDP",
        abbreviated_list(silent)
    )]
    Unanswered {
        /// The image.
        name: ImageName,
        /// The number of nodes that keep the image.
        kept: usize,
        /// The requested number of copies.
        copies: u8,
        /// The peer addresses of the nodes that did not answer.
        silent: Vec<SocketAddr>,
    },
    /// A node has rejected the order in favour of another, usually a later one for the same name.
    #[error("a later order for {0} is in force; if none was issued, compare the nodes' clocks")]
    Superseded(ImageName),
}

/// Issues and carries out orders to keep images. Each node has one.
pub struct Keeper {
    repositories: RepositoryPolicies,
    images: Arc<Images>,
    members: MemberClient,
    store: Arc<Store>,
    pulls: Arc<Pulls>,
    /// Locked while an order is carried out, so that two orders never count on the same free space
    /// in the cache.
    ledger: tokio::sync::Mutex<KeepLedger>,
    /// The message about an order that has too few keepers, if there is such an order.
    too_few_keepers_message: Mutex<Option<String>>,
    /// The image of the last order for which this node had no room, and the time of that order.
    last_declined: Mutex<Option<(ImageName, Instant)>>,
}

impl Keeper {
    /// Reads the ledger, and pins its images. Blocks briefly.
    pub fn new(
        config: &Config,
        images: Arc<Images>,
        members: MemberClient,
        store: Arc<Store>,
        pulls: Arc<Pulls>,
    ) -> Self {
        let repositories = config.repositories.clone();
        let mut ledger = KeepLedger::read(store.path());
        ledger.apply_rules(|name| repositories.policy(name.qualified_repository()).kept_copies);
        store.replace_kept_image_pins(ledger.blobs().into_keys().collect());
        images.set_kept(ledger.images());
        Self {
            repositories,
            images,
            members,
            store,
            pulls,
            ledger: ledger.into(),
            too_few_keepers_message: Mutex::default(),
            last_declined: Mutex::default(),
        }
    }

    /// Returns the message about an order that has too few keepers, or that this node has declined.
    pub fn problem(&self) -> Option<String> {
        let declined = lock(&self.last_declined)
            .as_ref()
            .filter(|(_, declined_at)| declined_at.elapsed() < DECLINED_REPORT_TTL)
            .map(|(name, _)| {
                format!(
                    "this node has no room to keep {name}: kept images may fill at most half of \
                     cache.max_size, and must leave cache.min_free free"
                )
            });
        lock(&self.too_few_keepers_message).clone().or(declined)
    }

    /// Has this node carry out the orders of other members.
    pub fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        answerers.register(self, |keeper, _, order: KeepOrder| async move {
            keeper.execute(order).await
        });
    }

    /// Carries out a command to keep one of this node's images on `copies` nodes.
    pub(crate) async fn keep(&self, name: &ImageName, copies: u8) -> Result<(), KeepError> {
        let image = self.images.find_local(name).await;
        let image = image.ok_or_else(|| KeepError::NotHere(name.clone()))?;
        // `named_at` is normally the time at which the image got its name. It also decides which of
        // two orders for one name is the later one, so it is set to the time of the command.
        self.place(&KeepOrder {
            image: Image {
                named_at: SystemTime::now(),
                ..image
            },
            copies,
            is_by_rule: false,
        })
        .await
    }

    /// Sends a release to all members. A keeper that misses the release finds out when it next
    /// sends its own order to the other keepers, which reply that the order is superseded. An
    /// image's only keeper cannot find out in that way.
    pub async fn release(&self, name: &ImageName) {
        let image = Image {
            name: name.clone(),
            named_at: SystemTime::now(),
            contents: Vec::new(),
        };
        let order = KeepOrder {
            image,
            copies: 0,
            is_by_rule: false,
        };
        let release_on = |member| self.members.ask(member, &order).map(Result::ok);
        tokio::join!(
            self.execute(order.clone()),
            self.members.query_all(RELEASE_TIMEOUT, release_on)
        );
    }

    /// Places the orders that rules require. In each *round*, it places all of this node's orders
    /// again. A round begins when the members change, or `ROUND_INTERVAL` after the last round.
    /// Never returns.
    pub async fn run(&self) {
        let mut sent_orders = SentKeepOrders::default();
        // The orders that have found too few keepers, and are retried in the next round.
        let mut unplaced: Vec<KeepOrder> = Vec::new();
        let mut last_round_at = Instant::now();
        let mut last_roster = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let mut orders = self.due_rule_orders(&mut sent_orders).await;
            let roster = self.members.roster();
            let is_round = roster != last_roster || last_round_at.elapsed() >= ROUND_INTERVAL;
            if is_round {
                last_round_at = Instant::now();
                last_roster = roster;
                // An order is retried only if its image is still on this node, and is still among
                // the latest of its repository. `sent_orders` has forgotten all other images.
                orders.extend(
                    unplaced
                        .drain(..)
                        .filter(|order| sent_orders.contains(&order.image)),
                );
            }
            let mut problem = None;
            for order in orders {
                if let Err(error @ (KeepError::TooFewNodes { .. } | KeepError::Unanswered { .. })) =
                    self.place(&order).await
                {
                    problem = Some(error);
                    let name = &order.image.name;
                    let top_manifest = order.image.root();
                    unplaced.retain(|other| {
                        (&other.image.name, other.image.root()) != (name, top_manifest)
                    });
                    unplaced.push(order);
                }
            }
            if is_round {
                problem = self.resend_ledger_orders().await.or(problem);
            }
            if is_round || problem.is_some() {
                *lock(&self.too_few_keepers_message) = problem.map(|error| error.to_string());
            }
        }
    }

    /// Returns the orders that are due for the local images that a rule keeps. An order is due if
    /// its image is new or has gained a platform.
    ///
    /// A rule keeps only the five latest images of a repository, by their `named_at`. That is the
    /// time at which containerd assigned the image's name, or the registry last confirmed that
    /// name. The keepers must hear when that time changes, so an order is also due if the image's
    /// `named_at` has advanced by a minute, or past that of another image in the repository.
    async fn due_rule_orders(&self, sent_orders: &mut SentKeepOrders) -> Vec<KeepOrder> {
        let is_kept = |repository: &str| self.copies_by_rule(repository) > 0;
        let images = self.images.local_images(is_kept).await;
        let order_for = |image: Image| KeepOrder {
            copies: self.copies_by_rule(image.name.qualified_repository()),
            image,
            is_by_rule: true,
        };
        sent_orders
            .update_and_select_due(images)
            .into_iter()
            .map(order_for)
            .collect()
    }

    /// Places the orders in this node's ledger again. Returns an error if an order has too few
    /// keepers.
    async fn resend_ledger_orders(&self) -> Option<KeepError> {
        let orders: Vec<KeepOrder> = self
            .ledger
            .lock()
            .await
            .orders_except_releases()
            .cloned()
            .collect();
        let mut problem = None;
        for order in orders {
            if let Err(error @ (KeepError::TooFewNodes { .. } | KeepError::Unanswered { .. })) =
                self.place(&order).await
            {
                problem = Some(error);
            }
        }
        problem
    }

    /// Sends an order to the highest-ranked nodes, and moves down the ranking when one refuses or
    /// does not reply. Drops the order from this node's ledger if enough other nodes keep the
    /// image, or if the order is superseded.
    async fn place(&self, order: &KeepOrder) -> Result<(), KeepError> {
        // The keepers may need blobs that this node has only in its runtime. Peers can get those
        // only after their import into the cache.
        self.images.wait_until_shared(&order.image).await;
        let name = order.image.name.clone();
        let copies = usize::from(order.copies);
        let mut candidates = self
            .candidates(&name)
            .into_iter()
            .take(copies + STAND_INS_MAX);
        let mut keepers = Vec::new();
        let mut silent = Vec::new();
        while keepers.len() < copies {
            let asked: Vec<_> = candidates.by_ref().take(copies - keepers.len()).collect();
            if asked.is_empty() {
                let kept = keepers.len();
                let copies = order.copies;
                return Err(if silent.is_empty() {
                    KeepError::TooFewNodes { name, kept, copies }
                } else {
                    KeepError::Unanswered {
                        name,
                        kept,
                        copies,
                        silent,
                    }
                });
            }
            let replies = join_all(asked.iter().map(|node| self.send_order(*node, order))).await;
            if replies.contains(&Some(KeepReply::Superseded)) {
                self.drop_order(order).await;
                return Err(KeepError::Superseded(name));
            }
            for (node, reply) in asked.into_iter().zip(replies) {
                match reply {
                    Some(KeepReply::Done) => keepers.push(node),
                    Some(_) => {}
                    None => silent.extend(node.map(|member| member.peer_address)),
                }
            }
        }
        // `None` stands for this node.
        let is_this_node_a_keeper = keepers.iter().any(Option::is_none);
        if !is_this_node_a_keeper {
            self.drop_order(order).await;
        }
        Ok(())
    }

    /// Returns the nodes in rank order. `None` is this node.
    fn candidates(&self, name: &ImageName) -> Vec<Option<Member>> {
        // An agent without a cluster secret has no roster, and is the only candidate.
        let Some(roster) = self.members.roster() else {
            return vec![None];
        };
        // The images of a repository share layers, and so get the same nodes.
        let ranked = ranking::rank(
            name.qualified_repository(),
            roster.other_members.values().copied().chain([roster.me]),
        );
        ranked
            .into_iter()
            .map(|member| (member != roster.me).then_some(member))
            .collect()
    }

    /// Has `node` carry out an order. A `node` of `None` is this node. Returns `None` if the node
    /// does not reply.
    async fn send_order(&self, node: Option<Member>, order: &KeepOrder) -> Option<KeepReply> {
        match node {
            Some(member) => {
                let reply = self.members.ask(member, order).await.ok();
                if reply == Some(KeepReply::Done) {
                    // The keeper needs the facts about the image to serve it in an outage.
                    self.images.send_facts_to(member, &order.image).await;
                }
                reply
            }
            None => Some(self.execute(order.clone()).await),
        }
    }

    /// Fetches the blobs of an order, and then records the order in the ledger. Any earlier orders
    /// that the new order replaces stay in force until then.
    async fn execute(&self, order: KeepOrder) -> KeepReply {
        // An order from a rule must match this node's own `keep` setting. Otherwise nodes would
        // keep passing around the orders of a rule that the operator has removed.
        if order.is_by_rule
            && order.copies != self.copies_by_rule(order.image.name.qualified_repository())
        {
            return KeepReply::Failed;
        }
        let mut ledger = self.ledger.lock().await;
        let mut next_ledger = ledger.clone();
        let reply = next_ledger.insert(order.clone());
        if reply != KeepReply::Done {
            return reply;
        }
        let blobs = next_ledger.blobs();
        let total_bytes = blobs
            .values()
            .fold(0, |sum: u64, length| sum.saturating_add(*length));
        if order.copies > 0 && !self.store.has_room_for_kept_images(total_bytes) {
            *lock(&self.last_declined) = Some((order.image.name, Instant::now()));
            return KeepReply::Failed;
        }
        lock(&self.last_declined).take_if(|(name, _)| *name == order.image.name);
        // The blobs of both `ledger` and `next_ledger` stay pinned until all new blobs are fetched.
        self.store.replace_kept_image_pins(
            blobs
                .into_keys()
                .chain(ledger.blobs().into_keys())
                .collect(),
        );
        for item in &order.image.contents {
            if !self.fetch(*item).await {
                tracing::warn!(
                    image = %order.image.name,
                    blob = %item.digest,
                    "cannot keep an image: a blob could not be fetched"
                );
                self.store
                    .replace_kept_image_pins(ledger.blobs().into_keys().collect());
                return KeepReply::Failed;
            }
        }
        self.commit(&mut ledger, next_ledger).await;
        KeepReply::Done
    }

    /// Pulls a manifest or a blob from peers, unless this node has it, and writes it to this node's
    /// cache. Returns whether that has succeeded.
    async fn fetch(&self, item: ContentDescriptor) -> bool {
        let task = item.digest_only_task();
        // A copy in the runtime's store is not enough, because the runtimes of all nodes may delete
        // an image at the same moment.
        self.pulls
            .fetch_from_peers_with_retries(task, item.length, FETCH_ATTEMPTS)
            .await
            && self.store.persist(&task).await.is_ok()
    }

    async fn drop_order(&self, order: &KeepOrder) {
        let mut ledger = self.ledger.lock().await;
        let mut next_ledger = ledger.clone();
        next_ledger.remove(order);
        self.commit(&mut ledger, next_ledger).await;
    }

    /// Replaces the ledger with `next_ledger`, pins exactly the new ledger's blobs, and saves the
    /// ledger.
    async fn commit(&self, ledger: &mut KeepLedger, next_ledger: KeepLedger) {
        self.store
            .replace_kept_image_pins(next_ledger.blobs().into_keys().collect());
        if next_ledger == *ledger {
            return;
        }
        self.images.set_kept(next_ledger.images());
        *ledger = next_ledger;
        if let Err(error) = ledger.write(self.store.path()).await {
            tracing::warn!(
                %error,
                "the list of kept images will not survive a restart"
            );
        }
    }

    fn copies_by_rule(&self, repository: &str) -> u8 {
        self.repositories.policy(repository).kept_copies
    }
}
