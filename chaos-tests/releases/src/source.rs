//! One server that is a registry, a file server, a model hub and a package index. It counts the
//! bytes that it sends.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::Result;
use bytes::Bytes;
use darter_common::hash::{DigestHasher, sha256};
use darter_common::lock::lock;
use darter_tracker::Digest;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper::header::{AUTHORIZATION, RANGE};
use hyper::{Method, Request, Response};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use chaos_support::server::{self, parse_range};

/// The length of each end that an agent compares with its cached file.
const END_BYTES: u64 = 16 << 10;

/// The address that the agents' configuration names.
pub(crate) const NAMED: &str = "127.0.0.250:5000";

/// Another address of the server. Agents refuse loopback unless it is named.
pub(crate) const UNNAMED_HOST: &str = "10.87.0.251";
pub(crate) const PORT: u16 = 5000;

/// The header that the repositories below [`PRIVATE`] demand: `user:password`.
pub(crate) const LOGIN: (&str, &str) = ("authorization", "Basic dXNlcjpwYXNzd29yZA==");
pub(crate) const PRIVATE: &str = "private/";

/// A sample has a mark at this interval, and zeros elsewhere, so that a cache packs well.
const MARK_INTERVAL: u64 = 16 << 20;

static ZEROS: [u8; 256 << 10] = [0; 256 << 10];

type SampleBody = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

/// Bytes that follow from a name.
#[derive(Debug)]
pub(crate) struct SampleBytes {
    name: String,
    pub(crate) length: u64,
    sent: AtomicU64,
    /// Responses stall at this offset.
    pub(crate) stall_at: AtomicU64,
}

impl SampleBytes {
    pub(crate) fn new(name: &str, length: u64) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            length,
            sent: AtomicU64::new(0),
            stall_at: AtomicU64::new(u64::MAX),
        })
    }

    pub(crate) fn chunks(&self, mut range: Range<u64>) -> impl Iterator<Item = Bytes> + use<> {
        let name = self.name.clone();
        std::iter::from_fn(move || {
            let number = range.start / MARK_INTERVAL;
            let offset = range.start % MARK_INTERVAL;
            let mut chunk = match offset as usize {
                offset @ ..32 => {
                    Bytes::copy_from_slice(&sha256(format!("{name} {number}")).as_bytes()[offset..])
                }
                offset => Bytes::from_static(&ZEROS[offset % ZEROS.len()..]),
            };
            chunk.truncate((range.end - range.start) as usize);
            range.start += chunk.len() as u64;
            (!chunk.is_empty()).then_some(chunk)
        })
    }

    /// Returns whether the sample has `bytes` at `offset`.
    pub(crate) fn has(&self, offset: u64, mut bytes: &[u8]) -> bool {
        let mut chunks = self.chunks(offset..offset + bytes.len() as u64);
        chunks.all(|chunk| bytes.split_off(..chunk.len()) == Some(&chunk[..]))
    }

    pub(crate) fn digest(&self) -> Digest {
        let mut hasher = DigestHasher::sha256();
        self.chunks(0..self.length)
            .for_each(|it| hasher.update(&it));
        hasher.finish()
    }

    /// Returns the copies that the server has sent since the last call.
    pub(crate) fn take_copies(&self) -> f64 {
        self.sent.swap(0, Ordering::SeqCst) as f64 / self.length as f64
    }
}

/// The body at a path.
#[derive(Clone, Debug)]
pub(crate) enum SampleResource {
    File(Arc<SampleBytes>),
    /// A file without a length or ranges.
    Stream(Arc<SampleBytes>),
    Text(String),
}

type SampleTable = BTreeMap<String, (SampleResource, Vec<(&'static str, String)>)>;

/// The running server.
#[derive(Debug)]
pub(crate) struct SampleSource {
    table: Arc<Mutex<SampleTable>>,
    is_down: Arc<AtomicBool>,
    _server: JoinSet<Result<()>>,
}

impl SampleSource {
    pub(crate) async fn start() -> Result<Self> {
        let listener = TcpListener::bind(("0.0.0.0", PORT)).await?;
        let table = Arc::<Mutex<SampleTable>>::default();
        let mut _server = JoinSet::new();
        let shared = table.clone();
        let is_down = Arc::<AtomicBool>::default();
        let fails = is_down.clone();
        _server.spawn(server::serve(listener, move |request, _| {
            respond(&lock(&shared), fails.load(Ordering::SeqCst), request)
        }));
        let source = Self {
            table,
            is_down,
            _server,
        };
        source.add("/v2/", SampleResource::Text("{}".to_owned()), &[]);
        Ok(source)
    }

    pub(crate) fn add(&self, path: &str, body: SampleResource, headers: &[(&'static str, &str)]) {
        let headers = headers.iter().map(|(name, it)| (*name, (*it).to_owned()));
        lock(&self.table).insert(path.to_owned(), (body, headers.collect()));
    }

    /// Answers every request with a 503 while `work` runs.
    pub(crate) async fn while_down<T>(&self, work: impl Future<Output = T>) -> T {
        self.is_down.store(true, Ordering::SeqCst);
        let output = work.await;
        self.is_down.store(false, Ordering::SeqCst);
        output
    }
}

fn respond(
    table: &SampleTable,
    is_down: bool,
    request: &Request<Incoming>,
) -> Response<SampleBody> {
    let path = request.uri().path();
    let login = request.headers().get(AUTHORIZATION);
    let is_refused = path.contains(PRIVATE) && login.is_none_or(|it| it != LOGIN.1);
    let found = table.get(path).filter(|_| !is_down && !is_refused);
    let mut headers = found.map(|it| it.1.clone()).unwrap_or_default();
    let known = request.headers().get("if-none-match");
    let is_known =
        |(name, value): &(&str, String)| *name == "etag" && known.is_some_and(|it| it == value);
    let (status, mut chunks) = match found.map(|it| &it.0) {
        None if is_down => (503, stream::empty().boxed()),
        None if is_refused => {
            headers.push(("www-authenticate", "Basic realm=\"samples\"".to_owned()));
            (401, stream::empty().boxed())
        }
        None => (404, stream::empty().boxed()),
        Some(_) if headers.iter().any(is_known) => (304, stream::empty().boxed()),
        Some(SampleResource::Text(text)) => {
            headers.push(("content-length", text.len().to_string()));
            (200, stream::iter([Bytes::from(text.clone())]).boxed())
        }
        Some(SampleResource::Stream(sample)) => (200, counted(sample, 0..sample.length)),
        Some(SampleResource::File(sample)) => {
            let asked = request.headers().get(RANGE);
            let length = sample.length;
            let part = asked.and_then(|it| parse_range(it.to_str().ok()?, length));
            let Range { start, end } = part.clone().unwrap_or(0..length);
            headers.push(("accept-ranges", "bytes".to_owned()));
            headers.push(("content-length", (end - start).to_string()));
            if part.is_some() {
                let text = format!("bytes {start}-{}/{length}", end - 1);
                headers.push(("content-range", text));
            }
            (part.map_or(200, |_| 206), counted(sample, start..end))
        }
    };
    if request.method() == Method::HEAD {
        chunks = stream::empty().boxed();
    }
    let frames = chunks.map(|chunk| Ok(Frame::data(chunk)));
    let mut response = Response::new(StreamBody::new(frames.boxed()));
    *response.status_mut() = status.try_into().unwrap_or_default();
    for (name, value) in headers {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

fn counted(sample: &Arc<SampleBytes>, range: Range<u64>) -> BoxStream<'static, Bytes> {
    let stall_at = sample.stall_at.load(Ordering::SeqCst).max(range.start);
    let chunks = sample.chunks(range.start..range.end.min(stall_at));
    let sample = sample.clone();
    // The first byte alone checks a client's right, and the two ends revalidate a file.
    let last_end = sample.length.saturating_sub(END_BYTES)..sample.length;
    let is_content = u64::from(![0..1, 0..END_BYTES, last_end].contains(&range));
    let count = move |chunk: &Bytes| {
        sample
            .sent
            .fetch_add(is_content * chunk.len() as u64, Ordering::SeqCst);
    };
    let sent = stream::iter(chunks).inspect(count);
    if stall_at < range.end {
        sent.chain(stream::pending()).boxed()
    } else {
        sent.boxed()
    }
}
