//! Measures the CPU time per GiB at both ends of a transfer between two network namespaces, for
//! each transport.
//!
//! Run `cargo bench -p darter-agent --bench transport` as root. Options include `-- --mtu 9000`,
//! `-- --gib 4`, and `-- tcp quic` to select transports. CPU time, unlike wall time, is stable on a
//! busy machine. Work in kernel threads is not included. Each transport runs in two dedicated
//! processes, which report their usage from the first byte to the last.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use chaos_support::memory::touch;
use darter_common::hash::{DigestHasher, sha256};
use darter_common::metrics::{Metrics, PieceOrigin};
use darter_store::{
    Blob, BlobStatus, DiskSpace, HashedBytes, RECENT_PIECE_CACHE_BYTES, Store, StoreSettings,
};
use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_tracker::{Digest, Geometry, PieceIndex, PieceProof, PieceSize, TaskId};
use darter_transport::{Peer, Transport, TransportMode};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const PIECE: u32 = 4 * 1024 * 1024;
const GIB: u64 = 1024 * 1024 * 1024;
const GIGABITS_PER_GIB: f64 = 8.59;
/// Concurrent requests, as in a pull.
const PARALLEL: u32 = 4;
/// Bytes per write for the transports that are not darter's: `plain` and `rustls`.
const CHUNK: usize = 256 * 1024;
const PORT: u16 = 15001;
/// The files that the benchmark writes: a source and a destination for each file-to-file transport.
const FILES: u64 = 6;
/// The unit of the CPU times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The transports to measure. `plain` is bare TCP, and `rustls` is TLS over TCP without darter's
/// code. `tcp` and `quic` are darter's. With `file-`, the sender reads the pieces from disk, and
/// the receiver hashes and stores them.
const WAYS: [&str; 7] = [
    "plain",
    "rustls",
    "tcp",
    "quic",
    "file-rustls",
    "file-tcp",
    "file-quic",
];

fn main() {
    let arguments: Vec<String> = std::env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .collect();
    let option = |name: &str| {
        arguments
            .iter()
            .position(|argument| argument == name)
            .map(|at| arguments[at + 1].clone())
    };
    let gib: u64 = option("--gib").map_or(1, |gib| gib.parse().unwrap());
    if let Some(role) = option("--role") {
        let way = option("--way").unwrap();
        let dir = PathBuf::from(option("--dir").unwrap());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        return runtime.block_on(run_role(&role, &way, &dir, gib));
    }
    let mtu = option("--mtu").unwrap_or_else(|| "1500".to_owned());
    let named: Vec<&str> = WAYS
        .into_iter()
        .filter(|way| arguments.iter().any(|argument| argument == way))
        .collect();
    let ways = if named.is_empty() {
        WAYS.to_vec()
    } else {
        named
    };
    let network = BenchNetwork::new(&mtu);
    // Pre-fault the memory. Otherwise the benchmark would measure how fast a hypervisor maps pages.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(touch(FILES * gib * GIB)).unwrap();
    println!(
        "MTU {mtu}, {gib} GiB; CPU s per GiB\n{:<14} {:>8} {:>8} {:>8} {:>8}",
        "way", "sender", "receiver", "both", "Gb/s"
    );
    for way in ways {
        network.run(way, gib);
    }
}

/// Two namespaces, `a` and `b`, and a directory.
struct BenchNetwork {
    names: [String; 2],
    dir: tempfile::TempDir,
}

impl BenchNetwork {
    fn new(mtu: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let names = ["a", "b"].map(|end| format!("bench{}{end}", std::process::id()));
        let [a, b] = &names;
        for name in &names {
            ip(&["netns", "add", name]);
        }
        let network = Self {
            names: names.clone(),
            dir,
        };
        ip(&[
            "-n", a, "link", "add", "eth0", "mtu", mtu, "type", "veth", "peer", "name", "eth0",
            "mtu", mtu, "netns", b,
        ]);
        for (name, address) in names.iter().zip(["10.77.0.1/24", "10.77.0.2/24"]) {
            ip(&["-n", name, "addr", "add", address, "dev", "eth0"]);
            ip(&["-n", name, "link", "set", "eth0", "up"]);
            ip(&["-n", name, "link", "set", "lo", "up"]);
        }
        network
    }

    fn spawn(
        &self,
        namespace: usize,
        role: &str,
        way: &str,
        gib: u64,
    ) -> (Child, BufReader<std::process::ChildStdout>) {
        let mut child = Command::new("ip")
            .args(["netns", "exec", &self.names[namespace]])
            .arg(std::env::current_exe().unwrap())
            .args([
                "--role",
                role,
                "--way",
                way,
                "--gib",
                &gib.to_string(),
                "--dir",
            ])
            .arg(self.dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        (child, output)
    }

    fn run(&self, way: &str, gib: u64) {
        let (mut server, mut server_output) = self.spawn(0, "serve", way, gib);
        assert_eq!(line(&mut server_output), "ready");
        let (mut client, mut client_output) = self.spawn(1, "get", way, gib);
        let client_report = line(&mut client_output);
        client.wait().unwrap();
        // The server runs until its stdin closes.
        drop(server.stdin.take());
        let server_cpu: f64 = line(&mut server_output).parse().unwrap();
        server.wait().unwrap();
        let seconds: Vec<f64> = client_report
            .split(' ')
            .map(|number| number.parse().unwrap())
            .collect();
        let client_cpu = seconds[0];
        let elapsed = seconds[1];
        let per_gib = |seconds: f64| seconds / gib as f64;
        println!(
            "{way:<14} {:>8.2} {:>8.2} {:>8.2} {:>8.1}",
            per_gib(server_cpu),
            per_gib(client_cpu),
            per_gib(server_cpu + client_cpu),
            gib as f64 * GIGABITS_PER_GIB / elapsed
        );
    }
}

impl Drop for BenchNetwork {
    fn drop(&mut self) {
        for name in &self.names {
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

fn ip(arguments: &[&str]) {
    assert!(
        Command::new("ip")
            .args(arguments)
            .status()
            .unwrap()
            .success(),
        "ip {arguments:?}"
    );
}

fn line(from: &mut impl BufRead) -> String {
    let mut line = String::new();
    from.read_line(&mut line).unwrap();
    line.trim().to_owned()
}

/// Returns the user and system CPU time of all threads of this process so far.
fn cpu() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap()
        .split_whitespace()
        .collect();
    // These fields are `utime` and `stime`; see proc_pid_stat(5).
    (fields[11].parse::<f64>().unwrap() + fields[12].parse::<f64>().unwrap()) / TICKS_PER_SECOND
}

/// Runs one of the two processes.
async fn run_role(role: &str, way: &str, dir: &Path, gib: u64) {
    let pieces = (gib * GIB / u64::from(PIECE)) as u32;
    if role == "serve" {
        let serving = ServerKind::begin(way, dir, pieces).await;
        println!("ready");
        let before = cpu();
        let serving = tokio::spawn(serving.run());
        tokio::task::spawn_blocking(|| line(&mut std::io::stdin().lock()))
            .await
            .unwrap();
        println!("{}", cpu() - before);
        serving.abort();
    } else {
        // The client's setup is not measured.
        let into = way.starts_with("file").then(|| {
            let store = store(dir, "get");
            let (task, geometry) = task(pieces);
            let blob = store.create(&task, geometry).unwrap();
            (store, blob)
        });
        let before = cpu();
        let begin = Instant::now();
        get(
            way,
            dir,
            pieces,
            into.as_ref().map(|(_, blob)| blob.clone()),
        )
        .await;
        println!("{} {}", cpu() - before, begin.elapsed().as_secs_f64());
    }
}

/// Returns the address of the server (1) or the client (2).
fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 77, 0, number], PORT))
}

fn piece() -> Bytes {
    let mut state = 1u64;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    std::iter::repeat_with(next).take(PIECE as usize).collect()
}

fn member(number: u8) -> (Arc<ClusterKeys>, NodeKey) {
    let keys = Arc::new(ClusterKeys::new("bench", &[[1; 32]]).unwrap());
    let node = NodeKey::new(&keys, &[number; 32], 1).unwrap();
    (keys, node)
}

fn transport(number: u8, way: &str) -> Transport {
    let mode = if way.ends_with("quic") {
        TransportMode::Quic
    } else {
        TransportMode::Tcp
    };
    let (keys, node) = member(number);
    Transport::bind(address(number), mode, keys, &node, Arc::default()).unwrap()
}

fn store(dir: &Path, end: &str) -> Arc<Store> {
    let settings = StoreSettings {
        dir: dir.join(format!("{end}-{}", std::process::id())),
        runtime_blob_dir: None,
        max_size: DiskSpace::Bytes(u64::MAX),
        min_free: DiskSpace::Bytes(0),
        relay_allowance_bytes: 0,
        idle_timeout: Duration::MAX,
        verify_before_stream: false,
        piece_cache_bytes: RECENT_PIECE_CACHE_BYTES,
        write_buffer_bytes: 0,
        buffered_blob_bytes_min: 1 << 20,
        write_delay: Duration::ZERO,
    };
    Store::open(settings, Arc::new(Metrics::default())).unwrap()
}

/// Returns a task whose pieces all have the same bytes. Only the whole-blob digest depends on their
/// number.
fn task(pieces: u32) -> (TaskId, Geometry) {
    let mut hasher = DigestHasher::sha256();
    let piece = piece();
    for _ in 0..pieces {
        hasher.update(&piece);
    }
    let digest = hasher.finish();
    let length = u64::from(pieces) * u64::from(PIECE);
    (
        TaskId::blob(digest),
        Geometry::new(length, PieceSize::new(PIECE).unwrap()).unwrap(),
    )
}

enum ServerKind {
    Plain(TcpListener),
    Rustls(
        TcpListener,
        tokio_rustls::TlsAcceptor,
        Option<Arc<std::fs::File>>,
    ),
    Darter(Transport, Option<(Arc<Store>, TaskId)>),
}

impl ServerKind {
    async fn begin(way: &str, dir: &Path, pieces: u32) -> Self {
        match way {
            "plain" => Self::Plain(TcpListener::bind(address(1)).await.unwrap()),
            "rustls" | "file-rustls" => {
                let made = rcgen::generate_simple_self_signed(vec!["bench".to_owned()]).unwrap();
                std::fs::write(dir.join("cert"), made.cert.der()).unwrap();
                let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
                let config = rustls::ServerConfig::builder_with_provider(provider())
                    .with_protocol_versions(&[&rustls::version::TLS13])
                    .unwrap()
                    .with_no_client_auth()
                    .with_single_cert(vec![made.cert.der().clone()], key)
                    .unwrap();
                let file = (way == "file-rustls").then(|| {
                    let content = piece().repeat(pieces as usize);
                    std::fs::write(dir.join("held"), content).unwrap();
                    Arc::new(std::fs::File::open(dir.join("held")).unwrap())
                });
                Self::Rustls(
                    TcpListener::bind(address(1)).await.unwrap(),
                    Arc::new(config).into(),
                    file,
                )
            }
            _ => {
                let cached = if way.starts_with("file") {
                    Some(fill(dir, pieces).await)
                } else {
                    None
                };
                Self::Darter(transport(1, way), cached)
            }
        }
    }

    async fn run(self) {
        let mut streams = JoinSet::new();
        match self {
            Self::Plain(listener) => loop {
                streams.spawn(serve_pieces(listener.accept().await.unwrap().0, None));
            },
            Self::Rustls(listener, acceptor, file) => loop {
                let stream = listener.accept().await.unwrap().0;
                stream.set_nodelay(true).unwrap();
                let acceptor = acceptor.clone();
                let file = file.clone();
                streams.spawn(async move {
                    serve_pieces(acceptor.accept(stream).await.unwrap(), file).await
                });
            },
            Self::Darter(transport, cached) => {
                let in_memory = piece();
                let node = member(1).1;
                let geometry =
                    Geometry::new(u64::from(PIECE), PieceSize::new(PIECE).unwrap()).unwrap();
                let any = TaskId::blob(Digest::Sha256([0; 32]));
                let digest = darter_tracker::PieceDigest::of(&in_memory);
                let proof = node.sign_piece(&any, &geometry, PieceIndex(0), digest);
                while let Some(mut incoming) = transport.accept().await {
                    let in_memory = in_memory.clone();
                    let cached = cached.clone();
                    streams.spawn(async move {
                        let index = incoming.stream.receive::<u32>().await.unwrap().unwrap();
                        let (proof, bytes) = match cached {
                            Some((store, task)) => {
                                let blob = store.find(&task).unwrap();
                                blob.read_piece(PieceIndex(index)).await.unwrap()
                            }
                            None => (proof, in_memory),
                        };
                        incoming.stream.send(&proof).await.unwrap();
                        incoming.stream.send_bytes(bytes).await.unwrap();
                        // The client may exit before it acknowledges the last piece.
                        let _ = incoming.stream.finish_and_wait().await;
                    });
                }
            }
        }
    }
}

/// Stores a blob in a cache, as an agent would.
async fn fill(dir: &Path, pieces: u32) -> (Arc<Store>, TaskId) {
    let store = store(dir, "serve");
    let (task, geometry) = task(pieces);
    let blob = store.create(&task, geometry).unwrap();
    let node = member(1).1;
    let hashed = HashedBytes::hash(piece()).await.unwrap();
    for index in (0..pieces).map(PieceIndex) {
        let proof = node.sign_piece(&task, &geometry, index, hashed.digest());
        blob.write(index, &proof, hashed.clone(), PieceOrigin::Registry)
            .await
            .unwrap();
    }
    blob.subscribe()
        .wait_for(|progress| progress.status == BlobStatus::Complete)
        .await
        .unwrap();
    (store, task)
}

/// Serves requested pieces until the stream ends.
async fn serve_pieces(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    file: Option<Arc<std::fs::File>>,
) {
    let mut piece = piece().to_vec();
    while let Ok(index) = stream.read_u32().await {
        if let Some(file) = file.clone() {
            piece = blocking(move || {
                file.read_exact_at(&mut piece, u64::from(index) * u64::from(PIECE))
                    .unwrap();
                piece
            })
            .await;
        }
        for chunk in piece.chunks(CHUNK) {
            stream.write_all(chunk).await.unwrap();
        }
        stream.flush().await.unwrap();
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap()
}

async fn get(way: &str, dir: &Path, pieces: u32, into: Option<Arc<Blob>>) {
    let mut jobs = JoinSet::new();
    let file =
        (way == "file-rustls").then(|| Arc::new(std::fs::File::create(dir.join("got")).unwrap()));
    match way {
        "plain" | "rustls" | "file-rustls" => {
            for job in 0..PARALLEL {
                let stream = TcpStream::connect(address(1)).await.unwrap();
                stream.set_nodelay(true).unwrap();
                if way == "plain" {
                    jobs.spawn(fetch_pieces(stream, job, pieces / PARALLEL, None));
                } else {
                    let mut roots = rustls::RootCertStore::empty();
                    roots
                        .add(CertificateDer::from(
                            std::fs::read(dir.join("cert")).unwrap(),
                        ))
                        .unwrap();
                    let config = rustls::ClientConfig::builder_with_provider(provider())
                        .with_protocol_versions(&[&rustls::version::TLS13])
                        .unwrap()
                        .with_root_certificates(roots)
                        .with_no_client_auth();
                    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
                    let name = ServerName::try_from("bench").unwrap();
                    let stream = connector.connect(name, stream).await.unwrap();
                    jobs.spawn(fetch_pieces(stream, job, pieces / PARALLEL, file.clone()));
                }
            }
        }
        _ => {
            let transport = transport(2, way);
            let peer = Peer {
                id: member(1).1.id(),
                addr: address(1),
            };
            for job in 0..PARALLEL {
                let transport = transport.clone();
                let into = into.clone();
                jobs.spawn(async move {
                    for index in (job..pieces).step_by(PARALLEL as usize) {
                        let mut stream = transport.open_bulk(peer).await.unwrap();
                        stream.send(&index).await.unwrap();
                        stream.finish();
                        let proof = stream.receive::<PieceProof>().await.unwrap().unwrap();
                        let bytes = stream.receive_bytes(PIECE as usize).await.unwrap();
                        drop(stream);
                        if let Some(blob) = &into {
                            let hashed = HashedBytes::hash(bytes).await.unwrap();
                            blob.write(PieceIndex(index), &proof, hashed, PieceOrigin::Peer)
                                .await
                                .unwrap();
                        }
                    }
                });
            }
            jobs.join_all().await;
            if let Some(blob) = into {
                blob.subscribe()
                    .wait_for(|progress| progress.status == BlobStatus::Complete)
                    .await
                    .unwrap();
            }
            return;
        }
    }
    jobs.join_all().await;
}

/// Fetches pieces. With a `file`, also hashes them with BLAKE3 and SHA-256 and writes them, as a
/// download does.
async fn fetch_pieces(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    job: u32,
    pieces: u32,
    file: Option<Arc<std::fs::File>>,
) {
    let mut piece = vec![0; PIECE as usize];
    for index in (job..).step_by(PARALLEL as usize).take(pieces as usize) {
        stream.write_u32(index).await.unwrap();
        stream.flush().await.unwrap();
        stream.read_exact(&mut piece).await.unwrap();
        if let Some(file) = file.clone() {
            piece = blocking(move || {
                std::hint::black_box((blake3::hash(&piece), sha256(&piece)));
                file.write_all_at(&piece, u64::from(index) * u64::from(PIECE))
                    .unwrap();
                piece
            })
            .await;
        }
    }
}

/// Returns a provider with the cipher that members use.
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    use rustls::crypto::aws_lc_rs;
    Arc::new(rustls::crypto::CryptoProvider {
        cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..aws_lc_rs::default_provider()
    })
}
