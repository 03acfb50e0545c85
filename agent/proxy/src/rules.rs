//! Decides which proxied requests the swarm may serve, and which are rewritten.
//!
//! The semantics are those of Dragonfly v1. Rules apply only to GET and are matched in order,
//! unanchored, against the full URL. The first match wins, and its rewrite also applies to direct
//! requests. A request that matches no rule is direct. Without any rules, the swarm serves every
//! blob requested by digest. As in v1, a rule can send any file to the swarm.

use darter_common::metrics::MissReason;
use darter_config::{HostPattern, HostPort, RuleConfig};
use http::uri::{PathAndQuery, Scheme};
use http::{Method, Uri};

use super::route::{Route, route};

/// A placeholder digest for matching rules against a repository's blobs.
const ANY_BLOB: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";

/// Suffixes of packages, which a mirror shares without a rule. Indexes and checksums pass through,
/// because they are small or compressed in transit.
const PACKAGE_SUFFIXES: [&str; 14] = [
    ".aar", ".apk", ".conda", ".crate", ".deb", ".gem", ".jar", ".nupkg", ".rpm", ".tar.bz2",
    ".tar.gz", ".tgz", ".whl", ".zip",
];

/// The configured rules, in order.
#[derive(Debug, Default)]
pub struct Rules(Vec<RuleConfig>);

/// The result of matching a URL against the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleDecision<'a> {
    /// Whether the swarm may serve the URL if it is a blob.
    pub blobs: bool,
    /// Whether the swarm may serve the URL if it is any other file. This needs a matching rule.
    pub files: bool,
    /// Whether the operator explicitly excluded the swarm.
    pub direct: bool,
    /// Whether the scheme becomes https.
    pub use_https: bool,
    /// The host that replaces the URL's.
    pub redirect: Option<&'a HostPort>,
    /// Query parameters that do not identify the file.
    pub filter: Option<&'a str>,
}

impl RuleDecision<'_> {
    /// Bypasses the swarm and rewrites nothing.
    pub const DIRECT: Self = Self {
        blobs: false,
        files: false,
        direct: false,
        use_https: false,
        redirect: None,
        filter: None,
    };
    /// Serves blobs from the swarm and rewrites nothing.
    pub const SWARM: Self = Self {
        blobs: true,
        ..Self::DIRECT
    };

    /// Returns the reason that the swarm may not serve the request.
    pub(super) fn miss(&self) -> MissReason {
        if self.direct {
            MissReason::Direct
        } else {
            MissReason::Unruled
        }
    }

    /// Returns the rewritten URL.
    ///
    /// # Errors
    /// If the result is not a valid URL. Validation of the configuration prevents this.
    pub fn rewrite(&self, url: Uri) -> Result<Uri, http::Error> {
        if !self.use_https && self.redirect.is_none() {
            return Ok(url);
        }
        let parts = url.into_parts();
        let scheme = if self.use_https {
            Scheme::HTTPS
        } else {
            parts.scheme.unwrap_or(Scheme::HTTP)
        };
        let host = self
            .redirect
            .map(ToString::to_string)
            .or(parts.authority.as_ref().map(ToString::to_string));
        Uri::builder()
            .scheme(scheme)
            .authority(host.unwrap_or_default())
            .path_and_query(
                parts
                    .path_and_query
                    .unwrap_or_else(|| PathAndQuery::from_static("/")),
            )
            .build()
    }
}

impl Rules {
    /// Copies the rules from the configuration.
    #[must_use]
    pub fn new(rules: &[RuleConfig]) -> Self {
        Self(rules.to_vec())
    }

    /// Matches a request against the rules.
    #[must_use]
    pub fn decide(&self, method: &Method, url: &str) -> RuleDecision<'_> {
        if method != Method::GET {
            return RuleDecision::DIRECT;
        }
        if self.0.is_empty() {
            return RuleDecision::SWARM;
        }
        self.0
            .iter()
            .find(|rule| rule.regex.is_match(url))
            .map_or(RuleDecision::DIRECT, |rule| RuleDecision {
                blobs: !rule.direct,
                files: !rule.direct,
                direct: rule.direct,
                use_https: rule.use_https,
                redirect: rule.redirect.as_ref(),
                filter: rule.filter.as_deref(),
            })
    }

    /// Matches a mirror request. The swarm serves images and packages, and other files if a rule
    /// matches. Nothing is rewritten.
    pub(super) fn decide_mirrored(&self, method: &Method, url: &Uri) -> RuleDecision<'_> {
        let RuleDecision {
            files,
            direct,
            filter,
            ..
        } = self.decide(method, &url.to_string());
        let is_package = PACKAGE_SUFFIXES
            .iter()
            .any(|ending| url.path().ends_with(ending));
        RuleDecision {
            files: files || is_package && !direct,
            direct,
            filter,
            ..RuleDecision::SWARM
        }
    }

    /// Matches a proxied request. A rule for a repository's blobs also covers its manifests, unless
    /// another rule matches them. Users who write rules for blobs mean whole images.
    pub(super) fn decide_image(&self, method: &Method, url: &Uri) -> RuleDecision<'_> {
        let text = url.to_string();
        let has_rule = self.0.iter().any(|rule| rule.regex.is_match(&text));
        match text.rsplit_once("/manifests/") {
            Some((repository, _))
                if !has_rule && matches!(route(url.path()), Route::Manifest { .. }) =>
            {
                let blob = format!("{repository}/blobs/{ANY_BLOB}");
                RuleDecision {
                    blobs: self.decide(method, &blob).blobs,
                    ..RuleDecision::DIRECT
                }
            }
            _ => self.decide(method, &text),
        }
    }

    /// Returns the redirect targets of the rules. They count as hosts that the operator named.
    pub(super) fn redirect_hosts(&self) -> impl Iterator<Item = HostPattern> {
        let hosts = self.0.iter().filter_map(|rule| rule.redirect.clone());
        hosts.map(HostPattern::from)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn rule(regex: &str, direct: bool, use_https: bool) -> RuleConfig {
        RuleConfig {
            regex: regex.parse().unwrap(),
            direct,
            use_https,
            redirect: None,
            filter: None,
        }
    }

    fn redirect(regex: &str, direct: bool, use_https: bool, host: &str) -> RuleConfig {
        RuleConfig {
            redirect: Some(host.parse().unwrap()),
            ..rule(regex, direct, use_https)
        }
    }

    /// Returns whether the swarm may serve the request, and the rewritten URL.
    fn outcome(rules: &Rules, method: &Method, url: &str) -> (bool, String) {
        let decision = rules.decide(method, url);
        (
            decision.blobs,
            decision.rewrite(url.parse().unwrap()).unwrap().to_string(),
        )
    }

    /// Dragonfly v1's TestMatch, plus behaviour of its code that the test does not cover.
    #[test]
    fn the_truth_table_is_that_of_v1() {
        const SWARM: bool = true;
        const DIRECT: bool = false;
        let blobs = [rule("/blobs/sha256/", false, false)];
        let five = [
            rule("/a/d", false, true),
            rule("/a/b", true, false),
            rule("/a", false, false),
            rule("/a/c", true, false),
            rule("/a/e", false, true),
        ];
        let moved = [redirect("/a/f", false, false, "r")];
        let narrow = [
            rule("^http://plain\\.example/", true, true),
            redirect(
                "^http://old\\.example(:80)?/",
                true,
                false,
                "new.example:5000",
            ),
            redirect("//both\\.example/", false, true, "new.example"),
            rule("[?&]swarm=yes$", false, false),
            rule("(?i)CASE", false, false),
        ];
        for (rules, url, swarm, becomes) in [
            // A pattern matches anywhere in the URL. Without a match, the request is direct.
            (
                &blobs[..],
                "http://index.docker.io/v2/blobs/sha256/xxx",
                SWARM,
                None,
            ),
            (&blobs, "http://index.docker.io/v2/auth", DIRECT, None),
            (
                &blobs,
                "http://h/v2/a/manifests/1?at=/blobs/sha256/",
                SWARM,
                None,
            ),
            (&blobs, "http://h/v2/BLOBS/SHA256/", DIRECT, None),
            // The first match wins, and later rules add nothing.
            (&five, "http://h/a", SWARM, None),
            (&five, "http://h/a/b", DIRECT, None),
            (&five, "http://h/a/c", SWARM, None),
            (&five, "http://h/a/d", SWARM, Some("https://h/a/d")),
            (&five, "http://h/a/e", SWARM, None),
            (&five, "http://h/x/a", SWARM, None),
            (&five, "http://h/other", DIRECT, None),
            (&moved, "http://h/a/f", SWARM, Some("http://r/a/f")),
            // Rewrites also apply to direct requests. Scheme, path and query are kept by default.
            (
                &narrow,
                "http://plain.example/v2/",
                DIRECT,
                Some("https://plain.example/v2/"),
            ),
            (&narrow, "http://plainXexample/v2/", DIRECT, None),
            (&narrow, "http://h/?to=http://plain.example/", DIRECT, None),
            (
                &narrow,
                "http://old.example/v2/a?b=c",
                DIRECT,
                Some("http://new.example:5000/v2/a?b=c"),
            ),
            (
                &narrow,
                "http://old.example:80/v2/a",
                DIRECT,
                Some("http://new.example:5000/v2/a"),
            ),
            (
                &narrow,
                "http://both.example/v2/a",
                SWARM,
                Some("https://new.example/v2/a"),
            ),
            (
                &narrow,
                "https://both.example/v2/a",
                SWARM,
                Some("https://new.example/v2/a"),
            ),
            (&narrow, "http://h:8080/file?swarm=yes", SWARM, None),
            (&narrow, "http://h:8080/file?swarm=yes&more", DIRECT, None),
            (&narrow, "http://h/case", SWARM, None),
        ] {
            let rules = Rules::new(rules);
            assert_eq!(
                outcome(&rules, &Method::GET, url),
                (swarm, becomes.unwrap_or(url).to_owned()),
                "{url}"
            );
            // Rules apply only to GET.
            for method in [
                Method::HEAD,
                Method::POST,
                Method::PUT,
                Method::PATCH,
                Method::DELETE,
                Method::OPTIONS,
            ] {
                assert_eq!(
                    outcome(&rules, &method, url),
                    (DIRECT, url.to_owned()),
                    "{method} {url}"
                );
            }
        }
        assert_eq!(
            Rules::default().decide(&Method::GET, "http://h/any"),
            RuleDecision::SWARM
        );
        assert_eq!(
            Rules::default().decide(&Method::HEAD, "http://h/any"),
            RuleDecision::DIRECT
        );
    }
}
