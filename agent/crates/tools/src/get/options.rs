//! The arguments of `darter get`, and of `dfget`, which imitates the command of that name in
//! Dragonfly v1, another peer-to-peer distributor of images. Several options have dfget's names,
//! such as `notbs` ("not back to source"). The help texts call the upstream the *source*, and an
//! invocation a *call*.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ArgAction;
use darter_common::bucket::{BucketName, Cloud};
use darter_common::image::{ARTIFACT_SCHEME, ImageReference};
use darter_common::model::{self, Model};
use darter_common::terminal;
use darter_common::url::{UNCLEAR_HOST_MESSAGE, has_clear_host, redact};
use darter_config::{quantity, scalar};
use darter_sources::bucket::BucketAccess;
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, HOST, HeaderMap, HeaderValue, USER_AGENT};
use percent_encoding::percent_decode_str;
use url::Url;

use super::check::ExpectedChecksum;
use super::headers::{self, Header};
use super::netrc;
use darter_hub::revision::PatternArgs;
use darter_hub::user::{self as hub, UserHub};

/// The default address of an agent's proxy.
const DEFAULT_AGENT: &str = "127.0.0.1:65001";

/// Arguments of `darter get`.
#[derive(Clone, Debug, clap::Args)]
pub struct GetArgs {
    /// The http or https URL of the file, or a model: hf://ORG/MODEL, a prefix with s3://, gs:// or
    /// az://, or an artifact with oci://.
    #[arg(value_name = "URL")]
    pub source: GetSource,
    /// The options shared with `dfget`.
    #[command(flatten)]
    pub options: GetOptions,
    /// Download all files below a directory index.
    ///
    /// The files go into the directory given by -o. Existing files with the source's length and
    /// date are skipped.
    #[arg(short, long, conflicts_with_all = ["digest", "md5"])]
    pub recursive: bool,
    /// The files of a model.
    #[command(flatten)]
    pub patterns: PatternArgs,
    /// The store of a bucket.
    #[command(flatten)]
    pub bucket: BucketAccess,
    /// Reach an artifact's registry without TLS.
    #[arg(long)]
    pub plain_http: bool,
    /// Print only errors.
    #[arg(short, long)]
    pub quiet: bool,
}

/// What `darter get` downloads.
#[derive(Clone, Debug)]
pub enum GetSource {
    Url(Box<SourceUrl>),
    Bucket(BucketName),
    Artifact(ImageReference),
}

impl FromStr for GetSource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(if Cloud::of(text).is_some() {
            Self::Bucket(text.parse()?)
        } else if text.starts_with(ARTIFACT_SCHEME) {
            Self::Artifact(ImageReference::parse_artifact(text)?)
        } else {
            Self::Url(Box::new(text.parse()?))
        })
    }
}

/// The options shared by `darter get` and `dfget`.
#[derive(Clone, Debug, clap::Args)]
pub struct GetOptions {
    /// The output file or folder (default: the name in the URL).
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// A header to send, or @FILE with one per line.
    ///
    /// For example 'Accept: text/plain'; can be repeated. Other local users can see command lines,
    /// so put secrets in a file; @- reads standard input. The headers are not sent to other hosts
    /// on a redirect.
    #[arg(
        short = 'H',
        long = "header",
        value_name = "NAME: VALUE",
        value_parser = headers::from_argument
    )]
    pub headers: Vec<Headers>,
    /// A variable with headers to send, one per line.
    #[arg(long, value_name = "VARIABLE", value_parser = headers::from_environment_variable)]
    pub header_env: Vec<Headers>,
    /// Read the user and password from ~/.netrc, like curl.
    ///
    /// The variable NETRC selects another file. The credentials are only sent to the URL's host.
    #[arg(long, conflicts_with = "netrc_file")]
    pub netrc: bool,
    /// Like --netrc, but read this file.
    #[arg(long, value_name = "FILE")]
    pub netrc_file: Option<PathBuf>,
    /// The expected hash: sha256:HEX or sha512:HEX.
    #[arg(long, value_name = "DIGEST", value_parser = ExpectedChecksum::parse_digest)]
    pub digest: Option<ExpectedChecksum>,
    /// The expected MD5 hash, for old scripts.
    #[arg(short, long, value_name = "HEX", value_parser = ExpectedChecksum::parse_md5)]
    pub md5: Option<ExpectedChecksum>,
    /// Query parameters to ignore, such as 'A&B'.
    ///
    /// With 'Expires&Signature', for example, all signed URLs of a file count as the same file.
    #[arg(
        short,
        long,
        value_name = "NAMES",
        default_value = "",
        hide_default_value = true
    )]
    pub filter: String,
    /// A text that tells apart different files with the same URL.
    #[arg(
        short,
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub identifier: String,
    /// The agent's HOST:PORT, or none.
    ///
    /// Defaults to DARTER_AGENT, or else 127.0.0.1:65001.
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "DARTER_AGENT",
        default_value = DEFAULT_AGENT,
        hide_env = true
    )]
    #[arg(hide_default_value = true)]
    pub agent: AgentChoice,
    /// Fail if the agent cannot serve the file.
    ///
    /// The command does not fall back to the source.
    #[arg(
        long,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    pub notbs: bool,
    /// Extra CAs to trust, in PEM. Bypasses the agent.
    #[arg(long, value_name = "FILE,...", value_delimiter = ',')]
    pub cacerts: Vec<PathBuf>,
    /// Skip TLS verification. Bypasses the agent.
    #[arg(
        long,
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    pub insecure: bool,
    /// Give up after this time, such as 90s or 1h30m.
    #[arg(short = 'e', long, value_name = "TIME", value_parser = quantity::duration)]
    pub timeout: Option<Duration>,
    /// Use the source if the agent is slower than this, such as 64K/s.
    #[arg(long, value_name = "RATE", value_parser = scalar::rate)]
    pub minrate: Option<u64>,
    /// The rate limit for this call, such as 20M/s.
    #[arg(short = 's', long, value_name = "RATE", value_parser = scalar::rate)]
    pub locallimit: Option<u64>,
    /// The rate limit for all calls with the same --home.
    #[arg(long, value_name = "RATE", value_parser = scalar::rate)]
    pub totallimit: Option<u64>,
    /// The state directory (default: ~/.small-dragonfly).
    #[arg(long, value_name = "DIR")]
    pub home: Option<PathBuf>,
}

/// The headers that one `--header` or `--header-env` supplies.
pub type Headers = Vec<Header>;

/// The agent to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentChoice {
    /// The `HOST:PORT` of the agent's proxy.
    At(String),
    /// No agent is used, and the file comes directly from its upstream.
    None,
}

impl FromStr for AgentChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self::None);
        }
        // An empty `DARTER_AGENT` counts as unset.
        let text = if text.is_empty() { DEFAULT_AGENT } else { text };
        let address = text
            .strip_prefix("http://")
            .unwrap_or(text)
            .trim_end_matches('/');
        let port = address
            .rsplit_once(':')
            .filter(|(host, _)| !host.is_empty())
            .map(|(_, port)| port.parse::<u16>());
        match port {
            Some(Ok(port)) if port > 0 => Ok(Self::At(address.to_owned())),
            _ => Err(
                "expected the HOST:PORT of the agent's proxy, such as 127.0.0.1:65001, or none"
                    .to_owned(),
            ),
        }
    }
}

/// The URL of a file or a model, with its credentials split off.
#[derive(Clone)]
pub struct SourceUrl {
    pub(super) url: Url,
    /// For a model, the hub's URL and the model's name. `url` is then the URL at which the hub's
    /// API describes the model, or the URL of one file if the model's name includes a file's path.
    pub(super) model: Option<(Url, Model)>,
    /// The user name from the URL, whose password may be in a netrc file.
    user: Option<String>,
    /// The `Authorization` header for the URL's credentials, or else for a model hub's token.
    authorization: Option<HeaderValue>,
}

impl fmt::Debug for SourceUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Source({})", redact(&self.url))
    }
}

impl FromStr for SourceUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim().starts_with(model::SCHEME) {
            return Self::from_model(text.trim().parse()?, &UserHub::from_environment()?);
        }
        let syntax_error = || UNCLEAR_HOST_MESSAGE.to_owned();
        let mut url = Url::parse(text.trim()).map_err(|_| syntax_error())?;
        if !matches!(url.scheme(), "http" | "https") || !has_clear_host(url.as_str()) {
            return Err(syntax_error());
        }
        let authorization = basic_authorization(&url);
        let user = percent_decode_str(url.username())
            .decode_utf8_lossy()
            .into_owned();
        if url
            .set_username("")
            .and_then(|()| url.set_password(None))
            .is_err()
        {
            return Err(syntax_error());
        }
        url.set_fragment(None);
        Ok(Self {
            url,
            model: None,
            user: Some(user).filter(|user| !user.is_empty()),
            authorization,
        })
    }
}

impl SourceUrl {
    /// Creates the URL of a model or one of its files. `user_hub` has the URL of the hub to use,
    /// and the user's token for it.
    fn from_model(model: Model, user_hub: &UserHub) -> Result<Self, String> {
        let hub: Self = user_hub.url().parse()?;
        let hub_url = hub.url.as_str();
        let commit = None;
        let with_sizes = false;
        // A path without a final slash may name a file or a folder. It is taken as a file here.
        let url = match model.possible_file_path() {
            Some(file) => model.file_url(hub_url, commit, file),
            None => model.revision_info_url(hub_url, model.revision(), with_sizes),
        };
        let url = url
            .and_then(|url| url.to_string().parse().ok())
            .ok_or("invalid hub URL")?;
        let token = user_hub.authorization.as_ref();
        let mut token = token.and_then(|token| HeaderValue::try_from(token).ok());
        if let Some(token) = &mut token {
            token.set_sensitive(true);
        }
        Ok(Self {
            url,
            model: Some((hub.url, model)),
            user: hub.user,
            authorization: hub.authorization.or(token),
        })
    }

    /// If this is a model and the user has named no hub in `HF_ENDPOINT`, returns the model's URL
    /// at the agent's `/hf` endpoint, which mirrors the agent's hub. The user's token is then left
    /// out. The URL stays unchanged in all other cases, and also if the agent uses the public hub
    /// or does not name its hub.
    pub(super) async fn with_agent_hub_as_default(
        &self,
        agent: &AgentChoice,
    ) -> anyhow::Result<Self> {
        let (Some((_, model)), AgentChoice::At(agent)) = (&self.model, agent) else {
            return Ok(self.clone());
        };
        let mut user_hub = UserHub::from_environment().map_err(anyhow::Error::msg)?;
        if let Some(warning) = user_hub.switch_to_agent_hub(agent).await {
            terminal::print_to_stderr(&warning);
        }
        Self::from_model(model.clone(), &user_hub).map_err(anyhow::Error::msg)
    }

    /// Returns whether this is a model whose hub URL is an agent's `/hf` endpoint, at which that
    /// agent mirrors its hub. The URL must have that path, and its address must be either that of
    /// `agent` or a loopback address.
    pub(super) fn is_model_at_agent_endpoint(&self, agent: &AgentChoice) -> bool {
        let agent = match agent {
            AgentChoice::At(address) => Some(address.as_str()),
            AgentChoice::None => None,
        };
        let hub = self.model.as_ref().map(|(hub, _)| hub);
        hub.is_some_and(|hub| hub::is_agent_endpoint(hub, agent))
    }

    /// Returns whether this is a model of a hub on loopback, while the `agent` runs on another
    /// machine. That agent would find a different hub at the same address.
    pub(super) fn is_local_hub_with_remote_agent(&self, agent: &str) -> bool {
        self.model.is_some()
            && hub::is_loopback(&hub::host_and_port(&self.url))
            && !hub::is_loopback(agent)
    }
}

/// Converts a URL's `user:password@` to basic authentication, as browsers and curl do.
fn basic_authorization(url: &Url) -> Option<HeaderValue> {
    let decoded = |text: &str| percent_decode_str(text).collect::<Vec<u8>>();
    let user = url.username();
    let password = url.password().unwrap_or_default();
    if user.is_empty() && password.is_empty() {
        return None;
    }
    let user_and_password = [decoded(user), b":".to_vec(), decoded(password)].concat();
    let mut value =
        HeaderValue::try_from(format!("Basic {}", STANDARD.encode(user_and_password))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl GetOptions {
    /// Returns the expected hashes.
    pub(super) fn expected_checksums(&self) -> Vec<ExpectedChecksum> {
        self.digest.into_iter().chain(self.md5).collect()
    }

    /// Returns the headers for the upstream. `user_agent_suffix` is empty unless
    /// `dfget --callsystem` names the program that has started the download.
    ///
    /// A user-supplied `Host` is ignored. Dragonfly v1's dfget ignores it too, although v1's
    /// documentation gives that header as an example.
    ///
    /// # Errors
    /// Fails if the user has asked for a netrc file that cannot be found, read or parsed.
    pub(super) fn headers_for(
        &self,
        source: &SourceUrl,
        user_agent_suffix: &str,
    ) -> anyhow::Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        let user_agent = format!("darter/{}{user_agent_suffix}", env!("CARGO_PKG_VERSION"));
        if let Ok(user_agent) = HeaderValue::try_from(user_agent) {
            headers.insert(USER_AGENT, user_agent);
        }
        // Ranges and hashes refer to the file's own bytes, so the response must not be compressed.
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let authorization = self
            .netrc_authorization(source)?
            .or_else(|| source.authorization.clone());
        if let Some(authorization) = authorization {
            headers.insert(AUTHORIZATION, authorization);
        }
        // The user's headers replace those above, and repeated ones are all kept.
        let mut user_headers = HeaderMap::new();
        for (name, value) in self.headers.iter().chain(&self.header_env).flatten() {
            user_headers.append(name, value.clone());
        }
        headers.extend(user_headers);
        headers.remove(HOST);
        Ok(headers)
    }

    /// Returns the netrc credentials for the URL's host, if the user has asked for them.
    fn netrc_authorization(&self, source: &SourceUrl) -> anyhow::Result<Option<HeaderValue>> {
        let default_file = || {
            let from_environment = std::env::var_os("NETRC").map(PathBuf::from);
            from_environment.or_else(|| std::env::home_dir().map(|home| home.join(".netrc")))
        };
        let file = match &self.netrc_file {
            Some(file) => file.clone(),
            None if self.netrc => default_file()
                .context("there is no home directory: pass the file with --netrc-file")?,
            None => return Ok(None),
        };
        // The message hides a path that looks like a secret, which the user may pass by mistake.
        let text = fs::read_to_string(&file).with_context(|| {
            format!(
                "{} cannot be read",
                darter_config::path_unless_secret(&file)
            )
        })?;
        let credentials = netrc::find(
            &text,
            source.url.host_str().unwrap_or_default(),
            source.user.as_deref(),
        );
        let Some(credentials) = credentials.with_context(|| file.display().to_string())? else {
            return Ok(None);
        };
        let mut value = HeaderValue::try_from(credentials.authorization())?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// Returns the URL without the query parameters of `--filter`, followed by `--identifier`. The
    /// result identifies a partial download for resuming. Both options are also sent to the agent,
    /// which uses them to decide which requests share a cached file.
    pub(super) fn resume_key(&self, url: &Url) -> String {
        let ignored_names: Vec<&str> = self.filter.split('&').collect();
        let query = url.query().unwrap_or_default().split('&');
        let query: Vec<&str> = query
            .filter(|pair| !ignored_names.contains(&pair.split('=').next().unwrap_or_default()))
            .collect();
        let mut url = url.clone();
        url.set_query(None);
        format!("{url}?{}#{}", query.join("&"), self.identifier)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use clap::Parser as _;
    use proptest::prelude::*;

    #[derive(clap::Parser)]
    struct GetProgram {
        #[command(flatten)]
        args: GetArgs,
    }

    fn parse(line: &str) -> Result<GetArgs, clap::Error> {
        GetProgram::try_parse_from(["get"].into_iter().chain(line.split_whitespace()))
            .map(|program| program.args)
    }

    fn url_of(args: &GetArgs) -> &SourceUrl {
        let GetSource::Url(url) = &args.source else {
            unreachable!("{args:?}");
        };
        url
    }

    #[test]
    fn a_url_is_read_as_people_paste_it() {
        for (text, url) in [
            (
                "https://example.org/a b?c=d#e",
                "https://example.org/a%20b?c=d",
            ),
            (" HTTP://EXAMPLE.org:80/ü ", "http://example.org/%C3%BC"),
            ("http://user:p%40ss@h/", "http://h/"),
        ] {
            assert_eq!(text.parse::<SourceUrl>().unwrap().url.as_str(), url);
        }
        for text in [
            "",
            "example.org/file",
            "ftp://h/a",
            "file:///etc/passwd",
            "http://",
            "data:text/plain,x",
        ] {
            assert!(text.parse::<SourceUrl>().is_err(), "{text}");
        }
    }

    #[test]
    fn credentials_are_sent_and_not_printed() {
        let args = parse(
            "http://user:s3cret@h/f?sig=s3cret -H X-Key:s3cret -H X-Key:two -H User-Agent:me",
        )
        .unwrap();
        assert!(!format!("{args:?}").contains("s3cret"), "{args:?}");
        let headers = args.options.headers_for(url_of(&args), "").unwrap();
        assert_eq!(headers[AUTHORIZATION], "Basic dXNlcjpzM2NyZXQ=");
        assert_eq!(
            headers.get_all("x-key").iter().collect::<Vec<_>>(),
            ["s3cret", "two"]
        );
        assert_eq!(headers[USER_AGENT], "me");
    }

    #[test]
    fn invalid_headers_addresses_rates_and_timeouts_are_refused() {
        for wrong in [
            // The command sets ranges itself.
            "-H Range:bytes=0-1",
            "-H x",
            "-H :x",
            "--agent 65001",
            "--agent h:0",
            // The `b` of this rate may mean bits.
            "-s 20Mb",
            // This timeout has no unit.
            "-e 5",
        ] {
            assert!(parse(&format!("http://h/f {wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn boolean_flags_also_take_a_value_as_in_dragonfly_v1() {
        let notbs_with = |line: &str| parse(&format!("{line} http://h/f")).unwrap().options.notbs;
        assert_eq!(
            (
                notbs_with(""),
                notbs_with("--notbs"),
                notbs_with("--notbs=true"),
                notbs_with("--notbs=false")
            ),
            (false, true, true, false)
        );
    }

    #[test]
    fn filtered_parameters_do_not_tell_files_apart() {
        let resume_key_of = |line: &str| {
            let args = parse(line).unwrap();
            args.options.resume_key(&url_of(&args).url)
        };
        let first_key = resume_key_of("http://h/f?v=1&Expires=3&Sig=x -f Expires&Sig");
        assert_eq!(
            resume_key_of("http://h/f?Expires=4&v=1&Sig=y -f Sig&Expires"),
            first_key
        );
        assert_ne!(
            resume_key_of("http://h/f?v=2&Expires=3&Sig=x -f Expires&Sig"),
            first_key
        );
        assert_ne!(
            resume_key_of("http://h/f?v=1&Expires=3&Sig=x -f Expires&Sig -i other"),
            first_key
        );
        assert_ne!(resume_key_of("http://h/f?v=1&Expires=3&Sig=x"), first_key);
    }

    proptest! {
        #[test]
        fn a_rate_is_its_number_times_its_unit(number in 0..1_000_000_u64, unit_index in 0..14_usize) {
            let units = [
                "", "B", "k", "K", "KB", "KiB", "m", "M", "MB", "MiB", "g", "G", "GB", "GiB"
            ];
            let factors = [
                1_u64, 1, 1 << 10, 1 << 10, 1 << 10, 1 << 10, 1 << 20, 1 << 20, 1 << 20, 1 << 20,
                1 << 30, 1 << 30, 1 << 30, 1 << 30
            ];
            prop_assert_eq!(
                scalar::rate(&format!("{number}{}", units[unit_index])), Ok(number * factors[unit_index])
            );
        }

        #[test]
        fn any_text_is_a_rate_or_refused(text in "\\PC{0,8}|[0-9.]{0,25}[a-zA-Z/]{0,4}") {
            // The parser must not panic, for example on an overflow, and accepted text starts with
            // a digit.
            if scalar::rate(&text).is_ok() {
                prop_assert!(
                    text.trim().starts_with(|first: char| first.is_ascii_digit()), "{}", text
                );
            }
        }
    }
}
