//! Parsers for single values: amounts, addresses, names and keywords. Each function is named after
//! the value that it parses. The error messages are meant for the operator.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use darter_common::image::ImageReference;
use darter_store::DiskSpace;
use darter_swarm::tags::TAG_TTL_MAX;
use darter_tracker::{PieceSizeRule, Role};
use regex::Regex;

use super::quantity::{self, UnitBase};
use super::types::{Transport, VerifyMode, WhenRegistryDown};
use crate::log_filter;
use crate::secret_values;

/// A parsed value or an error message.
pub(super) type ParseResult<T> = Result<T, String>;

/// The longest name of a node, a cluster or a zone. Names are kept short because they appear in
/// tables and log lines.
const NAME_CHARS_MAX: usize = 64;

/// A size in bytes. Its units are powers of 1000, or of 1024 if they have an `i`, as in `GiB`.
pub fn size(text: &str) -> ParseResult<u64> {
    // `quantity::bytes` fails if the size overflows, and returns `None` if the text is not a size.
    let bytes = quantity::bytes(text, UnitBase::Decimal)?;
    bytes.ok_or_else(|| format!("'{text}' is not a size, as in 20GiB, 512MiB, 10MB or 1048576"))
}

/// A rate in bytes per second, or 0 for no limit. Its units are powers of 1024, as in Dragonfly v1,
/// so that the limits in a configuration that comes from Dragonfly keep their meaning.
pub fn rate(text: &str) -> ParseResult<u64> {
    let amount = text.strip_suffix("/s").unwrap_or(text);
    if amount.ends_with('b') {
        // A lower-case `b` may mean bits or bytes, and a wrong guess would be off by a factor of
        // eight.
        return Err(format!(
            "'{text}' may mean bits: rates are in bytes per second, with an optional B, as in 20M \
             or 64KB"
        ));
    }
    quantity::bytes(amount, UnitBase::Binary)?.ok_or_else(|| {
        format!(
            "'{text}' is not a rate in bytes per second, as in 20M, 64KB, 1GB or 0 for no limit"
        )
    })
}

/// Disk space: a size, or a percentage of the file system.
pub(super) fn space(text: &str) -> ParseResult<DiskSpace> {
    if let Some(percent) = text.strip_suffix('%') {
        let percent = percent
            .trim_end()
            .parse()
            .ok()
            .filter(|percent| *percent <= 100);
        return percent
            .map(DiskSpace::Percent)
            .ok_or_else(|| format!("'{text}' is not a share between 0% and 100%"));
    }
    let bytes = quantity::bytes(text, UnitBase::Decimal)?;
    bytes
        .map(DiskSpace::Bytes)
        .ok_or_else(|| format!("'{text}' is neither a size, as in 20GiB, nor a share, as in 15%"))
}

/// A time to live. A bare number means seconds, as in DNS and HTTP.
fn time_to_live(text: &str) -> ParseResult<Duration> {
    match text.parse() {
        Ok(seconds) if quantity::is_all_digits(text) => Ok(Duration::from_secs(seconds)),
        _ => quantity::duration(text),
    }
}

/// How long other nodes may reuse the grant that one node gets when it requests a manifest.
pub(super) fn manifest_ttl(text: &str) -> ParseResult<Duration> {
    /// A grant is valid for a minute from the registry's response. When a node reuses another
    /// node's grant, at least half of that minute must remain, so that its client can still request
    /// the image's blobs.
    const MANIFEST_TTL_MAX: Duration = Duration::from_secs(30);
    match time_to_live(text)? {
        ttl if ttl <= MANIFEST_TTL_MAX => Ok(ttl),
        _ => Err(format!(
            "'{text}' is longer than 30s, the maximum for sharing a grant"
        )),
    }
}

/// How long credentials still get stale responses in an outage, counted from the time at which the
/// registry last accepted them.
pub(super) fn login_ttl(text: &str) -> ParseResult<Duration> {
    const LOGIN_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
    match time_to_live(text)? {
        ttl if ttl <= LOGIN_TTL_MAX => Ok(ttl),
        _ => Err(format!("'{text}' is longer than a year")),
    }
}

/// The time for which the cluster may reuse a registry's response for a tag.
pub(super) fn tag_ttl(text: &str) -> ParseResult<Duration> {
    let ttl = time_to_live(text)?;
    if ttl <= TAG_TTL_MAX {
        Ok(ttl)
    } else {
        Err(format!(
            "'{text}' is longer than 24h, the maximum for reusing a tag"
        ))
    }
}

/// A listen address.
pub(super) fn listen(text: &str) -> ParseResult<SocketAddr> {
    text.parse().map_err(|_| {
        format!(
            "'{text}' is not an address and port, as in 127.0.0.1:65001 or [::1]:65001 (no host \
             names)"
        )
    })
}

/// An IP address. IPv4-mapped addresses become IPv4.
pub(super) fn ip(text: &str) -> ParseResult<IpAddr> {
    let parsed: Result<IpAddr, _> = text.parse();
    parsed
        .map(|ip| ip.to_canonical())
        .map_err(|_| format!("'{text}' is not an IP address (no port, no host name)"))
}

/// The name of an image.
pub(super) fn image(text: &str) -> ParseResult<String> {
    text.parse::<ImageReference>()
        .map(|_| text.to_owned())
        .map_err(|error| error.to_string())
}

/// A name of a node, a cluster or a zone.
pub(super) fn name(text: &str) -> ParseResult<String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | '/' | ':');
    if text.is_empty() || text.len() > NAME_CHARS_MAX || !text.chars().all(is_valid) {
        return Err(format!(
            "'{text}' is not a name: use 1 to {NAME_CHARS_MAX} letters, digits and . - _ / :"
        ));
    }
    Ok(text.to_owned())
}

/// A file path. Relative paths start at the agent's working directory.
pub(super) fn file(text: &str) -> ParseResult<PathBuf> {
    if text.is_empty() {
        Err("the path is empty".to_owned())
    } else if secret_values::looks_like_secret(text) {
        // If this were accepted as a path, the later error about the missing file would quote the
        // secret.
        Err("this is the content of a file: give the file's path instead".to_owned())
    } else {
        Ok(PathBuf::from(text))
    }
}

/// The path of a file with a password, a token or a key. Later messages quote the path, so a value
/// that may be the secret itself is refused here, unless a file of that name exists.
pub(super) fn secret_file(text: &str) -> ParseResult<PathBuf> {
    let path = file(text)?;
    if secret_values::may_be_secret_not_path(&path) {
        return Err(
            "no file has this name: give the path of the file, not its content. For a file that \
             does not exist yet, begin the path with ./"
                .to_owned(),
        );
    }
    Ok(path)
}

/// Like [`secret_file`], for a path that must be absolute.
pub(super) fn absolute_secret_file(text: &str) -> ParseResult<PathBuf> {
    secret_file(text)?;
    absolute_path(text)
}

/// An absolute path.
pub(super) fn absolute_path(text: &str) -> ParseResult<PathBuf> {
    let path = file(text)?;
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(format!("'{text}' must be absolute, as in /var/lib/darter"))
    }
}

/// A boolean, including the spellings of YAML 1.1 that YAML 1.2 has dropped.
pub(super) fn boolean(text: &str) -> ParseResult<bool> {
    let is_any_of = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_any_of(&["yes", "y", "on"]) {
        Ok(true)
    } else if is_any_of(&["no", "n", "off"]) {
        Ok(false)
    } else {
        // `one_of` lists its choices in its error, which should suggest only `true` and `false`.
        one_of(text, &[("true", true), ("false", false)])
    }
}

/// A node's role.
pub(super) fn role(text: &str) -> ParseResult<Role> {
    one_of(text, &[("node", Role::Node), ("seed", Role::Seed)])
}

/// The transport between peers.
pub(super) fn transport(text: &str) -> ParseResult<Transport> {
    one_of(
        text,
        &[
            ("auto", Transport::Auto),
            ("quic", Transport::Quic),
            ("tcp", Transport::Tcp),
        ],
    )
}

/// Who is served while a registry is down. `seen` serves a private image only to credentials that
/// the registry has accepted for its repository. `allow` serves any client, and `deny` none.
pub(super) fn when_registry_down(text: &str) -> ParseResult<WhenRegistryDown> {
    use WhenRegistryDown::{Allow, Deny, Seen};
    one_of(text, &[("seen", Seen), ("allow", Allow), ("deny", Deny)])
}

/// Whether a blob streams to clients while it is verified, or only after its digest has matched.
pub(super) fn verify_mode(text: &str) -> ParseResult<VerifyMode> {
    one_of(
        text,
        &[
            ("streaming", VerifyMode::Streaming),
            ("before_stream", VerifyMode::BeforeStream),
        ],
    )
}

/// A log filter, which sets the log level, overall or per module.
pub(super) fn log(text: &str) -> ParseResult<String> {
    log_filter::parse(text)
        .map(|_| text.to_owned())
        .map_err(|error| error.to_string())
}

/// The rule for piece sizes: darter's own (`auto`), that of Dragonfly v1, or one fixed size.
pub(super) fn piece_size(text: &str) -> ParseResult<PieceSizeRule> {
    use darter_tracker::PieceSize;
    match text {
        "auto" => return Ok(PieceSizeRule::Auto),
        "dragonfly" => return Ok(PieceSizeRule::Dragonfly),
        _ => {}
    }
    let bytes = quantity::bytes(text, UnitBase::Decimal)?;
    let bytes = bytes.ok_or_else(|| format!("'{text}' is not auto, dragonfly or a size"))?;
    let size = u32::try_from(bytes).ok().and_then(PieceSize::new);
    size.map(PieceSizeRule::Fixed)
        .ok_or_else(|| format!("'{text}' is not between 4KiB and 16MiB"))
}

/// A regular expression.
pub(super) fn regex(text: &str) -> ParseResult<Regex> {
    Regex::new(text).map_err(|error| {
        // The library's message spans several lines. The last one has the cause.
        let rendered = error.to_string();
        let last = rendered
            .lines()
            .last()
            .unwrap_or_default()
            .trim()
            .trim_start_matches("error: ")
            .to_owned();
        format!("'{text}' is not a regular expression: {last}")
    })
}

/// The URL of a registry: scheme and authority, nothing else.
pub(super) fn registry_url(text: &str) -> ParseResult<http::Uri> {
    const REGISTRY: UrlPurpose = UrlPurpose {
        server_kind: "a registry",
        example: "https://index.docker.io",
    };
    let url = url(text, REGISTRY)?;
    if !matches!(url.path(), "" | "/") {
        return Err(REGISTRY.error_message("it has a path"));
    }
    Ok(url)
}

/// The URL of a model hub, with an optional path prefix.
pub(super) fn hub(text: &str) -> ParseResult<http::Uri> {
    url(
        text,
        UrlPurpose {
            server_kind: "a model hub",
            example: "https://huggingface.co",
        },
    )
}

/// The URL of a Python package index. The operator must leave out the final `/simple`, which this
/// function does not remove.
pub(super) fn package_index_url(text: &str) -> ParseResult<http::Uri> {
    url(
        text,
        UrlPurpose {
            server_kind: "a package index",
            example: "https://pypi.org",
        },
    )
}

/// The URL of an S3 store for clients that use the agent as their S3 endpoint. Their requests
/// carry the agent's name in `Host`, so the store must accept any `Host`.
pub(super) fn s3_url(text: &str) -> ParseResult<http::Uri> {
    const STORE: UrlPurpose = UrlPurpose {
        server_kind: "an S3 store",
        example: "https://minio.example.org:9000",
    };
    let url = url(text, STORE)?;
    if !matches!(url.path(), "" | "/") {
        return Err(STORE.error_message("it has a path"));
    }
    let host = url.host().unwrap_or_default().to_ascii_lowercase();
    // AWS reads the bucket from `Host`, and clients send the agent's name there. Anybody could
    // create a bucket of that name, and would then get those requests.
    if host.contains(".amazonaws.com") {
        return Err(format!(
            "AWS would take the agent's name for that of a bucket: list {host} in \
             endpoints.s3_hosts instead"
        ));
    }
    Ok(url)
}

/// The URL of an OpenTelemetry collector. The path defaults to `/v1/traces`.
pub(super) fn collector(text: &str) -> ParseResult<http::Uri> {
    const COLLECTOR: UrlPurpose = UrlPurpose {
        server_kind: "a collector",
        example: "http://otel-collector:4318",
    };
    let url = url(text, COLLECTOR)?;
    if !matches!(url.path(), "" | "/") {
        return Ok(url);
    }
    let mut parts = url.into_parts();
    parts.path_and_query = Some(http::uri::PathAndQuery::from_static("/v1/traces"));
    http::Uri::from_parts(parts).map_err(|error| COLLECTOR.error_message(&error.to_string()))
}

/// The URL of a pull-through cache: the scheme, the authority and the path that replaces `/v2`.
pub(super) fn via(text: &str) -> ParseResult<http::Uri> {
    const REGISTRY: UrlPurpose = UrlPurpose {
        server_kind: "a registry",
        example: "https://harbor.example/v2/hub",
    };
    let url = url(text, REGISTRY)?;
    let path = url.path().trim_end_matches('/');
    if !path.is_empty()
        && (!path.split('/').any(|segment| segment == "v2") || path.contains(['%', ';']))
    {
        return Err(REGISTRY.error_message("its path must have /v2 in it, and no % or ;"));
    }
    let path = if path.is_empty() { "/v2" } else { path };
    let mut parts = url.clone().into_parts();
    parts.path_and_query = path.parse().ok();
    http::Uri::from_parts(parts).map_err(|error| REGISTRY.error_message(&error.to_string()))
}

/// The kind of server that a URL should name, for error messages.
#[derive(Clone, Copy)]
struct UrlPurpose {
    server_kind: &'static str,
    example: &'static str,
}

impl UrlPurpose {
    fn error_message(self, why: &str) -> String {
        format!(
            "not the URL of {}, as in {}: {why}",
            self.server_kind, self.example
        )
    }
}

/// Parses an HTTP or HTTPS URL that has neither credentials nor a query.
fn url(text: &str, purpose: UrlPurpose) -> ParseResult<http::Uri> {
    let invalid = |why: &str| purpose.error_message(why);
    if text.contains('@') {
        return Err("credentials are not allowed in this URL; clients send their own".to_owned());
    }
    let url: http::Uri = text.parse().map_err(|error| invalid(&format!("{error}")))?;
    let url = without_final_dot(&url).unwrap_or(url);
    if !matches!(url.scheme_str(), Some("http" | "https")) {
        return Err(invalid("it starts with neither https:// nor http://"));
    }
    let authority = url.authority().ok_or_else(|| invalid("it names no host"))?;
    authority
        .as_str()
        .parse::<darter_common::host::HostPort>()
        .map_err(invalid)?;
    if url.query().is_some() {
        return Err(invalid("it has a query"));
    }
    Ok(url)
}

/// Returns the URL without the dot that ends its host, if it has one. The names of Kubernetes
/// Services are often written with such a dot.
fn without_final_dot(url: &http::Uri) -> Option<http::Uri> {
    let host = url.host()?;
    let host_without_dot = host.strip_suffix('.')?;
    let authority = url
        .authority()?
        .as_str()
        .replacen(host, host_without_dot, 1);
    let mut parts = url.clone().into_parts();
    parts.authority = Some(authority.parse().ok()?);
    http::Uri::from_parts(parts).ok()
}

/// One of several keywords, ignoring case.
fn one_of<T: Copy>(text: &str, choices: &[(&str, T)]) -> ParseResult<T> {
    choices
        .iter()
        .find(|(word, _)| word.eq_ignore_ascii_case(text))
        .map(|(_, value)| *value)
        .ok_or_else(|| {
            let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
            format!("'{text}' is not one of: {}", words.join(", "))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_may_end_in_one_dot() {
        let url = hub("http://hub.ml.svc.cluster.local.:8080/a.").map(|url| url.to_string());
        assert_eq!(
            url.as_deref(),
            Ok("http://hub.ml.svc.cluster.local:8080/a.")
        );
        assert!(hub("http://hub..").is_err());
        assert!(hub("http://.").is_err());
    }

    #[test]
    fn a_collector_has_the_usual_path_unless_it_names_one() {
        let url = |text: &str| collector(text).map(|url| url.to_string());
        assert_eq!(
            url("http://otel:4318").as_deref(),
            Ok("http://otel:4318/v1/traces")
        );
        assert_eq!(
            url("https://otel/in/traces").as_deref(),
            Ok("https://otel/in/traces")
        );
        assert!(
            url("otel:4318")
                .unwrap_err()
                .starts_with("not the URL of a collector")
        );
    }

    #[test]
    fn size_units_are_powers_of_1000_unless_they_have_an_i() {
        assert_eq!(
            (size("20G"), size("20GB"), size("20Gi")),
            (Ok(20_000_000_000), Ok(20_000_000_000), Ok(20 << 30))
        );
        assert_eq!(
            (space("20G"), space("1GiB")),
            (
                Ok(DiskSpace::Bytes(20_000_000_000)),
                Ok(DiskSpace::Bytes(1 << 30))
            )
        );
        assert_eq!(
            (space("15%"), space("15 %")),
            (Ok(DiskSpace::Percent(15)), Ok(DiskSpace::Percent(15)))
        );
        for text in ["101%", "%", "-1%", "1.5%", "x"] {
            assert!(space(text).is_err(), "{text}");
        }
        assert_eq!(DiskSpace::Percent(15).bytes(1000), 150);
        assert_eq!(
            DiskSpace::Percent(100).bytes(u64::MAX),
            u64::MAX / 100 * 100
        );
    }

    #[test]
    fn rates_are_those_of_dragonfly_v1() {
        for (text, expected) in [
            ("0", Some(0)),
            ("100", Some(100)),
            ("100B", Some(100)),
            ("64k", Some(64 << 10)),
            ("64KB", Some(64 << 10)),
            ("20m", Some(20 << 20)),
            ("20M", Some(20 << 20)),
            ("20MB", Some(20 << 20)),
            ("1G", Some(1 << 30)),
            ("2MiB", Some(2 << 20)),
            ("20M/s", Some(20 << 20)),
            ("20 MB/s", Some(20 << 20)),
            ("kB", None),
            // Ambiguous between bits and bytes.
            ("1mb", None),
            ("100Mb/s", None),
            ("100Mbit", None),
            ("-1", None),
            ("", None),
            ("99999999999g", None),
        ] {
            assert_eq!(rate(text).ok(), expected, "{text}");
        }
    }

    #[test]
    fn a_bare_ttl_is_in_seconds() {
        for (text, expected) in [
            ("300", Some(300)),
            ("0", Some(0)),
            ("5 min", Some(300)),
            // One second more than the maximum of 24 hours.
            ("86401", None),
            ("+5", None),
        ] {
            assert_eq!(
                tag_ttl(text).ok(),
                expected.map(Duration::from_secs),
                "{text}"
            );
        }
    }

    #[test]
    fn booleans_have_many_spellings() {
        for (words, expected) in [
            (
                &[
                    "true", "True", "TRUE", "yes", "Yes", "YES", "y", "Y", "on", "On", "ON",
                ][..],
                Some(true),
            ),
            (
                &[
                    "false", "False", "FALSE", "no", "No", "NO", "n", "N", "off", "Off", "OFF",
                ][..],
                Some(false),
            ),
            (&["", "1", "0", "t", "maybe", "null"][..], None),
        ] {
            for word in words {
                assert_eq!(boolean(word).ok(), expected, "{word}");
            }
        }
    }

    #[test]
    fn keywords_ignore_case() {
        assert_eq!(transport("TCP"), Ok(Transport::Tcp));
    }

    #[test]
    fn the_path_of_a_pull_through_cache_contains_v2_and_defaults_to_it() {
        for (text, expected) in [
            (
                "https://harbor.example/v2/hub",
                Some("https://harbor.example/v2/hub"),
            ),
            (
                "https://harbor.example/v2/hub/",
                Some("https://harbor.example/v2/hub"),
            ),
            (
                "http://cache.example:5000",
                Some("http://cache.example:5000/v2"),
            ),
            (
                "https://art.example/api/docker/hub/v2",
                Some("https://art.example/api/docker/hub/v2"),
            ),
            ("https://harbor.example/hub", None),
            ("https://harbor.example/v2/%2e%2e", None),
            ("https://harbor.example/v2?ns=a", None),
            ("https://me:hunter2@harbor.example/v2", None),
            ("harbor.example/v2/hub", None),
        ] {
            assert_eq!(
                via(text).ok().map(|url| url.to_string()).as_deref(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn registry_urls_have_only_scheme_and_authority() {
        for (text, is_valid) in [
            ("https://index.docker.io", true),
            ("https://10.0.0.1:5000/", true),
            ("http://[fd00::1]:5000", true),
            ("index.docker.io", false),
            ("ftp://a", false),
            ("https://", false),
            ("https://a/v2", false),
            ("https://a?ns=b", false),
            ("https://a b", false),
            ("/v2", false),
            ("https://a:99999", false),
        ] {
            assert_eq!(registry_url(text).is_ok(), is_valid, "{text}");
        }
        let message = registry_url("https://me:hunter2@a")
            .err()
            .unwrap_or_default();
        assert!(!message.is_empty() && !message.contains("hunter2"));
    }
}
