//! Decides which requests the swarm may serve, and which are rewritten.
//!
//! The semantics are those of Dragonfly v1's `proxies`, whose configuration darter imports. Rules
//! are matched in order, unanchored, against the full URL. The first match wins, and its rewrite
//! also applies to direct requests. A *direct* request is one whose rule sets `direct`, and it
//! bypasses the swarm. So does a proxied request that matches no rule. Without any rules, the swarm
//! serves every blob requested by digest. A rule can send any file to the swarm.

use darter_common::registry::{RegistryPath, Resource, sibling_url};
use darter_config::{HostPattern, HostPort, RuleConfig};
use darter_tracker::Digest;
use http::Uri;
use http::uri::Scheme;

/// A placeholder digest for matching rules against a repository's blobs.
const ANY_BLOB: Digest = Digest::Sha256([0; 32]);

/// A URL that nobody requests. A rule that matches it is a catch-all: it sets the default for the
/// proxy's clients, and says nothing about any particular image.
const ANY_URL: &str = "https://host.invalid/";

/// Suffixes of packages, which the swarm serves to the mirror's clients without a rule. A package
/// repository's indexes and checksum files bypass the swarm, because they are small or compressed
/// in transit.
const PACKAGE_SUFFIXES: [&str; 14] = [
    ".aar", ".apk", ".conda", ".crate", ".deb", ".gem", ".jar", ".nupkg", ".rpm", ".tar.bz2",
    ".tar.gz", ".tgz", ".whl", ".zip",
];

/// The configured rules, in order.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    rules: Vec<RuleConfig>,
}

/// The result of matching a URL against the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RuleDecision<'a> {
    /// Whether the swarm may serve the URL if it is a path of a registry's API, such as a blob's or
    /// a manifest's.
    pub(crate) shares_registry_content: bool,
    /// Whether the swarm may serve the URL if it is any other file. This needs a matching rule,
    /// except for a package that a mirror's client asks for.
    pub(crate) shares_files: bool,
    /// Whether the operator explicitly excluded the swarm.
    pub(crate) operator_excludes_swarm: bool,
    /// Whether the scheme becomes https.
    pub(crate) use_https: bool,
    /// The host that replaces the URL's.
    pub(crate) redirect: Option<&'a HostPort>,
    /// The names of the query parameters that do not identify the file, separated by `&`.
    pub(crate) ignored_query_parameters: Option<&'a str>,
}

impl RuleDecision<'_> {
    /// Bypasses the swarm and rewrites nothing.
    pub(crate) const UNMATCHED: Self = Self {
        shares_registry_content: false,
        shares_files: false,
        operator_excludes_swarm: false,
        use_https: false,
        redirect: None,
        ignored_query_parameters: None,
    };
    /// Serves blobs from the swarm and rewrites nothing.
    pub(crate) const SWARM: Self = Self {
        shares_registry_content: true,
        ..Self::UNMATCHED
    };

    /// Returns the rewritten URL.
    ///
    /// # Errors
    /// If the result is not a valid URL. Validation of the configuration prevents this.
    pub(crate) fn rewrite(&self, url: Uri) -> Result<Uri, http::Error> {
        let mut parts = url.into_parts();
        if self.use_https {
            parts.scheme = Some(Scheme::HTTPS);
        }
        if let Some(host) = self.redirect {
            parts.authority = Some(host.to_string().parse()?);
        }
        Ok(Uri::from_parts(parts)?)
    }
}

impl Rules {
    /// Copies the rules from the configuration.
    pub(crate) fn new(rules: &[RuleConfig]) -> Self {
        Self {
            rules: rules.to_vec(),
        }
    }

    /// Returns the decision of the first rule that matches `url`. Without any rules, the swarm
    /// serves blobs.
    pub(crate) fn decide(&self, url: &str) -> RuleDecision<'_> {
        if self.rules.is_empty() {
            return RuleDecision::SWARM;
        }
        let Some(rule) = self.rules.iter().find(|rule| rule.regex.is_match(url)) else {
            return RuleDecision::UNMATCHED;
        };
        RuleDecision {
            shares_registry_content: !rule.direct,
            shares_files: !rule.direct,
            operator_excludes_swarm: rule.direct,
            use_https: rule.use_https,
            redirect: rule.replacement_host.as_ref(),
            ignored_query_parameters: rule.ignored_query_params.as_deref(),
        }
    }

    /// Matches a request of a client that uses the agent as an HTTP proxy. A rule for a
    /// repository's blobs also covers its manifests, unless another rule matches them. Users who
    /// write rules for blobs mean whole images.
    pub(crate) fn decide_proxied(&self, url: &Uri) -> RuleDecision<'_> {
        let text = url.to_string();
        match sample_blob_url(url) {
            Some(blob) if !self.rules.iter().any(|rule| rule.regex.is_match(&text)) => {
                RuleDecision {
                    shares_registry_content: self.decide(&blob).shares_registry_content,
                    ..RuleDecision::UNMATCHED
                }
            }
            _ => self.decide(&text),
        }
    }

    /// Matches a mirror request. `urls` are the URL that the client means and the one that is
    /// contacted, and a rule may match either. The swarm serves images and packages without a rule.
    /// Nothing is rewritten.
    pub(crate) fn decide_mirrored(&self, urls: [&Uri; 2]) -> RuleDecision<'_> {
        let first_match = |texts: &[String]| {
            let matches = |rule: &&RuleConfig| texts.iter().any(|text| rule.regex.is_match(text));
            self.rules.iter().find(matches)
        };
        let is_specific = |rule: &&RuleConfig| !rule.regex.is_match(ANY_URL);
        let rule = first_match(&urls.map(Uri::to_string));
        let blob_urls: Vec<String> = urls.into_iter().filter_map(sample_blob_url).collect();
        let blob_rule = first_match(&blob_urls);
        // A catch-all rule does not keep the images of a mirror's clients out of the swarm.
        let image_rule = rule.filter(is_specific).or(blob_rule.filter(is_specific));
        let [client_url, _] = urls;
        let is_package = PACKAGE_SUFFIXES
            .iter()
            .any(|suffix| client_url.path().ends_with(suffix));
        RuleDecision {
            shares_registry_content: !image_rule.is_some_and(|rule| rule.direct),
            shares_files: rule.map_or(is_package, |rule| !rule.direct),
            operator_excludes_swarm: rule.or(image_rule).is_some_and(|rule| rule.direct),
            ignored_query_parameters: rule.and_then(|rule| rule.ignored_query_params.as_deref()),
            ..RuleDecision::UNMATCHED
        }
    }

    /// Returns the redirect targets of the rules. They count as trusted registries, like those that
    /// the configuration lists.
    pub(crate) fn redirect_hosts(&self) -> impl Iterator<Item = HostPattern> {
        let hosts = self
            .rules
            .iter()
            .filter_map(|rule| rule.replacement_host.clone());
        hosts.map(HostPattern::from)
    }
}

/// Returns the URL of a placeholder blob in the same repository, if `url` is that of a manifest.
fn sample_blob_url(url: &Uri) -> Option<String> {
    RegistryPath::parse(url.path()).filter(RegistryPath::is_manifest)?;
    Some(sibling_url(url, Resource::Blob(ANY_BLOB))?.to_string())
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
            replacement_host: None,
            ignored_query_params: None,
        }
    }

    fn redirect(regex: &str, direct: bool, use_https: bool, host: &str) -> RuleConfig {
        RuleConfig {
            replacement_host: Some(host.parse().unwrap()),
            ..rule(regex, direct, use_https)
        }
    }

    /// Returns whether the swarm may serve the request, and the rewritten URL.
    fn outcome(rules: &Rules, url: &str) -> (bool, String) {
        let decision = rules.decide(url);
        (
            decision.shares_registry_content,
            decision.rewrite(url.parse().unwrap()).unwrap().to_string(),
        )
    }

    #[test]
    fn only_a_rule_about_an_image_keeps_a_mirrored_pull_out_of_the_swarm() {
        let blob = format!("blobs/{ANY_BLOB}");
        for (rules, uses_swarm) in [
            (vec![], true),
            (vec![rule("[.]deb$", false, false)], true),
            (vec![rule("", true, false)], true),
            (vec![rule(".", true, false)], true),
            (vec![rule("/team/", true, false)], false),
            (vec![rule("//cache/", true, false)], false),
            (vec![rule("//r/v2/team/app/blobs", true, false)], false),
            (
                vec![rule("/app/", false, false), rule("/team/", true, false)],
                true,
            ),
        ] {
            for rest in [&blob, "manifests/1"] {
                let url = |host| {
                    format!("https://{host}/v2/team/app/{rest}")
                        .parse()
                        .unwrap()
                };
                let rules = Rules::new(&rules);
                let decision = rules.decide_mirrored([&url("r"), &url("cache")]);
                assert_eq!(
                    decision.shares_registry_content, uses_swarm,
                    "{rules:?} {rest}"
                );
            }
        }
    }

    /// Dragonfly v1's TestMatch, plus behaviour of its code that the test does not cover.
    #[test]
    fn rules_match_as_in_dragonfly_v1() {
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
                outcome(&rules, url),
                (swarm, becomes.unwrap_or(url).to_owned()),
                "{url}"
            );
        }
        assert_eq!(Rules::default().decide("http://h/any"), RuleDecision::SWARM);
    }
}
