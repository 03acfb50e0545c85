//! `darter preheat`: fetches an image or a file into the cache of one or more nodes ahead of time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use darter_common::model::{self, Model};
use darter_common::readable::ByteSize;
use darter_common::url::shown;
use darter_config::{KEEP_MAX, host};
use darter_exchange::command::NodeSelector;
use darter_images::ImageName;
use darter_tools::hub::UserHub;
use http::Method;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use super::agent::AdminArgs;
use super::{complain, print};

/// The interval between progress polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The local port in the ssh example. Any free port would do.
const TUNNEL_PORT: u16 = 15004;

/// Docker Hub's name, its registry host, and its key in docker's credentials file.
const HUB: (&str, &str, &str) = (
    "docker.io",
    "registry-1.docker.io",
    "https://index.docker.io/v1/",
);

/// Arguments of `darter preheat`.
#[derive(Clone, Debug, clap::Args)]
pub struct PreheatArgs {
    /// An image (written as for docker), a file's URL, or a model such as hf://ORG/MODEL.
    #[arg(value_name = "IMAGE|URL|MODEL")]
    pub what: String,
    /// The image platform, such as linux/arm64, or all. Defaults to this node's platform.
    #[arg(long, value_name = "OS/ARCH")]
    pub platform: Option<String>,
    /// The nodes to preheat: all, a number, or zone=NAME. Defaults to this node only.
    #[arg(long, value_name = "NODES")]
    pub nodes: Option<NodeSelector>,
    /// Keep the image on this many nodes, replacing any that leave, until `darter images
    /// --release`.
    #[arg(
        long,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(KEEP_MAX))
    )]
    pub keep: Option<u8>,
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
    /// Allow sending passwords and tokens to a remote agent without encryption.
    #[arg(long)]
    pub unencrypted: bool,
}

/// An image's URL and the names under which its registry's credentials may be stored.
#[derive(Debug, PartialEq, Eq)]
struct ImageLocation {
    url: String,
    logins: Vec<String>,
}

/// Starts a preheat and shows its progress until it ends.
///
/// # Errors
/// Fails if the agent is unreachable, refuses or fails. Downloaded data stays in the cache. Also
/// fails, before sending anything, if a secret would go to another host unencrypted.
pub async fn preheat(args: &PreheatArgs) -> anyhow::Result<()> {
    let (mut secrets, mut hub) = (Vec::new(), None);
    let mut request = if args.what.starts_with("http://") || args.what.starts_with("https://") {
        json!({"type": "file", "url": args.what})
    } else if args.what.starts_with(model::SCHEME) {
        args.what.parse::<Model>().map_err(anyhow::Error::msg)?;
        let user = UserHub::from_environment().map_err(anyhow::Error::msg)?;
        secrets.extend(user.authorization.as_ref().map(|_| "the token in HF_TOKEN"));
        hub = Some(user);
        json!({"type": "model", "url": args.what})
    } else {
        let image = image(&args.what)
            .with_context(|| format!("'{}' is neither an image nor a URL", shown(&args.what)))?;
        let login = login(&image.logins);
        secrets.extend(
            login
                .is_some()
                .then_some("docker's stored password for the registry"),
        );
        let headers: BTreeMap<&str, String> =
            login.map(|it| ("Authorization", it)).into_iter().collect();
        json!({"type": "image", "url": image.url, "platform": args.platform, "headers": headers})
    };
    secrets.extend(args.agent.token_file.is_some().then_some("the admin token"));
    if !args.unencrypted {
        ensure_secrets_stay_local(args.agent.admin, &secrets)?;
    }
    if let Some(hub) = hub {
        request["headers"] = json!(hub_headers(hub, &args.agent).await?);
    }
    if let Some(nodes) = &args.nodes {
        request["nodes"] = nodes.to_string().into();
    }
    if let Some(copies) = args.keep {
        // An older agent lacks this route and would silently ignore `keep`.
        args.agent.get("/api/v1/images").await?;
        request["keep"] = copies.into();
    }
    let (status, response) = args.agent.call(Method::POST, "/preheats", &request).await?;
    let id = response["ID"].as_str().filter(|_| status.is_success());
    let Some(id) = id else {
        bail!(
            "the agent refused the request: {}",
            response["message"].as_str().unwrap_or("no reason given")
        )
    };
    let bar = ProgressBar::new(0);
    if let Ok(style) =
        ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes} {bytes_per_sec}{msg}")
    {
        bar.set_style(style);
    }
    loop {
        let (status, response) = args
            .agent
            .call(Method::GET, &format!("/preheats/{id}"), &Value::Null)
            .await?;
        if !status.is_success() {
            bail!("the agent no longer has this preheat: it was cancelled, or the agent restarted");
        }
        let done = response["done"].as_u64().unwrap_or(0);
        bar.set_length(response["bytes"].as_u64().unwrap_or(0));
        bar.set_position(done);
        let [nodes, nodes_done] =
            ["nodes", "nodesDone"].map(|name| response[name].as_u64().unwrap_or(1));
        if nodes > 1 {
            bar.set_message(format!(", {nodes_done} of {nodes} nodes have it"));
        }
        match response["status"].as_str() {
            Some("RUNNING") => tokio::time::sleep(POLL_INTERVAL).await,
            Some("SUCCESS") => {
                bar.finish_and_clear();
                let whose = if nodes > 1 {
                    format!("cache of {nodes} nodes")
                } else {
                    "agent's cache".to_owned()
                };
                let kept = args
                    .keep
                    .map(|copies| format!(", and kept on {copies} of the nodes"))
                    .unwrap_or_default();
                // The preheat has succeeded even if stdout is closed.
                let _ = print(&format!(
                    "{} is in the {whose}{kept}: {}",
                    shown(&args.what),
                    ByteSize(done)
                ));
                return Ok(());
            }
            _ => {
                bar.abandon();
                bail!("{}", response["errorMsg"].as_str().unwrap_or("it failed"));
            }
        }
    }
}

/// Returns the headers for the agent's hub, which include the user's token only if it is for that
/// hub.
async fn hub_headers(
    mut user: UserHub,
    agent: &AdminArgs,
) -> anyhow::Result<BTreeMap<&'static str, String>> {
    let (_, hub) = agent.call(Method::GET, "/api/v1/hub", &Value::Null).await?;
    let warning = user.delegate(hub["url"].as_str()).await;
    if let Some(warning) = warning.map_err(anyhow::Error::msg)? {
        complain(&warning);
    }
    let header = user.authorization.map(|it| ("Authorization", it));
    Ok(header.into_iter().collect())
}

/// Refuses to send secrets to another host, because the admin port uses plain HTTP.
fn ensure_secrets_stay_local(admin: SocketAddr, secrets: &[&str]) -> anyhow::Result<()> {
    if secrets.is_empty() || host::has(admin.ip().to_canonical()) {
        return Ok(());
    }
    let host = admin.ip();
    bail!(
        "{} would go to {host} unencrypted, so nothing was sent. Use the local agent with --nodes \
         to preheat other nodes; or tunnel through ssh (ssh -N -L {TUNNEL_PORT}:{admin} {host}) \
         and use --admin 127.0.0.1:{TUNNEL_PORT}; or pass --unencrypted",
        secrets.join(" and ")
    )
}

/// Parses an image name as docker does.
fn image(name: &str) -> Option<ImageLocation> {
    let (host, path) = match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => {
            (host, path.to_owned())
        }
        Some(_) => (HUB.0, name.to_owned()),
        None => (HUB.0, format!("library/{name}")),
    };
    let (path, reference) = match path.split_once('@') {
        // A digest overrides the tag.
        Some((path, digest)) => (path.split(':').next()?, digest),
        None => path.split_once(':').unwrap_or((&path, "latest")),
    };
    let plain = |text: &str| {
        !text.is_empty()
            && !text.ends_with('/')
            && text
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-._/:".contains(&b))
    };
    if ![host, path, reference].into_iter().all(plain) {
        return None;
    }
    let (served, login) = if host == HUB.0 {
        (HUB.1, HUB.2)
    } else {
        (host, host)
    };
    let logins = vec![login.to_owned(), format!("https://{host}")];
    Some(ImageLocation {
        url: format!("https://{served}/v2/{path}/manifests/{reference}"),
        logins,
    })
}

/// Returns an image's name with its registry and tag, or `None` if it has a digest or is invalid.
pub(super) fn full_name(name: &str) -> Option<String> {
    let url = image(name)?.url;
    let (repository, tag) = url.strip_prefix("https://")?.rsplit_once("/manifests/")?;
    (!tag.contains(':')).then(|| format!("{}:{tag}", repository.replacen("/v2/", "/", 1)))
}

/// Converts a docker-style image name to the name that the cluster uses.
pub(super) fn image_name(name: &str) -> Option<ImageName> {
    let url: http::Uri = image(name)?.url.parse().ok()?;
    ImageName::of_path(url.authority()?.as_str(), url.path())
}

/// Returns the credentials stored by `docker login`. Credential helpers are not supported.
fn login(names: &[String]) -> Option<String> {
    let home = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let folder = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".docker")))?;
    let kept: Value =
        serde_json::from_slice(&std::fs::read(folder.join("config.json")).ok()?).ok()?;
    let auth = names
        .iter()
        .find_map(|name| kept["auths"][name]["auth"].as_str())?;
    Some(format!("Basic {auth}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn images_are_named_as_docker_names_them() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        for (name, url) in [
            (
                "alpine",
                "https://registry-1.docker.io/v2/library/alpine/manifests/latest".to_owned(),
            ),
            (
                "grafana/grafana:12",
                "https://registry-1.docker.io/v2/grafana/grafana/manifests/12".to_owned(),
            ),
            (
                "docker.io/library/a:1",
                "https://registry-1.docker.io/v2/library/a/manifests/1".to_owned(),
            ),
            (
                "r.example:5000/a/b",
                "https://r.example:5000/v2/a/b/manifests/latest".to_owned(),
            ),
            (
                "localhost/a:1",
                "https://localhost/v2/a/manifests/1".to_owned(),
            ),
            (
                &format!("r.example/a:1@{digest}"),
                format!("https://r.example/v2/a/manifests/{digest}"),
            ),
        ] {
            assert_eq!(image(name).unwrap().url, url, "{name}");
        }
        for wrong in ["", "a b", "r.example/", "a?b", "a:", "r.example/a@"] {
            assert_eq!(image(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_tag_is_named_in_full() {
        for (name, full) in [
            ("alpine", Some("registry-1.docker.io/library/alpine:latest")),
            ("r.example:5000/a/b:1", Some("r.example:5000/a/b:1")),
            (&format!("r.example/a@sha256:{}", "ab".repeat(32)), None),
            ("a b", None),
        ] {
            assert_eq!(full_name(name).as_deref(), full, "{name}");
        }
    }

    #[test]
    fn no_secret_goes_to_another_host_unencrypted() {
        // A documentation address. Nothing is sent to it.
        let elsewhere = "192.0.2.1:15003".parse().unwrap();
        let refused = ensure_secrets_stay_local(elsewhere, &["the password", "the admin token"])
            .unwrap_err()
            .to_string();
        assert!(
            refused
                .starts_with("the password and the admin token would go to 192.0.2.1 unencrypted"),
            "{refused}"
        );
        for way in [
            "--nodes",
            "ssh -N -L 15004:192.0.2.1:15003 192.0.2.1",
            "--unencrypted",
        ] {
            assert!(refused.contains(way), "{refused}");
        }
        assert!(ensure_secrets_stay_local(elsewhere, &[]).is_ok());
        for here in [
            "127.0.0.1:1",
            "127.9.9.9:1",
            "[::1]:1",
            "[::ffff:127.0.0.1]:1",
            "0.0.0.0:1",
        ] {
            assert!(
                ensure_secrets_stay_local(here.parse().unwrap(), &["the admin token"]).is_ok(),
                "{here}"
            );
        }
    }
}
