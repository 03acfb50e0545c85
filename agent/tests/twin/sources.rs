//! The sources: one function from a request to its answer, for every host of a world.
//!
//! Clients call it directly, and agents reach it through the sockets of [`listen`]. Each submodule
//! speaks one protocol. This module has what they share: sign-in, trouble, ranges, mishaps and the
//! record of requests.

pub(crate) mod bucket;
mod files;
mod hub;
mod index;
pub(crate) mod listen;
mod registry;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, IF_RANGE, RANGE};
use http::response::Builder;
use http::{Method, Request, Response, StatusCode};
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use crate::content::{Content, DAMAGE, SHARED_BYTES_MIN};
use crate::hiccup::{Fault, Hiccup, RequestKind};
use crate::layout::{INDEX_PATH, SignIn, Site, SiteKind, SiteStyle};
use crate::letdown::Letdown;
use crate::provider;
use crate::users::{User, UserSecret};
use crate::world::{ProjectId, RETRY_AFTER, SHORT_RETRY_AFTER, Trouble, TwinWorld};

/// Mishaps and interludes happen to bodies of at least this length, and never to a manifest.
pub(crate) const LONG_BYTES_MIN: usize = 8 << 10;

pub(crate) type SharedSources = Arc<Mutex<Sources>>;

/// An accident that happens once, to the next long body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mishap {
    /// The connection breaks after three quarters of it.
    Break,
    /// One byte of its first half is wrong.
    Damage,
    /// A 503 is sent instead.
    Busy,
}

pub(crate) enum Answer {
    Response(Response<Bytes>),
    Disconnect,
    Hang,
}

/// Marks a response whose body ends before its declared length.
#[derive(Clone)]
pub(crate) struct BrokenBody;

/// The record of one request.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    pub(crate) at: Instant,
    pub(crate) host: Site,
    /// Whether it came over a socket, and so through an agent.
    pub(crate) is_from_agent: bool,
    pub(crate) secrets: BTreeSet<UserSecret>,
    pub(crate) user: User,
    pub(crate) project: Option<ProjectId>,
    /// The tag or digest of a manifest, or the revision of a hub's file.
    pub(crate) reference: Option<String>,
    /// Whether the user may read the project. `None` if trouble came first.
    pub(crate) is_admitted: Option<bool>,
    /// Whether the password of [`User::Robot`] was wrong, or that of the node identity had expired.
    pub(crate) is_failed_login: bool,
    /// Whether the source rejected the password of a disabled account.
    pub(crate) is_rejected_password: bool,
    /// The manifest or index that the response is about, or that of a hub's commit.
    pub(crate) manifest: Option<u32>,
    /// Whether a scanner refused that manifest.
    pub(crate) is_blocked: bool,
    pub(crate) hiccup: Option<Hiccup>,
    /// The content in the response's body.
    pub(crate) content: Option<u32>,
    /// The length of that body, if the content is long enough to be shared.
    pub(crate) sent_bytes: usize,
    /// Whether it asks for the first byte alone.
    pub(crate) is_first_byte: bool,
    pub(crate) mishap: Option<Mishap>,
    /// The offset in the content of the byte that the mishap has damaged.
    pub(crate) damaged_at: Option<usize>,
    /// The status or the lack of a response, unless it is a success.
    pub(crate) letdown: Option<Letdown>,
}

pub(crate) struct Sources {
    pub(crate) world: TwinWorld,
    pub(crate) mishap: Option<Mishap>,
    pub(crate) hiccup: Option<Hiccup>,
    /// Whether long bodies take seconds.
    pub(crate) is_slow: bool,
    pub(crate) visits: Vec<Visit>,
}

impl Sources {
    pub(crate) fn shared(world: TwinWorld) -> SharedSources {
        Arc::new(Mutex::new(Self {
            world,
            mishap: None,
            hiccup: None,
            is_slow: false,
            visits: Vec::new(),
        }))
    }

    pub(crate) fn answer(
        &mut self,
        host: Site,
        request: &Request<()>,
        is_from_agent: bool,
    ) -> Answer {
        // nginx refuses such a request.
        assert!(request.headers().get_all(AUTHORIZATION).iter().count() <= 1);
        let mut secrets = UserSecret::all_in_headers(request.headers());
        secrets.extend(UserSecret::all_in(&request.uri().to_string()));
        let path = normalize(request.uri().path());
        let is_shared_host = host == Site::Cache && self.world.layout.is_one_host;
        let site = match path.as_str() {
            path if is_shared_host && path.starts_with(INDEX_PATH) => Site::Index,
            path if is_shared_host && !path.starts_with("/v2/") => Site::Hub,
            _ => host,
        };
        let mut desk = Desk {
            world: &self.world,
            mishap: &mut self.mishap,
            hiccup: &mut self.hiccup,
            kind: RequestKind::of(site, &path),
            request,
            serial: self.visits.len(),
            visit: Visit {
                at: Instant::now(),
                host,
                is_from_agent,
                secrets,
                user: User::Anonymous,
                project: None,
                reference: None,
                is_admitted: None,
                is_failed_login: false,
                is_rejected_password: false,
                manifest: None,
                is_blocked: false,
                hiccup: None,
                content: None,
                sent_bytes: 0,
                is_first_byte: request
                    .headers()
                    .get("range")
                    .is_some_and(|it| it == "bytes=0-0"),
                mishap: None,
                damaged_at: None,
                letdown: None,
            },
        };
        let on_the_way = self.world.agents_trouble(host).filter(|_| is_from_agent);
        let response = match on_the_way {
            Some(trouble) => Err(Rejection::Trouble(trouble)),
            None => desk.serve(site, &path),
        };
        let mut answer = response.map_or_else(Rejection::answer, Answer::Response);
        if let Answer::Response(response) = &mut answer {
            response.headers_mut().extend(registry::quota(&desk, site));
            desk.visit.letdown = Letdown::of(response.status(), response.headers());
            let length = response.body().len().into();
            let headers = response.headers_mut();
            headers.entry(CONTENT_LENGTH).or_insert(length);
            if request.method() == Method::HEAD {
                response.body_mut().clear();
            }
        } else {
            desk.visit.letdown = Some(Letdown::Silence);
        }
        self.visits.push(desk.visit);
        answer
    }
}

/// A reason not to serve a request.
enum Rejection {
    /// A status, with the challenge for a 401.
    Status(StatusCode, Option<String>),
    Trouble(Trouble),
}

type Handled = Result<Response<Bytes>, Rejection>;

impl Rejection {
    const NOT_FOUND: Self = Self::Status(StatusCode::NOT_FOUND, None);
    const UNAUTHORIZED: Self = Self::Status(StatusCode::UNAUTHORIZED, None);

    fn answer(self) -> Answer {
        let head = match self {
            Self::Status(status, None) => head(status.as_u16()),
            Self::Status(status, Some(challenge)) => {
                head(status.as_u16()).header("www-authenticate", challenge)
            }
            Self::Trouble(Trouble::Status(status)) => head(status),
            Self::Trouble(Trouble::Pause(status)) => {
                head(status).header("retry-after", RETRY_AFTER.as_secs())
            }
            Self::Trouble(Trouble::ShortPause(status)) => {
                head(status).header("retry-after", SHORT_RETRY_AFTER.as_secs())
            }
            Self::Trouble(Trouble::Gateway(status)) => {
                let head = head(status).header("content-type", "text/html");
                return Answer::Response(finish(head, "<html>No back end</html>"));
            }
            Self::Trouble(Trouble::Disconnect) => return Answer::Disconnect,
            Self::Trouble(Trouble::Hang) => return Answer::Hang,
        };
        Answer::Response(finish(head, r#"{"errors":[]}"#))
    }
}

/// One request while a source handles it.
struct Desk<'a> {
    world: &'a TwinWorld,
    mishap: &'a mut Option<Mishap>,
    hiccup: &'a mut Option<Hiccup>,
    kind: Option<RequestKind>,
    request: &'a Request<()>,
    /// A number that no other request has, for tokens and signatures.
    serial: usize,
    visit: Visit,
}

impl Desk<'_> {
    fn serve(&mut self, site: Site, path: &str) -> Handled {
        match (site, site.kind()) {
            (Site::Tokens, _) => registry::token(self),
            (Site::Storage, _) => files::stored(self, path),
            (Site::Outside, _) => Err(Rejection::NOT_FOUND),
            (_, SiteKind::Registry) => registry::answer(self, site, path),
            (_, SiteKind::Hub) => hub::answer(self, path),
            (_, SiteKind::Index) => index::answer(self, path),
            (_, SiteKind::Bucket) => bucket::answer(self, path),
            (_, SiteKind::Files) => files::answer(self, path),
        }
    }

    fn style(&self, site: Site) -> SiteStyle {
        self.world.layout.style(site)
    }

    fn header(&self, name: impl http::header::AsHeaderName) -> Option<&str> {
        self.request.headers().get(name)?.to_str().ok()
    }

    /// Lets a request for `project` through, or one for the site itself.
    fn admit(&mut self, site: Site, project: Option<ProjectId>) -> Result<(), Rejection> {
        let SiteStyle {
            sign_in, refusal, ..
        } = self.style(site);
        let credentials = match sign_in {
            SignIn::Header(name) => self.header(name),
            SignIn::PathToken => Some(self.request.uri().path()),
            SignIn::QueryToken => self.request.uri().query(),
            _ => self.header(AUTHORIZATION),
        };
        let credentials = credentials.map(str::to_owned);
        let user = self.identify(site, credentials.as_deref());
        self.visit.project = project;
        if let Some(trouble) = self.world.trouble(site, project, user) {
            return Err(Rejection::Trouble(trouble));
        }
        let is_disabled = self.world.is_disabled(site, user);
        let is_admitted = match project {
            _ if is_disabled => false,
            _ if credentials.is_none() && sign_in.always_challenges() => false,
            Some(project) => self.world.admits(project, user),
            None => !self.visit.is_failed_login,
        };
        self.meet_hiccup(project.is_some() && credentials.is_none() && !is_admitted)?;
        self.visit.is_admitted = Some(is_admitted);
        self.visit.is_rejected_password = is_disabled
            && credentials
                .as_ref()
                .is_some_and(|it| it.starts_with("Basic"));
        let challenge = match sign_in {
            _ if is_admitted => return Ok(()),
            SignIn::PasswordIfPrivate | SignIn::Password | SignIn::NodePassword => {
                r#"Basic realm="twin""#.to_owned()
            }
            _ if sign_in.has_token_service() => registry::challenge(self, site, project),
            _ if is_disabled => return Err(Rejection::UNAUTHORIZED),
            _ => return Err(Rejection::Status(refusal, None)),
        };
        let is_known = credentials.is_some() && !self.visit.is_failed_login && !is_disabled;
        Err(if is_known && refusal != StatusCode::UNAUTHORIZED {
            Rejection::Status(refusal, None)
        } else {
            Rejection::Status(StatusCode::UNAUTHORIZED, Some(challenge))
        })
    }

    /// Takes a hiccup that is due. [`listen`] delays a slow answer.
    fn meet_hiccup(&mut self, is_challenged: bool) -> Result<(), Rejection> {
        let is_due = |it: &mut Hiccup| {
            Some(it.request) == self.kind && !(it.spares_challenges && is_challenged)
        };
        self.visit.hiccup = self.hiccup.take_if(is_due);
        match self.visit.hiccup.map(|it| it.fault) {
            Some(Fault::Fails(trouble)) => Err(Rejection::Trouble(trouble)),
            _ => Ok(()),
        }
    }

    /// Rejects a path that the site does not have. The site's trouble comes first.
    fn unknown_path(&self, site: Site) -> Rejection {
        let trouble = self.world.trouble(site, None, User::Anonymous);
        trouble.map_or(Rejection::NOT_FOUND, Rejection::Trouble)
    }

    /// Returns the user whose secret for `site` is in `credentials`.
    fn identify(&mut self, site: Site, credentials: Option<&str>) -> User {
        // The cache and the registry behind it have the same accounts.
        let accounts = |site| {
            if site == Site::Cache {
                Site::Fronted
            } else {
                site
            }
        };
        let credentials = credentials.unwrap_or_default();
        let secret = UserSecret::all_in(credentials)
            .into_iter()
            .find(|secret| accounts(secret.site) == accounts(site));
        let is_old = |it: UserSecret| match (it.user.account(), it.site) {
            (User::Robot, Site::Cache) => it.serial != self.world.login_serial,
            (User::Kubelet, _) => provider::has_expired(it.serial),
            _ => false,
        };
        self.visit.is_failed_login = credentials.starts_with("Basic") && secret.is_some_and(is_old);
        self.visit.user = secret
            .filter(|_| !self.visit.is_failed_login)
            .map_or(User::Anonymous, |secret| secret.user);
        self.visit.user
    }

    /// Returns a new signed URL of `content` at the storage, whose form agents know.
    fn stored_url(&self, content: &Content) -> String {
        let storage = self.world.layout.url(Site::Storage);
        format!(
            "{storage}/{}?X-Amz-Date=1&X-Amz-Signature={}",
            content.id, self.serial
        )
    }

    /// Sends `content` or the requested range of it, with any mishap that is due.
    fn deliver(&mut self, head: Builder, etag: &str, content: &Content) -> Handled {
        let etag = format!("\"{etag}\"");
        let length = content.bytes.len();
        let mut head = head.header("etag", &etag).header("accept-ranges", "bytes");
        let mut body = content.bytes.clone();
        let mut start = 0;
        let is_current = self.header(IF_RANGE).is_none_or(|known| known == etag);
        let range = self.header(RANGE).filter(|_| is_current);
        if let Some(list) = range.as_ref().filter(|it| it.contains(',')) {
            // As object stores do, the storage ignores several ranges.
            if self.visit.host != Site::Storage {
                body = multipart(list, &body)
                    .ok_or(Rejection::Status(StatusCode::RANGE_NOT_SATISFIABLE, None))?;
                head.headers_mut().unwrap().remove("content-type");
                head = head
                    .status(206)
                    .header("content-type", "multipart/byteranges; boundary=part");
            }
        } else if let Some(range) = range {
            let (first, last) = parse_range(range, length)
                .ok_or(Rejection::Status(StatusCode::RANGE_NOT_SATISFIABLE, None))?;
            let range = format!("bytes {first}-{last}/{length}");
            head = head.status(206).header("content-range", range);
            body = body.slice(first..=last);
            start = first;
        }
        head = head.header(CONTENT_LENGTH, body.len());
        if self.request.method() == Method::HEAD {
            return Ok(finish(head, body));
        }
        self.visit.content = Some(content.id);
        self.visit.mishap = self.mishap.take_if(|_| body.len() >= LONG_BYTES_MIN);
        match self.visit.mishap {
            Some(Mishap::Break) => {
                body.truncate(body.len() * 3 / 4);
                head = head.extension(BrokenBody);
            }
            Some(Mishap::Damage) => {
                let mut damaged = body.to_vec();
                damaged[body.len() / 3] = DAMAGE;
                self.visit.damaged_at = Some(start + body.len() / 3);
                body = damaged.into();
            }
            Some(Mishap::Busy) => return Err(Rejection::Trouble(Trouble::Status(503))),
            None => {}
        }
        if length >= SHARED_BYTES_MIN {
            self.visit.sent_bytes = body.len();
        }
        Ok(finish(head, body))
    }
}

fn head(status: u16) -> Builder {
    Response::builder().status(status)
}

fn finish(head: Builder, body: impl Into<Bytes>) -> Response<Bytes> {
    head.body(body.into()).unwrap()
}

fn document(body: &serde_json::Value) -> Response<Bytes> {
    finish(
        head(200).header("content-type", "application/json"),
        body.to_string(),
    )
}

/// Decodes a path and resolves its dot segments, as nginx does.
fn normalize(path: &str) -> String {
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => _ = segments.pop(),
            segment => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Returns the body for several ranges, if any is satisfiable.
fn multipart(list: &str, content: &[u8]) -> Option<Bytes> {
    let mut body = Vec::new();
    let length = content.len();
    let specs = list.strip_prefix("bytes=")?.split(',');
    for (first, last) in specs.filter_map(|it| parse_range(&format!("bytes={it}"), length)) {
        let head = format!("--part\r\nContent-Range: bytes {first}-{last}/{length}\r\n\r\n");
        body.extend([head.as_bytes(), &content[first..=last], b"\r\n"].concat());
    }
    (!body.is_empty()).then(|| [&body[..], b"--part--\r\n"].concat().into())
}

/// Returns the first and last byte of a single satisfiable range.
fn parse_range(range: &str, length: usize) -> Option<(usize, usize)> {
    let (first, last) = match range.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => (length.saturating_sub(suffix.parse().ok()?), length - 1),
        (first, "") => (first.parse().ok()?, length - 1),
        (first, last) => (first.parse().ok()?, last.parse().ok()?),
    };
    (first <= last && first < length).then_some((first, last.min(length - 1)))
}
