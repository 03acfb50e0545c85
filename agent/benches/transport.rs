//! Measures the CPU time per GiB at both ends of a transfer between two network namespaces, for
//! each transport.
//!
//! Run `cargo bench -p darter-agent --bench transport` as root. Options include `-- --mtu 9000`,
//! `-- --gib 4`, and `-- tcp quic` to select transports. CPU time, unlike wall time, is stable on a
//! busy machine. Work in kernel threads is not included. Each transport runs in two dedicated
//! processes, a server that sends pieces and a client that receives them. Both report their CPU
//! time for the transfer, which includes opening the connections.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use chaos_support::memory;
use darter_common::hash::{DigestHasher, sha256};
use darter_metrics::{Metrics, PieceOrigin};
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

const PIECE_BYTES: u32 = 4 * 1024 * 1024;
const GIB: u64 = 1024 * 1024 * 1024;
const GIGABITS_PER_GIB: f64 = 8.59;
/// The client's concurrent requests, as in a pull. Each is made by a *worker* of its own.
const PARALLEL_REQUESTS: u32 = 4;
/// Bytes per write for the transports that are not darter's: `plain` and `rustls`.
const CHUNK_BYTES: usize = 256 * 1024;
const PORT: u16 = 15001;
/// The positions of the two ends in `BenchNetwork::namespaces`.
const SERVER_NAMESPACE: usize = 0;
const CLIENT_NAMESPACE: usize = 1;
/// The numbers of the two ends. Each is the last byte of that end's IP address, and the end's key
/// is derived from it.
const SERVER_NUMBER: u8 = 1;
const CLIENT_NUMBER: u8 = 2;
/// The number of files that the benchmark writes: a source and a destination for each transport
/// whose name starts with `file-`.
const FILE_COUNT: u64 = 6;
/// The unit of the CPU times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The transports to measure. These names appear in the output's column "way", and reach the two
/// processes in the option `--way`. `plain` is bare TCP, and `rustls` is TLS over TCP without
/// darter's code. `tcp` and `quic` are darter's. With `file-`, the sender reads the pieces from
/// disk, and the receiver hashes them and writes them to disk.
const TRANSPORT_NAMES: [&str; 7] = [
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
    let option_value = |name: &str| {
        arguments
            .iter()
            .position(|argument| argument == name)
            .map(|position| arguments[position + 1].clone())
    };
    let gib: u64 = option_value("--gib").map_or(1, |gib| gib.parse().unwrap());
    // `BenchNetwork::spawn` starts this program again with `--role`, as the server or the client.
    if let Some(role) = option_value("--role") {
        let transport_name = option_value("--way").unwrap();
        let dir = PathBuf::from(option_value("--dir").unwrap());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        return runtime.block_on(run_role(&role, &transport_name, &dir, gib));
    }
    let mtu = option_value("--mtu").unwrap_or_else(|| "1500".to_owned());
    let selected_names: Vec<&str> = TRANSPORT_NAMES
        .into_iter()
        .filter(|transport_name| arguments.iter().any(|argument| argument == transport_name))
        .collect();
    let transport_names = if selected_names.is_empty() {
        TRANSPORT_NAMES.to_vec()
    } else {
        selected_names
    };
    let network = BenchNetwork::new(&mtu);
    // A hypervisor maps each page of memory on its first use, which the benchmark must not measure.
    // So write once to as much memory as the files will take in the page cache.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime
        .block_on(memory::touch(FILE_COUNT * gib * GIB))
        .unwrap();
    println!(
        "MTU {mtu}, {gib} GiB; CPU s per GiB\n{:<14} {:>8} {:>8} {:>8} {:>8}",
        "way", "sender", "receiver", "both", "Gb/s"
    );
    for transport_name in transport_names {
        network.run(transport_name, gib);
    }
}

/// Two linked network namespaces, the first for the server and the second for the client, and a
/// directory that both processes share.
struct BenchNetwork {
    namespaces: [String; 2],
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
            namespaces: names.clone(),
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
        namespace_index: usize,
        role: &str,
        transport_name: &str,
        gib: u64,
    ) -> (Child, BufReader<std::process::ChildStdout>) {
        let mut child = Command::new("ip")
            .args(["netns", "exec", &self.namespaces[namespace_index]])
            .arg(std::env::current_exe().unwrap())
            .args([
                "--role",
                role,
                "--way",
                transport_name,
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

    fn run(&self, transport_name: &str, gib: u64) {
        let (mut server, mut server_output) =
            self.spawn(SERVER_NAMESPACE, "serve", transport_name, gib);
        assert_eq!(read_trimmed_line(&mut server_output), "ready");
        let (mut client, mut client_output) =
            self.spawn(CLIENT_NAMESPACE, "get", transport_name, gib);
        let client_report = read_trimmed_line(&mut client_output);
        client.wait().unwrap();
        // The server runs until its stdin closes.
        drop(server.stdin.take());
        let server_cpu_seconds: f64 = read_trimmed_line(&mut server_output).parse().unwrap();
        server.wait().unwrap();
        let seconds: Vec<f64> = client_report
            .split(' ')
            .map(|number| number.parse().unwrap())
            .collect();
        let client_cpu_seconds = seconds[0];
        let elapsed_seconds = seconds[1];
        let per_gib = |seconds: f64| seconds / gib as f64;
        println!(
            "{transport_name:<14} {:>8.2} {:>8.2} {:>8.2} {:>8.1}",
            per_gib(server_cpu_seconds),
            per_gib(client_cpu_seconds),
            per_gib(server_cpu_seconds + client_cpu_seconds),
            gib as f64 * GIGABITS_PER_GIB / elapsed_seconds
        );
    }
}

impl Drop for BenchNetwork {
    fn drop(&mut self) {
        for name in &self.namespaces {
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

fn read_trimmed_line(from: &mut impl BufRead) -> String {
    let mut line = String::new();
    from.read_line(&mut line).unwrap();
    line.trim().to_owned()
}

/// Returns the user and system CPU time of all threads of this process so far.
fn cpu_seconds() -> f64 {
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

/// Runs the server if `role` is "serve", and otherwise the client.
async fn run_role(role: &str, transport_name: &str, dir: &Path, gib: u64) {
    let piece_count = (gib * GIB / u64::from(PIECE_BYTES)) as u32;
    if role == "serve" {
        let server = BenchServer::set_up(transport_name, dir, piece_count).await;
        println!("ready");
        let cpu_seconds_before = cpu_seconds();
        let serving = tokio::spawn(server.run());
        tokio::task::spawn_blocking(|| read_trimmed_line(&mut std::io::stdin().lock()))
            .await
            .unwrap();
        println!("{}", cpu_seconds() - cpu_seconds_before);
        serving.abort();
    } else {
        // Creating the destination is not measured.
        let destination = transport_name.starts_with("file").then(|| {
            let store = open_store(dir, "get");
            let (task, geometry) = task_and_geometry(piece_count);
            let blob = store.create(&task, geometry).unwrap();
            (store, blob)
        });
        let cpu_seconds_before = cpu_seconds();
        let started_at = Instant::now();
        fetch_all(
            transport_name,
            dir,
            piece_count,
            destination.as_ref().map(|(_, blob)| blob.clone()),
        )
        .await;
        println!(
            "{} {}",
            cpu_seconds() - cpu_seconds_before,
            started_at.elapsed().as_secs_f64()
        );
    }
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 77, 0, number], PORT))
}

/// Returns the bytes of a piece. They come from a xorshift generator, and are the same each time.
fn piece_bytes() -> Bytes {
    let mut state = 1u64;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    std::iter::repeat_with(next)
        .take(PIECE_BYTES as usize)
        .collect()
}

fn cluster_and_node_keys(number: u8) -> (Arc<ClusterKeys>, NodeKey) {
    let cluster_secret = [1; 32];
    let keys = Arc::new(ClusterKeys::new("bench", &[cluster_secret]).unwrap());
    let epoch = 1;
    let key = NodeKey::new(&keys, &[number; 32], epoch).unwrap();
    (keys, key)
}

fn node_key(number: u8) -> NodeKey {
    let (_, key) = cluster_and_node_keys(number);
    key
}

fn transport(number: u8, transport_name: &str) -> Transport {
    let mode = if transport_name.ends_with("quic") {
        TransportMode::Quic
    } else {
        TransportMode::Tcp
    };
    let (keys, key) = cluster_and_node_keys(number);
    let metrics = Arc::default();
    Transport::bind(address(number), mode, keys, &key, metrics).unwrap()
}

/// Opens an empty cache for the process with this `role`, which is "serve" or "get".
fn open_store(dir: &Path, role: &str) -> Arc<Store> {
    let settings = StoreSettings {
        dir: dir.join(format!("{role}-{}", std::process::id())),
        runtime_blob_dir: None,
        max_size: DiskSpace::Bytes(u64::MAX),
        min_free: DiskSpace::Bytes(0),
        // The relay allowance is the cache space that a nearly full disk still allows, so that a
        // node can pass blobs on to its peers.
        relay_allowance_bytes: 0,
        idle_timeout: Duration::MAX,
        verify_before_stream: false,
        piece_cache_bytes: RECENT_PIECE_CACHE_BYTES,
        // Without write buffers, pieces go straight to disk. So it does not matter which blobs
        // would be buffered.
        write_buffer_bytes: 0,
        buffered_blob_bytes_min: 1 << 20,
        write_delay: Duration::ZERO,
    };
    Store::open(settings, Arc::new(Metrics::default())).unwrap()
}

/// Returns a task whose pieces all have the same bytes.
fn task_and_geometry(piece_count: u32) -> (TaskId, Geometry) {
    let mut hasher = DigestHasher::sha256();
    let piece = piece_bytes();
    for _ in 0..piece_count {
        hasher.update(&piece);
    }
    let digest = hasher.finish();
    let length = u64::from(piece_count) * u64::from(PIECE_BYTES);
    (
        TaskId::blob(digest),
        Geometry::new(length, PieceSize::new(PIECE_BYTES).unwrap()).unwrap(),
    )
}

/// The sending end. For a `file-` transport, the variant's `Option` has the file, or the cache and
/// the task, from which the pieces are read. With `None`, the pieces come from memory.
enum BenchServer {
    Plain(TcpListener),
    Rustls(
        TcpListener,
        tokio_rustls::TlsAcceptor,
        Option<Arc<std::fs::File>>,
    ),
    Darter(Transport, Option<(Arc<Store>, TaskId)>),
}

impl BenchServer {
    async fn set_up(transport_name: &str, dir: &Path, piece_count: u32) -> Self {
        match transport_name {
            "plain" => Self::Plain(TcpListener::bind(address(SERVER_NUMBER)).await.unwrap()),
            "rustls" | "file-rustls" => {
                let certified =
                    rcgen::generate_simple_self_signed(vec!["bench".to_owned()]).unwrap();
                std::fs::write(dir.join("cert"), certified.cert.der()).unwrap();
                let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
                let config = rustls::ServerConfig::builder_with_provider(crypto_provider())
                    .with_protocol_versions(&[&rustls::version::TLS13])
                    .unwrap()
                    .with_no_client_auth()
                    .with_single_cert(vec![certified.cert.der().clone()], key)
                    .unwrap();
                let file = (transport_name == "file-rustls").then(|| {
                    let content = piece_bytes().repeat(piece_count as usize);
                    std::fs::write(dir.join("source"), content).unwrap();
                    Arc::new(std::fs::File::open(dir.join("source")).unwrap())
                });
                Self::Rustls(
                    TcpListener::bind(address(SERVER_NUMBER)).await.unwrap(),
                    Arc::new(config).into(),
                    file,
                )
            }
            _ => {
                let cached = if transport_name.starts_with("file") {
                    Some(create_filled_store(dir, piece_count).await)
                } else {
                    None
                };
                Self::Darter(transport(SERVER_NUMBER, transport_name), cached)
            }
        }
    }

    async fn run(self) {
        let mut streams = JoinSet::new();
        match self {
            Self::Plain(listener) => loop {
                let file = None;
                streams.spawn(serve_pieces(listener.accept().await.unwrap().0, file));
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
                let in_memory = piece_bytes();
                let key = node_key(SERVER_NUMBER);
                let geometry =
                    Geometry::new(u64::from(PIECE_BYTES), PieceSize::new(PIECE_BYTES).unwrap())
                        .unwrap();
                let dummy_task = TaskId::blob(Digest::Sha256([0; 32]));
                let digest = darter_tracker::PieceDigest::of(&in_memory);
                let proof = key.sign_piece(&dummy_task, &geometry, PieceIndex(0), digest);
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
async fn create_filled_store(dir: &Path, piece_count: u32) -> (Arc<Store>, TaskId) {
    let store = open_store(dir, "serve");
    let (task, geometry) = task_and_geometry(piece_count);
    let blob = store.create(&task, geometry).unwrap();
    let key = node_key(SERVER_NUMBER);
    let hashed = HashedBytes::hash(piece_bytes()).await.unwrap();
    for index in (0..piece_count).map(PieceIndex) {
        let proof = key.sign_piece(&task, &geometry, index, hashed.digest());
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

/// Serves requested pieces until the stream ends. They come from `file`, or else from memory.
async fn serve_pieces(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    file: Option<Arc<std::fs::File>>,
) {
    let mut piece = piece_bytes().to_vec();
    while let Ok(index) = stream.read_u32().await {
        if let Some(file) = file.clone() {
            piece = blocking(move || {
                file.read_exact_at(&mut piece, u64::from(index) * u64::from(PIECE_BYTES))
                    .unwrap();
                piece
            })
            .await;
        }
        for chunk in piece.chunks(CHUNK_BYTES) {
            stream.write_all(chunk).await.unwrap();
        }
        stream.flush().await.unwrap();
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap()
}

/// Fetches all pieces from the server. `destination` is the blob in which `file-tcp` and
/// `file-quic` store them.
async fn fetch_all(
    transport_name: &str,
    dir: &Path,
    piece_count: u32,
    destination: Option<Arc<Blob>>,
) {
    let mut workers = JoinSet::new();
    let file = (transport_name == "file-rustls")
        .then(|| Arc::new(std::fs::File::create(dir.join("destination")).unwrap()));
    match transport_name {
        "plain" | "rustls" | "file-rustls" => {
            for worker in 0..PARALLEL_REQUESTS {
                let stream = TcpStream::connect(address(SERVER_NUMBER)).await.unwrap();
                stream.set_nodelay(true).unwrap();
                if transport_name == "plain" {
                    let no_file = None;
                    workers.spawn(fetch_pieces(
                        stream,
                        worker,
                        piece_count / PARALLEL_REQUESTS,
                        no_file,
                    ));
                } else {
                    let mut roots = rustls::RootCertStore::empty();
                    roots
                        .add(CertificateDer::from(
                            std::fs::read(dir.join("cert")).unwrap(),
                        ))
                        .unwrap();
                    let config = rustls::ClientConfig::builder_with_provider(crypto_provider())
                        .with_protocol_versions(&[&rustls::version::TLS13])
                        .unwrap()
                        .with_root_certificates(roots)
                        .with_no_client_auth();
                    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
                    let name = ServerName::try_from("bench").unwrap();
                    let stream = connector.connect(name, stream).await.unwrap();
                    workers.spawn(fetch_pieces(
                        stream,
                        worker,
                        piece_count / PARALLEL_REQUESTS,
                        file.clone(),
                    ));
                }
            }
        }
        _ => {
            let transport = transport(CLIENT_NUMBER, transport_name);
            let peer = Peer {
                id: node_key(SERVER_NUMBER).id(),
                addr: address(SERVER_NUMBER),
            };
            for worker in 0..PARALLEL_REQUESTS {
                let transport = transport.clone();
                let destination = destination.clone();
                workers.spawn(async move {
                    for index in (worker..piece_count).step_by(PARALLEL_REQUESTS as usize) {
                        let mut stream = transport.open_for_piece(peer).await.unwrap();
                        stream.send(&index).await.unwrap();
                        stream.finish();
                        let proof = stream.receive::<PieceProof>().await.unwrap().unwrap();
                        let bytes = stream.receive_bytes(PIECE_BYTES as usize).await.unwrap();
                        drop(stream);
                        if let Some(blob) = &destination {
                            let hashed = HashedBytes::hash(bytes).await.unwrap();
                            blob.write(PieceIndex(index), &proof, hashed, PieceOrigin::Peer)
                                .await
                                .unwrap();
                        }
                    }
                });
            }
            workers.join_all().await;
            if let Some(blob) = destination {
                blob.subscribe()
                    .wait_for(|progress| progress.status == BlobStatus::Complete)
                    .await
                    .unwrap();
            }
            return;
        }
    }
    workers.join_all().await;
}

/// Fetches one worker's share of the pieces. With a `file`, also hashes them with BLAKE3 and
/// SHA-256 and writes them, as a download does.
async fn fetch_pieces(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    worker: u32,
    pieces_per_worker: u32,
    file: Option<Arc<std::fs::File>>,
) {
    let mut piece = vec![0; PIECE_BYTES as usize];
    for index in (worker..)
        .step_by(PARALLEL_REQUESTS as usize)
        .take(pieces_per_worker as usize)
    {
        stream.write_u32(index).await.unwrap();
        stream.flush().await.unwrap();
        stream.read_exact(&mut piece).await.unwrap();
        if let Some(file) = file.clone() {
            piece = blocking(move || {
                std::hint::black_box((blake3::hash(&piece), sha256(&piece)));
                file.write_all_at(&piece, u64::from(index) * u64::from(PIECE_BYTES))
                    .unwrap();
                piece
            })
            .await;
        }
    }
}

/// Returns a provider with the cipher that members use.
fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    use rustls::crypto::aws_lc_rs;
    Arc::new(rustls::crypto::CryptoProvider {
        cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..aws_lc_rs::default_provider()
    })
}
