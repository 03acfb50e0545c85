//! The kinds of content that agents share, each with the request that fetches it.

use std::fs;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use darter_common::hash::sha256;
use darter_common::image::{OCI_CONFIG, OCI_LAYER, OCI_MANIFEST};
use http_body_util::BodyExt as _;
use serde_json::json;

use super::node::{ReleaseNode, send, text};
use super::source::{
    LOGIN, NAMED, PORT, PRIVATE, SampleBytes, SampleResource, SampleSource, UNNAMED_HOST,
};

pub(crate) const IMAGE: &str = "image";
pub(crate) const UNNAMED_IMAGE: &str = "image of an unnamed registry";
pub(crate) const PRIVATE_IMAGE: &str = "image with a login";
pub(crate) const RULE: &str = "rule";
pub(crate) const MODEL: &str = "model";

/// The kinds that one request caches. A record lists those that its release has.
pub(crate) const KINDS: [&str; 18] = [
    IMAGE,
    UNNAMED_IMAGE,
    "get",
    "get --digest",
    "get --filter",
    "get with a rule's filter",
    "get --identifier",
    "get with a login",
    "get with an unknown header",
    RULE,
    "rule without a length",
    "rule with a filter",
    "rule with a signed URL",
    "rule with a login",
    "rule with Maven's headers",
    MODEL,
    "model's file without a digest",
    "package",
];

/// The path of a model's only file.
pub(crate) const MODEL_FILE: &str = "file";

const SIGNATURE: &str = "?Expires=4000000000&Signature=a";
const FILTER: [&str; 2] = ["--filter", "Expires&Signature"];
const COMMIT: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

/// A client's way to a piece of content.
#[derive(Debug)]
enum ContentRequest {
    /// A request to the proxy's port.
    Http(String, &'static [(&'static str, &'static str)]),
    /// The targets of a manifest and its layer, and the headers of both requests.
    Image([String; 2], &'static [(&'static str, &'static str)]),
    /// The arguments of `darter get`.
    Get(Vec<String>),
    /// The path of an index's page that links to the file.
    Package(String),
}

/// One piece of content at the source.
#[derive(Debug)]
pub(crate) struct SampleContent {
    pub(crate) bytes: Arc<SampleBytes>,
    /// The name of its repository, project or file.
    pub(crate) name: String,
    request: ContentRequest,
}

impl SampleContent {
    /// Adds content of one of the [`KINDS`], or a [`PRIVATE_IMAGE`], to the source. Each `tag`
    /// gives other bytes.
    pub(crate) fn add(source: &SampleSource, kind: &str, tag: &str, length: u64) -> Result<Self> {
        let name = format!("{kind}{tag}").to_lowercase();
        let name = name.replace(|it: char| !it.is_ascii_alphanumeric(), "");
        let bytes = SampleBytes::new(&name, length);
        let publish = |path: &str, headers: &[(&'static str, &str)]| {
            source.add(path, SampleResource::File(bytes.clone()), headers);
        };
        let file = |folder: &str| {
            publish(&format!("/{folder}/{name}"), &[("etag", "\"1\"")]);
            format!("http://{NAMED}/{folder}/{name}")
        };
        let get = |url: String, options: &[&str]| {
            let options = options.iter().map(|it| (*it).to_owned());
            ContentRequest::Get(options.chain([url]).collect())
        };
        let model = |tag: &str| {
            let headers = [("etag", &*format!("\"{tag}\"")), ("x-repo-commit", COMMIT)];
            for revision in ["main", COMMIT] {
                publish(
                    &format!("/org/{name}/resolve/{revision}/{MODEL_FILE}"),
                    &headers,
                );
            }
            ContentRequest::Http(format!("/hf/org/{name}/resolve/main/{MODEL_FILE}"), &[])
        };
        let request = match kind {
            IMAGE => {
                let paths = add_image(source, &name, &bytes);
                ContentRequest::Image(paths.map(|path| format!("{path}?ns={NAMED}")), &[])
            }
            PRIVATE_IMAGE => {
                let paths = add_image(source, &format!("{PRIVATE}{name}"), &bytes);
                ContentRequest::Image(paths.map(|path| format!("{path}?ns={NAMED}")), &[LOGIN])
            }
            UNNAMED_IMAGE => {
                let url = |path| format!("http://{UNNAMED_HOST}:{PORT}{path}");
                ContentRequest::Image(add_image(source, &name, &bytes).map(url), &[])
            }
            "get" => get(file("files"), &[]),
            "get --digest" => get(file("files"), &["--digest", &bytes.digest().to_string()]),
            "get --filter" => get(file("files") + SIGNATURE, &FILTER),
            "get with a rule's filter" => get(file("filtered") + SIGNATURE, &FILTER),
            "get --identifier" => get(file("files"), &["--identifier", "1"]),
            "get with a login" => get(file("files"), &["--header", "Authorization: Bearer a"]),
            "get with an unknown header" => get(file("files"), &["--header", "X-Team: a"]),
            RULE => ContentRequest::Http(file("ruled"), &[]),
            "rule without a length" => {
                let path = format!("/ruled/{name}");
                let body = bytes.clone();
                source.add(&path, SampleResource::Stream(body), &[("etag", "\"1\"")]);
                ContentRequest::Http(format!("http://{NAMED}{path}"), &[])
            }
            "rule with a filter" => ContentRequest::Http(file("filtered") + SIGNATURE, &[]),
            "rule with a signed URL" => ContentRequest::Http(file("ruled") + SIGNATURE, &[]),
            "rule with a login" => {
                ContentRequest::Http(file("ruled"), &[("authorization", "Bearer a")])
            }
            "rule with Maven's headers" => {
                let headers = &[("cache-store", "no-store"), ("expires", "0")];
                ContentRequest::Http(file("ruled"), headers)
            }
            MODEL => {
                let oid = bytes.digest().hex();
                // Without a tag the hub has no API, so only the stored bytes show the digest.
                if !tag.is_empty() {
                    let files = json!([{"path": MODEL_FILE, "size": length, "lfs": {"oid": oid}}]);
                    let path = format!("/api/models/org/{name}/paths-info/{COMMIT}");
                    source.add(&path, SampleResource::Text(files.to_string()), &[]);
                    let file =
                        json!({"rfilename": MODEL_FILE, "size": length, "lfs": {"sha256": oid}});
                    let listing = json!({"sha": COMMIT, "siblings": [file]}).to_string();
                    let path = format!("/api/models/org/{name}/revision/main");
                    source.add(&path, SampleResource::Text(listing), &[]);
                }
                model(&oid)
            }
            "model's file without a digest" => model(COMMIT),
            "package" => {
                let link = format!("{}#sha256={}", file("packages"), bytes.digest().hex());
                let page = SampleResource::Text(format!("<a href=\"{link}\">{name}</a>"));
                let path = format!("/simple/{name}/");
                source.add(&path, page, &[("content-type", "text/html")]);
                ContentRequest::Package(format!("/pypi{path}"))
            }
            _ => bail!("there is no content of the kind {kind:?}"),
        };
        Ok(Self {
            bytes,
            name,
            request,
        })
    }

    /// Fetches the content through an agent, and checks every byte.
    pub(crate) async fn fetch(&self, node: &ReleaseNode) -> Result<()> {
        let whole = 0..self.bytes.length;
        let page = async |target: &str, accept, others: &[(&str, &str)]| {
            let line = format!("GET {target}");
            let headers = [&[("accept", accept)], others].concat();
            let response = send(&node.proxy(), &line, &headers, "").await?;
            ensure!(response.status() == 200, "{line}: {}", response.status());
            text(response).await
        };
        match &self.request {
            ContentRequest::Http(target, headers) => self.read(node, target, headers, whole).await,
            ContentRequest::Image([manifest, layer], headers) => {
                page(manifest, OCI_MANIFEST, headers).await?;
                self.read(node, layer, headers, whole).await
            }
            ContentRequest::Package(path) => {
                let page = page(path, "text/html", &[]).await?;
                let link = page.split(['"', '#']).nth(1).context("no link")?;
                let own = format!("http://{}", node.proxy());
                self.read(node, link.trim_start_matches(&own), &[], whole)
                    .await
            }
            ContentRequest::Get(args) => {
                let file = node.directory.with_extension("download");
                let get = node.run(&["get", "--notbs", "--agent", &node.proxy(), "-o"]);
                get.arg(&file).args(args).output().await?;
                let bytes = fs::read(&file)?;
                let is_right = bytes.len() as u64 == whole.end && self.bytes.has(0, &bytes);
                ensure!(is_right, "{} has wrong bytes", self.name);
                Ok(fs::remove_file(file)?)
            }
        }
    }

    /// Fetches a range of a file or a layer.
    pub(crate) async fn fetch_range(&self, node: &ReleaseNode, range: Range<u64>) -> Result<()> {
        let (ContentRequest::Http(target, _) | ContentRequest::Image([_, target], _)) =
            &self.request
        else {
            bail!("{} has no ranges", self.name);
        };
        let text = format!("bytes={}-{}", range.start, range.end - 1);
        self.read(node, target, &[("range", &text)], range).await
    }

    /// Fetches the content, and returns the copies that this has cost its source.
    pub(crate) async fn cost(&self, node: &ReleaseNode) -> Result<f64> {
        self.bytes.take_copies();
        self.fetch(node).await?;
        node.wait_for_metric("darter_active_tasks", 0).await?;
        Ok(self.bytes.take_copies())
    }

    async fn read(
        &self,
        node: &ReleaseNode,
        target: &str,
        headers: &[(&str, &str)],
        mut range: Range<u64>,
    ) -> Result<()> {
        let mut response = send(&node.proxy(), &format!("GET {target}"), headers, "").await?;
        let status = response.status();
        ensure!(status.is_success(), "{target}: {status}");
        while let Some(frame) = response.body_mut().frame().await {
            let bytes = frame?.into_data().unwrap_or_default();
            ensure!(self.bytes.has(range.start, &bytes), "{target}: wrong bytes");
            range.start += bytes.len() as u64;
        }
        ensure!(range.start == range.end, "{target}: another length");
        Ok(())
    }
}

/// Adds an image with one layer and the tag `1`. Returns the paths of its manifest and layer.
fn add_image(source: &SampleSource, name: &str, layer: &Arc<SampleBytes>) -> [String; 2] {
    let describe = |media_type, blob: &Arc<SampleBytes>| {
        let digest = blob.digest().to_string();
        let path = format!("/v2/{name}/blobs/{digest}");
        let body = blob.clone();
        let headers = [("docker-content-digest", digest.as_str())];
        source.add(&path, SampleResource::File(body), &headers);
        json!({"digest": digest, "mediaType": media_type, "size": blob.length})
    };
    let manifest = json!({
        "config": describe(OCI_CONFIG, &SampleBytes::new(&format!("{name} config"), 32)),
        "layers": [describe(OCI_LAYER, layer)],
        "mediaType": OCI_MANIFEST,
        "schemaVersion": 2,
    })
    .to_string();
    let digest = sha256(&manifest).to_string();
    let headers = [
        ("content-type", OCI_MANIFEST),
        ("docker-content-digest", &digest),
    ];
    for reference in ["1", &digest] {
        let path = format!("/v2/{name}/manifests/{reference}");
        source.add(&path, SampleResource::Text(manifest.clone()), &headers);
    }
    [
        "manifests/1".to_owned(),
        format!("blobs/{}", layer.digest()),
    ]
    .map(|rest| format!("/v2/{name}/{rest}"))
}
