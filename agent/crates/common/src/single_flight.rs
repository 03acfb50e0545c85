//! Request coalescing: the first of several identical requests is sent, and the others share its
//! response.
//!
//! Responses are not cached. Once the response has arrived, the next caller sends a new request.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::lock::lock;

/// How long a caller waits for another caller's request by default. This is longer than a healthy
/// upstream takes.
const DEFAULT_WAIT_MAX: Duration = Duration::from_secs(10);

/// A pending request accepts new waiters until its age reaches `SingleFlight::wait_max` divided by
/// this. An older request may hang although its upstream has recovered, so later arrivals send a
/// new one.
const JOIN_WINDOW_DIVISOR: u32 = 5;

/// The result of a request, and whether it may be shared.
pub enum FlightResult<T, R> {
    /// Shared with all waiters.
    Shared(T),
    /// Only for the caller that has sent the request. The waiters send their own requests.
    Private(R),
}

/// The pending requests. There are never more of them than callers, because a request is removed
/// when its last caller leaves.
pub struct SingleFlight<K, T> {
    /// The newest pending request for each key, unless it has been closed to new waiters.
    requests: Mutex<HashMap<K, Arc<SharedRequest<T>>>>,
    /// How long a caller waits for another caller's request before it sends its own.
    wait_max: Duration,
}

/// A pending request. The caller that holds the lock on `state` sends it and stores the result.
struct SharedRequest<T> {
    started_at: Instant,
    /// The number of [`JoinGuard`]s for this request. It changes only under the lock of
    /// `SingleFlight::requests`.
    caller_count: AtomicUsize,
    state: tokio::sync::Mutex<SharedState<T>>,
}

#[derive(Default)]
enum SharedState<T> {
    /// No caller has completed the request.
    #[default]
    Pending,
    /// All waiters get this response.
    Shared(T),
    /// The response was for its sender only.
    Private,
}

impl<K: Clone + Eq + Hash, T: Clone> Default for SingleFlight<K, T> {
    fn default() -> Self {
        Self::new(DEFAULT_WAIT_MAX)
    }
}

impl<K: Clone + Eq + Hash, T: Clone> SingleFlight<K, T> {
    /// Starts without pending requests. A waiter sends its own request after `wait_max`.
    #[must_use]
    pub fn new(wait_max: Duration) -> Self {
        Self {
            requests: Mutex::default(),
            wait_max,
        }
    }

    /// Returns whether no request is pending, apart from any that have been closed to new waiters
    /// or replaced by a newer one.
    pub fn is_empty(&self) -> bool {
        lock(&self.requests).is_empty()
    }

    /// Stops later arrivals from joining the pending requests for whose keys `is_outdated` is true.
    /// Those who are already waiting still get the response.
    pub fn close_to_new_waiters(&self, is_outdated: impl Fn(&K) -> bool) {
        lock(&self.requests).retain(|key, _| !is_outdated(key));
    }

    /// Like [`Self::run_or_join`], for a result that every waiter may have.
    pub async fn run_or_join_sharing_result(&self, key: K, send: impl Future<Output = T>) -> T {
        let send = async { FlightResult::Shared(send.await) };
        match self.run_or_join(key, send).await {
            FlightResult::Shared(result) | FlightResult::Private(result) => result,
        }
    }

    /// Runs `send`, or waits for the result of an identical pending request. If that request is
    /// cancelled, the next waiter takes over.
    pub async fn run_or_join<R>(
        &self,
        key: K,
        send: impl Future<Output = FlightResult<T, R>>,
    ) -> FlightResult<T, R> {
        let guard = self.join_or_create(key);
        // Whoever gets the lock while the state is still pending sends the request.
        let Ok(mut state) = timeout(self.wait_max, guard.request.state.lock()).await else {
            return send.await;
        };
        match &*state {
            SharedState::Shared(response) => return FlightResult::Shared(response.clone()),
            SharedState::Private => {
                // Release the lock first, so that all waiters send their requests concurrently.
                drop(state);
                return send.await;
            }
            SharedState::Pending => {}
        }
        let outcome = send.await;
        // Later arrivals send a new request.
        guard.remove_from(&mut lock(&self.requests));
        *state = match &outcome {
            FlightResult::Shared(response) => SharedState::Shared(response.clone()),
            FlightResult::Private(_) => SharedState::Private,
        };
        outcome
    }

    /// Returns a handle on the pending request for `key`, or on a new one if none accepts waiters.
    fn join_or_create(&self, key: K) -> JoinGuard<'_, K, T> {
        let mut requests = lock(&self.requests);
        let request = match requests.get(&key) {
            Some(pending) if pending.started_at.elapsed() < self.wait_max / JOIN_WINDOW_DIVISOR => {
                pending.clone()
            }
            _ => Arc::new(SharedRequest {
                started_at: Instant::now(),
                caller_count: AtomicUsize::new(0),
                state: Default::default(),
            }),
        };
        request.caller_count.fetch_add(1, Ordering::Relaxed);
        requests.insert(key.clone(), request.clone());
        JoinGuard {
            single_flight: self,
            key,
            request,
        }
    }
}

/// A caller's handle on a pending request. The request is removed once it completes or its last
/// caller leaves.
struct JoinGuard<'a, K: Eq + Hash, T> {
    single_flight: &'a SingleFlight<K, T>,
    key: K,
    request: Arc<SharedRequest<T>>,
}

impl<K: Eq + Hash, T> JoinGuard<'_, K, T> {
    /// Removes this request from `requests`. A newer request for the same key stays.
    fn remove_from(&self, requests: &mut HashMap<K, Arc<SharedRequest<T>>>) {
        let listed = requests.get(&self.key);
        if listed.is_some_and(|request| Arc::ptr_eq(request, &self.request)) {
            requests.remove(&self.key);
        }
    }
}

impl<K: Eq + Hash, T> Drop for JoinGuard<'_, K, T> {
    fn drop(&mut self) {
        let mut requests = lock(&self.single_flight.requests);
        let was_last_caller = self.request.caller_count.fetch_sub(1, Ordering::Relaxed) == 1;
        if was_last_caller {
            self.remove_from(&mut requests);
        }
    }
}

#[cfg(test)]
#[allow(clippy::panic)]
mod tests {
    use futures_util::future::join_all;
    use tokio::sync::Notify;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(10);

    /// Requests `key`, and returns the response. If this caller sends the request, that is counted
    /// in `sent_count`, and `outcome` arrives after a second.
    async fn request(
        flight: &SingleFlight<&'static str, usize>,
        key: &'static str,
        outcome: FlightResult<usize, usize>,
        sent_count: &AtomicUsize,
    ) -> usize {
        let send = async {
            sent_count.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(1)).await;
            outcome
        };
        match flight.run_or_join(key, send).await {
            FlightResult::Shared(response) | FlightResult::Private(response) => response,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn identical_requests_are_coalesced_but_not_cached() {
        let flight = SingleFlight::new(WAIT_MAX);
        let sent_count = AtomicUsize::new(0);
        for round in 1..=2 {
            let requests = (0..100)
                .map(|caller| request(&flight, "/a", FlightResult::Shared(caller), &sent_count));
            let responses = join_all(requests).await;
            assert_eq!(
                (responses, sent_count.load(Ordering::Relaxed)),
                (vec![0; 100], round)
            );
            assert!(flight.is_empty());
        }
        join_all(
            ["/a", "/b"].map(|key| request(&flight, key, FlightResult::Shared(0), &sent_count)),
        )
        .await;
        assert_eq!(sent_count.load(Ordering::Relaxed), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_private_response_releases_all_waiters_at_once() {
        let flight = SingleFlight::new(WAIT_MAX);
        let sent_count = AtomicUsize::new(0);
        let started_at = tokio::time::Instant::now();
        let requests = (0..10)
            .map(|caller| request(&flight, "/a", FlightResult::Private(caller), &sent_count));
        let responses = join_all(requests).await;
        assert_eq!(
            (responses, sent_count.load(Ordering::Relaxed)),
            ((0..10).collect(), 10)
        );
        assert_eq!(
            started_at.elapsed(),
            Duration::from_secs(2),
            "the first request takes a second, and all others share the next second"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_does_not_block_the_next_caller() {
        let flight = SingleFlight::new(WAIT_MAX);
        let sent_count = AtomicUsize::new(0);
        let hanging_send = async { std::future::pending::<FlightResult<usize, usize>>().await };
        tokio::select! {
            biased;
            _ = flight.run_or_join("/a", hanging_send) => panic!("the first request never ends"),
            response = async {
                // The second caller gives up after a second, with the response 0. That ends the
                // outer `select!`, which cancels the first caller's request.
                let second_caller = request(&flight, "/a", FlightResult::Shared(7), &sent_count);
                tokio::select! {
                    response = second_caller => response,
                    () = tokio::time::sleep(Duration::from_secs(1)) => 0,
                }
            } => assert_eq!(response, 0, "the second caller waits for the first"),
        }
        assert_eq!(
            request(&flight, "/a", FlightResult::Shared(7), &sent_count).await,
            7
        );
        assert!(flight.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_hangs_takes_no_new_waiter() {
        let flight = SingleFlight::new(WAIT_MAX);
        let mut hung = Box::pin(flight.run_or_join_sharing_result("/a", std::future::pending()));
        assert!(
            timeout(WAIT_MAX / JOIN_WINDOW_DIVISOR, &mut hung)
                .await
                .is_err()
        );
        let second_caller = timeout(
            Duration::ZERO,
            flight.run_or_join_sharing_result("/a", async { 2 }),
        );
        assert_eq!(second_caller.await, Ok(2));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_another_request_times_out() {
        let flight = SingleFlight::new(WAIT_MAX);
        let sent_count = AtomicUsize::new(0);
        let end_stall = Notify::new();
        let stalled = async {
            end_stall.notified().await;
            FlightResult::<usize, usize>::Shared(1)
        };
        let (first, second) = tokio::join!(flight.run_or_join("/a", stalled), async {
            let response = request(&flight, "/a", FlightResult::Shared(2), &sent_count).await;
            end_stall.notify_one();
            response
        });
        assert!(matches!(first, FlightResult::Shared(1)) && second == 2);
    }
}
