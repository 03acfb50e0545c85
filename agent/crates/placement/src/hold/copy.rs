//! Makes a folder without its source: of one of the node's old revisions, or of a member's folder.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use darter_exchange::gossip::Member;
use darter_exchange::questions::{AskError, MemberClient};
use darter_hub::revision::{CONCURRENT_FILES, CONCURRENT_LARGE_FILES, FILES_MAX, check_paths};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use rand::seq::SliceRandom as _;

use super::offer::is_small;
use super::question::{
    FindFolder, ListFolder, OfferQuery, OfferSummary, OfferedFile, ReadSmallFiles, Wanted,
};
use super::record::HoldRecord;
use super::staging::Staging;
use crate::error::OrderError;
use crate::sink::PlacedFile;

/// How long the members have to say what they offer. A dead one must not delay the source's turn.
const FIND_TIMEOUT: Duration = Duration::from_secs(1);

/// A member's folder.
pub(super) struct FoundFolder<'a> {
    members: &'a MemberClient,
    holder: Member,
    access_key: [u8; 32],
    pub(super) summary: OfferSummary,
}

/// Stages the latest of the entry's old revisions that `is_wanted` and whole, and returns its record.
pub(super) async fn stage_old_revision(
    staging: &Staging<'_>,
    is_wanted: impl Fn(&HoldRecord) -> bool,
) -> Result<Option<HoldRecord>, OrderError> {
    let records = staging.on_disk(|disk, name| Ok(disk.old_records(name)));
    for record in records.await?.into_iter().filter(is_wanted) {
        let count = staging.begin(record.files.clone()).await?.len();
        if count > 0 && count == record.files.len() {
            return Ok(Some(record));
        }
    }
    Ok(None)
}

/// Returns any holder of the version that most members offer.
pub(super) async fn find(members: &MemberClient, query: OfferQuery) -> Option<FoundFolder<'_>> {
    let access_key = query.access_key;
    let question = &FindFolder(query);
    let ask = |member| async move { Some((member, members.ask(member, question).await.ok()??)) };
    let mut offers = members.query_all(FIND_TIMEOUT, ask).await;
    offers.shuffle(&mut rand::rng());
    let mut counts = BTreeMap::<String, usize>::new();
    for (_, summary) in &offers {
        *counts.entry(summary.version.clone()).or_default() += 1;
    }
    let (holder, summary) = offers
        .into_iter()
        .max_by_key(|(_, summary)| counts[&summary.version])?;
    Some(FoundFolder {
        members,
        holder,
        access_key,
        summary,
    })
}

impl FoundFolder<'_> {
    /// Stages all files, and returns them in the order of their paths.
    pub(super) async fn stage(&self, staging: &Staging<'_>) -> Result<Vec<PlacedFile>, OrderError> {
        let offered = self.list().await?;
        staging.read_stored_keys().await?;
        let placed = |file: &OfferedFile| PlacedFile {
            path: file.path.clone(),
            key: staging.stored_keys.final_key(&file.hash.into(), None),
            length: file.length,
            sha256: file.sha256.clone(),
            task: file.task,
            has_version: true,
            tag: file.tag.clone(),
        };
        let files = Vec::from_iter(offered.iter().map(placed));
        let present = staging.begin(files.clone()).await?;
        let present_keys = BTreeSet::from_iter(present.iter().map(|file| &file.key));
        let mut lacking = BTreeMap::new();
        for (file, OfferedFile { hash, .. }) in files.iter().zip(&offered) {
            if !present_keys.contains(&file.key) {
                lacking.insert(*hash, file);
            }
        }
        let lacking_bytes = lacking
            .values()
            .fold(0, |sum, file| file.length.saturating_add(sum));
        staging.reserve(lacking_bytes).await?;
        let total_bytes = files
            .iter()
            .fold(0, |sum, file| file.length.saturating_add(sum));
        staging.progress.add_total(total_bytes);
        staging.progress.add_present(total_bytes - lacking_bytes);

        let (small, large) = lacking
            .into_iter()
            .partition(|(_, file)| is_small(file.length));
        tokio::try_join!(
            self.copy_small_files(staging, small),
            copy_large_files(staging, large)
        )?;
        // This also stages the further paths of files with the same bytes.
        let staged = staging.begin(files).await?;
        if staged.len() < offered.len() {
            return Err(incomplete());
        }
        Ok(staged)
    }

    fn query(&self) -> OfferQuery {
        OfferQuery {
            access_key: self.access_key,
            wanted: Wanted::Version(self.summary.version.clone()),
        }
    }

    async fn list(&self) -> Result<Vec<OfferedFile>, OrderError> {
        let question = ListFolder(self.query());
        let mut answers = self.members.ask_for_series(self.holder, &question).await?;
        let mut files = Vec::new();
        while files.len() <= FILES_MAX
            && let Some(file) = answers.next().await?
        {
            files.push(file);
        }
        if files.is_empty() || files.len() != self.summary.file_count {
            return Err(incomplete());
        }
        check_paths(files.iter().map(|file| file.path.as_str()))?;
        Ok(files)
    }

    async fn copy_small_files(
        &self,
        staging: &Staging<'_>,
        by_hash: BTreeMap<[u8; 32], &PlacedFile>,
    ) -> Result<(), OrderError> {
        if by_hash.is_empty() {
            return Ok(());
        }
        let question = ReadSmallFiles(self.query());
        let answers = self.members.ask_for_series(self.holder, &question).await?;
        let contents = stream::try_unfold(answers, |mut answers| async move {
            Ok::<_, OrderError>(answers.next().await?.map(|bytes| (bytes, answers)))
        });
        let by_hash = &by_hash;
        let copy = |bytes: Vec<u8>| async move {
            let hash = blake3::hash(&bytes).into();
            let Some(file) = by_hash.get(&hash) else {
                return Ok(());
            };
            write(
                staging,
                file,
                hash,
                stream::iter([Ok(Bytes::from(bytes))]).boxed(),
            )
            .await
        };
        pin!(contents)
            .try_for_each_concurrent(CONCURRENT_FILES, copy)
            .await
    }
}

async fn copy_large_files(
    staging: &Staging<'_>,
    by_hash: BTreeMap<[u8; 32], &PlacedFile>,
) -> Result<(), OrderError> {
    let by_hash = &by_hash;
    let copy = |hash: [u8; 32]| async move {
        let file = by_hash[&hash];
        let pulls = &staging.context.reconciler.pulls;
        let chunks = pulls.read_held_by_peers(file.task.ok_or_else(incomplete)?, file.length);
        write(staging, file, hash, chunks.err_into().boxed()).await
    };
    let hashes = stream::iter(Vec::from_iter(by_hash.keys().copied().map(Ok)));
    hashes
        .try_for_each_concurrent(CONCURRENT_LARGE_FILES, copy)
        .await
}

/// Writes a file that must have `hash`, unless another entry has written it meanwhile.
async fn write(
    staging: &Staging<'_>,
    file: &PlacedFile,
    hash: [u8; 32],
    chunks: BoxStream<'static, Result<Bytes, OrderError>>,
) -> Result<(), OrderError> {
    let _file_lock = staging.context.lock_file(&file.key).await;
    let Some(opened) = staging.stage(file).await? else {
        return Ok(());
    };
    let task = file.task.filter(|_| !is_small(file.length));
    let written = staging.write(chunks, file, task, opened).await?;
    if written.hash() != hash {
        return Err(format!(
            "a member has sent other bytes for {} than it has",
            file.path
        )
        .into());
    }
    let key = Some(file.key.clone());
    staging.finish(file.clone(), written, key).await.map(drop)
}

fn incomplete() -> OrderError {
    "a member's copy of the folder is incomplete"
        .to_owned()
        .into()
}

impl From<AskError> for OrderError {
    fn from(error: AskError) -> Self {
        format!("a member has stopped sending its copy of the folder: {error}").into()
    }
}
