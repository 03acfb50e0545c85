//! Fetches a *scattered run*, which is one lease for many short ranges of an excerpt, with one
//! request if the upstream allows that. An excerpt is a second task with a blob's bytes in small
//! pieces. Below, each of the ranges is called a run.
//!
//! Many upstreams serve only one range at a time, or limit the length of a header. They get fewer
//! ranges per request, and several requests at once.

mod multipart;

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use darter_common::clock;
use darter_swarm::times;
use darter_tracker::{PieceIndex, PieceRange};
use darter_upstream::{RangeBody, UpstreamError};
use futures_util::{Stream, TryStreamExt as _, stream};

use super::piece_ranges::bytes_of;
use super::run::{Run, RunError, UPSTREAM_READ_BYTES};

/// The number of ranges that fit a header line of 8 KiB, which is a common limit.
const SHORT_HEADER_RANGES: usize = 256;

/// The limit on concurrent requests for the single ranges of one scattered run.
const REQUESTS_MAX: usize = 16;

/// The bytes that are stored at a time, unless a piece is larger.
const GROUP_BYTES: u32 = 256 << 10;

impl Run {
    /// Fetches several runs. If the upstream declines a request, the next has fewer ranges: first
    /// [`SHORT_HEADER_RANGES`], and then one.
    pub(super) async fn fetch_scattered(&self, mut rest: &[PieceRange]) -> Result<(), RunError> {
        let limits = self.pulls.running.range_count_limits();
        let geometry = self.handle.blob.geometry();
        // A request with signed headers, as for S3, is only ever sent with one range.
        let mut limit = if self.upstream_request.verbatim.is_some() {
            1
        } else {
            limits.ranges_per_request_max(&self.upstream_request)
        };
        // `limits` remembers for each server how many ranges it accepts in one request. A lowered
        // `limit` is saved there only if the server has declined because of the number of ranges.
        // Any other failure must not limit the server's other clients to fewer ranges.
        let mut may_save_limit = true;
        while rest.len() > 1 && limit > 1 {
            let (runs, later) = rest.split_at(limit.min(rest.len()));
            let ranges = runs.iter().map(|run| bytes_of(*run, geometry)).collect();
            let response = multipart::fetch(
                &self.pulls.context,
                &self.upstream_request,
                ranges,
                geometry.length(),
            );
            let declined = match self.await_headers(response).await? {
                Ok(bytes) => {
                    if may_save_limit {
                        limits.lower_limit_to(&self.upstream_request, limit);
                    }
                    // `InvalidResponse` means that the multipart response is malformed. Such a
                    // server gets single ranges from now on.
                    let bytes = bytes.inspect_err(|error| {
                        if matches!(error, UpstreamError::InvalidResponse(_)) {
                            limits.lower_limit_to(&self.upstream_request, 1);
                        }
                    });
                    self.store_runs(runs, bytes).await?;
                    rest = later;
                    continue;
                }
                Err(declined) => declined,
            };
            may_save_limit = declined == multipart::Declined::TooManyRanges;
            if runs.len() > SHORT_HEADER_RANGES {
                limit = SHORT_HEADER_RANGES;
            } else {
                // One range is tried alone first, since the upstream may refuse this client or
                // every range.
                self.fetch_one(rest[0]).await?;
                rest = &rest[1..];
                limit = 1;
                if may_save_limit {
                    limits.lower_limit_to(&self.upstream_request, limit);
                }
            }
        }
        let runs = stream::iter(rest.iter().copied().map(Ok).collect::<Vec<_>>());
        runs.try_for_each_concurrent(REQUESTS_MAX, |run| self.fetch_one(run))
            .await
    }

    async fn fetch_one(&self, pieces: PieceRange) -> Result<(), RunError> {
        // This treats the request as one that a client waits for. It does not queue behind
        // prefetches.
        let is_awaited = true;
        let body = self.await_headers(self.request(pieces, is_awaited)).await?;
        let next = |mut body: RangeBody| async {
            Ok(body
                .read(UPSTREAM_READ_BYTES)
                .await?
                .map(|chunk| (chunk, body)))
        };
        self.store_runs(&[pieces], stream::try_unfold(body, next))
            .await
    }

    /// Stores `runs` from a stream of their bytes.
    async fn store_runs(
        &self,
        runs: &[PieceRange],
        body: impl Stream<Item = Result<Bytes, UpstreamError>>,
    ) -> Result<(), RunError> {
        let blob = &self.handle.blob;
        blob.reserve_space().await?;
        let mut body = pin!(body);
        let mut buffer = BytesMut::new();
        let mut reported_at = clock::now();
        let count_max = (GROUP_BYTES / blob.geometry().piece_size().bytes()).max(1);
        for run in runs {
            let PieceIndex(start) = run.first;
            for first in (start..run.end()).step_by(count_max as usize) {
                let pieces = PieceRange {
                    first: PieceIndex(first),
                    count: count_max.min(run.end() - first),
                };
                let length = darter_swarm::batch::length_in_bytes(blob.geometry(), pieces) as usize;
                while buffer.len() < length {
                    let bytes = self.receive(body.try_next(), &mut reported_at).await?;
                    buffer.extend_from_slice(&bytes);
                }
                let bytes = vec![buffer.split_to(length).freeze()];
                self.store(pieces, bytes).await?;
            }
        }
        // A body that is read to its end leaves its connection to the next request. That is worth a
        // short wait.
        let _ = tokio::time::timeout(times::BACKOFF, body.try_next()).await;
        Ok(())
    }
}
