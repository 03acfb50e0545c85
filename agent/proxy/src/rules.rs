//! Which requests of a proxied client the swarm may answer, and which are rewritten on the way.
//!
//! Dragonfly v1's table: rules are tried in order on the full URL, unanchored, for GET alone; the first that matches
//! decides; a rewrite holds for direct requests too. Where rules are given and none matches, the request is direct;
//! where none are given, every blob by digest is the swarm's.
//! A rule may be about any file; v1 gave to the swarm whatever one matched.

use darter_common::metrics::Miss;
use darter_config::{HostPattern, HostPort, Rule};
use http::uri::{PathAndQuery, Scheme};
use http::{Method, Uri};

use super::route::{Route, route};

/// The name of a blob, as rules see it.
const ANY_BLOB: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";

/// The endings of packages, which a mirror shares without a rule. Indexes and checksums are small or compressed on the way, so they pass.
const PACKAGES: [&str; 14] = [
    ".aar", ".apk", ".conda", ".crate", ".deb", ".gem", ".jar", ".nupkg", ".rpm", ".tar.bz2",
    ".tar.gz", ".tgz", ".whl", ".zip",
];

/// The rules, ready to be asked.
#[derive(Debug, Default)]
pub struct Rules(Vec<Rule>);

/// What the rules say about a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision<'a> {
    /// Whether the swarm may answer if the URL is a blob's.
    pub blobs: bool,
    /// Whether the swarm may answer if it is any other file's: only if a rule is about it.
    pub files: bool,
    /// Whether the operator has said that the swarm may not.
    pub direct: bool,
    /// Whether the scheme becomes https.
    pub use_https: bool,
    /// The host that takes the place of the URL's.
    pub redirect: Option<&'a HostPort>,
    /// Parameters that do not tell files apart.
    pub filter: Option<&'a str>,
}

impl Decision<'_> {
    /// Neither for the swarm nor rewritten.
    pub const DIRECT: Self = Self {
        blobs: false,
        files: false,
        direct: false,
        use_https: false,
        redirect: None,
        filter: None,
    };
    /// Blobs are for the swarm, and nothing is rewritten.
    pub const SWARM: Self = Self {
        blobs: true,
        ..Self::DIRECT
    };

    /// Why the swarm may not answer.
    pub(super) fn miss(&self) -> Miss {
        if self.direct {
            Miss::Direct
        } else {
            Miss::Unruled
        }
    }

    /// The URL after the rewrite.
    ///
    /// # Errors
    /// If the parts do not make a URL, which the checks of the configuration rule out.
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
    /// Takes the rules of the configuration.
    #[must_use]
    pub fn new(rules: &[Rule]) -> Self {
        Self(rules.to_vec())
    }

    /// What to do with a request for this URL.
    #[must_use]
    pub fn decide(&self, method: &Method, url: &str) -> Decision<'_> {
        if method != Method::GET {
            return Decision::DIRECT;
        }
        if self.0.is_empty() {
            return Decision::SWARM;
        }
        self.0
            .iter()
            .find(|rule| rule.regex.is_match(url))
            .map_or(Decision::DIRECT, |rule| Decision {
                blobs: !rule.direct,
                files: !rule.direct,
                direct: rule.direct,
                use_https: rule.use_https,
                redirect: rule.redirect.as_ref(),
                filter: rule.filter.as_deref(),
            })
    }

    /// The same for a request to a mirror: images and packages go to the swarm, other files if a rule names them. Nothing is rewritten.
    pub(super) fn decide_mirrored(&self, method: &Method, url: &Uri) -> Decision<'_> {
        let Decision {
            files,
            direct,
            filter,
            ..
        } = self.decide(method, &url.to_string());
        let is_package = PACKAGES.iter().any(|ending| url.path().ends_with(ending));
        Decision {
            files: files || is_package && !direct,
            direct,
            filter,
            ..Decision::SWARM
        }
    }

    /// The same, where a rule about the blobs of a repository is one about its manifests as well, unless a rule names these. People
    /// write rules about blobs, and mean images.
    pub(super) fn decide_image(&self, method: &Method, url: &Uri) -> Decision<'_> {
        let text = url.to_string();
        let named = self.0.iter().any(|rule| rule.regex.is_match(&text));
        match text.rsplit_once("/manifests/") {
            Some((repository, _))
                if !named && matches!(route(url.path()), Route::Manifest { .. }) =>
            {
                let blob = format!("{repository}/blobs/{ANY_BLOB}");
                Decision {
                    blobs: self.decide(method, &blob).blobs,
                    ..Decision::DIRECT
                }
            }
            _ => self.decide(method, &text),
        }
    }

    /// The hosts that requests may be redirected to; who named them there wants them reached.
    pub(super) fn redirect_hosts(&self) -> impl Iterator<Item = HostPattern> {
        let hosts = self.0.iter().filter_map(|rule| rule.redirect.clone());
        hosts.map(HostPattern::from)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn rule(regex: &str, direct: bool, use_https: bool) -> Rule {
        Rule {
            regex: regex.parse().unwrap(),
            direct,
            use_https,
            redirect: None,
            filter: None,
        }
    }

    fn redirect(regex: &str, direct: bool, use_https: bool, host: &str) -> Rule {
        Rule {
            redirect: Some(host.parse().unwrap()),
            ..rule(regex, direct, use_https)
        }
    }

    /// What becomes of a GET: whether the swarm may answer it, and what it has become.
    fn outcome(rules: &Rules, method: &Method, url: &str) -> (bool, String) {
        let decision = rules.decide(method, url);
        (
            decision.blobs,
            decision.rewrite(url.parse().unwrap()).unwrap().to_string(),
        )
    }

    /// Dragonfly v1's TestMatch, and what its code does beyond that.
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
            // An expression is searched anywhere in the URL, and where none is found the request is direct.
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
            // The first match decides, and nothing of a later one is added.
            (&five, "http://h/a", SWARM, None),
            (&five, "http://h/a/b", DIRECT, None),
            (&five, "http://h/a/c", SWARM, None),
            (&five, "http://h/a/d", SWARM, Some("https://h/a/d")),
            (&five, "http://h/a/e", SWARM, None),
            (&five, "http://h/x/a", SWARM, None),
            (&five, "http://h/other", DIRECT, None),
            (&moved, "http://h/a/f", SWARM, Some("http://r/a/f")),
            // Rewrites hold for direct requests too; scheme, path and query stay unless a rule says otherwise.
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
            // Nothing else than a GET is touched, whatever it matches.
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
            Decision::SWARM
        );
        assert_eq!(
            Rules::default().decide(&Method::HEAD, "http://h/any"),
            Decision::DIRECT
        );
    }
}
