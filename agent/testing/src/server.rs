//! An HTTP server for tests that says exactly the bytes it is told to, right or wrong, and remembers what it was asked.
//!
//! The crate's own tests and those of the agent as a whole share it, so it knows nothing of the agent.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite,
    AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::task::JoinSet;

/// One request as it arrived.
#[derive(Clone, Debug)]
pub struct Seen {
    /// The number of its connection.
    pub connection: usize,
    /// Its method.
    pub method: String,
    /// Its path, with the query.
    pub path: String,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub body: Vec<u8>,
}

impl Seen {
    /// A header's text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// The bytes that `Range` asks for, where it names both ends.
    pub fn range(&self) -> Option<Range<usize>> {
        let (first, last) = self
            .header("range")?
            .strip_prefix("bytes=")?
            .split_once('-')?;
        Some(first.parse().unwrap()..last.parse::<usize>().unwrap() + 1)
    }
}

/// What to do after a request.
pub enum Reply {
    /// Say this and wait for the next request.
    Say(Vec<u8>),
    /// Say this and close.
    Close(Vec<u8>),
    /// Say this and nothing more, without closing.
    Hang(Vec<u8>),
    /// Say this and reset the connection.
    Reset(Vec<u8>),
    /// Agree, and lead to this address from there on, as a proxy does after CONNECT.
    Tunnel(SocketAddr),
    /// Say this a few bytes at a time, with a pause after each, and wait for the next request.
    Dribble {
        /// All of it.
        bytes: Vec<u8>,
        /// So many at a time.
        step: usize,
        /// After each.
        pause: Duration,
    },
}

/// A reply with a length, unless `headers` name one or another framing.
pub fn reply(status: u16, headers: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
    let mut text = format!("HTTP/1.1 {status} Status\r\n");
    for (name, value) in headers {
        text += &format!("{name}: {value}\r\n");
    }
    if !headers.iter().any(|(name, _)| {
        name.eq_ignore_ascii_case("content-length") || *name == "transfer-encoding"
    }) {
        text += &format!("content-length: {}\r\n", body.len());
    }
    [text.as_bytes(), b"\r\n", body].concat()
}

/// A running server. Dropping it closes everything.
pub struct Origin {
    /// Where it listens.
    pub address: SocketAddr,
    seen: Arc<Mutex<Vec<Seen>>>,
    connections: Arc<AtomicUsize>,
    scheme: &'static str,
    tasks: JoinSet<()>,
    /// Keeps the port from others when nobody listens any more.
    _reserved: TcpSocket,
}

impl Origin {
    /// Listens on a port of its own and answers as `handler` says.
    pub async fn start(handler: impl Fn(&Seen) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_at("127.0.0.1:0", None, handler).await
    }

    /// The same at an address, with TLS where there is an acceptor.
    pub async fn start_at(
        address: &str,
        tls: Option<tokio_rustls::TlsAcceptor>,
        handler: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listening = bound(lookup_host(address).await.unwrap().next().unwrap());
        let address = listening.local_addr().unwrap();
        let reserved = bound(address);
        let listener = listening.listen(1024).unwrap();
        let seen: Arc<Mutex<Vec<Seen>>> = Arc::default();
        let connections: Arc<AtomicUsize> = Arc::default();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let mut tasks = JoinSet::new();
        let (handler, log, count) = (Arc::new(handler), seen.clone(), connections.clone());
        tasks.spawn(async move {
            let mut clients = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                // To reset the connection below whatever TLS there is.
                let stream = stream.into_std().unwrap();
                let socket = stream.try_clone().unwrap();
                let stream = TcpStream::from_std(stream).unwrap();
                let connection = count.fetch_add(1, Ordering::SeqCst);
                let (handler, log, tls) = (handler.clone(), log.clone(), tls.clone());
                clients.spawn(async move {
                    match tls {
                        None => answer(stream, &socket, connection, &*handler, &log).await,
                        Some(tls) => {
                            if let Ok(stream) = tls.accept(stream).await {
                                answer(stream, &socket, connection, &*handler, &log).await;
                            }
                        }
                    }
                });
            }
        });
        Self {
            address,
            seen,
            connections,
            scheme,
            tasks,
            _reserved: reserved,
        }
    }

    /// A URL on this server; `https` needs a name, which `localhost` is.
    pub fn url(&self, path: &str) -> String {
        match self.scheme {
            "https" => format!("https://localhost:{}{path}", self.address.port()),
            _ => format!("http://{}{path}", self.address),
        }
    }

    /// All requests so far.
    pub fn seen(&self) -> Vec<Seen> {
        self.seen.lock().unwrap().clone()
    }

    /// All connections so far.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    /// Closes everything; the port refuses from now on, and nobody else gets it meanwhile.
    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }
}

/// A socket at an address that may have several of ours.
fn bound(address: SocketAddr) -> TcpSocket {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }
    .unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.set_reuseport(true).unwrap();
    socket.bind(address).unwrap();
    socket
}

async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    socket: &std::net::TcpStream,
    connection: usize,
    handler: &(impl Fn(&Seen) -> Reply + Send + Sync),
    log: &Mutex<Vec<Seen>>,
) {
    let mut stream = BufReader::new(stream);
    while let Some(seen) = receive(&mut stream, connection).await {
        log.lock().unwrap().push(seen.clone());
        let said = match handler(&seen) {
            Reply::Say(bytes) => say(&mut stream, &bytes).await,
            Reply::Dribble { bytes, step, pause } => {
                dribble(&mut stream, &bytes, step, pause).await
            }
            Reply::Close(bytes) => {
                let _ = say(&mut stream, &bytes).await;
                let _ = stream.shutdown().await;
                return;
            }
            Reply::Reset(bytes) => {
                let _ = say(&mut stream, &bytes).await;
                // Closing resets instead of ending the stream.
                socket2::SockRef::from(socket)
                    .set_linger(Some(Duration::ZERO))
                    .unwrap();
                return;
            }
            Reply::Tunnel(address) => {
                let mut far = TcpStream::connect(address).await.unwrap();
                let _ = say(&mut stream, b"HTTP/1.1 200 Connection established\r\n\r\n").await;
                // Until either side is gone.
                let _ = tokio::io::copy_bidirectional(&mut stream, &mut far).await;
                return;
            }
            Reply::Hang(bytes) => {
                let _ = say(&mut stream, &bytes).await;
                // Until the client closes.
                let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
                return;
            }
        };
        if said.is_err() {
            return;
        }
    }
}

async fn say(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

async fn dribble(
    stream: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    step: usize,
    pause: Duration,
) -> std::io::Result<()> {
    for part in bytes.chunks(step) {
        say(stream, part).await?;
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

/// The next request; none if the client closes instead.
async fn receive(stream: &mut (impl AsyncBufRead + Unpin), connection: usize) -> Option<Seen> {
    let first = line(stream).await?;
    let mut words = first.split(' ');
    let (method, path) = (words.next()?.to_owned(), words.next()?.to_owned());
    let mut headers = HeaderMap::new();
    while let Some((name, value)) = line(stream).await?.split_once(':') {
        headers.append(
            name.parse::<HeaderName>().unwrap(),
            HeaderValue::from_str(value.trim()).unwrap(),
        );
    }
    let mut body = Vec::new();
    if headers
        .get("transfer-encoding")
        .is_some_and(|coding| coding == "chunked")
    {
        loop {
            let length = usize::from_str_radix(&line(stream).await?, 16).unwrap();
            body.extend(take(stream, length).await?);
            line(stream).await?;
            if length == 0 {
                break;
            }
        }
    } else if let Some(length) = headers.get("content-length") {
        body = take(stream, length.to_str().unwrap().parse().unwrap()).await?;
    }
    Some(Seen {
        connection,
        method,
        path,
        headers,
        body,
    })
}

/// A line without its end.
async fn line(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    line.strip_suffix("\r\n").map(str::to_owned)
}

async fn take(stream: &mut (impl AsyncBufRead + Unpin), length: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.ok()?;
    Some(bytes)
}
