//! This node's outgoing events, limited to a rate that gossip can carry. foca delivers 20 events a
//! second to a thousand members and is overloaded at 50, so one node must not use all of that for
//! long.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use darter_tracker::{EventBody, TaskId};

/// The sustained rate of one node, in events per second.
const EVENTS_PER_SECOND: f64 = 5.0;
/// The burst allowed after an idle period: enough for the layers of a large image.
const BURST: f64 = 50.0;
/// Queued events, each on a different subject. Beyond this the oldest is dropped.
const WAITING_MAX: usize = 256;

/// A queue behind a token bucket.
pub(super) struct Outbox {
    waiting: VecDeque<EventBody>,
    tokens: f64,
    refilled_at: Instant,
}

/// Returns the subject of an event. A new event replaces a queued one with the same subject.
fn subject(body: &EventBody) -> (u8, Option<TaskId>) {
    match body {
        EventBody::Start { task }
        | EventBody::Progress { task, .. }
        | EventBody::Remove { task } => (0, Some(*task)),
        EventBody::Length { task, .. } => (1, Some(*task)),
        EventBody::Recover { task } => (2, *task),
    }
}

impl Outbox {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            waiting: VecDeque::new(),
            tokens: BURST,
            refilled_at: now,
        }
    }

    /// Queues an event. Returns the event that was dropped to make space, if any.
    pub(super) fn push(&mut self, body: EventBody) -> Option<EventBody> {
        let key = subject(&body);
        if let Some(stale) = self
            .waiting
            .iter_mut()
            .find(|waiting| subject(waiting) == key)
        {
            *stale = body;
            return None;
        }
        self.waiting.push_back(body);
        if self.waiting.len() > WAITING_MAX {
            self.waiting.pop_front()
        } else {
            None
        }
    }

    /// Returns the next event if the rate limit allows it.
    pub(super) fn pop(&mut self, now: Instant) -> Option<EventBody> {
        let gained = now
            .saturating_duration_since(self.refilled_at)
            .as_secs_f64()
            * EVENTS_PER_SECOND;
        self.tokens = (self.tokens + gained).min(BURST);
        self.refilled_at = now;
        if self.tokens < 1.0 {
            return None;
        }
        let body = self.waiting.pop_front()?;
        self.tokens -= 1.0;
        Some(body)
    }

    /// Returns the time at which [`Self::pop`] yields an event.
    pub(super) fn due(&self) -> Option<Instant> {
        let missing = (1.0 - self.tokens).max(0.0);
        // Round up, or the task could repeatedly wake up just too early.
        let wait = Duration::from_secs_f64(missing / EVENTS_PER_SECOND) + Duration::from_millis(1);
        (!self.waiting.is_empty()).then(|| self.refilled_at + wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use darter_tracker::Digest;

    fn task(number: u16) -> TaskId {
        let mut bytes = [0; 32];
        bytes[..2].copy_from_slice(&number.to_be_bytes());
        TaskId::blob(Digest::Sha256(bytes))
    }

    #[test]
    fn allows_a_burst_then_limits_the_rate() {
        let mut now = Instant::now();
        let mut outbox = Outbox::new(now);
        for number in 0..100 {
            assert_eq!(outbox.push(EventBody::Start { task: task(number) }), None);
        }
        let mut sent = 0;
        while outbox.pop(now).is_some() {
            sent += 1;
        }
        assert_eq!(sent, 50);
        let begin = now;
        while let Some(due) = outbox.due() {
            now = due;
            sent += u32::from(outbox.pop(now).is_some());
        }
        assert_eq!(sent, 100);
        let elapsed = (now - begin).as_secs_f64();
        assert!((9.9..10.5).contains(&elapsed), "{elapsed}");
    }

    #[test]
    fn replaces_same_subject_and_drops_oldest() {
        let now = Instant::now();
        let mut outbox = Outbox::new(now);
        outbox.push(EventBody::Start { task: task(0) });
        outbox.push(EventBody::Recover { task: None });
        outbox.push(EventBody::Progress {
            task: task(0),
            quarters: 4,
        });
        assert_eq!(
            outbox.pop(now),
            Some(EventBody::Progress {
                task: task(0),
                quarters: 4
            })
        );
        assert_eq!(outbox.pop(now), Some(EventBody::Recover { task: None }));
        assert_eq!((outbox.pop(now), outbox.due()), (None, None));
        for number in 0..WAITING_MAX as u16 {
            assert_eq!(outbox.push(EventBody::Start { task: task(number) }), None);
        }
        assert_eq!(
            outbox.push(EventBody::Start { task: task(999) }),
            Some(EventBody::Start { task: task(0) })
        );
    }
}
