//! A registry of the distribution specification, and its token service.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde_json::json;

use super::{Desk, Handled, Rejection, document, finish, head};
use crate::content::{Content, INDEX_TYPE, MANIFEST_TYPE};
use crate::layout::{Offload, SignIn, Site, VIA_PATH};
use crate::users::{User, UserSecret, named};
use crate::world::{Project, ProjectId};

pub(super) fn answer(desk: &mut Desk<'_>, host: Site, path: &str) -> Handled {
    let mut head = head(200).header("docker-distribution-api-version", "registry/2.0");
    if path == "/v2/" {
        desk.admit(host, None)?;
        return Ok(finish(head, "{}"));
    }
    if host == Site::Stranger && path == "/page.html" {
        let page = "<script src=read.js></script>";
        return Ok(finish(head.header("content-type", "text/html"), page));
    }
    let (id, kind, reference) = parse(host, path).ok_or_else(|| desk.unknown_path(host))?;
    let is_manifest = kind == "manifests";
    desk.visit.reference = is_manifest.then(|| reference.to_owned());
    desk.admit(host, Some(id))?;
    if let Some(trouble) = desk.world.blob_trouble(id)
        && !is_manifest
    {
        return Err(Rejection::Trouble(trouble));
    }
    let project = desk.world.project(id);
    let content = find(project, is_manifest, reference).ok_or(Rejection::NOT_FOUND)?;
    desk.visit.manifest = is_manifest.then_some(content.id);
    if is_manifest && desk.request.method() == Method::GET {
        if let Some(trouble) = desk.world.pull_trouble(id.site) {
            return Err(Rejection::Trouble(trouble));
        }
        if let Some(status) = project.blocked.get(&content.id) {
            desk.visit.is_blocked = true;
            let status = StatusCode::from_u16(*status).unwrap();
            return Err(Rejection::Status(status, None));
        }
    }
    if desk.visit.user != User::Anonymous {
        let session = secret(desk, host).text();
        head = head.header("set-cookie", format!("session={session}"));
    }
    let is_offloaded = match desk.style(host).offload {
        Offload::Nothing => false,
        Offload::Bodies => !is_manifest && desk.request.method() == Method::GET,
        Offload::Content => !is_manifest,
        Offload::Everything => true,
    };
    if is_offloaded {
        let head = head
            .status(307)
            .header("location", desk.stored_url(content));
        return Ok(finish(head, ""));
    }
    let media_type = if is_manifest {
        media_type(content)
    } else {
        "application/octet-stream"
    };
    let head = head
        .header("docker-content-digest", &*content.digest)
        .header("content-type", media_type);
    desk.deliver(head, &content.digest, content)
}

/// Returns the headers with which a registry that meters pulls reports the quota, in its response
/// to a manifest's GET or HEAD. They have Docker Hub's form.
pub(super) fn quota(desk: &Desk<'_>, site: Site) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if desk.style(site).meters_pulls && desk.visit.manifest.is_some() {
        let remaining = match desk.world.pull_trouble(site) {
            Some(_) => "0;w=21600",
            None => "76;w=21600",
        };
        let client = HeaderValue::from_static("192.0.2.1");
        headers.insert("docker-ratelimit-source", client);
        headers.insert("ratelimit-limit", HeaderValue::from_static("100;w=21600"));
        headers.insert("ratelimit-remaining", HeaderValue::from_static(remaining));
    }
    headers
}

/// Returns the media type that a content declares.
pub(super) fn media_type(content: &Content) -> &'static str {
    let document: serde_json::Value = serde_json::from_slice(&content.bytes).unwrap_or_default();
    [INDEX_TYPE, MANIFEST_TYPE]
        .into_iter()
        .find(|known| document["mediaType"] == *known)
        .unwrap_or("application/octet-stream")
}

pub(super) fn challenge(desk: &Desk<'_>, host: Site, project: Option<ProjectId>) -> String {
    let tokens = desk.world.layout.url(Site::Tokens);
    let scope = project.map_or_else(String::new, |project| {
        format!(r#",scope="repository:{}:pull""#, project.name)
    });
    format!(r#"Bearer realm="{tokens}/token",service="{host:?}"{scope}"#)
}

/// Issues a token. The registry decides what its bearer may read.
pub(super) fn token(desk: &mut Desk<'_>) -> Handled {
    if desk.request.method() != Method::GET {
        return Err(Rejection::NOT_FOUND);
    }
    let query = desk.request.uri().query().unwrap_or_default();
    let site = form_urlencoded::parse(query.as_bytes())
        .find(|(name, _)| name == "service")
        .and_then(|(_, service)| named(Site::ALL, &service))
        .ok_or(Rejection::NOT_FOUND)?;
    let login = desk.header(AUTHORIZATION).map(str::to_owned);
    let user = desk.identify(site, login.as_deref());
    if let Some(trouble) = desk.world.token_trouble(site, user) {
        return Err(Rejection::Trouble(trouble));
    }
    desk.meet_hiccup(false)?;
    desk.visit.is_rejected_password = desk.world.is_disabled(site, user);
    let sign_in = desk.style(site).sign_in;
    let is_unknown = user == User::Anonymous && (login.is_some() || sign_in.needs_login());
    if is_unknown || desk.visit.is_rejected_password {
        return Err(Rejection::UNAUTHORIZED);
    }
    let (subject, signature) = match user {
        User::Anonymous => (String::new(), "unsigned".to_owned()),
        user => (format!("{user:?}"), secret(desk, site).text()),
    };
    let issuer = match sign_in {
        SignIn::HubTokens => "auth.docker.io",
        _ => "twin",
    };
    let claims = json!({"iss": issuer, "sub": subject, "jti": desk.serial});
    let claims = URL_SAFE_NO_PAD.encode(claims.to_string());
    Ok(document(
        &json!({"token": format!("e30.{claims}.{signature}")}),
    ))
}

/// Returns a new secret of the signed-in user.
fn secret(desk: &Desk<'_>, site: Site) -> UserSecret {
    UserSecret {
        user: desk.visit.user,
        site,
        serial: desk.serial,
    }
}

/// Splits a path into its project, `manifests` or `blobs`, and the tag or digest.
fn parse(host: Site, path: &str) -> Option<(ProjectId, &str, &str)> {
    let (site, rest) = match path.strip_prefix(VIA_PATH) {
        Some(rest) if host == Site::Cache => (Site::Fronted, rest),
        _ => (host, path.strip_prefix("/v2")?),
    };
    let (rest, reference) = rest.strip_prefix('/')?.rsplit_once('/')?;
    let (name, kind) = rest.rsplit_once('/')?;
    let project = ProjectId::find(site, name)?;
    ["manifests", "blobs"]
        .contains(&kind)
        .then_some((project, kind, reference))
}

/// Finds a manifest or a blob. Neither is served as the other.
fn find<'a>(project: &'a Project, is_manifest: bool, reference: &str) -> Option<&'a Content> {
    if let Some(release) = project.tags.get(reference)
        && is_manifest
    {
        return Some(release.root());
    }
    let is_it = |content: &&Content| *content.digest == *reference;
    project.releases.iter().find_map(|release| {
        if is_manifest {
            release.manifests().find(is_it)
        } else {
            release.blobs().find(is_it)
        }
    })
}
