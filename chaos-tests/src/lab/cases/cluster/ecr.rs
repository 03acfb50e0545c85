//! A registry that acts like Amazon ECR, with the service that issues its passwords.
//!
//! It accepts only Basic authentication with the user `AWS`. Each call to the service returns a new
//! password, which expires. An expired password gets 403, and so does a repository that the
//! password's role may not read.
//!
//! nginx ends TLS on a second port of the site's registry, and asks this module about each request.
//! The first port stays open, for the images that a node needs before its agent runs.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Request, Response, StatusCode};
use serde_json::json;
use tokio::task::JoinSet;

use crate::lab::cases::cluster::site::{DEADLINE, Site};
use crate::lab::certificates::REGISTRY_HOST;
use crate::lab::world::World;
use chaos_support::command::wait_for;
use chaos_support::daemon::Daemon;
use chaos_support::server::serve;

const PORT: u16 = 5443;

/// The port on the registry's loopback at which nginx reaches this module.
const GATE_PORT: u16 = 5444;

pub(super) const USER: &str = "AWS";

/// The one repository that the nodes' role may not read, and the only one that the tenant's may.
pub(super) const TENANTS_REPOSITORY: &str = "tenant";

/// ECR's twelve hours. A pod on a busy machine must be able to pull within this time.
const PASSWORD_LIFETIME: Duration = Duration::from_secs(60);

/// `CERTIFICATES`, `BACKEND`, `GATE` and `PORT` are replaced.
const NGINX: &str = r#"daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    log_format short '$time_iso8601 $remote_addr $status $request $http_range $http_user_agent';
    access_log /dev/stdout short;
    default_type application/json;
    proxy_buffering off;
    server {
        listen PORT ssl;
        ssl_certificate CERTIFICATES/registry.crt;
        ssl_certificate_key CERTIFICATES/registry.key;
        location /v2/ {
            auth_request /check;
            error_page 403 @denied;
            proxy_pass https://BACKEND;
        }
        location @denied {
            return 403 '{"errors":[{"code":"DENIED","message":"expired or not authorized"}]}';
        }
        location ~ ^/(check|token)$ {
            proxy_pass http://GATE;
            proxy_pass_request_body off;
            proxy_set_header Content-Length "";
            proxy_set_header X-Path $request_uri;
        }
    }
}"#;

/// An IAM role.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Node,
    Tenant,
}

/// A running registry.
pub(super) struct Ecr {
    ledger: Arc<Mutex<Ledger>>,
    nginx: Daemon,
    _gate: JoinSet<Result<()>>,
}

#[derive(Default)]
struct Ledger {
    /// The role and the expiry of each password, by the `Authorization` header that carries it.
    passwords: BTreeMap<String, (Role, Instant)>,
    /// The number of accepted requests for each repository's manifests.
    manifest_requests: BTreeMap<String, usize>,
}

impl Ecr {
    pub(super) async fn start(world: &World, site: &Site) -> Result<Self> {
        let host = &site.registry.host;
        let listener = host.listen(GATE_PORT)?;
        listener.set_nonblocking(true)?;
        let ledger = Arc::new(Mutex::default());
        let shared = Arc::clone(&ledger);
        let mut gate = JoinSet::new();
        gate.spawn(serve(listener.try_into()?, move |request, _| {
            lock(&shared).answer(request)
        }));
        let folder = world.directory("ecr")?;
        let certificates = world.directory("registry")?;
        let config = NGINX
            .replace("PORT", &PORT.to_string())
            .replace("GATE", &format!("127.0.0.1:{GATE_PORT}"))
            .replace("BACKEND", &site.registry.name)
            .replace("CERTIFICATES", &certificates.to_string_lossy());
        fs::write(folder.join("nginx.conf"), config)?;
        let nginx = host.run("nginx");
        let nginx = nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]);
        let nginx = Daemon::start("nginx", nginx.arg(folder), &world.log("ecr"))?;
        wait_for("nginx", DEADLINE, || async { host.accepts(PORT) }).await?;
        Ok(Self {
            ledger,
            nginx,
            _gate: gate,
        })
    }

    /// Returns a new password.
    pub(super) fn password(&self, role: Role) -> String {
        lock(&self.ledger).issue(role)
    }

    /// Waits until no password is valid.
    pub(super) async fn wait_for_expiry(&self) -> Result<()> {
        wait_for("all passwords to expire", DEADLINE, || async {
            let ledger = lock(&self.ledger);
            let mut passwords = ledger.passwords.values();
            passwords.all(|(_, expiry)| *expiry <= Instant::now())
        })
        .await
    }

    /// Returns the number of accepted requests for a repository's manifests.
    pub(super) fn manifest_requests(&self, repository: &str) -> usize {
        let ledger = lock(&self.ledger);
        ledger.manifest_requests.get(repository).map_or(0, |it| *it)
    }

    /// Stops the registry and its password service.
    pub(super) async fn stop(self) -> Result<()> {
        self.nginx.kill().await
    }
}

impl Ledger {
    fn answer<B>(&mut self, request: &Request<B>) -> Response<Full<Bytes>> {
        if request.uri().path() == "/token" {
            return Response::new(self.provider_response().into());
        }
        let header = |name: &str| {
            let value = request.headers().get(name);
            value.and_then(|it| it.to_str().ok()).unwrap_or_default()
        };
        let mut response = Response::default();
        *response.status_mut() = self.check(header(AUTHORIZATION.as_str()), header("x-path"));
        let challenge = HeaderValue::from_static(r#"Basic realm="lab",service="ecr.lab""#);
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        response
    }

    /// Returns what a provider prints. Like ECR's, it has the password cached for half its life.
    fn provider_response(&mut self) -> String {
        let login = json!({"username": USER, "password": self.issue(Role::Node)});
        let response = json!({
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "kind": "CredentialProviderResponse",
            "cacheKeyType": "Registry",
            "cacheDuration": format!("{}s", PASSWORD_LIFETIME.as_secs() / 2),
            "auth": {name(): login},
        });
        response.to_string()
    }

    fn issue(&mut self, role: Role) -> String {
        let password = format!("password-{}", self.passwords.len());
        let header = format!("Basic {}", STANDARD.encode(format!("{USER}:{password}")));
        let expiry = Instant::now() + PASSWORD_LIFETIME;
        self.passwords.insert(header, (role, expiry));
        password
    }

    fn check(&mut self, authorization: &str, path: &str) -> StatusCode {
        let Some((role, expiry)) = self.passwords.get(authorization) else {
            return StatusCode::UNAUTHORIZED;
        };
        let repository = path.split(['/', '?']).nth(2).unwrap_or_default();
        let may_read =
            repository.is_empty() || (repository == TENANTS_REPOSITORY) == (*role == Role::Tenant);
        if !may_read || *expiry <= Instant::now() {
            return StatusCode::FORBIDDEN;
        }
        if path.contains("/manifests/") {
            let requests = self.manifest_requests.entry(repository.to_owned());
            *requests.or_default() += 1;
        }
        StatusCode::OK
    }
}

/// Returns the registry's name on the nodes.
pub(super) fn name() -> String {
    format!("{REGISTRY_HOST}:{PORT}")
}

/// Returns the URL that answers a provider's request.
pub(super) fn token_url() -> String {
    format!("https://{}/token", name())
}

fn lock(ledger: &Mutex<Ledger>) -> MutexGuard<'_, Ledger> {
    ledger.lock().unwrap_or_else(PoisonError::into_inner)
}
