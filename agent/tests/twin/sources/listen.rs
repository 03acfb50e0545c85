//! Serves the sources over real sockets, for the agents.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use darter_demo::authority::CertificateAuthority;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::{Request, Response};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use super::{Answer, BrokenBody, LONG_BYTES_MIN, SharedSources, Visit};
use crate::clock::TICK;
use crate::hiccup::Fault;
use crate::journal::Journal;
use crate::layout::{Layout, Site};

/// A slow source sends a body in this many parts, with a pause before each.
const SLOW_PARTS: usize = 8;
const SLOW_PAUSE: Duration = Duration::from_millis(250);

type PacedBody = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

/// Opens every host's port. The servers end with the runtime.
pub(crate) async fn start(
    layout: &Layout,
    sources: &SharedSources,
    authority: &CertificateAuthority,
    journal: &Journal,
) {
    for host in Site::ALL {
        if layout.host(host) != host {
            continue;
        }
        let address = layout.address(host);
        let tls = layout.has_tls(host).then(|| {
            TlsAcceptor::from(authority.server_config(&address.ip().to_string()).unwrap())
        });
        let server = SiteServer {
            host,
            sources: sources.clone(),
            journal: journal.clone(),
        };
        tokio::spawn(server.accept(TcpListener::bind(address).await.unwrap(), tls));
    }
}

#[derive(Clone)]
struct SiteServer {
    host: Site,
    sources: SharedSources,
    journal: Journal,
}

impl SiteServer {
    async fn accept(self, listener: TcpListener, tls: Option<TlsAcceptor>) {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            // The kernel's delays are in real time.
            stream.set_nodelay(true).unwrap();
            let server = self.clone();
            let tls = tls.clone();
            tokio::spawn(async move {
                match tls {
                    Some(tls) => server.serve(tls.accept(stream).await.ok()?).await,
                    None => server.serve(stream).await,
                }
            });
        }
    }

    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<()> {
        let service = service_fn(|request| self.respond(request));
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        connection.await.ok()
    }

    async fn respond(&self, request: Request<Incoming>) -> io::Result<Response<PacedBody>> {
        let request = request.map(drop);
        let (answer, is_slow, Visit { user, hiccup, .. }) = {
            let mut sources = self.sources.lock().unwrap();
            let answer = sources.answer(self.host, &request, true);
            (
                answer,
                sources.is_slow,
                sources.visits.last().unwrap().clone(),
            )
        };
        let note = |result: &str| {
            let host = self.host;
            let method = request.method();
            let path = request.uri();
            let range = request.headers().get("range");
            let range = range.map_or_else(String::new, |range| format!(" {range:?}"));
            let line = format!("    {host:?}: {method} {path}{range} by {user:?} -> {result}");
            self.journal.note(line);
        };
        if let Some(Fault::Slow(delay)) = hiccup.map(|it| it.fault) {
            note("is slow");
            sleep(delay).await;
        }
        match answer {
            Answer::Response(response) => {
                note(response.status().as_str());
                let is_broken = response.extensions().get::<BrokenBody>().is_some();
                Ok(response.map(|body| pace(body, is_slow, is_broken)))
            }
            Answer::Disconnect => {
                note("disconnects");
                Err(io::ErrorKind::ConnectionReset.into())
            }
            Answer::Hang => {
                note("hangs");
                std::future::pending().await
            }
        }
    }
}

fn pace(body: Bytes, is_slow: bool, is_broken: bool) -> PacedBody {
    let (parts, pause) = if is_slow && body.len() >= LONG_BYTES_MIN {
        (SLOW_PARTS, Some(SLOW_PAUSE))
    } else {
        (1, None)
    };
    let data = stream::iter(0..parts).then(move |part| {
        let bytes = body.slice(body.len() * part / parts..body.len() * (part + 1) / parts);
        async move {
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            Ok(Frame::data(bytes))
        }
    });
    let end = stream::iter(is_broken.then_some(())).then(|()| async {
        // The server discards what it has not written when a body fails.
        sleep(TICK).await;
        Err(io::ErrorKind::ConnectionReset.into())
    });
    StreamBody::new(data.chain(end).boxed())
}
