//! The reaction to wrong bytes, and the refusal to resume downloads that may contain some.
//!
//! A client that verifies nothing keeps the bytes of an aborted response, and asks any node for the
//! rest. So if clients may have received wrong bytes of a task, the task's homes record that as
//! *damage*. For up to a day afterwards, the agents refuse to resume downloads of the task. The
//! refusal has to be an error status other than 416. If wget gets the whole file with status 200,
//! it skips as many bytes as it already has, and so keeps the wrong ones. wget takes a 416 to mean
//! that its file is complete.
//!
//! A *copy* is the pieces of a task that one member has in its cache.

use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use darter_common::clock;
use darter_common::sizes::BuiltInLimits;
use darter_store::Blob;
use darter_swarm::node::SearchProgress;
use darter_swarm::{rendezvous, times};
use darter_tracker::{Bitmap, Geometry, NodeId, PieceDigest, PieceIndex, TaskId};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::notices::{DamageNotice, IsResumeRefused, WrongBytesServed, WrongPieces};
use crate::members;
use crate::pull::error::PullError;
use crate::pull::parts::whole_or_part_tasks;
use crate::pull::plan::Resumption;
use crate::pull::pulls::Pulls;
use crate::pull::request::ReadIntent;
use crate::questions::{Answerers, Question};

/// The limit on the pieces in one [`WrongPieces`], which identifies a wrong copy by a sample of
/// its pieces. Each of them may be right in itself.
const NOTICE_PIECES_MAX: usize = 64;

/// The `member_count` with which `notify` sends a notice to every member.
const ALL_MEMBERS: usize = usize::MAX;

/// Takes the place of the offset in the question whether a resumption is refused. The resumption is
/// then refused at any offset, but only within `damage_log::CLOSED_RANGE_REFUSAL_TTL` of the
/// damage.
const ONLY_IF_RECENT: Option<u64> = None;

/// How long the reply to a notice waits for the record of the damage to reach the disk. The write
/// goes on afterwards.
const SAVE_TIMEOUT: Duration = times::SILENCE;

/// How long the search for the holders of a wrong copy may take.
const SEARCH_TIMEOUT: Duration = times::SILENCE;

/// What is known about wrong bytes.
#[derive(Default)]
pub struct CorruptionEvidence {
    /// If clients may have received wrong bytes: the greatest offset at which one of them can
    /// resume.
    pub(in crate::pull) resume_offset_max: Option<u64>,
    /// The copies that all members must discard.
    pub(in crate::pull) copies: Vec<WrongCopy>,
    /// The length of the file, if this node's copy of it is wrong. Its tasks join `copies`.
    pub(in crate::pull) wrong_file_length: Option<u64>,
    /// Whether a running pull will discard this node's copy itself. If so, `report_wrong_bytes`
    /// leaves that copy alone, and the pull keeps its lease while the other members are told to
    /// discard their copies. The lease keeps those members from fetching the leased pieces in the
    /// meantime, and so from completing their wrong copies.
    pub(in crate::pull) pull_will_discard_own_copy: bool,
}

impl CorruptionEvidence {
    /// Creates the evidence that clients may have received wrong bytes before the offset
    /// `resume_offset_max`.
    #[must_use]
    pub fn wrong_bytes_sent_up_to(resume_offset_max: u64) -> Self {
        Self {
            resume_offset_max: Some(resume_offset_max),
            ..Self::default()
        }
    }

    /// Creates the evidence that this node's copy of a file is wrong, and that no client has it.
    #[must_use]
    pub fn cached_file_is_wrong(length: u64) -> Self {
        Self {
            wrong_file_length: Some(length),
            ..Self::default()
        }
    }
}

/// Describes a wrong copy of a task. Another copy counts as wrong too if one of its pieces has the
/// digest that `pieces` lists for that index. `has_wrong_copy` describes the exceptions.
pub(in crate::pull) struct WrongCopy {
    pub(in crate::pull) task: TaskId,
    pub(in crate::pull) pieces: Vec<(PieceIndex, PieceDigest)>,
}

impl WrongCopy {
    /// Lists all pieces of a copy, since a mismatch of the whole blob's digest does not tell which
    /// piece is wrong. Blocking.
    pub(in crate::pull) fn of_blob(copy: &Blob) -> Self {
        // Each stored piece has a proof, which includes the piece's digest.
        let signed_pieces = copy.signed_piece_statements().into_iter();
        Self {
            task: *copy.task(),
            pieces: signed_pieces
                .map(|signed| (signed.piece, signed.proof.digest))
                .collect(),
        }
    }

    /// Returns up to `NOTICE_PIECES_MAX` pieces to compare with another copy. If the pieces of that
    /// copy are known, the result has only pieces that both copies have.
    fn sample(&self, other_copy: Option<&Bitmap>) -> Vec<(PieceIndex, PieceDigest)> {
        let pieces = self.pieces.iter().copied();
        let shared =
            pieces.filter(|(piece, _)| other_copy.is_none_or(|other| other.contains(*piece)));
        shared.take(NOTICE_PIECES_MAX).collect()
    }
}

/// Returns the greatest offset that a client can reach in an unverified blob, and so resume at.
pub(in crate::pull) fn resume_offset_max(
    geometry: &Geometry,
    built_in_limits: &BuiltInLimits,
) -> u64 {
    // Until the digest has matched, the agent withholds the last `withheld_bytes` of a resumed
    // download, and the last piece of a whole download. Either may have happened, so the greater
    // offset counts.
    let resumed_download_reach = geometry
        .length()
        .saturating_sub(built_in_limits.withheld_bytes);
    let last_piece = geometry.last();
    resumed_download_reach.max(geometry.offset(last_piece))
}

/// Acts on `evidence`. If clients may have received wrong bytes, the homes record the damage. If
/// there are wrong copies, this node and all other members discard them. The caller must abort its
/// responses only afterwards, because their clients may resume at once on another node.
pub async fn report_wrong_bytes(pulls: &Pulls, task: TaskId, evidence: CorruptionEvidence) {
    let CorruptionEvidence {
        resume_offset_max,
        mut copies,
        wrong_file_length,
        pull_will_discard_own_copy,
    } = evidence;
    let tasks = wrong_file_length
        .into_iter()
        .flat_map(|length| whole_or_part_tasks(task, length, pulls.built_in_limits()));
    for blob in tasks.filter_map(|(task, _)| pulls.context.store.find(&task)) {
        copies.extend(spawn_blocking(move || WrongCopy::of_blob(&blob)).await);
    }
    let to_discard_here = if pull_will_discard_own_copy {
        &[][..]
    } else {
        &copies
    };
    if let Some(resume_offset_max) = resume_offset_max {
        let notice = DamageNotice::WrongBytesServed(WrongBytesServed {
            task,
            reach: resume_offset_max,
        });
        // Usually only the homes record the damage. If there are copies to discard, all members
        // record it, because a member without its copy can no longer notice the wrong bytes itself.
        let member_count = if copies.is_empty() {
            rendezvous::HOME_CANDIDATE_COUNT
        } else {
            ALL_MEMBERS
        };
        notify(pulls, &task, member_count, notice).await;
    }
    if copies.is_empty() {
        return;
    }
    // This node discards its copies first, because a silent member delays everything below.
    discard(pulls, to_discard_here).await;
    // A client may name an upstream that sends different bytes each time, and so cause any number
    // of reports. The lock keeps them from flooding the members with notices.
    let _one_at_a_time = pulls.integrity.broadcast_lock.lock().await;
    let holders = join_all(copies.iter().map(|copy| pieces_by_holder(pulls, copy))).await;
    // This node may have fetched the wrong pieces from a peer again in the meantime.
    discard(pulls, to_discard_here).await;
    let notices = copies.iter().zip(&holders).map(|(copy, holders)| {
        notify_others(pulls, &copy.task, ALL_MEMBERS, |member| WrongPieces {
            task: copy.task,
            pieces: copy.sample(holders.get(&member)),
        })
    });
    join_all(notices).await;
}

/// Checks a client's request for `range` of a task that is `length` bytes long. `intent` says,
/// among other things, whether the client may append the range to bytes that it already has.
///
/// # Errors
/// [`PullError::UnsafeResume`] if it resumes a download that may contain wrong bytes.
pub async fn check_resumption(
    pulls: &Pulls,
    task: TaskId,
    length: u64,
    intent: ReadIntent,
    range: &Range<u64>,
) -> Result<(), PullError> {
    let homes_refuse = |offset| {
        let notice = DamageNotice::IsResumeRefused(IsResumeRefused { task, offset });
        notify(pulls, &task, rendezvous::HOME_CANDIDATE_COUNT, notice)
    };
    let this_node_refuses = |offset| {
        pulls
            .integrity
            .damage_log
            .refuses_resumption(task, offset, clock::now())
    };
    // Only a range that reaches the end of the file may resume a download. It is `OpenEnded` if the
    // client has named no last byte. Otherwise it is `Closed` if it is longer than
    // `short_range_bytes_max`, or if the client is known to resume that way. The rest are
    // `ShortFinal`.
    let is_refused = match Resumption::classify(intent, range, length, pulls.built_in_limits()) {
        Some(Resumption::OpenEnded) => homes_refuse(Some(range.start)).await,
        // This may also be the last request of a new download that goes range by range.
        Some(Resumption::Closed) => homes_refuse(ONLY_IF_RECENT).await,
        // Most such ranges read the table of contents at the end of an archive, such as a ZIP file,
        // and must not wait for other members. So only this node's record is consulted.
        Some(Resumption::ShortFinal) => {
            this_node_refuses(ONLY_IF_RECENT) && this_node_refuses(Some(range.start))
        }
        None => false,
    };
    if is_refused {
        Err(PullError::UnsafeResume)
    } else {
        Ok(())
    }
}

/// Handles a notice on this node, and sends it to the `member_count` other members that rank
/// highest for `task`. Returns whether any of them refuses a resumption.
pub(in crate::pull) async fn notify(
    pulls: &Pulls,
    task: &TaskId,
    member_count: usize,
    notice: DamageNotice,
) -> bool {
    // An agent that a hot restart has replaced has neither the cache nor connections to the
    // members, so its successor handles the notice.
    if pulls.successor.is_set() {
        return Box::pin(
            pulls
                .successor
                .send_damage_notice(*task, member_count, notice),
        )
        .await;
    }
    match notice {
        DamageNotice::WrongBytesServed(served) => {
            record_damage(pulls, served).await;
            notify_others(pulls, task, member_count, |_| served).await;
            false
        }
        DamageNotice::IsResumeRefused(question) => {
            let is_refused_here = is_resume_refused(pulls, question);
            let answers = notify_others(pulls, task, member_count, |_| question).await;
            is_refused_here || answers.contains(&true)
        }
    }
}

/// Asks the `member_count` other members that rank highest for `task`, and returns the answers that
/// arrive.
async fn notify_others<Q: Question>(
    pulls: &Pulls,
    task: &TaskId,
    member_count: usize,
    question_for: impl Fn(NodeId) -> Q,
) -> Vec<Q::Answer> {
    let Some(roster) = pulls.members.roster() else {
        return Vec::new();
    };
    let ranked = members::in_rendezvous_order(&roster.other_members, task);
    let questions = ranked.into_iter().take(member_count).map(|member| {
        let question = question_for(member.id);
        async move { pulls.members.ask(member, &question).await.ok() }
    });
    let answers: Vec<_> = members::ask_concurrently(questions).collect().await;
    answers.into_iter().flatten().collect()
}

pub(crate) fn register_damage_answerers(pulls: &Arc<Pulls>, answerers: &mut Answerers) {
    answerers.register(pulls, |pulls, _, served: WrongBytesServed| async move {
        record_damage(&pulls, served).await;
    });
    answerers.register(pulls, |pulls, _, question: IsResumeRefused| {
        ready(is_resume_refused(&pulls, question))
    });
    answerers.register(pulls, |pulls, _, WrongPieces { task, pieces }| async move {
        discard(&pulls, &[WrongCopy { task, pieces }]).await;
    });
}

async fn record_damage(pulls: &Pulls, WrongBytesServed { task, reach }: WrongBytesServed) {
    let damage = pulls.integrity.damage_log.clone();
    let now = clock::now();
    damage.record(task, reach, now);
    let saved = timeout(SAVE_TIMEOUT, spawn_blocking(move || damage.save(now)));
    if let Ok(Ok(Err(error))) = saved.await {
        tracing::warn!(%task, %error, "the record of wrong bytes cannot be saved");
    }
}

fn is_resume_refused(pulls: &Pulls, IsResumeRefused { task, offset }: IsResumeRefused) -> bool {
    let damage = &pulls.integrity.damage_log;
    damage.refuses_resumption(task, offset, clock::now())
}

/// Returns which pieces of the task each member has, so that the notice to that member can name
/// some of those. Returns an empty map if one notice can name all pieces.
async fn pieces_by_holder(pulls: &Pulls, copy: &WrongCopy) -> BTreeMap<NodeId, Bitmap> {
    if copy.pieces.len() <= NOTICE_PIECES_MAX {
        return BTreeMap::new();
    }
    let holder = |finding| match finding {
        SearchProgress::Holder(holder) => ready(Some((holder.member, holder.have))),
        _ => ready(None),
    };
    let findings = pulls
        .find_holders(copy.task)
        .take_until(sleep(SEARCH_TIMEOUT));
    findings.filter_map(holder).collect().await
}

/// Discards this node's copies that match any of the wrong `copies`.
async fn discard(pulls: &Pulls, copies: &[WrongCopy]) {
    let mut tasks = Vec::new();
    for copy in copies {
        if has_wrong_copy(pulls, copy).await {
            tasks.push(copy.task);
        }
    }
    let store = pulls.context.store.clone();
    let span = tracing::Span::current();
    let discarded = spawn_blocking(move || {
        let _entered = span.enter();
        for task in &tasks {
            store.discard_and_notify_subscribers(task);
        }
        for task in &tasks {
            tracing::warn!(%task, "cached bytes differ from their source: discarded");
        }
    });
    // An error means that the agent is stopping.
    let _ = discarded.await;
}

/// Returns whether this node's copy of the task counts as wrong, because it has one of the pieces
/// that `copy` lists. At most `NOTICE_PIECES_MAX` pieces are compared.
///
/// There are two exceptions. For a task with a digest, a copy does not count if it has matched that
/// digest, or if it is being pulled whole, because that pull checks the digest. For a task without
/// one, any copy counts while it is being pulled within `damage_log::CLOSED_RANGE_REFUSAL_TTL` of
/// recorded damage.
async fn has_wrong_copy(pulls: &Pulls, copy: &WrongCopy) -> bool {
    let task = &copy.task;
    let Some(blob) = pulls.context.store.find(task) else {
        return false;
    };
    let has_recent_damage =
        pulls
            .integrity
            .damage_log
            .refuses_resumption(*task, ONLY_IF_RECENT, clock::now());
    let expected_digest = task.content();
    let has_digest = expected_digest.is_some();
    // For a file without a digest, recent damage may mean that its bytes did not match the checksum
    // that an S3 store sends with an object. A running pull may then be about to store one of the
    // wrong pieces, and without a digest no later check would catch that. So the copy counts as
    // wrong already.
    if has_recent_damage && !has_digest && pulls.running.get(task).is_some() {
        return true;
    }
    let is_or_will_be_verified =
        || pulls.running.is_pulling_whole_blob(task) || pulls.find_complete(task).is_some();
    for (piece, digest) in copy.sample(Some(&blob.stored_pieces())) {
        let stored_piece = blob.read_piece(piece).await;
        if stored_piece.is_ok_and(|(proof, _)| proof.digest == digest) {
            return !has_digest || !is_or_will_be_verified();
        }
    }
    false
}
