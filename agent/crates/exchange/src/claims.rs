//! Lets one member do a job that every member would otherwise repeat.
//!
//! The home of the job's name grants the claim. A claim saves work and guards nothing: if the homes
//! are lost or unreachable, several members do the job.

use std::future::ready;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::lock::lock;
use darter_swarm::times;
use darter_tracker::{Digest, NodeId, TaskId};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::questions::{Answerers, Homes, Question};

/// A job's home and the next member in rank, which decides if the home dies or does not answer.
const HOME_COUNT: usize = 2;

/// Limit on the jobs that one home remembers. Beyond it, the least recently claimed is free again.
const JOBS_MAX: NonZeroUsize = NonZeroUsize::new(16384).unwrap();

/// No claim lasts longer.
const CLAIM_TERM_MAX: Duration = Duration::from_secs(24 * 3600);

/// How long a finished job cannot be claimed, so that its result reaches the other members first.
const DONE_TIME: Duration = Duration::from_millis(300);

/// The outcome of an attempt to claim a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Claim {
    /// This node is to do the job.
    Granted,
    /// The job has been claimed within the term, possibly by this node.
    Taken,
    /// A member has just finished the job.
    Done,
}

/// Claims a job at its home, unless it has been claimed within `term`.
#[derive(Serialize, Deserialize)]
pub struct ClaimJob {
    job: TaskId,
    term: Duration,
}

impl Question for ClaimJob {
    const NAME: &str = "claim job";
    const TIMEOUT: Duration = times::SILENCE;
    type Answer = Claim;
}

/// Ends the asker's claim.
#[derive(Serialize, Deserialize)]
pub struct FinishJob(TaskId);

impl Question for FinishJob {
    const NAME: &str = "finish job";
    const TIMEOUT: Duration = times::SILENCE;
    type Answer = ();
}

/// The cluster's claims.
pub struct Claims {
    homes: Homes,
    table: ClaimTable,
}

impl Claims {
    pub(crate) fn new(homes: Homes) -> Self {
        Self {
            homes,
            table: ClaimTable::new(),
        }
    }

    pub(crate) fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        answerers.register(self, |claims, asker, claim: ClaimJob| {
            ready(claims.table.claim(asker, claim))
        });
        answerers.register(self, |claims, asker, finish: FinishJob| async move {
            claims.table.finish(asker, finish)
        });
    }

    /// Claims the job with this name, unless a member has claimed it within the last `term` and has
    /// not finished it.
    pub async fn claim(&self, name: &str, mut term: Duration) -> Claim {
        let job = job_id(name);
        let claim_here = |claim| self.table.claim(self.homes.own_id(), claim);
        let mut decision = None;
        for home in self.homes.of(&job).into_iter().take(HOME_COUNT) {
            let answer = self
                .homes
                .ask(home, ClaimJob { job, term }, claim_here)
                .await;
            decision = decision.or(answer);
            match decision {
                // The next home only records the decision.
                Some(Claim::Granted) => term = Duration::ZERO,
                Some(refusal) => return refusal,
                None => {}
            }
        }
        Claim::Granted
    }

    /// Ends this node's claim before its term.
    pub async fn finish(&self, name: &str) {
        let job = job_id(name);
        let finish_here = |finish| self.table.finish(self.homes.own_id(), finish);
        let homes = self.homes.of(&job).into_iter().take(HOME_COUNT);
        join_all(homes.map(|home| self.homes.ask(home, FinishJob(job), finish_here))).await;
    }
}

fn job_id(name: &str) -> TaskId {
    TaskId::blob(Digest::Sha256(blake3::derive_key(
        "darter job v1",
        name.as_bytes(),
    )))
}

/// The jobs whose home is this node. The lock makes a lookup and an insertion one step.
struct ClaimTable(Mutex<Expiring<TaskId, JobState>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum JobState {
    ClaimedBy(NodeId),
    Finished,
}

impl ClaimTable {
    fn new() -> Self {
        Self(Mutex::new(Expiring::new(JOBS_MAX, CLAIM_TERM_MAX)))
    }

    fn claim(&self, claimant: NodeId, ClaimJob { job, term }: ClaimJob) -> Claim {
        let jobs = lock(&self.0);
        match jobs.get_with_age(&job) {
            Some((JobState::ClaimedBy(_), age)) if age < term => Claim::Taken,
            Some((JobState::Finished, age)) if age < term.min(DONE_TIME) => Claim::Done,
            _ => {
                jobs.insert(job, JobState::ClaimedBy(claimant));
                Claim::Granted
            }
        }
    }

    fn finish(&self, claimant: NodeId, FinishJob(job): FinishJob) {
        let jobs = lock(&self.0);
        // A member that has overrun its term must not end the next member's claim.
        if jobs.get(&job) == Some(JobState::ClaimedBy(claimant)) {
            jobs.insert(job, JobState::Finished);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_claim_lasts_for_its_term_or_until_its_holder_finishes() {
        let table = ClaimTable::new();
        let [first, second] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        let job = job_id("job");
        let term = Duration::from_secs(10);
        let claim = |claimant| table.claim(claimant, ClaimJob { job, term });

        assert_eq!(claim(first), Claim::Granted);
        advance(term / 2).await;
        assert_eq!([claim(first), claim(second)], [Claim::Taken; 2]);
        advance(term / 2).await;
        assert_eq!(claim(second), Claim::Granted);

        table.finish(first, FinishJob(job));
        assert_eq!(claim(first), Claim::Taken);
        table.finish(second, FinishJob(job));
        assert_eq!(claim(first), Claim::Done);
        advance(DONE_TIME).await;
        assert_eq!(claim(first), Claim::Granted);
    }
}
