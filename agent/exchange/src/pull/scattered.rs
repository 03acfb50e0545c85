//! Fetches a scattered run: many short ranges, with one request if the source allows that.
//!
//! Many sources serve only one range at a time, or limit the length of a header. They get fewer
//! ranges per request, and several requests at once.

mod multipart;

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use darter_common::clock;
use darter_swarm::task::RunId;
use darter_swarm::times;
use darter_tracker::{PieceIndex, PieceRange};
use darter_upstream::{BlobOrigin, RangeBody, SourceError};
use futures_util::{Stream, TryStreamExt as _, stream};

use super::handle::{PullHandle, Pulls};
use super::run::{self, READ_BYTES, await_headers, bytes_of};
use super::task::PullEvent;

/// Ranges that fit a header line of 8 KiB, which is a common limit.
const SHORT_HEADER_RANGES: usize = 256;

/// Concurrent requests for single ranges of one run.
const REQUESTS_MAX: usize = 16;

/// The bytes that are stored at a time, unless a piece is larger.
const GROUP_BYTES: u32 = 256 << 10;

/// The event that ends a run early, if the pull still takes events.
type Ending = Option<PullEvent>;

/// The job that fetches one scattered run.
pub(super) struct ScatteredRun<'a> {
    pub(super) pulls: &'a Pulls,
    pub(super) handle: &'a PullHandle,
    pub(super) origin: &'a BlobOrigin,
    pub(super) run: RunId,
}

impl ScatteredRun<'_> {
    pub(super) async fn fetch(&self, mut rest: &[PieceRange]) -> Result<(), Ending> {
        let (limits, geometry) = (&self.pulls.range_limits, self.handle.blob.geometry());
        // A signed request allows no other headers than its own.
        let mut limit = if self.origin.verbatim.is_some() {
            1
        } else {
            limits.get(self.origin)
        };
        // A failure must not hold the server's other clients to fewer ranges.
        let mut is_limit = true;
        while rest.len() > 1 && limit > 1 {
            let (runs, later) = rest.split_at(limit.min(rest.len()));
            let ranges = runs.iter().map(|it| bytes_of(*it, geometry)).collect();
            let response =
                multipart::fetch(&self.pulls.context, self.origin, ranges, geometry.length());
            let response = await_headers(response, self.run, &self.handle.events).await;
            let declined = match response.map_err(|it| self.failed(it))? {
                Ok(bytes) => {
                    if is_limit {
                        limits.lower(self.origin, limit);
                    }
                    let is_malformed = |it: &SourceError| matches!(it, SourceError::Broken(_));
                    let bytes = bytes.inspect_err(|error| {
                        if is_malformed(error) {
                            limits.lower(self.origin, 1);
                        }
                    });
                    self.store(runs, bytes).await?;
                    rest = later;
                    continue;
                }
                Err(declined) => declined,
            };
            is_limit = declined == multipart::Declined::Ranges;
            if runs.len() > SHORT_HEADER_RANGES {
                limit = SHORT_HEADER_RANGES;
            } else {
                // The source may refuse this client, or every range.
                self.fetch_one(rest[0]).await?;
                (rest, limit) = (&rest[1..], 1);
                if is_limit {
                    limits.lower(self.origin, limit);
                }
            }
        }
        let runs = stream::iter(rest.iter().copied().map(Ok).collect::<Vec<_>>());
        runs.try_for_each_concurrent(REQUESTS_MAX, |it| self.fetch_one(it))
            .await
    }

    async fn fetch_one(&self, pieces: PieceRange) -> Result<(), Ending> {
        let (upstream, geometry) = (&self.pulls.context.upstream, self.handle.blob.geometry());
        let response =
            upstream.fetch_urgent(self.origin, bytes_of(pieces, geometry), geometry.length());
        let response = await_headers(response, self.run, &self.handle.events).await;
        let next =
            |mut body: RangeBody| async { Ok(body.read(READ_BYTES).await?.map(|it| (it, body))) };
        let body = response.map_err(|it| self.failed(it))?;
        self.store(&[pieces], stream::try_unfold(body, next)).await
    }

    /// Stores `runs` from a stream of their bytes.
    async fn store(
        &self,
        runs: &[PieceRange],
        body: impl Stream<Item = Result<Bytes, SourceError>>,
    ) -> Result<(), Ending> {
        let PullHandle {
            blob,
            inflow,
            events,
            ..
        } = self.handle;
        let reserved = blob.reserve().await;
        reserved.map_err(|error| Some(PullEvent::Store(Box::new(error))))?;
        let (mut body, mut buffer, mut reported_at) = (pin!(body), BytesMut::new(), clock::now());
        let count_max = (GROUP_BYTES / blob.geometry().piece_size().bytes()).max(1);
        for run in runs {
            for first in (run.first.0..run.end()).step_by(count_max as usize) {
                let pieces = PieceRange {
                    first: PieceIndex(first),
                    count: count_max.min(run.end() - first),
                };
                let length = darter_swarm::batch::length(blob.geometry(), pieces) as usize;
                while buffer.len() < length {
                    inflow.limit.clear().await;
                    let bytes = body.try_next().await;
                    let bytes =
                        bytes.and_then(|it| it.ok_or(SourceError::Broken("the body ended early")));
                    let bytes = bytes.map_err(|it| self.failed(it))?;
                    inflow.limit.count(bytes.len() as u64);
                    buffer.extend_from_slice(&bytes);
                    if clock::since(reported_at) >= times::PULSE {
                        reported_at = clock::now();
                        events.send_if_room(PullEvent::OriginProgress(self.run));
                    }
                }
                let bytes = vec![buffer.split_to(length).freeze()];
                let stored = run::store(&self.pulls.context, self.handle, self.run, pieces, bytes);
                run::report(self.handle, stored.await?).await?;
            }
        }
        // A body that is read to its end leaves its connection to the next request.
        let _ = tokio::time::timeout(times::PAUSE, body.try_next()).await;
        Ok(())
    }

    fn failed(&self, error: SourceError) -> Ending {
        Some(run::origin_failed(self.run, self.handle.blob.task(), error))
    }
}
