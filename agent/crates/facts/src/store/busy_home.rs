//! Waits for a home of facts that is only busy.
//!
//! If all nodes of a large cluster gave up on a busy home and asked the members themselves, they
//! would open a connection between every two. Under overload, only gossip decides that it is dead.

use std::sync::Arc;
use std::time::Duration;

use darter_exchange::gossip::{Member, Roster};
use darter_exchange::questions::MemberClient;
use tokio::time::{Instant, sleep};

/// Up to this many members can afford a connection between every two.
const MESH_MEMBERS_MAX: usize = 32;

/// A single late tick gives a node some slack too.
const OVERLOAD_SLACK_MIN: Duration = Duration::from_secs(1);

/// The limit on the wait, because a home may be alive and yet unreachable.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Returns the reply of `home` to `request`, or `None` if the home counts as dead.
pub(super) async fn ask_home<T, F: Future<Output = Option<T>>>(
    members: &MemberClient,
    home: Member,
    idle_wait: Duration,
    request: impl Fn() -> F,
) -> Option<T> {
    let is_member = |roster: Arc<Roster>| roster.other_members.contains_key(&home.id);
    let is_busy = || {
        members.peer_count() > MESH_MEMBERS_MAX
            && members.load().slack >= OVERLOAD_SLACK_MIN
            && members.roster().is_some_and(is_member)
    };
    ask_while(is_busy, members, idle_wait, request).await
}

async fn ask_while<T, F: Future<Output = Option<T>>>(
    is_busy: impl Fn() -> bool,
    members: &MemberClient,
    idle_wait: Duration,
    request: impl Fn() -> F,
) -> Option<T> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut reply = Box::pin(request());
    loop {
        match members.timeout_under_load(idle_wait, &mut reply).await {
            Ok(Some(reply)) => return Some(reply),
            _ if !is_busy() || Instant::now() >= deadline => return None,
            Ok(None) => {
                sleep(idle_wait).await;
                reply = Box::pin(request());
            }
            // The request stays open, because its reply says whether it was the first.
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Asks a home that counts as busy for `busy_s`, and whose requests end after `reply_s` with
    /// the next of `replies`. Returns the reply, the seconds until then, and the requests.
    async fn ask(busy_s: u64, reply_s: u64, replies: &[Option<u8>]) -> (Option<u8>, u64, usize) {
        let started_at = Instant::now();
        let request_count = Cell::new(0);
        let request = || async {
            let reply = replies[request_count.replace(request_count.get() + 1)];
            sleep(Duration::from_secs(reply_s)).await;
            reply
        };
        let is_busy = || started_at.elapsed().as_secs() < busy_s;
        let members = MemberClient::new(None);
        let reply = ask_while(is_busy, &members, Duration::from_secs(2), request).await;
        (reply, started_at.elapsed().as_secs(), request_count.get())
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_home_gets_one_request_at_a_time_until_it_replies() {
        assert_eq!(ask(100, 41, &[Some(7)]).await, (Some(7), 41, 1));
        assert_eq!(ask(100, 1, &[None, Some(7)]).await, (Some(7), 4, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_home_is_left_once_it_is_not_busy_or_at_the_limit() {
        assert_eq!(ask(0, 41, &[Some(7)]).await, (None, 2, 1));
        assert_eq!(ask(10, 41, &[Some(7)]).await, (None, 10, 1));
        assert_eq!(ask(900, 900, &[Some(7)]).await, (None, 300, 1));
    }
}
