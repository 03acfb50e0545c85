//! Revisions from a hub in memory.

#![allow(clippy::unwrap_used)]

use std::cell::RefCell;

use darter_common::model::Model;
use http::HeaderMap;
use http::header::LINK;
use serde_json::{Value, json};

use super::*;

const HUB: &str = "https://mirror.test";
const COMMIT: &str = "cccccccccccccccccccccccccccccccccccccccc";
const PAGE_ENTRIES: usize = 1000;

/// A hub whose description has only the first `described` files.
struct MemoryHub {
    paths: Vec<String>,
    described: usize,
    has_tree: bool,
    is_tree_down: bool,
    requests: RefCell<Vec<String>>,
}

impl MemoryHub {
    fn new(paths: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            paths: paths.into_iter().map(Into::into).collect(),
            described: 2000,
            has_tree: true,
            is_tree_down: false,
            requests: RefCell::default(),
        }
    }

    fn numbered(files: usize) -> Self {
        Self::new((0..files).map(|number| format!("data/{number:06}")))
    }

    async fn revision(&self, name: &str, exclude: &[&str]) -> Result<Revision, RevisionError> {
        let model: Model = format!("hf://org/{name}").parse().unwrap();
        let exclude = exclude.iter().map(|pattern| pattern.parse().unwrap());
        let patterns = FilePatterns::new(Vec::new(), exclude.collect()).unwrap();
        let repository = HubRepository {
            api: self,
            hub: HUB,
            model: &model,
        };
        repository
            .list_revision(repository.resolve_commit().await?, &patterns)
            .await
    }
}

impl HubApi for MemoryHub {
    type Error = RevisionError;

    async fn get(&self, url: &Uri) -> Result<ApiResponse, RevisionError> {
        self.requests.borrow_mut().push(url.to_string());
        let not_found = RevisionError::Malformed { url: "404".into() };
        let mut headers = HeaderMap::new();
        let body = match url.path().split_once(&format!("/tree/{COMMIT}")) {
            None => {
                let files = self.paths.iter().take(self.described);
                let files = files.map(|path| json!({"rfilename": path, "size": 2 << 20}));
                json!({"sha": COMMIT, "siblings": Value::from_iter(files)})
            }
            Some(_) if self.is_tree_down => return Err(outage()),
            Some((_, folder)) => {
                let is_in_folder =
                    |path: &&String| format!("/{path}").starts_with(&format!("{folder}/"));
                let paths = Vec::from_iter(self.paths.iter().filter(is_in_folder));
                if paths.is_empty() || !self.has_tree {
                    return Err(not_found);
                }
                let cursor = url.query().and_then(|query| query.strip_prefix("cursor="));
                let start = cursor.map_or(0, |cursor| cursor.parse().unwrap());
                let end = paths.len().min(start + PAGE_ENTRIES);
                if end < paths.len() {
                    let link = format!("<https://hub.test/behind?cursor={end}>; rel=\"next\"");
                    headers.insert(LINK, link.parse().unwrap());
                }
                let file = |path| json!({"type": "file", "path": path, "size": 2 << 20});
                let folder = json!({"type": "directory", "path": "data", "size": 0});
                paths[start..end].iter().map(file).chain([folder]).collect()
            }
        };
        let body = body.to_string().into();
        Ok(ApiResponse { headers, body })
    }

    fn is_outage_or_rate_limit(error: &RevisionError) -> bool {
        *error == outage()
    }
}

fn outage() -> RevisionError {
    RevisionError::Malformed { url: "503".into() }
}

fn paths(revision: &Revision) -> Vec<&str> {
    revision.files().iter().map(|file| &*file.path).collect()
}

#[tokio::test]
async fn all_pages_are_read_from_the_named_hub() {
    let hub = MemoryHub::numbered(2500);
    let revision = hub.revision("m", &[]).await.unwrap();
    assert_eq!(paths(&revision), hub.paths);
    let url = revision.files()[0].url.to_string();
    assert_eq!(url, format!("{HUB}/org/m/resolve/{COMMIT}/data/000000"));
    let requests = hub.requests.borrow();
    assert_eq!(requests.len(), 4);
    assert!(
        requests.iter().all(|url| url.starts_with(HUB)),
        "{requests:?}"
    );
}

#[tokio::test]
async fn a_name_and_patterns_select_files() {
    let hub = MemoryHub::new(["a.json", "onnx/b.json", "onnx/c.onnx"]);
    for (name, exclude, expected) in [
        ("m", &["onnx/"][..], &["a.json"][..]),
        ("m/onnx", &["*.json"], &["onnx/c.onnx"]),
        ("m/onnx/b.json", &[], &["onnx/b.json"]),
        ("m/a.json", &[], &["a.json"]),
    ] {
        let revision = hub.revision(name, exclude).await.unwrap();
        assert_eq!(paths(&revision), expected, "{name}");
    }
    let missing = hub.revision("m/other/", &[]).await.unwrap_err();
    assert!(matches!(missing, RevisionError::NoFiles { .. }));
    let nothing = hub.revision("m", &["*"]).await.unwrap_err();
    assert!(matches!(
        nothing,
        RevisionError::NothingSelected { files: 3, .. }
    ));
}

#[tokio::test]
async fn an_outage_of_the_listing_is_not_taken_for_its_absence() {
    let mut hub = MemoryHub::new(["a.json", "onnx/b.json"]);
    hub.is_tree_down = true;
    for name in ["m", "m/onnx", "m/a.json"] {
        assert_eq!(hub.revision(name, &[]).await.unwrap_err(), outage());
    }
}

#[tokio::test]
async fn a_description_replaces_the_listing_only_if_it_is_short() {
    for (files, is_read) in [(1000, true), (2500, false)] {
        let mut hub = MemoryHub::numbered(files);
        hub.has_tree = false;
        let listed = hub
            .revision("m", &[])
            .await
            .map(|revision| revision.files().len());
        assert_eq!(listed.ok(), is_read.then_some(files));
    }
}

#[tokio::test]
async fn a_listing_beyond_the_limit_is_refused_unless_a_folder_is_named() {
    let mut hub = MemoryHub::numbered(FILES_MAX);
    hub.paths.push("test/a".into());
    let refusal = hub.revision("m", &[]).await.unwrap_err();
    assert!(matches!(refusal, RevisionError::TooLarge { .. }));
    assert_eq!(
        paths(&hub.revision("m/test/", &[]).await.unwrap()),
        ["test/a"]
    );
}

#[tokio::test]
async fn paths_that_make_no_folder_are_refused() {
    for wrong in ["../a", "/a", "b/../../a", "b//c", "a/b", "b\nc"] {
        let refusal = MemoryHub::new(["a", "a.json", wrong])
            .revision("m", &[])
            .await;
        assert!(
            matches!(refusal, Err(RevisionError::InvalidFile { .. })),
            "{wrong}"
        );
    }
}

#[tokio::test]
async fn only_copies_of_the_weights_are_suggested_for_exclusion() {
    for (files, expected) in [
        ("model-1.safetensors model-2.safetensors tokenizer.json", ""),
        ("pytorch_model.bin tf_model.h5", ""),
        (
            "model.safetensors metal/model.bin original/model.safetensors",
            "metal/* original/*",
        ),
        (
            "model.safetensors pytorch_model.bin tf_model.h5",
            "*.bin *.h5",
        ),
        (
            "model-1.safetensors consolidated.safetensors",
            "consolidated*",
        ),
        ("unet/a.safetensors vae/a.safetensors", ""),
        (
            "unet/a.safetensors unet/a.bin vae/a.safetensors vae/a.bin",
            "*.bin",
        ),
        (
            "model.safetensors pytorch_model.bin 2_Dense/pytorch_model.bin",
            "pytorch_model.bin",
        ),
        (
            "m-Q4-00001-of-00002.gguf m-Q4-00002-of-00002.gguf mmproj.gguf",
            "",
        ),
        ("m-Q4-00001-of-00002.gguf m-Q8.gguf", "include m-Q4-000*"),
        ("m-F16.gguf m-Q4_K_M.gguf", "include m-Q4_K_M.gguf"),
    ] {
        let revision = MemoryHub::new(files.split(' ')).revision("m", &[]).await;
        let advice = match revision.unwrap().weight_format_advice() {
            Some(FormatAdvice::Exclude { patterns, .. }) => patterns.join(" "),
            Some(FormatAdvice::Include { example }) => format!("include {example}"),
            Some(FormatAdvice::NoWeights) | None => String::new(),
        };
        assert_eq!(advice, expected, "{files}");
    }
}

#[tokio::test]
async fn patterns_that_leave_out_nothing_or_all_weights_get_advice() {
    let hub = MemoryHub::new(["a.json", "a.safetensors", "original/a.pth"]);
    let advice = async |exclude| {
        hub.revision("m", exclude)
            .await
            .unwrap()
            .weight_format_advice()
    };
    let ineffective = advice(&["original"]).await;
    assert!(matches!(ineffective, Some(FormatAdvice::Exclude { .. })));
    assert_eq!(advice(&["original/"]).await, None);
    let without_weights = advice(&["original/", "*.safetensors"]).await;
    assert_eq!(without_weights, Some(FormatAdvice::NoWeights));
}

#[test]
fn a_link_header_that_is_not_ascii_still_leads_to_the_next_page() {
    let link = r#"<https://mirror.test/tree?cursor=2>; rel="next"; title="café""#;
    let headers = HeaderMap::from_iter([(LINK, link.as_bytes().try_into().unwrap())]);
    let next = listing::next_page(&"https://mirror.test/tree".parse().unwrap(), &headers);
    assert_eq!(next.unwrap().unwrap(), "https://mirror.test/tree?cursor=2");
}
