//! Carries out orders.

use std::collections::BTreeSet;
use std::sync::Arc;

use darter_common::readable::abbreviated_list;
use darter_exchange::command::{Commander, NodeSelector};
use darter_exchange::gossip::Member;
use darter_exchange::member_names::MemberNames;
use darter_exchange::pull::Pulls;
use darter_exchange::reports::MemberQueries;
use darter_hub::revision::{CONCURRENT_FILES, CONCURRENT_LARGE_FILES};
use darter_images::Images;
use darter_proxy::Proxy;
use darter_proxy::fetch::{Fetch, Listing, Source};
use darter_store::Store;
use darter_tracker::TaskId;
use futures_util::future::OptionFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::cache::CacheSink;
use crate::error::OrderError;
use crate::keep::Keeper;
use crate::order::{Destination, Lifetime, Nodes, Order};
use crate::progress::Progress;
use crate::queue::Ticket;
use crate::retry::{Patience, Retries};
use crate::sink::{Placed, Sink};
use crate::{members, snapshots};

/// The number of an order's items that are downloaded at once, as in docker and containerd.
const CONCURRENT_ITEMS: usize = 3;

/// The parts of the agent that orders use. Those for other members are `None` without a cluster
/// secret.
pub struct Reconciler {
    /// Has the fetcher, and knows the routes of an image's pulls.
    pub proxy: Arc<Proxy>,
    pub images: Arc<Images>,
    pub keeper: Arc<Keeper>,
    pub pulls: Arc<Pulls>,
    pub store: Arc<Store>,
    pub node_name: String,
    pub commander: Option<Commander>,
    pub member_names: Option<Arc<MemberNames>>,
    /// Waits for the successors of members that are restarting.
    pub member_queries: Option<Arc<MemberQueries>>,
    /// Cancelled once the agent has joined the cluster, or has found no member to join. Before
    /// that, it would fetch from the upstream what its peers have.
    pub agent_ready_signal: CancellationToken,
}

/// One try at an order.
pub(crate) struct Attempt<'a> {
    pub(crate) order: &'a Order,
    /// The order's source, with the caller's credentials.
    pub(crate) fetch: &'a Fetch,
    /// The commit or other version, if the source has been asked for it.
    pub(crate) version: Option<&'a str>,
    pub(crate) progress: &'a Progress,
    pub(crate) locks: &'a MemberLocks,
}

/// Orders that differ only in their credentials share these locks, so that they pass their content
/// on one at a time. Otherwise they would exhaust a member's limit on concurrent streams, and fill
/// its queue of images to unpack. No order waits for its upstream while it holds one.
#[derive(Default)]
pub(crate) struct MemberLocks {
    fetch: Mutex<()>,
    unpack: snapshots::LocksByNode,
}

impl Reconciler {
    /// Returns a sink for the cache, without a limit of its own.
    pub(crate) fn cache_sink<'a>(&'a self, attempt: &Attempt<'a>) -> CacheSink<'a> {
        CacheSink {
            pulls: &self.pulls,
            store: &self.store,
            fetch: attempt.fetch,
            progress: attempt.progress,
            bytes_max: u64::MAX,
            cached_tasks: BTreeSet::new(),
        }
    }

    /// Brings one version of an order's source into `sink`, and from there to the order's other
    /// nodes and into their snapshots. With a `ticket`, the downloads wait for their turn.
    pub(crate) async fn fulfil(
        &self,
        attempt: &Attempt<'_>,
        mut sink: impl Sink,
        ticket: Option<Ticket<'_>>,
    ) -> Result<Placed, OrderError> {
        let Attempt {
            order, progress, ..
        } = *attempt;
        let listing = attempt.list().await?;
        let placed = attempt.download(&listing, &mut sink, ticket).await?;
        progress.update(|report| report.done_node_count = 1);

        if let (Lifetime::Kept { copies }, Some(name)) = (order.lifetime, order.source.image_name())
        {
            members::keep(&self.keeper, self.member_queries.as_deref(), &name, copies).await?;
        }
        let (members, spread) = match (&order.nodes, &self.commander) {
            (Nodes::Selected(nodes), Some(commander)) => {
                let _guard = attempt.locks.fetch.lock().await;
                self.spread(attempt, commander, nodes, &placed.cached).await
            }
            _ => (Vec::new(), Ok(())),
        };
        let unpacked = match order.destination {
            Destination::Snapshots { deadline } => {
                self.unpack(attempt, &listing, &placed, members, deadline)
                    .await
            }
            Destination::Cache | Destination::Folder => Ok(()),
        };
        spread.and(unpacked).map(|()| placed)
    }

    /// Has other members fetch the `tasks` that this node has. Returns the members that succeeded,
    /// and an error if any failed.
    async fn spread(
        &self,
        attempt: &Attempt<'_>,
        commander: &Commander,
        nodes: &NodeSelector,
        tasks: &[(TaskId, u64)],
    ) -> (Vec<Member>, Result<(), OrderError>) {
        let Attempt {
            order, progress, ..
        } = *attempt;
        // A number of nodes is chosen by one task. The smallest does not depend on the order of the
        // downloads.
        let Some((smallest_task, _)) = tasks.iter().min() else {
            let path = order.source.to_string();
            return (Vec::new(), Err(OrderError::NotShareable { path }));
        };
        let member_queries = self.member_queries.as_deref();
        // A member that is restarting would otherwise be left out of the selection.
        if let Some(member_queries) = member_queries {
            member_queries.wait_for_roster_after_restarts().await;
        }
        let mut members = commander.select_peers(nodes, smallest_task).await;
        let node_count = members.len() + 1;
        progress.update(|report| report.node_count = node_count as u64);

        // With an image's manifests and the facts about its name, members can serve it in an
        // outage.
        let mut tasks = tasks.to_vec();
        tasks.extend(self.manifest_tasks(&order.source).await);
        let on_done = || progress.update(|report| report.done_node_count += 1);
        let report =
            members::tell_to_fetch(commander, member_queries, &mut members, &tasks, on_done).await;
        if let Some(name) = order.source.image_name() {
            self.images.share_facts(&name, members.clone()).await;
        }
        if report.failed.is_empty() {
            return (members, Ok(()));
        }
        members.retain(|member| !report.failed.contains(&member.peer_address));
        let error = OrderError::NotOnAllNodes {
            done: report.done_count + 1,
            wanted: node_count,
            missing: abbreviated_list(&report.failed),
        };
        (members, Err(error))
    }

    /// Returns the tasks and lengths of the manifests of an image that this node has.
    pub(crate) async fn manifest_tasks(&self, source: &Source) -> Vec<(TaskId, u64)> {
        match source.image_name() {
            Some(name) => {
                self.images
                    .manifest_tasks_and_lengths(&name, &*self.proxy)
                    .await
            }
            None => Vec::new(),
        }
    }

    /// Has this node and `members` unpack an image.
    async fn unpack(
        &self,
        attempt: &Attempt<'_>,
        listing: &Listing,
        placed: &Placed,
        members: Vec<Member>,
        deadline: Instant,
    ) -> Result<(), OrderError> {
        let progress = attempt.progress;
        let plans = snapshots::plan(attempt.fetch, &listing.manifests, &placed.cached).await?;
        let names = self.member_names.as_deref();
        let nodes =
            snapshots::list_nodes_as_waiting(names, &self.node_name, members, progress).await;
        let member_queries = self.member_queries.as_deref();
        let locks = &attempt.locks.unpack;
        snapshots::run(
            &self.images,
            member_queries,
            nodes,
            &plans,
            locks,
            deadline,
            progress,
        )
        .await
    }
}

impl Attempt<'_> {
    async fn list(&self) -> Result<Listing, OrderError> {
        let list = || async { Ok(self.fetch.list(self.version).await?) };
        let listing = retry_step(self.order, self.progress, list).await?;
        self.progress.add_total(listing.known_bytes());
        if let Some(advice) = &listing.advice {
            tracing::warn!(source = %self.order.source, "{advice}");
            self.progress
                .update(|report| report.notice = Some(advice.clone()));
        }
        if self.order.lifetime != Lifetime::Held {
            self.fetch.save_model_refs().await;
        }
        Ok(listing)
    }

    async fn download(
        &self,
        listing: &Listing,
        sink: &mut impl Sink,
        ticket: Option<Ticket<'_>>,
    ) -> Result<Placed, OrderError> {
        let wait_for_turn = || OptionFuture::from(ticket.as_ref().map(Ticket::wait_for_turn));
        wait_for_turn().await;
        sink.prepare(listing).await?;

        let sink = &*sink;
        let wait_for_turn = &wait_for_turn;
        let large_files = &Semaphore::new(CONCURRENT_LARGE_FILES);
        let store = |index: usize| async move {
            let is_large = listing.items[index].is_large();
            let _permit = OptionFuture::from(is_large.then(|| large_files.acquire())).await;
            // An earlier order may have entered the queue since the last item.
            wait_for_turn().await;
            let step = || sink.store(listing, &listing.items[index]);
            retry_step(self.order, self.progress, step).await
        };
        let stores = stream::iter(0..listing.items.len()).map(store);
        let concurrency = match self.order.source {
            Source::Bucket(_) | Source::Artifact(..) => CONCURRENT_FILES,
            Source::Image(..) | Source::Model(..) | Source::File(..) => CONCURRENT_ITEMS,
        };
        let mut files: Vec<_> = stores.buffer_unordered(concurrency).try_collect().await?;
        self.fetch.confirm_listing().await?;
        files.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(Placed {
            lacks_documents: listing.lacks_documents,
            ..sink.complete(listing, files).await?
        })
    }
}

/// Repeats one step of an order that ends. A held order repeats its whole attempt instead, which
/// reports the failure meanwhile, and resumes where it has stopped.
pub(crate) async fn retry_step<T, F: Future<Output = Result<T, OrderError>>>(
    order: &Order,
    progress: &Progress,
    step: impl Fn() -> F,
) -> Result<T, OrderError> {
    let mut retries = Retries::new(Patience::of(order));
    loop {
        let error = match step().await {
            Err(error) if order.lifetime != Lifetime::Held => error,
            result => return result,
        };
        let delay = retries.delay_after(&error).ok_or(error)?;
        let notice = "the download has had to wait for the hub's rate limit";
        progress.update(|report| report.notice = Some(notice.to_owned()));
        sleep(delay).await;
    }
}
