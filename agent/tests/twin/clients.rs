//! Models of the clients. They follow recordings of the real programs, which `scenes` checks.
//!
//! This module has what all of them do: find the source, sign in, follow redirects, retry and
//! resume. [`habits`] reads from a recording how one program does that, and [`hosts`] has the order
//! in which containerd tries its hosts. `images`, `models`, `packages`, `objects` and `files` hold
//! the conversations, and [`own`] runs darter's own clients.

mod files;
pub(crate) mod habits;
mod hosts;
mod images;
mod models;
mod objects;
pub(crate) mod own;
mod packages;

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use darter_testing::digest;
use http::header::{AUTHORIZATION, CACHE_CONTROL, COOKIE, IF_RANGE, RANGE};
use http::{HeaderMap, HeaderName, Method, StatusCode};
use serde_json::Value;
use url::Url;

use crate::layout::{Layout, SignIn, Site, SiteKind, VIA_PATH};
use crate::letdown::Letdown;
use crate::script::{Program, TwinConversation, Way};
use crate::settings::AgentPort;
use crate::users::{User, UserSecret};
use crate::wire::{self, Arrival, Wire};
use habits::{Errand, Quirks};
use hosts::OtherHosts;

/// The real programs try more often, but a world that has not changed gives the same answer.
const ATTEMPTS_MAX: usize = 3;

const REDIRECTS_MAX: usize = 5;

/// The documents and files that a client saves, or the reason that it fails.
pub(crate) type Outcome = Result<Vec<Bytes>, Letdown>;

/// Plays a conversation through its agent, or straight at its source.
pub(crate) async fn converse(
    talk: &TwinConversation,
    layout: &Layout,
    wire: &mut Wire<'_>,
) -> Outcome {
    let mut client = ModelClient {
        habits: Quirks::of(talk.program),
        entrance: Entrance::of(talk, layout, wire.is_direct()),
        credentials: unasked_credentials(talk, layout),
        cookie: None,
        other_hosts: OtherHosts::of(talk, layout, wire.is_direct()),
        talk,
        layout,
        wire,
    };
    match (talk.program, talk.project.site.kind()) {
        (Program::Browser, _) => client.browse().await,
        (Program::Curl, _) => client.curl().await,
        (_, SiteKind::Bucket) => client.read_object().await,
        (_, SiteKind::Hub) => client.download_model().await,
        (_, SiteKind::Index) => client.install_package().await,
        _ => client.pull_image().await,
    }
}

/// The address under which a client knows its source.
struct Entrance {
    /// The URL that stands for the source's root.
    root: String,
    /// The replacement for `/v2`.
    api: &'static str,
    /// containerd's parameter that names the registry.
    namespace: Option<String>,
}

impl Entrance {
    fn of(talk: &TwinConversation, layout: &Layout, is_direct: bool) -> Self {
        let site = talk.project.site;
        let agent = |port: AgentPort| format!("http://{}", port.address(layout, talk.node));
        let endpoints = agent(match talk.way {
            Way::Pods => AgentPort::Pods,
            _ => AgentPort::Proxy,
        });
        let names_registry = matches!(talk.program, Program::Containerd | Program::Browser);
        let mut api = "/v2";
        let mut namespace = None;
        let root = match (talk.way, site) {
            _ if is_direct => layout.url(site),
            (Way::Proxy, Site::Bucket) => format!("http://{}", layout.address(site)),
            (_, Site::Bucket) => endpoints,
            (Way::Proxy | Way::Admin, _) => layout.url(site),
            (Way::Mirror, Site::Registry) if talk.program == Program::Docker => endpoints,
            (Way::Mirror, _) if names_registry || !site.is_named() => {
                namespace = Some(layout.address(site).to_string());
                endpoints
            }
            (Way::Mirror, _) => agent(AgentPort::Mirror(site)),
            (_, Site::Hub) => format!("{endpoints}/hf"),
            (_, Site::Index) => format!("{endpoints}/pypi"),
            // A client that looks for images behind the endpoints.
            (_, Site::Fronted) => {
                api = VIA_PATH;
                if layout.is_one_host && talk.node.is_multiple_of(2) {
                    format!("{endpoints}/hf")
                } else {
                    format!("{endpoints}/pypi/files/{}", layout.address(Site::Cache))
                }
            }
            _ => format!("{endpoints}/pypi/files/{}", layout.address(site)),
        };
        Self {
            root,
            api,
            namespace,
        }
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.root)
    }

    /// Returns the URL of a path below a registry's `/v2`.
    fn api_url(&self, path: &str) -> String {
        let query = self.namespace.as_ref().map(|name| format!("?ns={name}"));
        self.url(&format!("{}{path}{}", self.api, query.unwrap_or_default()))
    }
}

struct ModelClient<'a, 'w> {
    talk: &'a TwinConversation,
    layout: &'a Layout,
    habits: &'static Quirks,
    entrance: Entrance,
    /// The headers that go to the entrance's origin only.
    credentials: HeaderMap,
    /// The cookie jar: a host, whatever its port, and the cookie that it has set.
    cookie: Option<(String, String)>,
    other_hosts: Option<OtherHosts>,
    wire: &'a mut Wire<'w>,
}

impl ModelClient<'_, '_> {
    /// Downloads a layer or a file, and resumes if the program does.
    async fn download(&mut self, url: &str) -> Result<Bytes, Letdown> {
        self.download_with(url, HeaderMap::new()).await
    }

    async fn download_with(&mut self, url: &str, mut headers: HeaderMap) -> Result<Bytes, Letdown> {
        let mut body = BytesMut::new();
        for _ in 0..ATTEMPTS_MAX {
            let arrival = self
                .fetch(Method::GET, url, Errand::Content, &headers)
                .await;
            let arrival = arrival?.success()?;
            if arrival.status != StatusCode::PARTIAL_CONTENT {
                body.clear();
            }
            body.extend_from_slice(&arrival.body);
            if !arrival.is_cut {
                return Ok(body.freeze());
            }
            if !self.habits.survives_cut {
                break;
            }
            if self.habits.resumes && !body.is_empty() {
                insert(&mut headers, RANGE, format!("bytes={}-", body.len()));
            }
            if let Some(etag) = arrival.header("etag")
                && self.habits.sends_if_range
            {
                insert(&mut headers, IF_RANGE, etag);
            }
            self.wire.back_off().await;
        }
        Err(Letdown::Cut)
    }

    /// Returns the whole body of a GET.
    async fn read(&mut self, url: &str, errand: Errand) -> Result<Bytes, Letdown> {
        let arrival = self
            .fetch(Method::GET, url, errand, &HeaderMap::new())
            .await;
        arrival?.whole()
    }

    /// Sends a request to one host, and follows its redirects.
    async fn fetch_once(
        &mut self,
        method: Method,
        url: &str,
        errand: Errand,
        headers: &HeaderMap,
    ) -> Result<Arrival, Letdown> {
        let mut url = url.to_owned();
        for _ in 0..REDIRECTS_MAX {
            let arrival = self.ask(method.clone(), &url, errand, headers).await?;
            match location(&url, &arrival).filter(|_| arrival.status.is_redirection()) {
                Some(next) => url = next,
                None => return Ok(arrival),
            }
        }
        Err(Letdown::Other("too many redirects".into()))
    }

    /// Sends a request, and again after a challenge or a status that the program retries.
    async fn ask(
        &mut self,
        method: Method,
        url: &str,
        errand: Errand,
        headers: &HeaderMap,
    ) -> Result<Arrival, Letdown> {
        // A program that asks `/v2/` first answers no later challenge. The agent's login does.
        let mut has_signed_in =
            self.habits.sends(&Method::GET, Errand::Ping) && self.talk.user != User::Robot;
        let mut attempts = 1;
        loop {
            let arrival = self.send(method.clone(), url, errand, headers).await?;
            if !has_signed_in && self.sign_in(&arrival).await? {
                has_signed_in = true;
            } else if attempts < ATTEMPTS_MAX && self.habits.retries(errand, arrival.status) {
                attempts += 1;
                self.wire.back_off().await;
            } else {
                return Ok(arrival);
            }
        }
    }

    /// Sends one request with the program's headers.
    async fn send(
        &mut self,
        method: Method,
        url: &str,
        errand: Errand,
        extra: &HeaderMap,
    ) -> Result<Arrival, Letdown> {
        let is_home = origin(url) == origin(&self.entrance.root);
        let errand = match errand {
            Errand::Content if !is_home => Errand::Stored,
            errand => errand,
        };
        let mut headers = self.habits.headers(&method, errand);
        if is_home {
            // The pod's own secret answers a challenge, and then replaces the node's.
            let is_agent = self.entrance.namespace.is_some();
            let sealed_login = self.wire.sealed_login().filter(|_| is_agent);
            headers.extend(sealed_login.map(|it| (AUTHORIZATION, it)));
            headers.extend(self.credentials.clone());
        }
        if errand == Errand::Ping {
            headers.remove(AUTHORIZATION);
        }
        if self.talk.twists.no_cache {
            insert(&mut headers, CACHE_CONTROL, "no-cache");
        }
        headers.extend(extra.clone());
        let host = origin(url)[2].split(':').next().unwrap_or_default();
        if let Some((_, cookie)) = self.cookie.as_ref().filter(|it| it.0 == host) {
            insert(&mut headers, COOKIE, cookie);
        }
        let arrival = self.wire.send(wire::request(method, url, headers)).await?;
        if let Some((cookie, _)) = arrival
            .header("set-cookie")
            .and_then(|it| it.split_once(';'))
        {
            self.cookie = Some((host.to_owned(), cookie.to_owned()));
        }
        Ok(arrival)
    }

    /// Answers a registry's challenge. Returns whether the client now has something to show.
    async fn sign_in(&mut self, arrival: &Arrival) -> Result<bool, Letdown> {
        let is_registry = self.talk.project.site.kind() == SiteKind::Registry;
        let Some(challenge) = arrival.header("www-authenticate").filter(|_| is_registry) else {
            return Ok(false);
        };
        let password = secret(self.talk, self.layout).map(UserSecret::basic);
        let authorization = if challenge.starts_with("Bearer") {
            Some(self.token(challenge, password).await?)
        } else {
            password.filter(|_| !self.credentials.contains_key(AUTHORIZATION))
        };
        let Some(authorization) = authorization else {
            return Ok(false);
        };
        insert(&mut self.credentials, AUTHORIZATION, authorization);
        Ok(true)
    }

    async fn token(
        &mut self,
        challenge: &str,
        password: Option<String>,
    ) -> Result<String, Letdown> {
        let parameter = |name: &str| {
            let (_, rest) = challenge.split_once(&format!("{name}=\""))?;
            rest.split('"').next()
        };
        let realm = parameter("realm").ok_or_else(|| lacks("a realm"))?;
        let service = parameter("service");
        let name = self.talk.project.name;
        let service = service.unwrap_or_default();
        let url = format!("{realm}?scope=repository:{name}:pull&service={service}");
        let mut headers = HeaderMap::new();
        if let Some(password) = password {
            if self.habits.posts_for_token {
                self.send(Method::POST, realm, Errand::Token, &headers)
                    .await?;
            }
            insert(&mut headers, AUTHORIZATION, password);
        }
        let arrival = self
            .send(Method::GET, &url, Errand::Token, &headers)
            .await?;
        let token = &json(&arrival.whole()?)?["token"];
        Ok(format!("Bearer {}", text(token)?))
    }

    /// Checks bytes against a digest, if the program does.
    fn verify(&self, bytes: Bytes, expected: &str) -> Result<Bytes, Letdown> {
        let is_accepted = !self.habits.verifies || digest("sha256", &bytes) == expected;
        is_accepted.then_some(bytes).ok_or(Letdown::Mismatch)
    }
}

/// Returns the user's secret for the conversation's site.
pub(crate) fn secret(talk: &TwinConversation, layout: &Layout) -> Option<UserSecret> {
    let user = talk.user;
    let site = talk.project.site;
    let serial = match layout.style(site).sign_in {
        _ if user == User::Kubelet => talk.twists.belongings.password_serial,
        SignIn::NodePassword => talk.node,
        _ => 0,
    };
    (user != User::Anonymous).then_some(UserSecret { user, site, serial })
}

/// Returns the headers with which the client signs in before any challenge.
fn unasked_credentials(talk: &TwinConversation, layout: &Layout) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let site = talk.project.site;
    let Some(secret) = secret(talk, layout) else {
        return headers;
    };
    match layout.style(site).sign_in {
        SignIn::Header(name) => insert(&mut headers, HeaderName::from_static(name), secret.text()),
        SignIn::FixedToken => insert(
            &mut headers,
            AUTHORIZATION,
            format!("Bearer {}", secret.text()),
        ),
        SignIn::PathToken | SignIn::QueryToken => {}
        _ if site.kind() == SiteKind::Registry && talk.program != Program::Preheat => {}
        _ => insert(&mut headers, AUTHORIZATION, secret.basic()),
    }
    headers
}

/// Returns a `Range` header.
fn range_header(range: &Range<usize>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    insert(
        &mut headers,
        RANGE,
        format!("bytes={}-{}", range.start, range.end - 1),
    );
    headers
}

fn insert(headers: &mut HeaderMap, name: HeaderName, value: impl AsRef<str>) {
    headers.insert(name, value.as_ref().parse().unwrap());
}

/// Returns the absolute URL in a response's `Location`.
fn location(url: &str, arrival: &Arrival) -> Option<String> {
    resolve(url, arrival.header("location")?)
}

fn resolve(base: &str, link: &str) -> Option<String> {
    Some(Url::parse(base).ok()?.join(link).ok()?.into())
}

/// Returns the scheme and the authority of an absolute URL.
fn origin(url: &str) -> Vec<&str> {
    url.split('/').take(3).collect()
}

fn json(bytes: &[u8]) -> Result<Value, Letdown> {
    serde_json::from_slice(bytes).map_err(|_| lacks("valid JSON"))
}

fn text(value: &Value) -> Result<&str, Letdown> {
    value.as_str().ok_or_else(|| lacks("a field"))
}

fn lacks(what: &str) -> Letdown {
    Letdown::Other(format!("a response lacks {what}"))
}
