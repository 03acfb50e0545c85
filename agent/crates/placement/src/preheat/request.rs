//! A preheat's request: its JSON, the order that follows from it, and its ID.

use std::collections::BTreeMap;
use std::time::Duration;

use darter_common::bucket::{Cloud, parse_endpoint};
use darter_common::image::{ARTIFACT_SCHEME, ImageReference};
use darter_common::model::FilePatterns;
use darter_common::registry::RegistryPath;
use darter_common::url::{UNCLEAR_HOST_MESSAGE, has_clear_host};
use darter_config::KEPT_COPIES_MAX;
use darter_proxy::fetch::{Credentials, FetchError, Fetcher, FileIdentity, PlatformFilter, Source};
use darter_sources::bucket::{BucketAccess, BucketLogin, BucketSource};
use darter_swarm::hash::add_field;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::order::{Destination, Lifetime, Nodes, Order, UNPACK_WAIT, manifest_url};
use crate::reconciler::Reconciler;

/// Replaces `UNPACK_WAIT` if only the repository's `unpack` setting in the configuration asks for
/// unpacking. The request may then come from the Harbor registry, which counts a preheat as failed
/// after 30 minutes.
const IMPLICIT_UNPACK_WAIT: Duration = Duration::from_secs(25 * 60);

/// The kind of content to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PreheatKind {
    /// All blobs of an image, named by the URL of its manifest.
    Image,
    /// The file at a URL.
    File,
    /// The files of a model, named as `hf://ORG/MODEL`, or with `s3://`, `gs://`, `az://` or `oci://`.
    Model,
}

/// A preheat request. The Harbor registry sends such requests too, with further fields. Those are
/// ignored, because they repeat parts of the URL.
#[derive(Clone, Serialize, Deserialize)]
pub struct PreheatRequest {
    /// The kind of content.
    #[serde(rename = "type")]
    pub kind: PreheatKind,
    /// The URL of the content.
    pub url: String,
    /// Query parameters to ignore when identifying a file, separated by `&`.
    #[serde(default)]
    pub filter: Option<String>,
    /// Distinguishes files that have the same URL.
    #[serde(default)]
    pub identifier: Option<String>,
    /// Headers to send to the upstream. They may contain credentials.
    #[serde(default)]
    pub headers: BTreeMap<String, serde_json::Value>,
    /// The platform to select from an image index: `linux/arm64`, or `all`. Defaults to this
    /// node's.
    #[serde(default)]
    pub platform: Option<String>,
    /// The target nodes: `all`, a number of nodes, `zone=NAME` or a label selector. This node is
    /// always a target, and a number includes it. Defaults to this node only.
    #[serde(default)]
    pub nodes: Option<String>,
    /// The number of nodes that keep the image pinned until `darter images --release`.
    #[serde(default)]
    pub keep: Option<u8>,
    /// Whether the nodes also unpack the image. Harbor cannot send this field, so the default is
    /// the repository's `unpack` setting.
    #[serde(default)]
    pub unpack: Option<bool>,
    /// The patterns for the files of a model that are fetched. Defaults to all files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub include: Vec<String>,
    /// The patterns for the files of a model that are skipped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// The URL of a bucket's store, if it is not the cloud's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// A bucket's credentials. Without a key, the agent uses its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<BucketLogin>,
    /// Whether the agent may ask the cloud's metadata service for a bucket's credentials.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub metadata_service: bool,
}

impl PreheatRequest {
    /// Returns a request for this node only, without options.
    #[must_use]
    pub fn new(kind: PreheatKind, url: String) -> Self {
        Self {
            kind,
            url,
            filter: None,
            identifier: None,
            headers: BTreeMap::new(),
            platform: None,
            nodes: None,
            keep: None,
            unpack: None,
            include: Vec::new(),
            exclude: Vec::new(),
            endpoint: None,
            variables: None,
            metadata_service: false,
        }
    }

    /// The error says what is wrong with the request's credentials.
    pub(super) fn credentials(&self, source: &Source) -> Result<Credentials, String> {
        if let Source::Bucket(bucket) = source {
            return Ok(Credentials {
                bucket: self.bucket_login(bucket)?,
                ..Credentials::default()
            });
        }
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            let value = value.as_str().ok_or("a header value is not a string")?;
            let name = name.parse::<HeaderName>();
            let value = HeaderValue::from_bytes(value.as_bytes());
            let (Ok(name), Ok(value)) = (name, value) else {
                return Err("a header has an invalid name or value".into());
            };
            headers.insert(name, value);
        }
        Ok(headers.into())
    }

    /// The agent's own credentials go only to the store that its own environment names.
    fn bucket_login(&self, bucket: &BucketSource) -> Result<BucketLogin, String> {
        let cloud = bucket.name.cloud;
        let login = self.variables.clone().unwrap_or_default().portable(cloud);
        let own = BucketLogin::from_environment(cloud);
        let without_slash = |url: &str| url.trim_end_matches('/').to_owned();
        let endpoint = self.endpoint.as_deref().map(without_slash);
        let is_own_endpoint = endpoint.is_none() || endpoint == own.endpoint().map(without_slash);
        if is_own_endpoint && !login.names_other_store_than(&own) {
            return Ok(login.or_environment(cloud));
        }
        if self.metadata_service {
            return Err("a preheat sends the node's identity to no endpoint that it names".into());
        }
        Ok(login)
    }

    /// Validates the request. The error says what is wrong with it.
    pub(super) fn order(&self, reconciler: &Reconciler) -> Result<Order, String> {
        let source = self.source(reconciler.proxy.fetcher())?;
        let nodes = match self.nodes.as_deref().map(str::parse).transpose()? {
            Some(_) if reconciler.commander.is_none() => {
                return Err("this agent has no peers: it has no secret".into());
            }
            Some(selector) => Nodes::Selected(selector),
            None => Nodes::This,
        };
        let image = source.image_name();
        let lifetime = match self.keep {
            None => Lifetime::Once,
            Some(copies @ 1..=KEPT_COPIES_MAX) if image.is_some() => Lifetime::Kept { copies },
            Some(_) => {
                return Err(format!(
                    "keep is for images, on 1 to {KEPT_COPIES_MAX} nodes; a model or a file needs \
                     an entry of hold, with a number as its nodes"
                ));
            }
        };
        let repositories = reconciler.images.repositories();
        let snapshots_within = |wait| Destination::Snapshots {
            deadline: Instant::now() + wait,
        };
        let destination = match (self.unpack, image) {
            (Some(true), None) => return Err("unpack is for images".into()),
            (Some(true), Some(_)) => snapshots_within(UNPACK_WAIT),
            (None, Some(name)) if repositories.policy(name.qualified_repository()).unpack => {
                snapshots_within(IMPLICIT_UNPACK_WAIT)
            }
            _ => Destination::Cache,
        };
        Ok(Order {
            source,
            nodes,
            lifetime,
            destination,
        })
    }

    fn source(&self, fetcher: &Fetcher) -> Result<Source, String> {
        let patterns = self.patterns()?;
        Ok(match self.kind {
            PreheatKind::Image => {
                let url = fetcher.with_mirror_scheme(self.parsed_url()?);
                if !RegistryPath::parse(url.path()).is_some_and(|path| path.is_manifest()) {
                    return Err("url is not a manifest URL: .../v2/NAME/manifests/TAG".into());
                }
                let platform = match &self.platform {
                    Some(text) => text.parse(),
                    None => Ok(PlatformFilter::of_this_node()),
                };
                let platform =
                    platform.map_err(|()| "platform must be all or look like linux/amd64")?;
                Source::Image(url, platform)
            }
            PreheatKind::File => {
                let identity = FileIdentity {
                    filter: self.filter.clone().unwrap_or_default(),
                    identifier: self.identifier.clone().unwrap_or_default(),
                };
                Source::File(self.parsed_url()?, identity)
            }
            PreheatKind::Model if Cloud::of(&self.url).is_some() => Source::Bucket(BucketSource {
                name: self.url.parse()?,
                patterns,
                access: BucketAccess {
                    endpoint: self.endpoint.as_deref().map(parse_endpoint).transpose()?,
                    metadata_service: self.metadata_service,
                },
            }),
            PreheatKind::Model if self.url.starts_with(ARTIFACT_SCHEME) => {
                let name = ImageReference::parse_artifact(&self.url)?;
                Source::Artifact(manifest_url(fetcher, &name)?, patterns)
            }
            PreheatKind::Model if fetcher.hub_url().is_none() => {
                return Err(FetchError::NoHub.to_string());
            }
            PreheatKind::Model => Source::Model(self.url.parse()?, patterns),
        })
    }

    fn parsed_url(&self) -> Result<Uri, &'static str> {
        let url: Uri = self.url.parse().map_err(|_| "url is not a valid URL")?;
        match url.scheme_str() {
            Some("http" | "https") if has_clear_host(&self.url) => Ok(url),
            Some("http" | "https") => Err(UNCLEAR_HOST_MESSAGE),
            _ => Err("url must use http or https"),
        }
    }

    fn patterns(&self) -> Result<FilePatterns, String> {
        let parse = |texts: &[String]| {
            texts
                .iter()
                .map(|text| text.parse())
                .collect::<Result<_, _>>()
        };
        let patterns = FilePatterns::new(parse(&self.include)?, parse(&self.exclude)?)?;
        if self.kind != PreheatKind::Model && !patterns.is_empty() {
            return Err("include and exclude are for models".into());
        }
        Ok(patterns)
    }
}

/// Derives a preheat's ID from its `id_without_headers` and from the request's headers. Requests
/// with the same ID share one preheat. The headers are included because they may contain
/// credentials, and a user must not get the result of another user's preheat. IDs are logged, and
/// the secret `salt` keeps a reader of the log from testing guessed passwords against the IDs.
pub(super) fn preheat_id(
    id_without_headers: &str,
    request: &PreheatRequest,
    salt: &[u8; 32],
) -> String {
    if request.headers.is_empty() && request.variables.is_none() {
        return id_without_headers.to_owned();
    }
    let hash_input =
        serde_json::json!([id_without_headers, request.headers, request.variables]).to_string();
    blake3::keyed_hash(salt, hash_input.as_bytes()).to_hex()[..32].to_owned()
}

/// Derives an ID from everything in a request but its headers. `unpacks` replaces `request.unpack`,
/// because the configuration may have decided that the image is unpacked.
pub(super) fn id_without_headers(request: &PreheatRequest, unpacks: bool) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("darter: a preheat");
    let options = [&request.filter, &request.identifier, &request.platform]
        .map(|option| option.as_deref().unwrap_or_default());
    let nodes = request.nodes.as_deref();
    let kind = match request.kind {
        PreheatKind::Image => "image",
        PreheatKind::File => "file",
        PreheatKind::Model => "model",
    };
    for field in [kind, request.url.as_str()]
        .into_iter()
        .chain(options)
        .chain(nodes)
        .chain(unpacks.then_some("unpack"))
        .chain(request.endpoint.as_deref())
        .chain(request.metadata_service.then_some("metadata service"))
    {
        add_field(&mut hasher, field.as_bytes());
    }
    hasher.update(request.keep.as_slice());
    for (kind, patterns) in [("include", &request.include), ("exclude", &request.exclude)] {
        for pattern in patterns {
            add_field(&mut hasher, format!("{kind} {pattern}").as_bytes());
        }
    }
    hasher.finalize().to_hex()[..32].to_owned()
}
