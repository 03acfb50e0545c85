//! The adapter for S3. In this module, a *store* is an S3 server, and a *signer* is the
//! `Credential` in a request's `Authorization`: an access key's ID with a date, region and service.
//! Presigned URLs and anonymous clients all have the empty signer. The agent has no S3 key, so it
//! has the store authorise each request.
//!
//! How it does that depends on the client's signature:
//!
//! - **`Range` is not signed.** The agent repeats the request for the first byte only. If that
//!   succeeds, the object is pulled like any other file.
//! - **`Range` is signed**, as by most clients. The agent adds `If-None-Match`, and takes a 304 as
//!   the grant. The signature is valid for no other range, so each such *signed range* is a task
//!   of its own. Clients share these tasks if they split the object alike.
//!
//! A 304 lacks the object's *description*: its length and headers. So the agent needs one earlier
//! response of the store that has described the object to the same signer. A node that gets the
//! description with a signed range of more than 1 MiB, or without an end, leaves it as a *note* at
//! the home for that object and signer. The other nodes then need no such response.
//!
//! Some stores check `If-None-Match` before permissions, and so send a 304 even to a client without
//! access. A 304 therefore counts as a grant only if the store has described the object to this
//! signer on this node within `object::LIFETIME`, or if the bucket is *strict*: it checks
//! permissions first.
//!
//! `object` has the descriptions, `signature` parses a request's signature, and `queue` limits the
//! signed ranges that are pulled at a time for one signer.

mod object;
mod queue;
pub(crate) mod signature;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darter_common::expiring::Expiring;
use darter_common::quirks::Quirk;
use darter_common::readable::error_chain;
use darter_exchange::pull::{BlobRequest, PullError, UpstreamTakeover};
use darter_metrics::MissReason;
use darter_upstream::{
    FilePart, FileVersion, UpstreamRequest, UpstreamRequestBody, VerbatimHeaders, content_range,
};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{DATE, IF_MATCH, IF_NONE_MATCH, RANGE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::BodyExt as _;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, timeout};

use self::object::{KnownObjects, ObjectVersion, versionless_id};
use self::queue::RangeQueues;
use self::signature::Signature;
use crate::adapter::{Adapter, Content, ContentKind, Description, Grant, Services, VersionGuard};
use crate::background::BackgroundTasks;
use crate::body::{self, ResponseBody};
use crate::client_request::{CONDITIONAL_HEADERS, ClientRequest};
use crate::documents;
use crate::file::ends::{self, Comparison};
use crate::file::if_match_holds;
use crate::open::{self, SWARM_FILE_BYTES_MIN};
use crate::outcome::{Failure, Outcome, Refusal, Reply, ServedFrom};
use crate::range::{self, RangeRequest, RangeSpec};

/// If the store responds to a signed range with its bytes, and not with a 304, a range up to this
/// length is forwarded to the client, and the cache may get a copy. Dropping that response to use
/// the swarm would save little, since most of its bytes would arrive anyway.
const FORWARDED_BYTES_MAX: u64 = 4 << 20;

/// The longest signed range that the swarm serves. A pull fetches all of it, however little its
/// client reads.
const RANGE_BYTES_MAX: u64 = 256 << 20;

/// Replaces `RANGE_BYTES_MAX` for a range without an end, such as `bytes=100-`. boto3 requests its
/// last range in this way, but other clients do so for every seek, and then read little of the
/// range.
const OPEN_RANGE_BYTES_MAX: u64 = 16 << 20;

/// boto3 reads an object up to this length with one request. If the response is aborted, boto3
/// repeats the request, and appends the whole object to what it has already written to a stream. So
/// such a response begins only when the cache has the object. See `ImmediatelyWriteIOGetObjectTask`
/// in s3transfer 0.19.5: <https://github.com/boto/s3transfer/blob/develop/s3transfer/download.py>
const SINGLE_REQUEST_BYTES_MAX: u64 = 8 << 20;

/// The limit on the signed ranges that the swarm serves at a time. The store serves any further
/// ones. Each range is a pull, and this is half of a node's limit on concurrent pulls, so that the
/// other half remains for images.
const CONCURRENT_RANGES_MAX: usize = 256;

/// How long a signed range waits for the swarm's first bytes, before the store serves it. Most
/// clients give up after 30 s or more. For the same reason, this timeout also limits the wait for a
/// whole object in `pull_into_cache`.
const RANGE_TIMEOUT: Duration = Duration::from_secs(25);

/// Replaces `RANGE_TIMEOUT` for a signed range of the AWS SDK for C++, which gives up after 3 s.
const CPP_SDK_RANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the store may take to refuse an unsigned request. A slower store does not count as
/// strict (see `S3State::is_strict_by_bucket`).
const STRICTNESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The query parameter that selects one part of a multipart upload. Only the store knows that
/// part's range.
const PART_NUMBER: &str = "partNumber";

/// The agent stops using a signature this long before it expires.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);

/// The state that all requests to S3 stores share.
pub(crate) struct S3State {
    /// The descriptions of objects, for each signer.
    objects: KnownObjects,
    /// Enforces [`CONCURRENT_RANGES_MAX`].
    range_slots: Arc<Semaphore>,
    queues: RangeQueues,
    /// The notes that are being sent to their homes.
    pending_notes: BackgroundTasks,
    /// Whether each bucket is strict, by `bucket_hash`. The test is whether the bucket refuses an
    /// unsigned request, so a public bucket never counts as strict. The result is cached for as
    /// long as the description of an object.
    is_strict_by_bucket: Expiring<blake3::Hash, Arc<OnceCell<bool>>>,
}

impl S3State {
    pub(crate) fn new() -> Self {
        Self {
            objects: KnownObjects::new(),
            range_slots: Arc::new(Semaphore::new(CONCURRENT_RANGES_MAX)),
            queues: RangeQueues::new(),
            pending_notes: BackgroundTasks::new(object::OBJECTS_MAX.get()),
            is_strict_by_bucket: Expiring::new(object::OBJECTS_MAX, object::LIFETIME),
        }
    }
}

/// A request to an S3 store.
pub(crate) struct S3Request<'a> {
    pub(crate) services: &'a Services,
    pub(crate) state: &'a S3State,
    pub(crate) client_request: &'a ClientRequest,
}

impl Adapter for S3Request<'_> {
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>> {
        Box::pin(async move {
            let reply = self.reply().await.inspect_err(|failure| {
                let signature = Signature::parse(client_request.url(), client_request.headers());
                // After a refusal, the object's description must not be used for this signer again.
                // So this node forgets it, and erases the note that other nodes read.
                if failure.upstream_refusal_status().is_some()
                    && let Some(signature) = signature
                {
                    self.state
                        .objects
                        .remove(&client_request.upstream_request, signature.signer);
                    let no_description = None;
                    self.write_note(signature.signer, no_description);
                }
            });
            // The reply is complete, so the pipeline has nothing left to open.
            Ok(reply?.into())
        })
    }
}

impl S3Request<'_> {
    async fn reply(&self) -> Outcome {
        let client_request = self.client_request;
        if !client_request.is_read() || !may_be_object(client_request.url()) {
            // This request is not for an object's content, so it has no `MissReason`.
            let not_a_miss = None;
            let forwarder = &self.services.forwarder;
            return forwarder.forward(client_request, not_a_miss).await;
        }
        // `None` means that the agent does not understand the signature. An anonymous request has
        // `Some`, with the empty signer.
        let signature = Signature::parse(client_request.url(), client_request.headers());
        if client_request.method == Method::HEAD {
            return self.forward_head(signature).await;
        }
        // The configuration may keep the object out of the swarm.
        if let Some(reason) = client_request.configured_bypass {
            return self.bypass(reason).await;
        }
        let has_condition_besides_if_match = CONDITIONAL_HEADERS
            .iter()
            .any(|name| *name != IF_MATCH && client_request.headers().contains_key(name));
        let selects_part =
            query_parameter_names(client_request.url()).any(|name| name == PART_NUMBER);
        if has_condition_besides_if_match || selects_part || client_request.cache_control.no_cache {
            return self.bypass(MissReason::Unusual).await;
        }
        match (
            signature,
            range::parse_range_header(client_request.headers()),
        ) {
            (Some(signature), RangeRequest::One(spec)) if signature.covers_range => {
                self.read_signed_range(signature.signer, spec).await
            }
            (Some(signature), RangeRequest::Whole | RangeRequest::One(_))
                if !signature.covers_range =>
            {
                self.read_object(signature).await
            }
            _ => self.bypass(MissReason::Unusual).await,
        }
    }

    /// Forwards the client's request to the store as it is.
    async fn bypass(&self, reason: MissReason) -> Outcome {
        let forwarder = &self.services.forwarder;
        forwarder.forward(self.client_request, Some(reason)).await
    }

    /// Sends a GET. An error response of the store becomes the client's response.
    async fn get(&self, request: &UpstreamRequest) -> Result<Response<ResponseBody>, Failure> {
        let forwarder = &self.services.forwarder;
        let response = forwarder.send(&Method::GET, request, UpstreamRequestBody::empty());
        forwarder.fail_on_error_status(response.await?)
    }

    /// Forwards a HEAD, which most clients send before their ranges, and remembers the object's
    /// description.
    async fn forward_head(&self, signature: Option<Signature<'_>>) -> Outcome {
        let client_request = self.client_request;
        let not_a_miss = None;
        let forwarder = &self.services.forwarder;
        let reply = forwarder.forward(client_request, not_a_miss).await?;
        // A HEAD does not show that the signer may use the KMS key with which an object is
        // encrypted. So the description of such an object is not remembered.
        if let Some(object) = ObjectVersion::from_response(&reply.response)
            && !object.needs_kms()
            && let Some(signature) = signature
            && !client_request.has_any_header(&[RANGE])
        {
            self.state
                .objects
                .insert(&client_request.upstream_request, signature.signer, object);
        }
        Ok(reply)
    }

    /// Serves a request whose signature covers its range.
    async fn read_signed_range(&self, signer: &str, spec: RangeSpec) -> Outcome {
        let upstream_request = &self.client_request.upstream_request;
        let length_of = |range: &Range<u64>| range.end - range.start;
        let bytes_max = match spec {
            RangeSpec::From(_, None) => OPEN_RANGE_BYTES_MAX,
            _ => RANGE_BYTES_MAX,
        };
        let mut known_object = self.state.objects.get(upstream_request, signer);
        // A short range is cheap to fetch from the store, so no note is read for it first.
        let is_long = RangeRequest::One(spec).bytes_max() > 1 << 20;
        let relies_on_note = is_long && known_object.is_none();
        if relies_on_note {
            known_object = self.read_note(signer).await;
        }
        // The description is used only for a range whose length is worth sharing. Stores differ in
        // whether a 304 implies that `If-Match` holds, so the agent checks that header itself.
        let known_object = known_object.filter(|object| {
            let range = spec.within(object.length);
            range.is_some_and(|range| {
                (SWARM_FILE_BYTES_MIN..=bytes_max).contains(&length_of(&range))
            }) && if_match_holds(&upstream_request.headers, &object.headers)
        });
        let mut request = upstream_request.clone();
        if let Some(object) = &known_object {
            request.headers.insert(IF_NONE_MATCH, object.etag.clone());
        }
        let mut response = self.get(&request).await?;
        if response.status() == StatusCode::NOT_MODIFIED {
            // `revalidate` returns `None` if the 304 is about another version of the object.
            if let Some(object) =
                known_object.and_then(|object| object.revalidate(response.headers()))
                && let Some(range) = spec.within(object.length)
                && (!relies_on_note || self.is_bucket_strict(&object).await)
            {
                self.check_resumption(signer, &object, &range).await?;
                return self.open_range(signer, object, range).await;
            }
            // This 304 does not count as a grant, so the client's request is sent without the added
            // `If-None-Match`.
            response = self.get(upstream_request).await?;
        }
        let sent_range = content_range(response.headers()).map(|(range, _)| range);
        let Some((object, range)) = ObjectVersion::from_response(&response).zip(sent_range) else {
            return Ok(Reply::bypassed(response, MissReason::Unsuited));
        };
        self.state
            .objects
            .insert(upstream_request, signer, object.clone());
        if is_long && object.may_be_shared_with_members() {
            self.write_note(signer, Some(&object));
        }
        self.check_resumption(signer, &object, &range).await?;
        if length_of(&range) <= FORWARDED_BYTES_MAX {
            // A range with a checksum header is not cached. The agent does not compare this copy
            // with the checksum, and later clients would get the copy without the header, so they
            // could not notice wrong bytes.
            let has_checksum = response.headers().keys().any(object::is_checksum);
            if is_long && length_of(&range) >= SWARM_FILE_BYTES_MIN && !has_checksum {
                let task = object.task(self.client_request.url(), Some(&range));
                let blobs = self.services.blobs.clone();
                let cache_copy = move |bytes, is_whole_body| {
                    if is_whole_body {
                        blobs.store_in_background(task, bytes);
                    }
                };
                response = documents::copy_while_streaming(self.services, response, cache_copy);
            }
            // The text below says "first", because the store sends the bytes when the agent has no
            // usable description of the object yet. A range shorter than `SWARM_FILE_BYTES_MIN`
            // gets the same text, even if the agent has the description.
            let served_from =
                ServedFrom::Missed(MissReason::Small, "a first range up to 4 MiB".to_owned());
            return Ok(Reply::new(response, served_from));
        }
        if length_of(&range) > bytes_max {
            return Ok(Reply::bypassed(response, MissReason::Unusual));
        }
        // The response has shown that the store grants the range. The response is dropped, so that
        // the swarm fetches the range once for all nodes.
        drop(response);
        self.open_range(signer, object, range).await
    }

    /// Returns the description that the store has given to this signer on another node. Returns
    /// `None` if there is no note, or if the bucket is known not to be strict, because its 304
    /// would prove no access.
    async fn read_note(&self, signer: &str) -> Option<ObjectVersion> {
        let is_strict = self
            .state
            .is_strict_by_bucket
            .get(&bucket_hash(self.client_request));
        if is_strict.is_some_and(|is_strict| is_strict.get() == Some(&false)) {
            return None;
        }
        let note_key = versionless_id(&self.client_request.upstream_request, signer);
        let note = self.services.blobs.clone().read_note(note_key).await?;
        postcard::from_bytes(&note.text).ok()
    }

    /// Returns whether the store responds with 403 to an unsigned request that has the ETag of
    /// `object` in `If-None-Match`. A store that does not may send a 304 even to a request that it
    /// would otherwise refuse.
    async fn is_bucket_strict(&self, object: &ObjectVersion) -> bool {
        let condition = HeaderMap::from_iter([(IF_NONE_MATCH, object.etag.clone())]);
        let unsigned = UpstreamRequest::new(self.client_request.url().clone(), condition);
        let refuses_unsigned = async || {
            let response = timeout(STRICTNESS_TIMEOUT, self.get(&unsigned)).await;
            matches!(response, Ok(Err(failure)) if failure.upstream_refusal_status() == Some(StatusCode::FORBIDDEN))
        };
        let buckets = &self.state.is_strict_by_bucket;
        let bucket = bucket_hash(self.client_request);
        let is_strict = buckets.get(&bucket).unwrap_or_else(|| {
            let unknown = Arc::<OnceCell<_>>::default();
            buckets.insert(bucket, unknown.clone());
            unknown
        });
        *is_strict.get_or_init(refuses_unsigned).await
    }

    /// Leaves a note with the description that the store has given to the signer. `None` erases the
    /// note.
    fn write_note(&self, signer: &str, description: Option<&ObjectVersion>) {
        let text = description.and_then(|object| postcard::to_vec(object).ok());
        let blobs = self.services.blobs.clone();
        let note_key = versionless_id(&self.client_request.upstream_request, signer);
        let send = blobs.write_note(note_key, text);
        self.state.pending_notes.spawn(send);
    }

    /// Refuses a range with which the client would resume a response that the agent has aborted
    /// because the object was replaced. The client would otherwise join bytes of two versions.
    async fn check_resumption(
        &self,
        signer: &str,
        object: &ObjectVersion,
        range: &Range<u64>,
    ) -> Result<(), Refusal> {
        let client_request = self.client_request;
        if !might_resume_any_version(client_request) {
            return Ok(());
        }
        let all_versions_key = versionless_id(&client_request.upstream_request, signer);
        let blobs = &self.services.blobs;
        let checked = blobs.check_resumption(
            all_versions_key,
            object.length,
            client_request.read_intent(),
            range,
        );
        checked.await.map_err(|_| Refusal::UnsafeResume)
    }

    /// Serves a signed range that the store has granted. It comes from the swarm if possible, and
    /// otherwise from the store.
    async fn open_range(&self, signer: &str, object: ObjectVersion, range: Range<u64>) -> Outcome {
        let client_request = self.client_request;
        let task = object.task(client_request.url(), Some(&range));
        // The task is only this range of the object, and `part` says where it lies in the object.
        // The signature covers `Range`, so the pull must send the client's headers unchanged, and
        // can fetch the range only as a whole.
        let upstream_request = UpstreamRequest {
            version: Some(FileVersion::ETag(object.etag)),
            part: Some(FilePart {
                start: range.start,
                file_length: object.length,
            }),
            verbatim: Some(VerbatimHeaders::WithRange),
            ..client_request.upstream_request.clone()
        };
        let request = BlobRequest::whole(task, range.end - range.start, upstream_request);
        match self.await_first_bytes(signer, request).await {
            Ok(body) => {
                let response =
                    range::ranged_response(body, object.headers, Some(&range), object.length);
                Ok(Reply::new(response, ServedFrom::Swarm(Some(task))))
            }
            Err(detail) => {
                let served_from = ServedFrom::Missed(MissReason::Uncached, detail);
                Ok(Reply::new(
                    self.get(&client_request.upstream_request).await?,
                    served_from,
                ))
            }
        }
    }

    /// Opens a signed range in the swarm, and waits for its first bytes. Until they have arrived,
    /// the client has been sent no response, so its request can still go to the store instead. The
    /// error says why the swarm does not serve the range.
    async fn await_first_bytes(
        &self,
        signer: &str,
        request: BlobRequest,
    ) -> Result<ResponseBody, String> {
        let range_slot = self.state.range_slots.clone().try_acquire_owned();
        let range_slot = range_slot.map_err(|_| "too many ranges at a time")?;
        // Only a client that gets heartbeats (interim responses, see `listener::heartbeat`) can
        // wait in a queue without timing out.
        let queue_slot = if self.client_request.has_heartbeats {
            Some(self.state.queues.wait_for_slot(signer).await)
        } else {
            None
        };
        let task = request.task;
        let length = request.length;
        let first_bytes_timeout = if self.client_request.quirks.has(Quirk::GivesUpAfter3Seconds) {
            CPP_SDK_RANGE_TIMEOUT
        } else {
            RANGE_TIMEOUT
        };
        let first_bytes = timeout(first_bytes_timeout, async {
            let mut rest = self.services.blobs.clone().open(request).await?;
            let first = rest.try_next().await?;
            Ok::<_, PullError>(stream::iter(first.map(Ok)).chain(rest))
        });
        let bytes = first_bytes
            .await
            .map_err(|_| "the range did not begin in time")?;
        let bytes = bytes.map_err(|error| error_chain(&error))?;
        let bytes = bytes.inspect(move |_| {
            let _held_until_the_body_ends = (&range_slot, &queue_slot);
        });
        let sent_bytes_metric = self.services.metrics.client_bytes.clone();
        Ok(body::from_swarm(
            bytes,
            Some(length),
            task,
            sent_bytes_metric,
        ))
    }

    /// Serves a request whose signature does not cover `Range`, so that the agent may change the
    /// range.
    async fn read_object(&self, signature: Signature<'_>) -> Outcome {
        let client_request = self.client_request;
        let known_object = self
            .state
            .objects
            .get(&client_request.upstream_request, signature.signer);
        if known_object.is_some_and(|object| object.length < SWARM_FILE_BYTES_MIN) {
            return self.bypass(MissReason::Small).await;
        }
        let mut access_check = client_request.upstream_request.clone();
        let first_byte = HeaderValue::from_static("bytes=0-0");
        access_check.headers.insert(RANGE, first_byte);
        let mut response = match self.get(&access_check).await {
            // The object is empty.
            Err(Failure::ErrorResponse { status, .. })
                if status == StatusCode::RANGE_NOT_SATISFIABLE =>
            {
                return self.bypass(MissReason::Small).await;
            }
            response => response?,
        };
        // The URL may name a listing, for which the store ignores `Range`. The response is then
        // complete, and suits a client that has not asked for a range.
        if response.status() != StatusCode::PARTIAL_CONTENT {
            return if client_request.has_any_header(&[RANGE]) {
                self.bypass(MissReason::Unsuited).await
            } else {
                Ok(Reply::new(response, ServedFrom::NotSwarmContent))
            };
        }
        let object = ObjectVersion::from_response(&response);
        let signature_time_left = signature
            .expiry
            .map(|expiry| time_until(expiry, response.headers()));
        // Reading the body to its end frees the connection for the next request.
        while let Some(Ok(_)) = response.body_mut().frame().await {}
        let Some(object) = object else {
            return self.bypass(MissReason::Unsuited).await;
        };
        // An unsatisfiable range goes to the store, because the store's own 416 has an error code
        // in its body, which clients read.
        if let RangeRequest::One(spec) = range::parse_range_header(client_request.headers())
            && spec.within(object.length).is_none()
        {
            return self.bypass(MissReason::Unusual).await;
        }
        let mut takeover_deadline = None;
        if let Some(signature_time_left) = signature_time_left {
            let Some(usable_time) = signature_time_left.checked_sub(EXPIRY_MARGIN) else {
                return self.bypass(MissReason::Unusual).await;
            };
            takeover_deadline = Instant::now().checked_add(usable_time);
        }
        self.open_object(signature.signer, object, takeover_deadline)
            .await
    }

    /// Opens an object that the store has granted. If the swarm fails, or has not finished by
    /// `takeover_deadline`, the store sends the rest of the response. The deadline is shortly
    /// before the signature expires, and is `None` if the signature has no expiry.
    async fn open_object(
        &self,
        signer: &str,
        object: ObjectVersion,
        takeover_deadline: Option<Instant>,
    ) -> Outcome {
        let client_request = self.client_request;
        let whole_object = None;
        let mut task = object.task(client_request.url(), whole_object);
        let length = object.length;
        let mut upstream_request = client_request.upstream_request.clone();
        upstream_request.version = Some(FileVersion::ETag(object.etag));
        // Without a checksum, only the ends can show that the cached copy has arrived damaged.
        if !client_request.has_any_header(&[RANGE]) {
            let is_download = true;
            let compared =
                ends::compare(self.services, &upstream_request, task, length, is_download);
            match Box::pin(compared).await {
                Comparison::NothingCached => {}
                Comparison::Current(current) => task = current,
                Comparison::Failed => return self.bypass(MissReason::Unusual).await,
            }
        }
        let must_not_abort = (SWARM_FILE_BYTES_MIN..=SINGLE_REQUEST_BYTES_MAX).contains(&length)
            && !client_request.has_any_header(&[RANGE])
            && client_request.quirks.has(Quirk::AppendsOnRetry);
        if must_not_abort {
            let request = BlobRequest::whole(task, length, upstream_request.clone());
            if !self.pull_into_cache(request).await {
                return self.bypass(MissReason::Uncached).await;
            }
        }
        let content = Content {
            kind: ContentKind::File,
            task: Some(task),
            digest: None,
            intent: client_request.read_intent(),
            grant: Ok(Grant {
                length: Some(length),
                headers: object.headers,
            }),
            // If the response is aborted because the object has been replaced, the guard refuses a
            // request that would resume it.
            version_guard: might_resume_any_version(client_request).then(|| VersionGuard {
                all_versions_key: versionless_id(&upstream_request, signer),
                risks_version_change: |error| matches!(error, PullError::ContentReplaced { .. }),
            }),
            upstream_request,
        };
        open::open_with_upstream_takeover(
            self.services,
            &content,
            Some(UpstreamTakeover::new(takeover_deadline)),
        )
        .await
    }

    /// Pulls an object into the cache, and returns whether that has succeeded within
    /// `RANGE_TIMEOUT`.
    async fn pull_into_cache(&self, request: BlobRequest) -> bool {
        let read = async {
            let bytes = self.services.blobs.clone().open(request).await?;
            bytes.try_for_each(|_| std::future::ready(Ok(()))).await
        };
        matches!(timeout(RANGE_TIMEOUT, read).await, Ok(Ok(())))
    }
}

/// Returns whether the client might resume an aborted download without `If-Match`, and so without
/// noticing that the object has been replaced.
///
/// The known S3 clients (`Quirk::SpeaksS3`), such as AWS's own, are assumed never to do that. They
/// download an object range by range, and the request for the last range only looks like a
/// resumption.
fn might_resume_any_version(client_request: &ClientRequest) -> bool {
    !client_request.has_any_header(&[IF_MATCH]) && !client_request.quirks.has(Quirk::SpeaksS3)
}

/// Returns a key for the request's bucket. If the bucket's name is in the host, the path's first
/// segment is a folder, so each top-level folder of that bucket gets a key of its own.
fn bucket_hash(client_request: &ClientRequest) -> blake3::Hash {
    let path = client_request.url().path().trim_start_matches('/');
    let (folder, _) = path.split_once('/').unwrap_or_default();
    blake3::hash(format!("{}/{folder}", client_request.contacted_server).as_bytes())
}

/// Returns whether a URL can name the content of an object. A query parameter that is not listed
/// here selects another operation, such as a listing.
fn may_be_object(url: &Uri) -> bool {
    const NAMES: [&str; 6] = [
        "versionId",
        PART_NUMBER,
        "x-id",
        "AWSAccessKeyId",
        "Expires",
        "Signature",
    ];
    const PREFIXES: [&str; 3] = ["response-", "x-amz-", "x-goog-"];
    query_parameter_names(url).all(|name| {
        let lower = name.to_ascii_lowercase();
        NAMES.contains(&&*name) || PREFIXES.iter().any(|prefix| lower.starts_with(prefix))
    })
}

fn query_parameter_names(url: &Uri) -> impl Iterator<Item = Cow<'_, str>> {
    form_urlencoded::parse(url.query().unwrap_or_default().as_bytes()).map(|(name, _)| name)
}

/// Returns the time until `expiry` by the clock of the store that has sent `response_headers`.
fn time_until(expiry: SystemTime, response_headers: &HeaderMap) -> Duration {
    let date = response_headers
        .get(DATE)
        .and_then(|value| value.to_str().ok());
    let now = date.and_then(|text| httpdate::parse_http_date(text).ok());
    let now = now.unwrap_or_else(SystemTime::now);
    expiry.duration_since(now).unwrap_or_default()
}
