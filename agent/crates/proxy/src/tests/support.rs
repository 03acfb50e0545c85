//! Test fixtures.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use darter_common::sizes::BuiltInLimits;
use darter_config::{HostNames, WhenRegistryDown};
use darter_exchange::claims::Claim;
use darter_exchange::notes::Note;
use darter_exchange::pull::{
    BlobRequest, BlobStream, ClientIdentity, CorruptionEvidence, ImageNames, PullError, ReadIntent,
};
use darter_metrics::Metrics;
use darter_testing::{self as testing, ScriptedReply, ScriptedServer, SeenRequest, reply};
use darter_tracker::{Digest, TaskId};
use darter_upstream::dial::proxies::Proxies;
use darter_upstream::{ConnectionPolicy, UpstreamRequest};
use futures_util::{StreamExt as _, stream};
use http::header::HOST;
use http::{Request, Response, Uri};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty};
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use darter_common::http::BoxError;
use darter_config::Redacted;
use darter_facts::FactStore;

use crate::authorize::Repository;
use crate::provider::BlobProvider;
use crate::settings::{MirrorSettings, PerRegistry, ProxySettings, TagHomes, TagTtls};
use crate::tls::CertificatePair;
use crate::{ListenerKind, Proxy};

/// The timeout for every wait in a test.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// Advances the clock. It is paused only for that moment, because the sockets are real.
pub(super) async fn advance_clock(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Keeps a paused clock from jumping far ahead of a packet that is on its way.
pub(super) fn bound_clock_jumps() {
    tokio::spawn(darter_testing::bound_jumps_to(Duration::from_millis(2)));
}

/// The media type of an image manifest.
pub(super) const IMAGE: &str = "application/vnd.oci.image.manifest.v1+json";

pub(super) const CREDENTIALS_TTL: Duration = Duration::from_secs(24 * 3600);

/// Returns the settings for a plain mirror of one registry.
pub(super) fn mirror_of(registry: String) -> ProxySettings {
    ProxySettings {
        tls: None,
        node_certificate_files: Vec::new(),
        mirror: MirrorSettings {
            remote: Some(registry),
            is_remote_explicit: true,
            bypasses_swarm: false,
            via: Vec::new(),
            accepted_host_names: HostNames::default(),
        },
        endpoints: Vec::new(),
        login_owners: Default::default(),
        s3: Default::default(),
        sealed_url_key: rand::random(),
        drain_timeout: Duration::from_secs(10),
        rules: Vec::new(),
        hijack: None,
        trusted_registries: Vec::new(),
        mirror_port_upstreams: Vec::new(),
        when_registry_down: WhenRegistryDown::Seen.into(),
        credentials_outage_ttl: Some(CREDENTIALS_TTL),
        credential_providers: None,
        built_in_limits: BuiltInLimits {
            credentials_hash_memory_kib: 8,
            ..BuiltInLimits::DEFAULT
        },
        secrets: vec![Redacted::new(b"secret".into())],
        grant_sharing: None,
        admin_address: None,
    }
}

/// The blob's name. It is not the real digest of the bytes, which these tests do not verify.
pub(super) const BLOB: Digest = Digest::Sha256([1; 32]);

/// The header with which a registry vouches for [`BLOB`].
pub(super) const BLOB_DIGEST: (&str, &str) = (
    "docker-content-digest",
    "sha256:0101010101010101010101010101010101010101010101010101010101010101",
);

pub(super) fn blob_path() -> String {
    format!("/v2/library/busybox/blobs/{BLOB}")
}

/// A manifest that lists the blob.
pub(super) fn manifest() -> String {
    darter_testing::manifest_of_layer(BLOB, BLOB_LENGTH)
}

/// A registry that reports the requests received since the last call.
pub(super) struct RecordingRegistry {
    pub(super) server: ScriptedServer,
    taken: AtomicUsize,
}

/// A request with this header is answered after a second.
pub(super) const LATE: &str = "x-late";

/// The body of every registry response.
pub(super) const HELLO: &[u8] = b"from the registry";

/// Answers every request with a response that identifies the registry.
pub(super) fn hello(seen: &SeenRequest) -> ScriptedReply {
    let bytes = answer(seen, 200, &[("x-from", "registry")], HELLO);
    match seen.header(LATE) {
        Some(_) => ScriptedReply::Dribble {
            step: bytes.len() - 1,
            bytes,
            pause: Duration::from_secs(1),
        },
        None => ScriptedReply::Say(bytes),
    }
}

/// Builds a response, omitting the body for a HEAD.
pub(super) fn answer(
    seen: &SeenRequest,
    status: u16,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Vec<u8> {
    let mut bytes = reply(status, headers, body);
    if seen.method == "HEAD" {
        bytes.truncate(bytes.len() - body.len());
    }
    bytes
}

impl RecordingRegistry {
    pub(super) async fn start(
        tls: Option<&CertificatePair>,
        answer: impl Fn(&SeenRequest) -> ScriptedReply + Send + Sync + 'static,
    ) -> Self {
        let acceptor = tls.cloned().map(|CertificatePair { chain, key }| {
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let config = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .unwrap();
            TlsAcceptor::from(Arc::new(
                config
                    .with_no_client_auth()
                    .with_single_cert(chain, key)
                    .unwrap(),
            ))
        });
        Self {
            server: ScriptedServer::start_at("127.0.0.1:0", acceptor, answer).await,
            taken: AtomicUsize::new(0),
        }
    }

    pub(super) fn take(&self) -> Vec<SeenRequest> {
        let seen = self.server.seen();
        let taken = self.taken.swap(seen.len(), Ordering::SeqCst);
        seen.into_iter()
            .skip(taken)
            .map(|seen| SeenRequest {
                path: path(&seen.path),
                ..seen
            })
            .collect()
    }

    /// Returns the only new request.
    pub(super) fn one(&self) -> SeenRequest {
        let mut seen = self.take();
        assert_eq!(seen.len(), 1, "{seen:?}");
        seen.remove(0)
    }
}

/// Extracts the path. A proxied request has an absolute URL in its request line.
fn path(target: &str) -> String {
    let path = target
        .strip_prefix("http://")
        .and_then(|rest| Some(&rest[rest.find('/')?..]));
    path.unwrap_or(target).to_owned()
}

/// Runs the agent's forward proxy, which maps external host names to local addresses.
async fn forward_proxy(listener: TcpListener, hosts: BTreeMap<String, SocketAddr>) {
    let hosts = Arc::new(hosts);
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(forward(stream, hosts.clone()));
    }
}

/// Connects a client to the host of its first request, or drops it if that is unavailable.
async fn forward(mut client: TcpStream, hosts: Arc<BTreeMap<String, SocketAddr>>) -> Option<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.ok()?);
    }
    let text = String::from_utf8_lossy(&head);
    let url: Uri = text.split(' ').nth(1)?.parse().ok()?;
    let host = hosts.get(&format!("{}:{}", url.host()?, url.port_u16().unwrap_or(80)))?;
    let mut far = TcpStream::connect(host).await.ok()?;
    if text.starts_with("CONNECT ") {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.ok()?;
    } else {
        far.write_all(&head).await.ok()?;
    }
    tokio::io::copy_bidirectional(&mut client, &mut far)
        .await
        .ok()?;
    Some(())
}

/// Sends one request over a fresh connection.
pub(super) async fn exchange<I, B>(
    io: I,
    request: Request<B>,
) -> Result<Response<Incoming>, io::Error>
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io))
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(connection);
    sender.send_request(request).await.map_err(io::Error::other)
}

pub(super) fn server_name(host: &str) -> ServerName<'static> {
    ServerName::try_from(host.to_owned()).unwrap()
}

pub(super) fn tls_client(roots: &RootCertStore) -> TlsConnector {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots.clone())
        .with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

pub(super) fn trusting(certificates: &[&CertificateDer<'static>]) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(CertificateDer::clone(certificate)).unwrap();
    }
    roots
}

/// A CA that issues test certificates.
pub(super) struct TestCa {
    pub(super) pair: CertificatePair,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    pub(super) fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let chain = vec![params.self_signed(&key).unwrap().into()];
        let pair = CertificatePair {
            chain,
            key: key.serialize_der().try_into().unwrap(),
        };
        Self {
            pair,
            issuer: Issuer::new(params, key),
        }
    }

    pub(super) fn certificate(&self, hosts: &[&str]) -> CertificatePair {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(
            hosts
                .iter()
                .map(|&host| host.to_owned())
                .collect::<Vec<_>>(),
        )
        .unwrap();
        let chain = vec![params.signed_by(&key, &self.issuer).unwrap().into()];
        CertificatePair {
            chain,
            key: key.serialize_der().try_into().unwrap(),
        }
    }
}

/// The behaviour of the stub swarm.
pub(super) enum SwarmBehaviour {
    /// Serves the bytes of [`BLOB`].
    Gives,
    /// Fails to open the blob.
    FailsToOpen,
    /// Fails before the first byte.
    FailsAtFirst,
    /// Ends before the first byte.
    EndsAtFirst,
    /// Reports a digest mismatch before the first byte.
    IsWrong,
    /// Serves these blobs until the flag is set.
    Images(BTreeMap<Digest, Bytes>, AtomicBool),
    /// Serves the chunks that the test sends.
    Waits(Mutex<Option<mpsc::Receiver<Result<Bytes, PullError>>>>),
}

/// The length of the blob that the swarm serves for any request.
pub(super) const BLOB_LENGTH: u64 = 1500;

pub(super) fn blob_bytes() -> Vec<u8> {
    (0..BLOB_LENGTH).map(|at| (at % 251) as u8).collect()
}

pub(super) struct TestBlobs {
    pub(super) swarm: SwarmBehaviour,
    pub(super) opened: AtomicUsize,
    names: ImageNames,
}

impl TestBlobs {
    fn begin(&self, request: &BlobRequest) -> Result<BlobStream, PullError> {
        self.opened.fetch_add(1, Ordering::Relaxed);
        if let SwarmBehaviour::Images(images, gone) = &self.swarm {
            let image = images
                .get(request.task.digest())
                .filter(|_| !gone.load(Ordering::Relaxed));
            return Ok(stream::iter([Ok(image.ok_or(PullError::Stopping)?.clone())]).boxed());
        }
        assert_eq!(request.length, BLOB_LENGTH);
        let ranges = std::iter::once(&request.range).chain(&request.further_ranges);
        let bytes = ranges.flat_map(|it| blob_bytes()[it.start as usize..it.end as usize].to_vec());
        let bytes: Vec<u8> = bytes.collect();
        let items = match &self.swarm {
            SwarmBehaviour::FailsToOpen | SwarmBehaviour::Images(..) => {
                return Err(PullError::Stopping);
            }
            SwarmBehaviour::Waits(chunk_rx) => {
                let mut chunk_rx = chunk_rx.lock().unwrap().take().unwrap();
                return Ok(stream::poll_fn(move |cx| chunk_rx.poll_recv(cx)).boxed());
            }
            SwarmBehaviour::Gives => bytes
                .chunks(400)
                .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
                .collect(),
            SwarmBehaviour::FailsAtFirst => vec![Err(PullError::Stopping)],
            SwarmBehaviour::EndsAtFirst => Vec::new(),
            SwarmBehaviour::IsWrong => vec![Err(PullError::Poisoned)],
        };
        Ok(stream::iter(items).boxed())
    }
}

#[async_trait]
impl BlobProvider for TestBlobs {
    async fn open(self: Arc<Self>, request: BlobRequest) -> Result<BlobStream, PullError> {
        self.begin(&request)
    }

    async fn open_from_peers(
        self: Arc<Self>,
        task: TaskId,
        length: u64,
    ) -> Result<BlobStream, PullError> {
        let SwarmBehaviour::Images(..) = self.swarm else {
            return Err(PullError::Stopping);
        };
        let origin = testing::origin("http://client/", &[]);
        self.begin(&BlobRequest::whole(task, length, origin))
    }

    fn open_unknown_length(self: Arc<Self>, _: TaskId, _: UpstreamRequest) -> BlobStream {
        stream::iter([Err(PullError::Stopping)]).boxed()
    }

    fn expect_layers(self: Arc<Self>, _: ClientIdentity, _: Vec<(TaskId, u64)>) {}

    fn store_in_background(self: Arc<Self>, _: TaskId, _: Bytes) {}

    async fn check_resumption(
        &self,
        _: TaskId,
        _: u64,
        _: ReadIntent,
        _: &std::ops::Range<u64>,
    ) -> Result<(), PullError> {
        Ok(())
    }

    async fn report_wrong_bytes(self: Arc<Self>, _: TaskId, _: CorruptionEvidence) {}

    async fn read_if_cached(self: Arc<Self>, _: BlobRequest) -> Result<Option<Vec<u8>>, PullError> {
        Ok(None)
    }

    fn choose_task_id(&self, task: TaskId, _: TaskId) -> TaskId {
        task
    }

    async fn read_note(self: Arc<Self>, _: TaskId) -> Option<Note> {
        None
    }

    async fn write_note(self: Arc<Self>, _: TaskId, _: Option<Vec<u8>>) {}

    async fn claim(&self, _: &str, _: Duration) -> Claim {
        Claim::Granted
    }

    async fn finish_claim(&self, _: &str) {}

    fn image_names(&self) -> &ImageNames {
        &self.names
    }
}

impl<T> From<T> for PerRegistry<T> {
    fn from(default: T) -> Self {
        Self {
            default,
            registries: Vec::new(),
        }
    }
}

/// A running proxy.
pub(super) struct RunningProxy {
    policy: WhenRegistryDown,
    pub(super) address: SocketAddr,
    pub(super) proxy: Arc<Proxy>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) blobs: Arc<TestBlobs>,
    pub(super) stop: CancellationToken,
    pub(super) task: Option<JoinHandle<()>>,
    forward_proxy: Arc<AbortOnDropHandle<()>>,
}

/// A proxy's setup, which tests adjust before starting it.
pub(super) struct ProxySetup {
    pub(super) listen: &'static str,
    pub(super) settings: ProxySettings,
    /// The local address of each external host, by `host:port`.
    pub(super) hosts: BTreeMap<String, SocketAddr>,
    pub(super) policies: Vec<(&'static str, ConnectionPolicy)>,
    /// Whether a grant for the blob is preloaded and reused, so the registry is not asked.
    pub(super) granted: bool,
    /// Whether the grants that the test adds later are reused.
    pub(super) reuses_grants: bool,
    pub(super) swarm: SwarmBehaviour,
    pub(super) tags: Option<(TagTtls, Arc<dyn TagHomes>)>,
    /// Proxies that share this stand for a cluster.
    pub(super) facts: Arc<FactStore>,
}

impl ProxySetup {
    /// A mirror of `registry`, known as `registry.example`, without TLS or rules.
    pub(super) fn of(registry: &RecordingRegistry) -> Self {
        let hosts =
            [80, 443].map(|port| (format!("registry.example:{port}"), registry.server.address));
        Self {
            listen: "127.0.0.1:0",
            settings: mirror_of("http://registry.example".into()),
            hosts: hosts.into(),
            policies: Vec::new(),
            granted: true,
            reuses_grants: false,
            swarm: SwarmBehaviour::Gives,
            tags: None,
            facts: Arc::new(FactStore::without_peers_or_disk()),
        }
    }

    /// Starts with a swarm that sends 500 bytes, followed by the chunks that the test sends.
    pub(super) async fn start_slow(
        mut self,
    ) -> (RunningProxy, mpsc::Sender<Result<Bytes, PullError>>) {
        let (chunk_tx, chunk_rx) = mpsc::channel(1);
        chunk_tx.send(Ok(Bytes::from(vec![1; 500]))).await.unwrap();
        self.swarm = SwarmBehaviour::Waits(Mutex::new(Some(chunk_rx)));
        (self.start().await, chunk_tx)
    }

    pub(super) async fn start(self) -> RunningProxy {
        let proxies = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let variable = format!("http://{}", proxies.local_addr().unwrap());
        let proxied = Proxies::read(|name| (name == "all_proxy").then(|| variable.clone()), &[]);
        let forward_proxy = Arc::new(AbortOnDropHandle::new(tokio::spawn(forward_proxy(
            proxies, self.hosts,
        ))));
        let (upstream, metrics) = testing::upstream_through(proxied, &self.policies);

        let listener = TcpListener::bind(self.listen).await.unwrap();
        let address = ([127, 0, 0, 1], listener.local_addr().unwrap().port()).into();
        let blobs = Arc::new(TestBlobs {
            swarm: self.swarm,
            opened: AtomicUsize::new(0),
            names: ImageNames::default(),
        });
        let mut proxy = Proxy::new(
            &self.settings,
            upstream,
            blobs.clone(),
            self.facts,
            metrics.clone(),
        )
        .unwrap();
        if self.granted || self.reuses_grants {
            let ttls = Duration::from_nanos(1).into();
            let pipeline = &mut proxy.pipeline;
            pipeline.configure_registries(|registries| registries.tags.ttls = ttls);
        }
        let proxy = Arc::new(match self.tags {
            Some((ttls, homes)) => proxy.with_shared_tag_lookups(ttls, homes),
            None => proxy,
        });
        let stop = proxy.transfers.stopping.clone();
        let task = Some(tokio::spawn(proxy.clone().serve(
            listener,
            ListenerKind::Proxy,
            stop.clone(),
        )));
        let running = RunningProxy {
            policy: self.settings.when_registry_down.default,
            address,
            proxy,
            metrics,
            blobs,
            stop,
            task,
            forward_proxy,
        };
        if self.granted {
            for registry in [
                "http://registry.example:80",
                "https://registry.example:443",
                "https://a.example:443",
            ] {
                running.grant(registry, "library/busybox", &[]);
            }
        }
        running
    }
}

/// Starts a registry and its mirror.
pub(super) async fn mirrored() -> (RecordingRegistry, RunningProxy) {
    let registry = RecordingRegistry::start(None, hello).await;
    let proxy = ProxySetup::of(&registry).start().await;
    (registry, proxy)
}

impl RunningProxy {
    /// Grants a client the blob, as if the registry had served it a manifest.
    pub(super) fn grant(&self, registry: &str, repository: &str, client: &[(&str, &str)]) {
        self.grant_to(
            registry,
            repository,
            &testing::origin("http://client/", client),
        );
    }

    /// Like [`Self::grant`], for a client with any kind of credentials.
    pub(super) fn grant_to(
        &self,
        registry: &str,
        repository: &str,
        client: &darter_upstream::UpstreamRequest,
    ) {
        let repository = Repository {
            registry: registry.parse().unwrap(),
            name: repository.to_owned(),
            when_registry_down: self.policy,
        };
        let authorizer = &self.proxy.pipeline.services().authorizer;
        let principal = authorizer.principal(&repository, client);
        authorizer.blob_grants.record_read_and_take_deferred(
            &repository,
            &principal,
            tokio::time::Instant::now(),
        );
        authorizer.record_manifest_blob_grants(
            &repository,
            client,
            IMAGE,
            manifest().as_bytes(),
            tokio::time::Instant::now(),
        );
    }

    /// Serves the same proxy on another port, as the mirror of one registry.
    pub(super) async fn mirror_of(&self, remote: &str) -> Self {
        let kind = ListenerKind::Mirror(remote.parse().unwrap());
        self.listen("127.0.0.1:0", kind).await
    }

    /// Serves the same proxy on the pods' port, whose clients count as those of other hosts.
    pub(super) async fn for_pods(&self) -> Self {
        self.listen("0.0.0.0:0", ListenerKind::Endpoints).await
    }

    pub(super) async fn listen(&self, address: &str, kind: ListenerKind) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = ([127, 0, 0, 1], listener.local_addr().unwrap().port()).into();
        let serving = self.proxy.clone().serve(listener, kind, self.stop.clone());
        let proxy = self.proxy.clone();
        let metrics = self.metrics.clone();
        let blobs = self.blobs.clone();
        let stop = self.stop.clone();
        let task = Some(tokio::spawn(serving));
        let forward_proxy = self.forward_proxy.clone();
        Self {
            policy: self.policy,
            address,
            proxy,
            metrics,
            blobs,
            stop,
            task,
            forward_proxy,
        }
    }

    pub(super) async fn dial(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends one request over a new connection.
    pub(super) async fn send(
        &self,
        request: Request<BoxBody<Bytes, BoxError>>,
    ) -> Response<Incoming> {
        timeout(TIMEOUT, exchange(self.dial().await, request))
            .await
            .unwrap()
            .unwrap()
    }

    /// Sends a GET and returns the response's head and body.
    pub(super) async fn get(
        &self,
        uri: &str,
        headers: &[(&str, &str)],
    ) -> (http::response::Parts, Bytes) {
        let (head, body) = self.send(request("GET", uri, headers)).await.into_parts();
        (
            head,
            timeout(TIMEOUT, body.collect())
                .await
                .unwrap()
                .unwrap()
                .to_bytes(),
        )
    }

    /// Opens a tunnel and returns the connection and the response status.
    pub(super) async fn connect(&self, to: &str) -> (TcpStream, u16) {
        let mut stream = self.dial().await;
        stream
            .write_all(format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
        }
        let status = std::str::from_utf8(&head)
            .unwrap()
            .split(' ')
            .nth(1)
            .unwrap()
            .parse()
            .unwrap();
        (stream, status)
    }

    pub(super) fn opened(&self) -> usize {
        self.blobs.opened.load(Ordering::Relaxed)
    }
}

pub(super) fn request(
    method: &str,
    uri: &str,
    headers: &[(&str, &str)],
) -> Request<BoxBody<Bytes, BoxError>> {
    let mut request = Request::builder().method(method).uri(uri);
    if !headers.iter().any(|(name, _)| *name == "host") {
        request = request.header(HOST, "localhost");
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request
        .body(Empty::new().map_err(|never| match never {}).boxed())
        .unwrap()
}
