//! The kubelet's patterns for repositories, such as `*.dkr.ecr.*.amazonaws.com` or
//! `registry.example.org:5000/team`.

/// A parsed pattern. `matches` parses the repository that it is given into this type too.
#[derive(Clone, Debug)]
pub(crate) struct ImagePattern {
    /// In lower case. Each `*` stands for any characters within one DNS label, the text between two
    /// dots.
    host: String,
    /// Empty if the parsed text has no port. Also empty for 443, because darter's image names omit
    /// it.
    port: String,
    /// Either empty, or begins with a slash. A `*` is no wildcard here.
    path: String,
}

impl ImagePattern {
    /// Parses a URL without a scheme. Returns `None` if its host or port is malformed.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.split(['?', '#']).next()?;
        let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let server = authority.rsplit('@').next()?;
        let (host, port) = match server.rsplit_once(':') {
            // The colons of a bracketed IPv6 address do not start a port.
            Some(host_and_port) if !server.ends_with(']') => host_and_port,
            _ => (server, ""),
        };
        let is_valid = port.bytes().all(|byte| byte.is_ascii_digit())
            && host.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| Self {
            host: host.to_ascii_lowercase(),
            port: if port == "443" { "" } else { port }.to_owned(),
            path: path.to_owned(),
        })
    }

    /// Parses the key under which a pull Secret or a credential provider's response lists a
    /// password. Unlike a pattern in `matchImages` of a provider's configuration, the key may be
    /// the URL of the registry's API. Its scheme and API version are dropped, so
    /// `https://r.example/v2/team` becomes `r.example/team`.
    pub(crate) fn parse_key(key: &str) -> Option<Self> {
        let schemeless = key.strip_prefix("https://").or(key.strip_prefix("http://"));
        let mut pattern = Self::parse(schemeless.unwrap_or(key))?;
        if pattern.path.starts_with("/v1/") || pattern.path.starts_with("/v2/") {
            pattern.path.drain(.."/v2".len());
        }
        if pattern.path == "/" {
            pattern.path.clear();
        }
        Some(pattern)
    }

    /// Returns whether the pattern covers `repository`, which includes its registry, as in
    /// `r.example/team/app`. The pattern's path must be a prefix of the repository's, but need not
    /// end at a slash, so `/team` covers `/teams/app`.
    pub(crate) fn matches(&self, repository: &str) -> bool {
        let Some(target) = Self::parse(repository) else {
            return false;
        };
        let globs = self.host.split('.');
        let labels = target.host.split('.');
        self.port == target.port
            && target.path.starts_with(&self.path)
            && globs.clone().count() == labels.clone().count()
            && globs
                .zip(labels)
                .all(|(glob, label)| glob_matches(glob, label))
    }

    /// Returns the text by which the kubelet sorts the keys of passwords (see `parse_key`). The
    /// kubelet tries them in descending order, which puts a longer path before a shorter one, and a
    /// literal label before a wildcard.
    pub(crate) fn sort_key(&self) -> String {
        let colon = if self.port.is_empty() { "" } else { ":" };
        format!("{}{colon}{}{}", self.host, self.port, self.path)
    }
}

/// Returns whether `label` matches `glob`, in which each `*` stands for any characters.
fn glob_matches(glob: &str, label: &str) -> bool {
    let Some((start, rest)) = glob.split_once('*') else {
        return glob == label;
    };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = label
        .strip_prefix(start)
        .and_then(|rest| rest.strip_suffix(end));
    inner
        .and_then(|inner| middle.split('*').try_fold(inner, text_after))
        .is_some()
}

/// Returns what follows the first occurrence of `needle`.
fn text_after<'a>(text: &'a str, needle: &str) -> Option<&'a str> {
    text.get(text.find(needle)? + needle.len()..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_by_labels_port_and_path() {
        for (pattern, repository, is_match) in [
            ("r.example", "r.example/a", true),
            ("R.Example", "r.example/a", true),
            ("r.example", "r.example.org/a", false),
            ("*.example", "r.example/a", true),
            ("*.example", "a.r.example/a", false),
            ("*.r.example", "r.example/a", false),
            ("*.dkr.*.example", "1.dkr.eu-1.example/a", true),
            ("r.*", "r.example/a", true),
            ("app*.example", "app.example/a", true),
            ("*-docker.example", "eu-docker.example/a", true),
            ("*-docker.example", "eu-maven.example/a", false),
            ("a*b*c*d.example", "axbxcxd.example/a", true),
            ("a*b*c*d.example", "axcxbxd.example/a", false),
            ("ab*ba.example", "aba.example/a", false),
            ("r.example", "r.example:5000/a", false),
            ("r.*", "r.example:5000/a", false),
            ("r.example:5000", "r.example/a", false),
            ("*.example:5000", "r.example:5000/a", true),
            ("r.example:443", "r.example/a", true),
            ("[::1]:5000", "[::1]:5000/a", true),
            ("[::1]", "[::1]:5000/a", false),
            ("r.example/team", "r.example/team/a", true),
            ("r.example/team", "r.example/teams/a", true),
            ("r.example/team/", "r.example/teams/a", false),
            ("r.example/*", "r.example/a", false),
            ("https://r.example", "r.example/a", false),
        ] {
            let parsed = ImagePattern::parse(pattern).unwrap();
            assert_eq!(parsed.matches(repository), is_match, "{pattern}");
        }
        for malformed in ["r.example:*", "r.example:http", "r example"] {
            assert!(ImagePattern::parse(malformed).is_none(), "{malformed}");
        }
    }

    #[test]
    fn a_key_loses_its_scheme_and_api_version() {
        for (key, normalised) in [
            ("https://r.example", "r.example"),
            ("http://r.example:5000/", "r.example:5000"),
            ("https://r.example/v1/", "r.example"),
            ("r.example/v2/", "r.example"),
            ("r.example/v2/team/", "r.example/team/"),
            ("r.example/v2", "r.example/v2"),
            ("https://user@r.example/team?a#b", "r.example/team"),
        ] {
            assert_eq!(ImagePattern::parse_key(key).unwrap().sort_key(), normalised);
        }
    }
}
