//! What `darter get` and `dfget` are asked for.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ArgAction;
use darter_common::model::{self, Model};
use darter_config::{quantity, scalar};
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, HOST, HeaderMap, HeaderValue, USER_AGENT};
use percent_encoding::percent_decode_str;
use url::Url;

use super::check::Expected;
use super::headers::{self, Header};
use super::model::{TOKEN, hub};
use super::netrc;

/// Where an agent's proxy is unless it is configured otherwise.
const AGENT: &str = "127.0.0.1:65001";

/// Arguments of `darter get`.
#[derive(Clone, Debug, clap::Args)]
pub struct GetArgs {
    /// The URL of the file, over http or https, or a model as in hf://ORG/MODEL.
    #[arg(value_name = "URL")]
    pub source: Source,
    /// What both programs take.
    #[command(flatten)]
    pub options: Options,
    /// URL is a web server's index: get all below it.
    ///
    /// It goes into the folder -o. What is there with the source's length and date is not fetched again.
    #[arg(short, long, conflicts_with_all = ["digest", "md5"])]
    pub recursive: bool,
    /// Say nothing but errors.
    #[arg(short, long)]
    pub quiet: bool,
}

/// What both programs take.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Where to write it, if not here under its own name.
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// A header for the source, or @FILE with one a line.
    ///
    /// As in 'Accept: text/plain'; may be repeated. Each user of this machine can read what stands here, so secrets belong into a file;
    /// @- is standard input. No other host that the source redirects to gets them.
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE", value_parser = headers::given)]
    pub headers: Vec<Headers>,
    /// An environment variable with such headers, one a line.
    #[arg(long, value_name = "VARIABLE", value_parser = headers::of_variable)]
    pub header_env: Vec<Headers>,
    /// Take user and password from ~/.netrc, as curl does.
    ///
    /// Or from the file that the variable NETRC names. They are for the URL's host alone.
    #[arg(long, conflicts_with = "netrc_file")]
    pub netrc: bool,
    /// The same from this file.
    #[arg(long, value_name = "FILE")]
    pub netrc_file: Option<PathBuf>,
    /// What it has to hash to: sha256:HEX or sha512:HEX.
    #[arg(long, value_name = "DIGEST", value_parser = Expected::digest)]
    pub digest: Option<Expected>,
    /// The same as an MD5, for old scripts.
    #[arg(short, long, value_name = "HEX", value_parser = Expected::md5)]
    pub md5: Option<Expected>,
    /// URL parameters that tell no files apart, as 'A&B'.
    ///
    /// With 'Expires&Signature', for example, all signed URLs of a file are that one file.
    #[arg(
        short,
        long,
        value_name = "NAMES",
        default_value = "",
        hide_default_value = true
    )]
    pub filter: String,
    /// Tells files apart that have the same URL.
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
    /// Unless told it is that of DARTER_AGENT, and 127.0.0.1:65001 without that.
    #[arg(long, value_name = "ADDRESS", env = "DARTER_AGENT", default_value = AGENT, hide_env = true)]
    #[arg(hide_default_value = true)]
    pub agent: Agent,
    /// Fail where the agent does not help.
    ///
    /// The source is not asked then.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    pub notbs: bool,
    /// More CAs to trust, in PEM. Goes past the agent.
    #[arg(long, value_name = "FILE,...", value_delimiter = ',')]
    pub cacerts: Vec<PathBuf>,
    /// Believe whoever answers. Goes past the agent.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true,
        value_name = "BOOL"
    )]
    pub insecure: bool,
    /// Give up after this time, as in 90s or 1h30m.
    #[arg(short = 'e', long, value_name = "TIME", value_parser = quantity::duration)]
    pub timeout: Option<Duration>,
    /// Leave an agent that is slower, as in 64K a second.
    #[arg(long, value_name = "RATE", value_parser = scalar::rate)]
    pub minrate: Option<u64>,
    /// The most for this call, as in 20M a second.
    #[arg(short = 's', long, value_name = "RATE", value_parser = scalar::rate)]
    pub locallimit: Option<u64>,
    /// The most for all calls with the same --home.
    #[arg(long, value_name = "RATE", value_parser = scalar::rate)]
    pub totallimit: Option<u64>,
    /// Where they meet, if not in ~/.small-dragonfly.
    #[arg(long, value_name = "DIR")]
    pub home: Option<PathBuf>,
}

/// The headers of one argument.
pub type Headers = Vec<Header>;

/// The agent of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Agent {
    /// Its proxy listens there.
    At(String),
    /// The source is to be asked at once.
    None,
}

impl FromStr for Agent {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self::None);
        }
        // A variable that is set to nothing is not set.
        let text = if text.is_empty() { AGENT } else { text };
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
                "the agent's proxy is at HOST:PORT, as in 127.0.0.1:65001; none is no agent"
                    .to_owned(),
            ),
        }
    }
}

/// A file's URL as somebody typed it, with his credentials beside it.
#[derive(Clone)]
pub struct Source {
    pub(super) url: Url,
    /// All files of a model are meant; `url` is where they are listed.
    pub(super) model: Option<Model>,
    /// Who asks, if the URL says so; he may have a password elsewhere.
    user: Option<String>,
    authorization: Option<HeaderValue>,
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A query may hold a signature.
        write!(
            f,
            "Source({}{})",
            self.url.host_str().unwrap_or_default(),
            self.url.path()
        )
    }
}

impl FromStr for Source {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim().starts_with(model::SCHEME) {
            return Self::of_model(text.trim().parse()?);
        }
        let wrong = || "a file is named as in https://example.org/file".to_owned();
        let mut url = Url::parse(text.trim()).map_err(|_| wrong())?;
        if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none_or(str::is_empty) {
            return Err(wrong());
        }
        let authorization = authorization(&url);
        let user = percent_decode_str(url.username())
            .decode_utf8_lossy()
            .into_owned();
        if url
            .set_username("")
            .and_then(|()| url.set_password(None))
            .is_err()
        {
            return Err(wrong());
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

impl Source {
    /// A model, or a file of one, for whoever the environment says.
    fn of_model(model: Model) -> Result<Self, String> {
        let hub = hub();
        let url = model
            .file
            .as_ref()
            .map_or_else(|| model.list(&hub), |file| model.url(&hub, None, file));
        let url = url
            .and_then(|url| url.to_string().parse().ok())
            .ok_or("the hub's URL is none")?;
        let token = std::env::var(TOKEN).ok().filter(|token| !token.is_empty());
        let mut authorization =
            token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok());
        authorization
            .iter_mut()
            .for_each(|value| value.set_sensitive(true));
        Ok(Self {
            url,
            model: Some(model).filter(|model| model.file.is_none()),
            user: None,
            authorization,
        })
    }
}

/// What `user:password@` in front of a host says, as browsers and curl send it.
fn authorization(url: &Url) -> Option<HeaderValue> {
    let decoded = |text: &str| percent_decode_str(text).collect::<Vec<u8>>();
    let (user, password) = (url.username(), url.password().unwrap_or_default());
    if user.is_empty() && password.is_empty() {
        return None;
    }
    let pair = [decoded(user), b":".to_vec(), decoded(password)].concat();
    let mut value = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(pair))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl Options {
    /// What the file has to hash to.
    pub(super) fn expected(&self) -> Vec<Expected> {
        self.digest.into_iter().chain(self.md5).collect()
    }

    /// The headers for the source. The host is the URL's, as it was with v1, whose own example named another in vain.
    ///
    /// # Errors
    /// If the file with user and password cannot be read.
    pub(super) fn headers_for(&self, source: &Source, caller: &str) -> anyhow::Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        let program = format!("darter/{}{caller}", env!("CARGO_PKG_VERSION"));
        headers.extend(
            HeaderValue::try_from(program)
                .ok()
                .map(|program| (USER_AGENT, program)),
        );
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let authorization = self
            .looked_up(source)?
            .or_else(|| source.authorization.clone());
        headers.extend(authorization.map(|value| (AUTHORIZATION, value)));
        // The caller's replace those above, and stand beside each other.
        let mut own = HeaderMap::new();
        for (name, value) in self.headers.iter().chain(&self.header_env).flatten() {
            own.append(name, value.clone());
        }
        headers.extend(own);
        headers.remove(HOST);
        Ok(headers)
    }

    /// Who the caller is on the source's host, as his file says.
    fn looked_up(&self, source: &Source) -> anyhow::Result<Option<HeaderValue>> {
        let usual = || {
            let named = std::env::var_os("NETRC").map(PathBuf::from);
            named.or_else(|| std::env::home_dir().map(|home| home.join(".netrc")))
        };
        let file = match &self.netrc_file {
            Some(file) => file.clone(),
            None if self.netrc => {
                usual().context("there is no home folder: name the file with --netrc-file")?
            }
            None => return Ok(None),
        };
        let text = fs::read_to_string(&file)
            .with_context(|| format!("{} cannot be read", file.display()))?;
        let found = netrc::find(
            &text,
            source.url.host_str().unwrap_or_default(),
            source.user.as_deref(),
        );
        let Some(found) = found.with_context(|| file.display().to_string())? else {
            return Ok(None);
        };
        let mut value = HeaderValue::try_from(found.authorization())?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// The URL without what does not tell files apart, by which a part that was left is found again.
    pub(super) fn identity(&self, url: &Url) -> String {
        let filtered: Vec<&str> = self.filter.split('&').collect();
        let query = url.query().unwrap_or_default().split('&');
        let query: Vec<&str> = query
            .filter(|pair| !filtered.contains(&pair.split('=').next().unwrap_or_default()))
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
    struct Program {
        #[command(flatten)]
        args: GetArgs,
    }

    fn parse(line: &str) -> Result<GetArgs, clap::Error> {
        Program::try_parse_from(["get"].into_iter().chain(line.split_whitespace()))
            .map(|program| program.args)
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
            assert_eq!(text.parse::<Source>().unwrap().url.as_str(), url);
        }
        for text in [
            "",
            "example.org/file",
            "ftp://h/a",
            "file:///etc/passwd",
            "http://",
            "data:text/plain,x",
        ] {
            assert!(text.parse::<Source>().is_err(), "{text}");
        }
    }

    #[test]
    fn credentials_are_sent_and_not_printed() {
        let args = parse(
            "http://user:s3cret@h/f?sig=s3cret -H X-Key:s3cret -H X-Key:two -H User-Agent:me",
        )
        .unwrap();
        assert!(!format!("{args:?}").contains("s3cret"), "{args:?}");
        let headers = args.options.headers_for(&args.source, "").unwrap();
        assert_eq!(headers[AUTHORIZATION], "Basic dXNlcjpzM2NyZXQ=");
        assert_eq!(
            headers.get_all("x-key").iter().collect::<Vec<_>>(),
            ["s3cret", "two"]
        );
        assert_eq!(headers[USER_AGENT], "me");
        for wrong in [
            "-H Range:bytes=0-1",
            "-H x",
            "-H :x",
            "--agent 65001",
            "--agent h:0",
            "-s 20Mb",
            "-e 5",
        ] {
            assert!(parse(&format!("http://h/f {wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn switches_are_written_as_in_v1_too() {
        let given = |line: &str| parse(&format!("{line} http://h/f")).unwrap().options.notbs;
        assert_eq!(
            (
                given(""),
                given("--notbs"),
                given("--notbs=true"),
                given("--notbs=false")
            ),
            (false, true, true, false)
        );
    }

    #[test]
    fn filtered_parameters_do_not_tell_files_apart() {
        let identity = |line: &str| {
            let args = parse(line).unwrap();
            args.options.identity(&args.source.url)
        };
        let a = identity("http://h/f?v=1&Expires=3&Sig=x -f Expires&Sig");
        assert_eq!(identity("http://h/f?Expires=4&v=1&Sig=y -f Sig&Expires"), a);
        assert_ne!(identity("http://h/f?v=2&Expires=3&Sig=x -f Expires&Sig"), a);
        assert_ne!(
            identity("http://h/f?v=1&Expires=3&Sig=x -f Expires&Sig -i other"),
            a
        );
        assert_ne!(identity("http://h/f?v=1&Expires=3&Sig=x"), a);
    }

    proptest! {
        #[test]
        fn a_rate_is_its_number_times_its_unit(number in 0..1_000_000_u64, unit in 0..14_usize) {
            let units = ["", "B", "k", "K", "KB", "KiB", "m", "M", "MB", "MiB", "g", "G", "GB", "GiB"];
            let factor = [1_u64, 1, 1 << 10, 1 << 10, 1 << 10, 1 << 10, 1 << 20, 1 << 20, 1 << 20, 1 << 20, 1 << 30, 1 << 30, 1 << 30, 1 << 30];
            prop_assert_eq!(scalar::rate(&format!("{number}{}", units[unit])), Ok(number * factor[unit]));
        }

        #[test]
        fn any_text_is_a_rate_or_refused(text in "\\PC{0,8}|[0-9.]{0,25}[a-zA-Z/]{0,4}") {
            // Neither panics nor wraps: what it takes begins with a digit.
            if scalar::rate(&text).is_ok() {
                prop_assert!(text.trim().starts_with(|first: char| first.is_ascii_digit()), "{}", text);
            }
        }
    }
}
