//! What tags mean, asked of the members that keep it and told to them.
//!
//! A tag's home is found like a blob's. It is asked, and if it does not answer the registry is. The next in rank is told what the
//! home is told, so that an outage of the registry after the home's death still finds it.

use std::sync::Arc;
use std::time::Duration;

use darter_swarm::tags::{Accepts, Meaning, TagAnswer, TagId, TagNews};
use darter_swarm::times;
use darter_swarm::wire::{Call, Reply};
use darter_tracker::NodeId;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::GossipTracker;

/// Who is told: the home, and who is home after it.
const TOLD: usize = 2;

/// This node's side of the conversation.
pub struct TagHomes {
    tracker: Arc<GossipTracker>,
}

impl TagHomes {
    /// Asks whom `tracker` says is home.
    #[must_use]
    pub fn new(tracker: Arc<GossipTracker>) -> Self {
        Self { tracker }
    }

    /// What a tag means and how old the answer is, which is less than `fresh`. None: ask the registry, and [`tell`](Self::tell).
    pub async fn ask(
        &self,
        tag: TagId,
        accepts: Accepts,
        fresh: Duration,
    ) -> Option<(Meaning, Duration)> {
        let home = *self.tracker.homes(&tag.task()).first()?;
        let conversation = async {
            loop {
                match self
                    .call(
                        home,
                        Call::AskTag {
                            tag,
                            accepts,
                            fresh,
                        },
                    )
                    .await?
                {
                    // What is too old for this node is nobody's to call young.
                    Reply::Tag(TagAnswer::Means { meaning, age }) => {
                        return Some((meaning, age)).filter(|_| age < fresh);
                    }
                    Reply::Tag(TagAnswer::Wait { retry_after }) => {
                        sleep(retry_after.min(times::SILENCE)).await
                    }
                    _ => return None,
                }
            }
        };
        timeout(times::GONE, conversation).await.ok().flatten()
    }

    /// Tells those who keep it what has been learnt of a tag.
    pub async fn tell(&self, tag: TagId, news: TagNews) {
        let homes = self.tracker.homes(&tag.task()).into_iter().take(TOLD);
        join_all(homes.map(|home| self.call(home, Call::TellTag { tag, news }))).await;
    }

    async fn call(&self, home: NodeId, call: Call) -> Option<Reply> {
        // Members answer in a millisecond. A frozen one must not cost every pull more than this.
        let answer = timeout(times::SILENCE, self.tracker.call(home, call)).await;
        let error = match answer {
            Ok(Ok(reply)) => return Some(reply),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer in time".to_owned(),
        };
        tracing::debug!(%home, error, "a home does not answer about tags");
        None
    }
}
