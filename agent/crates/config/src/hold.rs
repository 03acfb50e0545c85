//! Section `hold`: the images, models and files that selected nodes must always have.
//!
//! A `source` or `nodes` that does not parse disables only its own entry, and leaves the
//! configuration valid. The same holds for a setting that does not suit the kind of source. Any
//! other mistake, such as a missing `source` or a value beyond a length limit below, makes the
//! whole configuration invalid.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use darter_common::bucket::{self, BucketName, Cloud};
use darter_common::image::{ARTIFACT_SCHEME, ImageReference};
use darter_common::labels::LabelSelector;
use darter_common::model::{self, FOR_SOURCES_WITH_FILES, FilePatterns, Model};
use darter_common::url::has_clear_host;
use http::Uri;

use super::read::{TreeReader, join_key_path};
use super::repositories::KEPT_COPIES_MAX;
use super::{quantity, scalar};

/// The maximum number of entries, chosen so that a node can report the state of every entry in one
/// message to another member.
pub const ENTRIES_MAX: usize = 64;

/// The maximum length of an entry's name. The Helm chart names the entry's volume claim
/// `darter-NAME`, which then fits into the 63 bytes of a Kubernetes label.
const NAME_BYTES_MAX: usize = 56;

/// The longest name of a namespace in Kubernetes.
const NAMESPACE_BYTES_MAX: usize = 63;

/// The longest value of `source` or `nodes`, enough for a signed URL.
const SOURCE_OR_NODES_BYTES_MAX: usize = 8192;

/// The default interval at which a node looks for a new revision of an entry's content.
const REFRESH_DEFAULT: Duration = Duration::from_secs(600);
/// The shortest `refresh` that an entry may set.
const REFRESH_MIN: Duration = Duration::from_secs(10);

/// The default `keep_old` of an entry for a number of nodes. Its folders move between nodes, so no
/// program relies on one.
const KEEP_OLD_FOR_NUMBER: Duration = Duration::from_secs(120);

/// The keys of an entry.
const KEYS: [&str; 12] = [
    "source",
    "include",
    "exclude",
    "nodes",
    "login_file",
    "endpoint",
    "metadata_service",
    "folder",
    "namespaces",
    "unpack",
    "refresh",
    "keep_old",
];

/// An image, a model or a file that the selected nodes must always have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldEntry {
    /// The entry's name, which is also the name of its held folder.
    pub name: String,
    /// The image's name, the model's name or the file's URL, as written. It may contain a secret.
    pub source: String,
    /// Selects the files of a model that the nodes must have.
    pub patterns: FilePatterns,
    /// The key `nodes`, as written.
    pub node_selector: String,
    /// The file with the credentials for the source's upstream.
    pub login_file: Option<PathBuf>,
    /// The URL of a bucket's store, if it is not the cloud's own.
    pub endpoint: Option<Uri>,
    /// Whether the cloud's metadata service may be asked for a bucket's credentials.
    pub metadata_service: bool,
    /// Whether a model or a file is also provided as a held folder: a directory that pods can
    /// mount.
    pub wants_held_folder: bool,
    /// The Kubernetes namespaces whose volume claims may mount the folder.
    pub namespaces: Vec<String>,
    /// Whether an image's layers are extracted into containerd's snapshots.
    pub unpack: bool,
    /// How often the upstream is asked for a new revision.
    pub refresh_interval: Duration,
    /// How long an old revision of the folder stays if no pod is known to have it mounted. With
    /// `None`, the time depends on whether the agent can see which revisions are mounted. The agent
    /// can see that if `cache.mount_table` is set, and pods mount the folder through volume claims
    /// (the entry has `namespaces`). An unmounted revision then stays for 2 minutes. Otherwise an
    /// old revision stays until the node reboots.
    ///
    /// Whether or not `keep_old` is set, a revision that is known to be unused is deleted sooner if
    /// its entry is removed, or if its space is needed.
    pub keep_old: Option<Duration>,
}

/// An entry's parsed `source`: the content that the nodes must have.
#[derive(Clone, Debug)]
pub enum HoldSource {
    /// An image.
    Image(ImageReference),
    /// A model on the hub that `endpoints.hf` names.
    Model(Model),
    /// A prefix or an object of a bucket.
    Bucket(BucketName),
    /// A folder of files in a registry.
    Artifact(ImageReference),
    /// A file.
    File(Uri),
}

/// An entry's parsed `nodes`: a label selector, a number, or a number and a selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldNodes {
    /// How many of the nodes with these labels hold the entry. With `None`, all of them do.
    pub count: Option<u8>,
    pub labels: LabelSelector,
}

impl FromStr for HoldNodes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (first, rest) = text.split_once(',').unwrap_or((text, "all"));
        let (count, labels) = match first.trim().parse::<i64>().map(u8::try_from) {
            Ok(Ok(count @ 1..=KEPT_COPIES_MAX)) => (Some(count), rest),
            Ok(_) => {
                return Err(format!(
                    "nodes: a number must be from 1 to {KEPT_COPIES_MAX}"
                ));
            }
            Err(_) => (None, text),
        };
        let labels = labels
            .parse()
            .map_err(|error| format!("nodes: {error}, or a number"))?;
        Ok(Self { count, labels })
    }
}

impl HoldEntry {
    /// Parses the source, and checks that the entry's other settings suit that kind of source.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn parsed_source(&self) -> Result<HoldSource, String> {
        let text = &self.source;
        let in_source = |error: &str| format!("source: {error}");
        let source = if text.starts_with(model::SCHEME) {
            HoldSource::Model(text.parse().map_err(|error: String| in_source(&error))?)
        } else if Cloud::of(text).is_some() {
            HoldSource::Bucket(text.parse().map_err(in_source)?)
        } else if text.starts_with(ARTIFACT_SCHEME) {
            HoldSource::Artifact(ImageReference::parse_artifact(text).map_err(in_source)?)
        } else if text.starts_with("http://") || text.starts_with("https://") {
            let url = text.parse::<Uri>().ok().filter(|url| {
                has_clear_host(text)
                    && url
                        .authority()
                        .is_some_and(|authority| !authority.as_str().contains('@'))
            });
            HoldSource::File(url.ok_or(
                "source: must be a valid URL with no user name or password in it; put credentials \
                 in login_file",
            )?)
        } else {
            let syntax_error = |_| {
                "source: is not an image, hf://ORG/MODEL, a URL, or a name with s3://, gs://, \
                 az:// or oci://"
            };
            HoldSource::Image(text.parse().map_err(syntax_error)?)
        };
        let is_bucket = matches!(source, HoldSource::Bucket(_));
        match source {
            HoldSource::Image(_) if self.wants_held_folder => Err(format!(
                "an image cannot be a folder. That is {FOR_SOURCES_WITH_FILES}"
            )),
            _ if self.unpack && !matches!(source, HoldSource::Image(_)) => {
                Err("unpack is for images".to_owned())
            }
            HoldSource::Image(_) | HoldSource::File(_) if !self.patterns.is_empty() => {
                Err(format!("include and exclude are {FOR_SOURCES_WITH_FILES}"))
            }
            HoldSource::Bucket(_) | HoldSource::Artifact(_) if !self.wants_held_folder => {
                Err("a bucket or an artifact is always held as a folder".to_owned())
            }
            _ if !is_bucket && (self.endpoint.is_some() || self.metadata_service) => {
                Err("endpoint and metadata_service are for s3://, gs:// and az://".to_owned())
            }
            source => Ok(source),
        }
    }

    /// Parses `nodes`, and checks that the entry's other settings suit it.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn nodes(&self) -> Result<HoldNodes, String> {
        let nodes: HoldNodes = self.node_selector.parse()?;
        if nodes.count.is_some() && (self.unpack || !self.namespaces.is_empty()) {
            return Err(
                "nodes: unpack and namespaces are for the nodes that run the pods, so \
                        select those by their labels, and not by a number"
                    .to_owned(),
            );
        }
        Ok(nodes)
    }
}

/// Reads the section, and warns of the entries that cannot work.
pub(super) fn read(reader: &mut TreeReader<'_>, warnings: &mut Vec<String>) -> Vec<HoldEntry> {
    const SECTION: &str = "hold";
    let raw_entries = reader.named_entries(SECTION);
    if raw_entries.len() > ENTRIES_MAX {
        reader.report_problem(SECTION, format!("has more than {ENTRIES_MAX} entries"));
    }
    let mut entries = Vec::new();
    for raw_entry in raw_entries {
        let path = join_key_path(SECTION, &raw_entry.key);
        if !is_kubernetes_name(&raw_entry.key, NAME_BYTES_MAX) {
            let message = format!(
                "a name has up to {NAME_BYTES_MAX} lowercase letters, digits and inner dashes"
            );
            reader.report_problem_at(&raw_entry.location, path.as_str(), message);
        }
        let Some(map) = reader.mapping_with_known_keys(&raw_entry.node, &path, &KEYS) else {
            continue;
        };
        let bounded_text = |text: &str| match text.len() {
            ..=SOURCE_OR_NODES_BYTES_MAX => Ok(text.to_owned()),
            _ => Err(format!("is longer than {SOURCE_OR_NODES_BYTES_MAX} bytes")),
        };
        let parse_refresh = |text: &str| match quantity::duration(text)? {
            refresh if refresh >= REFRESH_MIN => Ok(refresh),
            _ => Err("must be at least 10s".to_owned()),
        };
        let expected_source = "an image, hf://ORG/MODEL or a file's URL";
        let source = reader.required(
            map,
            &raw_entry.location,
            &path,
            "source",
            expected_source,
            bounded_text,
        );
        let [include, exclude] = ["include", "exclude"].map(|key| {
            reader.scalars(
                map.non_null_at_path(key),
                &join_key_path(&path, key),
                str::parse,
            )
        });
        let patterns = FilePatterns::new(include, exclude).unwrap_or_else(|message| {
            reader.report_problem_at(&raw_entry.location, path.as_str(), message);
            FilePatterns::default()
        });
        // The cache would neither keep such a source's small files nor serve it in an outage.
        let is_folder_by_default = source
            .as_ref()
            .is_some_and(|text| Cloud::of(text).is_some() || text.starts_with(ARTIFACT_SCHEME));
        let mut entry = HoldEntry {
            patterns,
            name: raw_entry.key.clone(),
            // Without a source, a problem has been reported, and no configuration is built.
            source: source.unwrap_or_default(),
            node_selector: reader
                .field(map, &path, "nodes", bounded_text)
                .unwrap_or_else(|| "all".to_owned()),
            login_file: reader.field(map, &path, "login_file", scalar::absolute_secret_file),
            endpoint: reader.field(map, &path, "endpoint", bucket::parse_endpoint),
            metadata_service: reader.field(map, &path, "metadata_service", scalar::boolean)
                == Some(true),
            wants_held_folder: reader
                .field(map, &path, "folder", scalar::boolean)
                .unwrap_or(is_folder_by_default),
            namespaces: reader.scalars(
                map.non_null_at_path("namespaces"),
                &join_key_path(&path, "namespaces"),
                parse_namespace,
            ),
            unpack: reader.field(map, &path, "unpack", scalar::boolean) == Some(true),
            refresh_interval: reader
                .field(map, &path, "refresh", parse_refresh)
                .unwrap_or(REFRESH_DEFAULT),
            keep_old: reader.field(map, &path, "keep_old", quantity::duration),
        };
        if entry.nodes().is_ok_and(|nodes| nodes.count.is_some()) {
            entry.keep_old.get_or_insert(KEEP_OLD_FOR_NUMBER);
        }
        if let Err(problem) = entry.parsed_source().and(entry.nodes()) {
            warnings.push(format!("{path} cannot work: {problem}"));
        }
        entries.push(entry);
    }
    entries
}

fn parse_namespace(text: &str) -> Result<String, String> {
    if is_kubernetes_name(text, NAMESPACE_BYTES_MAX) {
        Ok(text.to_owned())
    } else {
        Err("is not the name of a namespace".to_owned())
    }
}

/// Returns whether a text is a name as Kubernetes allows it: lower-case letters, digits and inner
/// dashes.
fn is_kubernetes_name(text: &str, bytes_max: usize) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=bytes_max).contains(&text.len())
        && text.bytes().all(is_allowed)
        && text.trim_matches('-') == text
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn parse(entries: &str) -> Result<Config, String> {
        let config = Config::parse(
            "f.yaml",
            &format!("hold: {{{entries}}}"),
            std::iter::empty(),
        );
        config.map_err(|problems| problems.to_string())
    }

    #[test]
    fn an_unusable_source_or_selector_is_a_warning() {
        for (entry, warning) in [
            ("source: 'hf://model'", "hf://ORG/MODEL"),
            ("source: 'team/two words'", "is not an image"),
            (
                "source: 'https://a:secret@files.example/a'",
                "no user name or password",
            ),
            ("source: alpine, folder: true", "cannot be a folder"),
            ("source: 'hf://a/b', unpack: true", "for images"),
            ("source: alpine, exclude: ['*.bin']", "for models"),
            ("source: 's3://b/../a'", "`..`"),
            ("source: 'oci://model'", "an artifact's name"),
            (
                "source: 's3://b/a', folder: false",
                "always held as a folder",
            ),
            ("source: alpine, metadata_service: true", "for s3://"),
            ("source: alpine, nodes: gpu", "nodes: expected `all`"),
            ("source: alpine, nodes: 0", "a number must be from 1"),
            ("source: alpine, nodes: '2,gpu'", "nodes: expected `all`"),
            ("source: alpine, nodes: 2, unpack: true", "not by a number"),
        ] {
            let config = parse(&format!("a: {{{entry}}}, b: {{source: alpine}}")).unwrap();
            let warnings = config.warnings.join("\n");
            assert!(
                warnings.contains("hold.a") && warnings.contains(warning),
                "{warnings}"
            );
            assert!(
                !warnings.contains("hold.b") && !warnings.contains("secret@"),
                "{warnings}"
            );
        }
    }

    #[test]
    fn a_name_must_be_valid_in_kubernetes() {
        for name in ["'..'", "a/b", "A", "-a", "''", ".darter", &"a".repeat(57)] {
            let error = parse(&format!("{name}: {{source: alpine}}")).unwrap_err();
            assert!(error.contains("lowercase"), "{error}");
        }
        let error = parse("a: {source: alpine, namespaces: [../b]}").unwrap_err();
        assert!(error.contains("hold.a.namespaces[0]"), "{error}");
    }
}
