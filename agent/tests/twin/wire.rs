//! The network as one client sees it. Requests for a source are answered on the spot. Requests for
//! an agent, and all requests of a client that has a proxy, go over a socket.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::LocalBoxFuture;
use http::header::{HOST, LINK};
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use crate::content::marks;
use crate::journal::Journal;
use crate::layout::Layout;
use crate::letdown::Letdown;
use crate::script::Moment;
use crate::sources::{Answer, BrokenBody, LONG_BYTES_MIN, SharedSources};
use crate::users::UserSecret;

/// A client gives up after this long without a byte.
const PATIENCE: Duration = Duration::from_secs(25);

/// The pause before a client's retry.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A response with as much of its body as arrived.
pub(crate) struct Arrival {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) is_cut: bool,
}

impl Arrival {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Fails unless the status is a success.
    pub(crate) fn success(self) -> Result<Self, Letdown> {
        Letdown::of(self.status, &self.headers).map_or(Ok(self), Err)
    }

    /// Returns the complete body of a success.
    pub(crate) fn whole(self) -> Result<Bytes, Letdown> {
        let this = self.success()?;
        (!this.is_cut).then_some(this.body).ok_or(Letdown::Cut)
    }
}

/// The status of a response, and whether its body was cut.
type RequestFate = (StatusCode, bool);

/// Everything that a client has sent and seen.
#[derive(Default)]
pub(crate) struct Sightings {
    /// The requests in order, each with its fate if a response came.
    pub(crate) exchanges: Vec<(Request<()>, Option<RequestFate>)>,
    pub(crate) contents: BTreeSet<u32>,
    /// The secrets in the agent's responses.
    pub(crate) secrets: BTreeSet<UserSecret>,
    /// Whether a response said that the cluster stood in for its source.
    pub(crate) has_stand_in: bool,
    /// The agent's first failure after which the registry itself served the client.
    pub(crate) bypassed: Option<Letdown>,
    /// The layers that the client did not request, because it had them.
    pub(crate) skipped: BTreeSet<u32>,
    /// The longest time that a response with status 429 took.
    pub(crate) limit_delay: Duration,
}

/// A client's means to reach an agent.
pub(crate) struct AgentLink {
    pub(crate) proxy: Option<SocketAddr>,
    pub(crate) tls: Arc<ClientConfig>,
    pub(crate) journal: Journal,
    /// The header that stands for the client's password.
    pub(crate) sealed_login: Option<HeaderValue>,
}

pub(crate) struct Wire<'a> {
    layout: Arc<Layout>,
    sources: SharedSources,
    /// `None` in a direct conversation, which never waits for anything.
    link: Option<AgentLink>,
    interlude: Option<(Moment, LocalBoxFuture<'a, ()>)>,
    sightings: Sightings,
}

impl<'a> Wire<'a> {
    pub(crate) fn new(
        sources: &SharedSources,
        link: Option<AgentLink>,
        interlude: Option<(Moment, LocalBoxFuture<'a, ()>)>,
    ) -> Self {
        Self {
            layout: sources.lock().unwrap().world.layout.clone(),
            sources: sources.clone(),
            link,
            interlude,
            sightings: Sightings::default(),
        }
    }

    pub(crate) async fn send(&mut self, request: Request<()>) -> Result<Arrival, Letdown> {
        let moment = Moment::After(self.sightings.exchanges.len());
        self.pause_at(&[moment]).await;
        let address = request.uri().authority().map(|it| it.as_str().parse());
        let address = address.and_then(Result::ok).filter(is_loopback);
        let address = address.ok_or_else(|| Letdown::Other("a link leaves the world".into()))?;
        let has_proxy = self.link.as_ref().is_some_and(|link| link.proxy.is_some());
        let sent_at = Instant::now();
        let arrival = match self.layout.host_at(address).filter(|_| !has_proxy) {
            Some(host) => {
                let answer = self.sources.lock().unwrap().answer(host, &request, false);
                self.receive_answer(answer).await
            }
            None => {
                let arrival = self.send_to_agent(address, &request).await;
                let headers = arrival.iter().map(|it| &it.headers);
                let secrets = headers.flat_map(UserSecret::all_in_headers);
                self.sightings.secrets.extend(secrets);
                arrival
            }
        };
        if arrival.as_ref().is_some_and(|it| it.status == 429) {
            self.sightings.limit_delay = self.sightings.limit_delay.max(sent_at.elapsed());
        }
        self.record(request, arrival.as_ref());
        arrival.ok_or(Letdown::Silence)
    }

    pub(crate) fn note_skipped(&mut self, layer: u32) {
        self.sightings.skipped.insert(layer);
    }

    pub(crate) fn note_bypass(&mut self, letdown: Letdown) {
        self.sightings.bypassed.get_or_insert(letdown);
    }

    pub(crate) fn is_direct(&self) -> bool {
        self.link.is_none()
    }

    pub(crate) fn sealed_login(&self) -> Option<HeaderValue> {
        self.link.as_ref()?.sealed_login.clone()
    }

    /// Waits before a retry.
    pub(crate) async fn back_off(&self) {
        if !self.is_direct() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Ends the conversation. Returns the interlude too, if its moment never came.
    pub(crate) fn finish(self) -> (Sightings, Option<LocalBoxFuture<'a, ()>>) {
        (self.sightings, self.interlude.map(|(_, steps)| steps))
    }

    async fn receive_answer(&mut self, answer: Answer) -> Option<Arrival> {
        let Answer::Response(response) = answer else {
            return None;
        };
        let (head, mut body) = response.into_parts();
        let mut is_cut = head.extensions.get::<BrokenBody>().is_some();
        if let Some(half) = self.pause_in_body(&head, body.len()).await {
            body.truncate(half);
            is_cut = true;
        }
        Some(Arrival {
            status: head.status,
            headers: head.headers,
            body,
            is_cut,
        })
    }

    async fn send_to_agent(&mut self, to: SocketAddr, request: &Request<()>) -> Option<Arrival> {
        let link = self.link.as_ref()?;
        let request = request.clone().map(|()| Full::default());
        let response = timeout(PATIENCE, link.send(to, request)).await.ok()?;
        let (mut head, mut incoming) = response.ok()?.into_parts();
        if let Some(next_page) = head.headers.get_mut(LINK) {
            let resolved = next_page
                .to_str()
                .ok()?
                .replace(HUB_NAME, &to.ip().to_string());
            *next_page = resolved.parse().ok()?;
        }
        // Clients join the values of a repeated header, and no source repeats one.
        let repeated = |name: &&_| head.headers.get_all(*name).iter().count() > 1;
        assert_eq!(head.headers.keys().find(repeated), None);
        let mut body = BytesMut::new();
        let is_cut = loop {
            match timeout(PATIENCE, incoming.frame()).await {
                Ok(Some(Ok(frame))) => body.extend_from_slice(&frame.into_data().ok()?),
                Ok(None) => break false,
                Ok(Some(Err(_))) | Err(_) => break true,
            }
            if let Some(half) = self.pause_in_body(&head, body.len()).await {
                body.truncate(half);
                break true;
            }
        };
        Some(Arrival {
            status: head.status,
            headers: head.headers,
            body: body.freeze(),
            is_cut,
        })
    }

    /// Plays an interlude that is due in a long body. Returns the offset at which it breaks the
    /// connection, if it does.
    async fn pause_in_body(&mut self, head: &Parts, arrived_bytes: usize) -> Option<usize> {
        let length = head.headers.get("content-length")?.to_str().ok()?;
        let length: usize = length.parse().ok().filter(|it| *it >= LONG_BYTES_MIN)?;
        let due: &[_] = match arrived_bytes {
            0 => &[],
            bytes if bytes < length / 2 => &[Moment::FirstBytes],
            _ => &[Moment::FirstBytes, Moment::MidBody, Moment::MidBodyCut],
        };
        (self.pause_at(due).await? == Moment::MidBodyCut).then_some(length / 2)
    }

    /// Plays the interlude if it is due at one of these moments.
    async fn pause_at(&mut self, now: &[Moment]) -> Option<Moment> {
        let (moment, steps) = self.interlude.take_if(|(moment, _)| now.contains(moment))?;
        steps.await;
        Some(moment)
    }

    fn record(&mut self, request: Request<()>, arrival: Option<&Arrival>) {
        if let Some(link) = &self.link {
            let result = arrival.map_or("no response".to_owned(), |it| {
                let end = if it.is_cut { ", cut" } else { "" };
                format!("{}, {} bytes{end}", it.status.as_u16(), it.body.len())
            });
            let method = request.method();
            let url = request.uri();
            link.journal.note(format!("  {method} {url} -> {result}"));
        }
        let sightings = &mut self.sightings;
        if let Some(Arrival { headers, body, .. }) = arrival {
            sightings.contents.extend(marks(body));
            sightings.has_stand_in |= headers.contains_key("darter-stand-in");
        }
        let fate = arrival.map(|it| (it.status, it.is_cut));
        sightings.exchanges.push((request, fate));
    }
}

/// The agent's name for the clients of `/hf`, whose logins would otherwise belong to the index.
const HUB_NAME: &str = "localhost";

type SocketResult = Result<Response<Incoming>, Box<dyn Error>>;

impl AgentLink {
    async fn send(&self, to: SocketAddr, request: Request<Full<Bytes>>) -> SocketResult {
        let Some(proxy) = self.proxy else {
            return send_to(to, request).await;
        };
        let stream = connect(proxy).await?;
        if request.uri().scheme_str() == Some("http") {
            return exchange(stream, to, request).await;
        }
        let opening = Request::connect(to.to_string()).body(Full::default())?;
        let response = exchange(stream, to, opening).await?;
        if !response.status().is_success() {
            return Ok(response);
        }
        let tunnel = TokioIo::new(hyper::upgrade::on(response).await?);
        let connector = TlsConnector::from(self.tls.clone());
        let stream = connector.connect(to.ip().into(), tunnel).await?;
        exchange(stream, to, in_origin_form(request)).await
    }
}

/// Sends a request to a port of an agent, on a new connection.
pub(crate) async fn send_to(to: SocketAddr, request: Request<Full<Bytes>>) -> SocketResult {
    exchange(connect(to).await?, to, in_origin_form(request)).await
}

async fn connect(to: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    host: SocketAddr,
    mut request: Request<Full<Bytes>>,
) -> SocketResult {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    let is_for_hub =
        request.uri().authority().is_none() && request.uri().path().starts_with("/hf/");
    let name = if is_for_hub {
        format!("{HUB_NAME}:{}", host.port())
    } else {
        host.to_string()
    };
    request.headers_mut().insert(HOST, name.parse()?);
    Ok(sender.send_request(request).await?)
}

fn in_origin_form<B>(mut request: Request<B>) -> Request<B> {
    let path = request.uri().path_and_query().cloned();
    *request.uri_mut() = path.map_or_else(Uri::default, Uri::from);
    request
}

fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().is_loopback()
}

/// Builds a request without a body.
pub(crate) fn request(method: Method, url: &str, headers: HeaderMap) -> Request<()> {
    let mut request = Request::builder().method(method).uri(url).body(()).unwrap();
    *request.headers_mut() = headers;
    request
}
