//! `darter preheat`: fetches an image or a file into the cache of one or more nodes ahead of time.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};

use darter_common::image::{ARTIFACT_SCHEME, ImageReference};
use darter_common::model::{self, Model};
use darter_common::readable::{ByteSize, sanitized};
use darter_common::terminal::{print, print_to_stderr};
use darter_common::url::{UNCLEAR_HOST_MESSAGE, has_clear_host, redact, redact_if_url};
use darter_config::{KEPT_COPIES_MAX, host};
use darter_exchange::command::NodeSelector;
use darter_hub::revision::PatternArgs;
use darter_hub::user::UserHub;
use darter_images::UnpackState;
use darter_tools::admin_client::AdminArgs;
use http::{Method, StatusCode};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use darter_common::bucket::{BucketName, Cloud};
use darter_common::headers::basic_authorization;
use darter_placement::NodeUnpack;
use darter_placement::preheat::{
    AGENT_STOPPED_MESSAGE, CANCELLED_MESSAGE_SUFFIX, PreheatError, PreheatKind, PreheatPhase,
    PreheatReply, PreheatRequest, PreheatStatus,
};
use darter_sources::bucket::{BucketAccess, BucketLogin};
use darter_tools::docker_credentials;

/// The interval between progress polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How many restarts of the agent may interrupt a preheat before the command fails.
const RESTARTS_MAX: usize = 32;

/// How long the command waits for a new agent after the old one has stopped.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the command waits for an agent that says it is stopping. This exceeds the default of
/// the setting `drain`, the longest time that a stopping agent waits for its clients' transfers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The local port of the ssh tunnel that `ensure_secrets_stay_local` suggests. Any free port would
/// do.
const TUNNEL_PORT: u16 = 15004;

/// How messages refer to the credentials that docker or podman has stored.
const STORED_CREDENTIALS_LABEL: &str = "the stored password for the registry";

/// The header for a password or a token.
const AUTHORIZATION: &str = "Authorization";

/// The longest password. Those of cloud registries are tokens of a few KiB.
const PASSWORD_BYTES_MAX: u64 = 16 * 1024;

/// Arguments of `darter preheat`.
#[derive(Clone, Debug, clap::Args)]
pub struct PreheatArgs {
    /// An image (written as for docker), a file's URL, or a model: hf://ORG/MODEL, a prefix with
    /// s3://, gs:// or az://, or an artifact with oci://.
    #[arg(value_name = "IMAGE|URL|MODEL")]
    pub what: String,
    /// The image platform, such as linux/arm64, or all. Defaults to this node's platform.
    #[arg(long, value_name = "OS/ARCH")]
    pub platform: Option<String>,
    /// The files of a model.
    #[command(flatten)]
    pub patterns: PatternArgs,
    /// The store of a bucket.
    #[command(flatten)]
    pub bucket: BucketAccess,
    /// The nodes to preheat: all, a number, zone=NAME, or labels such as gpu=a100. This node is
    /// always one of them, and by default the only one.
    #[arg(long, value_name = "NODES")]
    pub nodes: Option<NodeSelector>,
    /// Keep the image on this many nodes, replacing any that leave, until `darter images
    /// --release`.
    #[arg(
        long,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(KEPT_COPIES_MAX))
    )]
    pub keep: Option<u8>,
    /// Also unpack the image into containerd, so that its pods start at once. Nodes need
    /// the extractor.
    #[arg(long)]
    pub unpack: bool,
    /// Log in to an image's registry as this user. Defaults to docker's or podman's login.
    #[arg(long, value_name = "USER", requires = "password_stdin")]
    pub username: Option<String>,
    /// Read the password of --username from standard input.
    #[arg(long, requires = "username")]
    pub password_stdin: bool,
    /// The agent to contact.
    #[command(flatten)]
    pub agent: AdminArgs,
    /// Allow sending passwords, tokens and URLs with a query to a remote agent without encryption.
    #[arg(long)]
    pub unencrypted: bool,
}

/// Starts a preheat and shows its progress until it ends.
///
/// # Errors
/// Fails if the agent is unreachable, refuses or fails. Downloaded data stays in the cache. Also
/// fails, before sending anything, if a secret would go to another host unencrypted and
/// `--unencrypted` is not given. The secrets are a password, a hub's token, the admin token, and a
/// URL that may contain a password or a token.
pub async fn preheat(args: &PreheatArgs) -> anyhow::Result<()> {
    let request = build_request(args).await?;
    let status = run_to_completion(&args.agent, &request).await?;
    let (failed_unpacks, other_unpacks): (Vec<_>, Vec<_>) =
        status.unpack.iter().partition(|node| node.has_failed());
    let mut lines = NodeUnpack::summary(other_unpacks);
    // A notice is a message from the agent that is no error, such as advice.
    if let Some(notice) = &status.notice {
        print_to_stderr(&format!(
            "{}: {}",
            redact_if_url(&args.what),
            sanitized(notice)
        ));
    }
    let has_succeeded = status.status == PreheatPhase::Success;
    if has_succeeded {
        let location = match status.nodes {
            0 | 1 => "agent's cache".to_owned(),
            nodes => format!("cache of {nodes} nodes"),
        };
        let kept = args
            .keep
            .map(|copies| format!(", and kept on {copies} of the nodes"));
        let kept = kept.unwrap_or_default();
        let what = redact_if_url(&args.what);
        let received_by_this_node = ByteSize(status.done);
        lines.insert(
            0,
            format!("{what} is in the {location}{kept}: {received_by_this_node}"),
        );
        // This node is always preheated, so a count of one means that no other node has matched.
        match args.nodes.as_ref().filter(|_| status.nodes <= 1) {
            Some(NodeSelector::Zone(zone)) => {
                print_to_stderr(&format!("no other node is in the zone {zone}"))
            }
            Some(NodeSelector::Labels(labels)) => {
                print_to_stderr(&format!("no other node has {labels}"))
            }
            _ => {}
        }
    }
    for line in lines {
        // A closed stdout must not change the exit status.
        let _ = print(&line);
    }
    if has_succeeded {
        return Ok(());
    }
    let error = status.error_msg;
    // The advice about credentials below applies only to a failed download of an image. If nodes
    // have failed to unpack the image, `error` already names those nodes.
    if !failed_unpacks.is_empty() || request.kind != PreheatKind::Image {
        bail!(error);
    }
    let has_status = |status: StatusCode| error.contains(&format!(" returned {status}"));
    let has_credentials = request.headers.contains_key(AUTHORIZATION);
    if has_status(StatusCode::UNAUTHORIZED) {
        bail!(explain_refusal(&args.what, has_credentials));
    }
    // Some registries answer a request without credentials with 403.
    if has_status(StatusCode::FORBIDDEN) && !has_credentials {
        let remedy = credentials_remedy(&args.what);
        bail!("{error}. The image may be private. {remedy}");
    }
    bail!(error)
}

/// Builds the request, with the credentials that it needs.
async fn build_request(args: &PreheatArgs) -> anyhow::Result<PreheatRequest> {
    // The error about an unencrypted connection names each secret that the request would carry.
    let mut secret_labels = Vec::new();
    let mut hub_settings = None;
    let mut authorization = None;
    let mut variables = None;
    let is_artifact = args.what.starts_with(ARTIFACT_SCHEME);
    let (kind, url) = if args.what.starts_with("http://") || args.what.starts_with("https://") {
        if !has_clear_host(&args.what) {
            bail!(UNCLEAR_HOST_MESSAGE);
        }
        if may_have_secret_in_url(&args.what) {
            secret_labels.push("the URL, which may hold a password or a token,");
        }
        (PreheatKind::File, args.what.clone())
    } else if args.what.starts_with(model::SCHEME) {
        args.what.parse::<Model>().map_err(anyhow::Error::msg)?;
        let mut settings = UserHub::from_environment().map_err(anyhow::Error::msg)?;
        // A token that `hf auth login` has saved was not chosen for this command. It is left out if
        // it would go to another host unencrypted. Otherwise `ensure_secrets_stay_local` would fail
        // even the preheat of a public model.
        if settings.is_saved_token && !args.unencrypted && !is_local(args.agent.admin) {
            settings.authorization = None;
        }
        if settings.authorization.is_some() {
            secret_labels.push("the token in HF_TOKEN");
        }
        hub_settings = Some(settings);
        (PreheatKind::Model, args.what.clone())
    } else if let Some(cloud) = Cloud::of(&args.what) {
        args.what
            .parse::<BucketName>()
            .map_err(anyhow::Error::msg)?;
        let login = BucketLogin::from_environment(cloud).for_agent(cloud);
        let login = login.map_err(anyhow::Error::msg)?;
        if login.has_key() {
            secret_labels.push("the bucket's key");
        }
        variables = Some(login);
        (PreheatKind::Model, args.what.clone())
    } else {
        let image = if is_artifact {
            ImageReference::parse_artifact(&args.what).map_err(anyhow::Error::msg)?
        } else {
            parse_image_reference(&args.what)?
        };
        let secret_label;
        (authorization, secret_label) = match &args.username {
            Some(user) => (Some(read_credentials(user, io::stdin())?), "the password"),
            None => (
                docker_credentials::authorization_for(&image).await,
                STORED_CREDENTIALS_LABEL,
            ),
        };
        if authorization.is_some() {
            secret_labels.push(secret_label);
        }
        if is_artifact {
            (PreheatKind::Model, args.what.clone())
        } else {
            (PreheatKind::Image, image.full_name().manifest_url())
        }
    };
    for (flag, is_given) in [
        ("--username", args.username.is_some() && !is_artifact),
        ("--unpack", args.unpack),
    ] {
        if is_given && kind != PreheatKind::Image {
            bail!("{flag} applies to images only");
        }
    }
    args.bucket
        .check(variables.is_some())
        .map_err(anyhow::Error::msg)?;
    // This fails if `--include` or `--exclude` is given for anything but a model.
    let patterns = args.patterns.patterns(kind == PreheatKind::Model);
    let [include, exclude] = patterns
        .map_err(anyhow::Error::msg)?
        .to_include_and_exclude();
    if args.agent.token_file.is_some() {
        secret_labels.push("the admin token");
    }
    if !args.unencrypted {
        ensure_secrets_stay_local(args.agent.admin, &secret_labels)?;
    }
    if let Some(settings) = hub_settings {
        authorization = hub_authorization(settings, &args.agent).await?;
    }
    let header = authorization.map(|value| (AUTHORIZATION.to_owned(), value.into()));
    Ok(PreheatRequest {
        headers: header.into_iter().collect(),
        platform: match kind {
            PreheatKind::Image => args.platform.clone(),
            _ => None,
        },
        nodes: args.nodes.as_ref().map(ToString::to_string),
        keep: args.keep,
        unpack: Some(args.unpack),
        include,
        exclude,
        endpoint: args.bucket.endpoint.as_ref().map(ToString::to_string),
        variables,
        metadata_service: args.bucket.metadata_service,
        ..PreheatRequest::new(kind, url)
    })
}

/// Runs a preheat to its end. If the agent stops meanwhile, the preheat is started again at the
/// agent that replaces it. That agent finds the data so far in the cache.
async fn run_to_completion(
    agent: &AdminArgs,
    request: &PreheatRequest,
) -> anyhow::Result<PreheatStatus> {
    let mut id = match start(agent, request).await {
        Err(error) if is_agent_stopping(&error) => start_at_successor(agent, request).await?,
        started => started?,
    };
    for _ in 0..RESTARTS_MAX {
        if let Some(status) = show_progress(agent, &id).await? {
            return Ok(status);
        }
        print_to_stderr("the agent was stopped or replaced; asking again");
        id = start_at_successor(agent, request).await?;
    }
    bail!("the agent has lost this preheat {RESTARTS_MAX} times")
}

/// Retries starting a preheat until a new agent accepts it. It retries for up to `DRAIN_TIMEOUT`
/// while the old agent says that it is stopping. After the last such reply, it retries for
/// [`RESTART_TIMEOUT`] more.
async fn start_at_successor(agent: &AdminArgs, request: &PreheatRequest) -> anyhow::Result<String> {
    let began = Instant::now();
    let mut last_draining_at = began;
    loop {
        sleep(POLL_INTERVAL).await;
        match start(agent, request).await {
            Err(error) if is_agent_stopping(&error) && began.elapsed() < DRAIN_TIMEOUT => {
                last_draining_at = Instant::now()
            }
            Err(_) if last_draining_at.elapsed() < RESTART_TIMEOUT => {}
            result => return result,
        }
    }
}

/// Returns whether [`start`] has failed because the agent is stopping. That is the only
/// [`PreheatError`] that `start` returns.
fn is_agent_stopping(error: &anyhow::Error) -> bool {
    error.is::<PreheatError>()
}

/// Starts a preheat, and returns its ID.
async fn start(agent: &AdminArgs, request: &PreheatRequest) -> anyhow::Result<String> {
    let request = serde_json::to_value(request)?;
    let post = async || {
        let (status, reply) = agent
            .request_json(Method::POST, "/preheats", &request)
            .await?;
        let reply: PreheatReply = serde_json::from_value(reply).unwrap_or_default();
        anyhow::Ok((status, reply))
    };
    let (mut status, mut reply) = post().await?;
    // `ALREADY_REPORTED` means that the same preheat has succeeded within `preheat::SUCCESS_TTL`.
    // The image's tag may have moved since, so that preheat is deleted, and a new one is started.
    if let (StatusCode::ALREADY_REPORTED, Some(id)) = (status, &reply.id) {
        let path = format!("/preheats/{id}");
        agent
            .request_json(Method::DELETE, &path, &Value::Null)
            .await?;
        (status, reply) = post().await?;
    }
    let reason = reply.message.as_deref().unwrap_or("no reason given");
    match reply.id {
        Some(id) if status.is_success() => Ok(id),
        _ if reason == PreheatError::Stopping.to_string() => bail!(PreheatError::Stopping),
        _ => bail!("the agent refused the request: {reason}"),
    }
}

/// Shows a preheat's progress, and returns its last status. Returns `None` if the preheat was lost:
/// a poll has failed, probably because its agent stopped.
async fn show_progress(agent: &AdminArgs, id: &str) -> anyhow::Result<Option<PreheatStatus>> {
    let bar = ProgressBar::new(0);
    let path = format!("/preheats/{id}");
    if let Ok(style) =
        ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes} {bytes_per_sec}{msg}")
    {
        bar.set_style(style);
    }
    loop {
        let Ok((http_status, reply)) = agent.request_json(Method::GET, &path, &Value::Null).await
        else {
            return Ok(None);
        };
        // A preheat that a user has cancelled must not be started again. The agent's error message
        // for it ends with "it was cancelled".
        if reply["message"]
            .as_str()
            .is_some_and(|message| message.ends_with(CANCELLED_MESSAGE_SUFFIX))
        {
            bail!("the agent no longer has this preheat: {CANCELLED_MESSAGE_SUFFIX}");
        }
        // Either a new agent does not know the ID, or the old one is stopping and has ended the
        // preheat.
        if !http_status.is_success() || reply["errorMsg"] == AGENT_STOPPED_MESSAGE {
            return Ok(None);
        }
        let status: PreheatStatus =
            serde_json::from_value(reply).context("the agent's answer is not a preheat")?;
        bar.set_length(status.bytes);
        bar.set_position(status.done);
        bar.set_message(progress_message(&status));
        match status.status {
            PreheatPhase::Running => sleep(POLL_INTERVAL).await,
            PreheatPhase::Success => {
                bar.finish_and_clear();
                return Ok(Some(status));
            }
            PreheatPhase::Failed => {
                bar.abandon();
                return Ok(Some(status));
            }
        }
    }
}

/// Returns the text that follows the progress bar. If nodes are still unpacking the image, it has a
/// line for each state that they are in.
fn progress_message(status: &PreheatStatus) -> String {
    let PreheatStatus {
        nodes,
        nodes_done,
        unpack,
        ..
    } = status;
    if !unpack.is_empty() {
        let done = unpack.iter().filter(|node| node.state == UnpackState::Done);
        let busy = NodeUnpack::summary(unpack.iter().filter(|node| !node.state.has_ended()));
        let done = done.count();
        let busy = busy.join("\n");
        format!(", {done} of {nodes} nodes have unpacked it\n{busy}")
    } else if *nodes > 1 {
        format!(", {nodes_done} of {nodes} nodes have it")
    } else if let Some(notice) = &status.notice {
        format!("\n{}", sanitized(notice))
    } else {
        String::new()
    }
}

/// Explains a registry's 401. Many registries also send that for a missing repository.
fn explain_refusal(image: &str, has_credentials: bool) -> String {
    let remedy = credentials_remedy(image);
    let image = redact_if_url(image);
    let reason = if has_credentials {
        "refused the login for"
    } else {
        "requires a login for"
    };
    format!("the registry {reason} {image}, or has no such repository (401). {remedy}")
}

/// Names the two ways in which a preheat gets credentials.
fn credentials_remedy(image: &str) -> String {
    let image = redact_if_url(image);
    format!(
        "To give a login, pipe the password into: darter preheat {image} --username USER \
         --password-stdin. In a pod, that needs kubectl exec -i. Without a login, the agent uses \
         the node identity. That needs credential_provider (in the chart, credentialProvider), a \
         working provider whose matchImages covers the image, and a role that may read it"
    )
}

/// Returns the value of the `Authorization` header for a user whose password is in `input`.
fn read_credentials(user: &str, input: impl io::Read) -> anyhow::Result<String> {
    let mut password = String::new();
    let read = input
        .take(PASSWORD_BYTES_MAX + 1)
        .read_to_string(&mut password);
    if read.context("cannot read the password")? as u64 > PASSWORD_BYTES_MAX {
        bail!("the password is longer than {PASSWORD_BYTES_MAX} bytes");
    }
    let password = password.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        bail!("standard input has no password; kubectl exec needs -i to pass it on");
    }
    if user.contains(':') {
        bail!("a user's name cannot contain a colon");
    }
    Ok(basic_authorization(user, password))
}

/// Returns the user's token as an `Authorization` header, if the token is for the model hub that
/// the agent uses.
async fn hub_authorization(
    mut settings: UserHub,
    agent: &AdminArgs,
) -> anyhow::Result<Option<String>> {
    let (_, agent_hub) = agent
        .request_json(Method::GET, "/api/v1/hub", &Value::Null)
        .await?;
    // This drops the token, with a warning, if it may be meant for another hub. It fails if the
    // user's `HF_ENDPOINT` is not known to lead to the agent's hub.
    let warning = settings
        .prepare_for_preheat(agent_hub["url"].as_str())
        .await;
    if let Some(warning) = warning.map_err(anyhow::Error::msg)? {
        print_to_stderr(&warning);
    }
    Ok(settings.authorization)
}

/// Returns whether the address of an admin port belongs to this host.
fn is_local(admin: SocketAddr) -> bool {
    host::has_address(admin.ip().to_canonical())
}

/// Fails if there are secrets and `admin` is on another host, because the admin port uses plain
/// HTTP.
fn ensure_secrets_stay_local(admin: SocketAddr, secret_labels: &[&str]) -> anyhow::Result<()> {
    if secret_labels.is_empty() || is_local(admin) {
        return Ok(());
    }
    let host = admin.ip();
    let anonymous = if secret_labels.contains(&STORED_CREDENTIALS_LABEL) {
        ". For a public image, set DOCKER_CONFIG=/nonexistent"
    } else {
        ""
    };
    bail!(
        "{} would go to {host} unencrypted, so nothing was sent. Use the local agent with --nodes \
         to preheat other nodes; or tunnel through ssh (ssh -N -L {TUNNEL_PORT}:{admin} {host}) \
         and use --admin 127.0.0.1:{TUNNEL_PORT}; or pass --unencrypted{anonymous}",
        secret_labels.join(" and ")
    )
}

/// Returns whether a URL has a part that the logs leave out.
fn may_have_secret_in_url(url: &str) -> bool {
    let url = url.trim_end_matches('?');
    redact(url) != url
}

/// Parses a command's argument as docker would.
pub(super) fn parse_image_reference(text: &str) -> anyhow::Result<ImageReference> {
    Ok(text.parse()?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn given_credentials_are_checked() {
        assert_eq!(read_credentials("a", &b"b\r\n"[..]).unwrap(), "Basic YTpi");
        let too_long = "x".repeat(PASSWORD_BYTES_MAX as usize + 1);
        for (user, password, expected_text) in [
            ("a", "\n", "exec needs -i"),
            ("a", &too_long, "longer than"),
            ("a:b", "c", "colon"),
        ] {
            let error = read_credentials(user, password.as_bytes()).unwrap_err();
            assert!(error.to_string().contains(expected_text), "{error}");
        }
    }

    #[test]
    fn credentials_in_a_url_count_as_a_secret() {
        for (url, expected) in [
            ("https://user:password@files.example/f", true),
            ("https://user:pa#ss@files.example/f", true),
            ("http://token@files.example", true),
            ("https://b.example/f?X-Amz-Date=a&X-Amz-Signature=b", true),
            ("https://files.example/f-1.zip", false),
            ("https://files.example/f?token=a", true),
            ("https://conda.example/t/token/channel/f", true),
            ("https://files.example/f?", false),
        ] {
            assert_eq!(may_have_secret_in_url(url), expected, "{url}");
        }
    }

    #[test]
    fn no_secret_goes_to_another_host_unencrypted() {
        // This address is reserved for documentation (RFC 5737). Nothing is sent to it.
        let elsewhere = "192.0.2.1:15003".parse().unwrap();
        let refused = ensure_secrets_stay_local(elsewhere, &["the password", "the admin token"])
            .unwrap_err()
            .to_string();
        assert!(
            refused
                .starts_with("the password and the admin token would go to 192.0.2.1 unencrypted"),
            "{refused}"
        );
        for remedy in [
            "--nodes",
            "ssh -N -L 15004:192.0.2.1:15003 192.0.2.1",
            "--unencrypted",
        ] {
            assert!(refused.contains(remedy), "{refused}");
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
