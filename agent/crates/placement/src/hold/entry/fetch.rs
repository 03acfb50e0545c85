//! One attempt at an entry: finds the version that it should have, and the nearest place that has it.

use std::collections::BTreeMap;
use std::sync::Arc;

use darter_common::model::is_commit;
use darter_config::hold::HoldSource;
use darter_hub::revision::RateLimited as _;
use darter_proxy::fetch::{Credentials, Fetch, Source};

use super::HeldEntry;
use crate::error::OrderError;
use crate::hold::cached::{self, PinSink};
use crate::hold::download::Download;
use crate::hold::folder::FolderSink;
use crate::hold::pool::PoolMove;
use crate::hold::question::{FollowSource, OfferQuery, Wanted};
use crate::hold::record::HoldRecord;
use crate::hold::resume::Resumption;
use crate::hold::staging::{HashCheck, Staging, start_serving_from_file};
use crate::hold::{copy, ids, offer};
use crate::order::{Destination, Order};
use crate::progress::{Progress, ProgressReport};
use crate::queue::Ticket;
use crate::reconciler::{Attempt, MemberLocks};
use crate::sink::hex_digits;

/// How often an attempt starts over for a member's version. Nodes that go on seeing different versions
/// then each keep their own.
const RESTARTS_MAX: usize = 2;

impl HeldEntry {
    /// Fetches the revision that the upstream has now, and describes it in `record`. In an outage, a
    /// node without a folder takes the version that the cluster has.
    pub(super) async fn fetch(
        &mut self,
        record: &mut HoldRecord,
        progress: &Arc<Progress>,
    ) -> Result<(), OrderError> {
        let context = &*self.context.clone();
        // The place is taken at once, so that a later entry whose source responds sooner waits.
        let position = context.status.position_of(&self.entry.name);
        let mut ticket = context.queue.enter(position, progress);
        self.mark_held_on_disk().await?;
        let order = &context.order(&self.entry)?;
        let credentials = context.credentials(&self.entry).await?;
        self.access_key = Some(offer::access_key(&self.entry, &credentials));
        let mut restarts_left = RESTARTS_MAX;
        let error = loop {
            let may_restart = restarts_left > 0;
            let fetch = self.fetch_from_source(
                order,
                credentials.clone(),
                may_restart,
                ticket,
                record,
                progress,
            );
            match Box::pin(fetch).await {
                Err(OrderError::Superseded) if may_restart => restarts_left -= 1,
                Err(error) if is_versioned_folder(order) && !self.state.is_ready => break error,
                result => return result,
            }
            progress.update(|report| *report = ProgressReport::default());
            ticket = context.queue.enter(position, progress);
        };
        let fetcher = context.reconciler.proxy.fetcher().clone();
        let allows_stale =
            |credentials| Fetch::new(fetcher, order.source.clone(), credentials).allows_stale();
        // A rate limit ends within minutes, and the source may have a newer version.
        let is_outage = error.is_outage_or_rate_limit() && error.pause().is_none();
        if !is_outage || !credentials.into_iter().next().is_some_and(allows_stale) {
            return Err(error);
        }
        // A folder that was damaged is repaired, and never replaced by an older version.
        let is_repair = self.record.entry_id == record.entry_id;
        let held_version = self.record.commit.clone().filter(|_| is_repair);
        record.commit = record
            .commit
            .take()
            .or(held_version)
            .or_else(|| self.pinned_version());
        let ticket = context.queue.enter(position, progress);
        if !Box::pin(self.copy(record, progress, &ticket, &PoolMove::default())).await? {
            return Err(error);
        }
        self.state.got_stale_response = true;
        self.has_checked_listing = false;
        Ok(())
    }

    async fn fetch_from_source(
        &mut self,
        order: &Order,
        credentials: Vec<Credentials>,
        may_restart: bool,
        ticket: Ticket<'_>,
        record: &mut HoldRecord,
        progress: &Progress,
    ) -> Result<(), OrderError> {
        let is_same_content = self.record.content_id == record.content_id;
        let held_files = self.record.files.iter().filter(|_| is_same_content);
        let largest_file = held_files.max_by_key(|file| file.length).cloned();
        let known_item = largest_file.as_ref().map(|file| file.path.as_str());
        let signed_in = self.context.sign_in(credentials, &order.source, known_item);
        let (fetch, version) = signed_in.await?;
        let version = version.as_deref();
        // A record names a manifest by the digits of its digest.
        record.commit = version
            .and_then(|version| version.rsplit(':').next())
            .map(str::to_owned);
        let is_current = self.state.is_ready && record.commit == self.record.commit;
        let pool_move = match (self.context.members(), record.commit.clone()) {
            (Some(members), Some(version)) if is_versioned_folder(order) && !is_current => {
                let supersedable = may_restart.then(|| version.clone());
                progress.update(|report| report.supersedable_version = supersedable);
                let entry_id = record.entry_id;
                PoolMove::begin(members, FollowSource { entry_id, version })
            }
            _ => PoolMove::default(),
        };

        // A hub's model is not copied, because `/hf` needs the hub's documents and a grant too.
        let is_copied = match order.source {
            Source::Bucket(_) | Source::Artifact(..) if !is_current => {
                match Box::pin(self.copy(record, progress, &ticket, &pool_move)).await {
                    Ok(is_copied) => is_copied,
                    Err(OrderError::Superseded) => return Err(OrderError::Superseded),
                    Err(error) => {
                        tracing::info!(entry = self.entry.name, %error, "no node's folder can be copied");
                        progress.restart_download();
                        false
                    }
                }
            }
            _ => false,
        };
        match (&order.source, largest_file) {
            _ if is_copied => {}
            (Source::Bucket(_) | Source::Artifact(..), _) if is_current => {
                record.clone_from(&self.record);
            }
            // This also renews the grant that lets the agent serve the model in an outage.
            (Source::Model(..), Some(file))
                if is_current && version.is_some() && self.has_checked_listing =>
            {
                fetch
                    .authorize_model(version, &file.path, file.length)
                    .await?;
                record.clone_from(&self.record);
            }
            // Only a new download could show a change, and the file is too large for that.
            (Source::File(..), _) if is_current && self.record.has_large_unversioned_file() => {
                record.clone_from(&self.record);
            }
            // An unchanged image is fetched again too. A registry that blocks an image may still
            // answer the HEAD for its tag, and an unpacked image needs its lease renewed.
            _ => {
                let locks = &MemberLocks::default();
                let attempt = Attempt {
                    order,
                    fetch: &fetch,
                    version,
                    progress,
                    locks,
                };
                // Checking the current version downloads nothing, and so need not wait.
                let ticket = (!is_current).then_some(ticket);
                let placed = self.place(&attempt, ticket, &pool_move, record).await;
                // A failed attempt may not have got as far as the listing.
                let advice = progress.report().notice;
                if advice.is_some() || placed.is_ok() {
                    self.state.weight_format_advice = advice;
                }
                placed?;
            }
        }
        self.state.got_stale_response = fetch.has_got_stale_response();
        Ok(())
    }

    /// Has the reconciler bring a revision to the entry's destination.
    async fn place(
        &mut self,
        attempt: &Attempt<'_>,
        ticket: Option<Ticket<'_>>,
        pool_move: &PoolMove,
        record: &mut HoldRecord,
    ) -> Result<(), OrderError> {
        let context = &*self.context;
        let reconciler = &context.reconciler;
        let name = &self.entry.name;
        let previous = &self.record;
        let resumption = Resumption::load(context, name, attempt, previous, record).await?;
        let placed = if attempt.order.destination == Destination::Folder {
            let staging = Staging::new(context, name, attempt.progress);
            let sink = FolderSink {
                download: Download::new(staging, attempt.fetch, previous, record),
                resumption,
                pool_move,
                present: BTreeMap::new(),
            };
            Box::pin(reconciler.fulfil(attempt, sink, ticket)).await?
        } else {
            let sink = PinSink::new(context, name, attempt, previous, resumption);
            let mut placed = Box::pin(reconciler.fulfil(attempt, sink, ticket)).await?;
            record.pinned_tasks =
                cached::pin_placed(context, name, attempt, placed.cached.clone()).await?;
            // In the cache, only a model's files are skipped by later attempts.
            if !matches!(attempt.order.source, Source::Model(..)) {
                placed.files.clear();
            }
            placed
        };
        record.files = placed.files;
        record.documents = placed.documents;
        self.has_checked_listing = !placed.lacks_documents;
        Ok(())
    }

    /// Publishes an old revision or a member's folder, and returns whether there was one. It has the
    /// version in `record`. Without one there, it is the entry's latest that the cluster knows.
    async fn copy(
        &self,
        record: &mut HoldRecord,
        progress: &Progress,
        ticket: &Ticket<'_>,
        pool_move: &PoolMove,
    ) -> Result<bool, OrderError> {
        let context = &*self.context;
        progress.restart_download();
        let staging = &Staging::new(context, &self.entry.name, progress);
        let wanted = match record.commit.clone() {
            Some(version) => Wanted::Version(version),
            None => Wanted::LatestOf(ids::source_id(&self.entry)),
        };
        let found = match context.members().zip(self.access_key) {
            Some((members, access_key)) => {
                copy::find(members, OfferQuery { access_key, wanted }).await
            }
            None => None,
        };
        let offered_version = found.as_ref().map(|found| found.summary.version.clone());
        let version = record.commit.clone().or(offered_version);
        let is_wanted = |old: &HoldRecord| {
            let is_of_entry = old.entry_id == record.entry_id;
            if version.is_none() {
                return is_of_entry;
            }
            old.commit == version && (is_of_entry || old.selection_id == record.selection_id)
        };
        let (commit, files) = match (copy::stage_old_revision(staging, is_wanted).await?, found) {
            (Some(old), _) => (old.commit, old.files),
            (None, Some(found)) => {
                ticket.wait_for_turn().await;
                (version, Box::pin(found.stage(staging)).await?)
            }
            (None, None) => return Ok(false),
        };
        // This hashes the files that were not written just now.
        for file in &files {
            start_serving_from_file(context, file, HashCheck::Needed).await?;
        }
        pool_move.wait_for_other_nodes(progress).await?;
        let publish = staging.on_disk(|disk, name| {
            disk.publish(name, &files)?;
            disk.replace_documents(name, &[] as &[&[u8]])?;
            Ok(files)
        });
        record.files = publish.await?;
        record.commit = commit;
        Ok(true)
    }

    /// Returns the version that the entry's source names by itself.
    fn pinned_version(&self) -> Option<String> {
        match self.entry.parsed_source().ok()? {
            HoldSource::Model(model) if is_commit(model.revision()) => {
                Some(model.revision().to_owned())
            }
            HoldSource::Artifact(name) => name.digest.map(hex_digits),
            _ => None,
        }
    }
}

fn is_versioned_folder(order: &Order) -> bool {
    order.destination == Destination::Folder && order.source.is_versioned_folder()
}
