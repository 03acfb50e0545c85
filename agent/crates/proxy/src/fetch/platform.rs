//! Selects the images of an index by their platform.

use std::fmt;
use std::str::FromStr;

use darter_common::image::ManifestEntry;
use darter_images::own_architecture;

/// The platforms whose images are selected from an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlatformFilter {
    /// All platforms.
    All,
    /// One platform. The strings are its OS, its architecture and an optional variant, in this
    /// order.
    One(Vec<String>),
}

impl PlatformFilter {
    /// Returns this node's platform.
    #[must_use]
    pub fn of_this_node() -> Self {
        Self::One(vec!["linux".to_owned(), own_architecture().to_owned()])
    }

    pub(super) fn matches(&self, entry: &ManifestEntry) -> bool {
        match (self, &entry.platform) {
            (Self::All, _) => true,
            // An entry without a platform matches any.
            (Self::One(_), None) => true,
            (Self::One(wanted), Some(listed)) => {
                let listed = [
                    Some(listed.os.as_str()),
                    Some(listed.architecture.as_str()),
                    listed
                        .variant
                        .as_deref()
                        .filter(|variant| !variant.is_empty())
                        .or(basic_variant(&listed.architecture)),
                ];
                wanted
                    .iter()
                    .zip(listed)
                    .all(|(wanted, listed)| Some(wanted.as_str()) == listed)
            }
        }
    }
}

/// Returns the variant that all CPUs of an architecture can run. Like containerd, the agent takes
/// an index's entry without a variant to have this one.
fn basic_variant(architecture: &str) -> Option<&'static str> {
    match architecture {
        "amd64" => Some("v1"),
        "arm64" => Some("v8"),
        _ => None,
    }
}

impl fmt::Display for PlatformFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all"),
            Self::One(fields) => f.write_str(&fields.join("/")),
        }
    }
}

impl FromStr for PlatformFilter {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let fields: Vec<String> = text.split('/').map(str::to_owned).collect();
        match fields.len() {
            1 if text == "all" => Ok(Self::All),
            2..=3 if fields.iter().all(|field| !field.is_empty()) => Ok(Self::One(fields)),
            _ => Err(()),
        }
    }
}

/// Returns a sort key that orders the entries of an index as containerd prefers them on `amd64` and
/// `arm64` nodes. A node unpacks the first one that suits it. The keys are:
///
/// - 0 for an architecture's basic variant, which all of its CPUs can run, such as `amd64/v1` or
///   `arm64/v8`;
/// - 1 for any other variant;
/// - 2 for an entry without a platform.
pub(super) fn preference_rank(entry: &ManifestEntry) -> u8 {
    let Some(platform) = &entry.platform else {
        return 2;
    };
    let variant = platform.variant.as_deref().unwrap_or_default();
    let is_basic_variant =
        variant.is_empty() || Some(variant) == basic_variant(&platform.architecture);
    // An `amd64` CPU can run `386` too, but should get `amd64`. So `386` ranks with the other
    // variants.
    u8::from(!is_basic_variant || platform.architecture == "386")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_matches_the_platforms_that_it_names() {
        let entry = |platform: &str| -> ManifestEntry {
            serde_json::from_str(&format!(r#"{{"digest":"d","size":1{platform}}}"#)).unwrap()
        };
        let arm = entry(r#","platform":{"os":"linux","architecture":"arm","variant":"v7"}"#);
        let amd = entry(r#","platform":{"os":"linux","architecture":"amd64"}"#);
        for (wanted, expected_for_arm_and_amd) in [
            ("all", [true, true]),
            ("linux/arm", [true, false]),
            ("linux/arm/v7", [true, false]),
            ("linux/arm/v6", [false, false]),
            ("linux/amd64", [false, true]),
            ("linux/amd64/v1", [false, true]),
            ("linux/amd64/v2", [false, false]),
        ] {
            let wanted: PlatformFilter = wanted.parse().unwrap();
            assert_eq!(
                [wanted.matches(&arm), wanted.matches(&amd)],
                expected_for_arm_and_amd,
                "{wanted}"
            );
            assert!(wanted.matches(&entry("")));
        }
        assert!(preference_rank(&amd) < preference_rank(&arm));
        assert!(preference_rank(&arm) < preference_rank(&entry("")));
        for wrong in ["", "linux", "linux/", "a/b/c/d"] {
            assert!(wrong.parse::<PlatformFilter>().is_err(), "{wrong}");
        }
    }
}
