//! An object store with the bucket `models`. It lists as the documents of S3 (ListObjectsV2), of
//! Google Cloud Storage's XML API and of Azure (List Blobs) say. It takes a key's ID for a signature.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, digest, reply, said, serve};
use percent_encoding::percent_decode_str;

use super::hub::Files;
use crate::stage::Stage;

pub(super) const KEY_ID: &str = "accepted";

const PAGE_OBJECTS: usize = 3;
const MODIFIED: &str = "Fri, 08 Jan 2027 12:00:00 GMT";

#[derive(Default)]
pub(super) struct Objects {
    pub(super) by_key: Files,
    pub(super) is_down: bool,
    /// Objects that are written when the first object is read.
    pub(super) overwrite_on_read: Files,
}

pub(super) struct ObjectStore {
    objects: Arc<Mutex<Objects>>,
    pub(super) server: ScriptedServer,
}

impl ObjectStore {
    pub(super) async fn start(stage: &Stage) -> Self {
        let objects = Arc::<Mutex<Objects>>::default();
        let shared = objects.clone();
        let answer = move |seen: &SeenRequest| shared.lock().unwrap().answer(seen);
        let server = stage.origin(answer).await;
        Self { objects, server }
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Objects)) {
        change(&mut self.objects.lock().unwrap());
    }

    pub(super) fn put(&self, prefix: &str, files: &Files) {
        self.change(|objects| objects.by_key.extend(below(prefix, files)));
    }
}

pub(super) fn below(prefix: &str, files: &Files) -> Files {
    let object = |(path, bytes): (&String, &Vec<u8>)| (format!("{prefix}{path}"), bytes.clone());
    files.iter().map(object).collect()
}

fn tag(bytes: &[u8]) -> String {
    digest("sha256", bytes)[7..39].to_owned()
}

impl Objects {
    fn answer(&mut self, seen: &SeenRequest) -> ScriptedReply {
        let say = |status, body: &str| {
            ScriptedReply::Say(said(seen, reply(status, &[], body.as_bytes())))
        };
        let (path, query) = seen.path.split_once('?').unwrap_or((&seen.path, ""));
        let authorization = seen.header("authorization").unwrap_or_default();
        if self.is_down {
            return say(503, "");
        }
        // Google's token names its account only in Base64.
        let is_token = authorization.starts_with("Bearer ");
        if !query.contains(KEY_ID) && !authorization.contains(KEY_ID) && !is_token {
            let error = format!("<Error><Code>AccessDenied</Code>{query}{authorization}</Error>");
            return say(403, &error);
        }
        let path = percent_decode_str(path).decode_utf8().unwrap();
        let Some(key) = path.strip_prefix("/models/") else {
            return say(200, &self.list(query));
        };
        if seen.method == "GET" {
            self.by_key.append(&mut self.overwrite_on_read);
        }
        let Some(bytes) = self.by_key.get(key) else {
            return say(404, "");
        };
        let tag = format!("\"{}\"", tag(bytes));
        if seen.header("if-match").is_some_and(|wanted| wanted != tag) {
            return say(412, "");
        }
        let private = ("cache-control", "private, max-age=0");
        serve(
            seen,
            bytes,
            &[("etag", &tag), ("last-modified", MODIFIED), private],
        )
    }

    fn list(&self, query: &str) -> String {
        let query = BTreeMap::from_iter(form_urlencoded::parse(query.as_bytes()).into_owned());
        let prefix = query.get("prefix").map_or("", String::as_str);
        let token = query.get("continuation-token").or(query.get("marker"));
        let start = token.map_or(0, |token| token.parse().unwrap());
        let objects = self
            .by_key
            .iter()
            .filter(|(key, _)| key.starts_with(prefix));
        let end = start + PAGE_OBJECTS;
        let is_azure = query.contains_key("restype");
        let next = match objects.clone().count() {
            count if count <= end => String::new(),
            _ if is_azure => format!("<NextMarker>{end}</NextMarker>"),
            _ => format!("<NextContinuationToken>{end}</NextContinuationToken>"),
        };
        let entry = |(key, bytes): (&String, &Vec<u8>)| {
            let size = bytes.len();
            let tag = tag(bytes);
            if is_azure {
                return format!(
                    "<Blob><Name>{key}</Name><Properties><Last-Modified>{MODIFIED}</Last-Modified>\
                     <Etag>{tag}</Etag><Content-Length>{size}</Content-Length>\
                     <Content-Type>a/b</Content-Type></Properties></Blob>"
                );
            }
            format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size><ETag>\"{tag}\"</ETag>\
                 <LastModified>2027-01-08T12:00:00.000Z</LastModified></Contents>"
            )
        };
        let page = String::from_iter(objects.skip(start).take(PAGE_OBJECTS).map(entry));
        if is_azure {
            return format!("<EnumerationResults><Blobs>{page}</Blobs>{next}</EnumerationResults>");
        }
        format!("<ListBucketResult>{page}{next}</ListBucketResult>")
    }
}
