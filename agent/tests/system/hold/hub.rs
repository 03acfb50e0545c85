//! A hub with one gated model, whose large files lie on a storage server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_demo::image::DemoBlob;
use darter_testing::{FakeHub, ScriptedReply, ScriptedServer, SeenRequest, reply, said, serve};
use tokio::time::Instant;

use crate::stage::{KIB, MIB, Stage};

pub(super) const TOKEN: &str = "hf_accepted";
/// Tokens that get a sign-in page for a file, and a redirect to one.
pub(super) const STRANGER: &str = "hf_stranger";
pub(super) const EXPIRED: &str = "hf_expired";
pub(super) const SOURCE: &str = "hf://org/model";
pub(super) const WEIGHTS: &str = "model.safetensors";

pub(super) const EXPLANATION: &str = "Ask the authors for access.";
pub(super) const QUOTA_WINDOW: Duration = Duration::from_secs(300);

pub(super) type Files = BTreeMap<String, Vec<u8>>;

pub(super) fn bytes(seed: u64, length: u64) -> Vec<u8> {
    DemoBlob::layer(seed, length).read(0..length).to_vec()
}

#[derive(Default)]
struct Repository {
    content: FakeHub,
    is_down: bool,
    is_blocked: bool,
    quota: Option<Quota>,
}

/// A limit on the requests for files, in fixed windows as at the public hub.
struct Quota {
    requests_max: usize,
    window_ends: Instant,
    requests: usize,
    refusals: usize,
}

impl Quota {
    /// Counts a request, and returns the 429 for it if the window is used up.
    fn refuse(&mut self) -> Option<Vec<u8>> {
        while self.window_ends <= Instant::now() {
            self.window_ends += QUOTA_WINDOW;
            self.requests = 0;
        }
        self.requests += 1;
        if self.requests <= self.requests_max {
            return None;
        }
        self.refusals += 1;
        let seconds = (self.window_ends - Instant::now()).as_secs();
        let limit = format!("\"resolvers\";r=0;t={seconds}");
        Some(reply(429, &[("ratelimit", &limit)], b""))
    }
}

impl Repository {
    fn answer(&mut self, seen: &SeenRequest) -> ScriptedReply {
        let has_token = |token| seen.header("authorization") == Some(&format!("Bearer {token}"));
        // The listing is public, and only the files are gated.
        let is_gated = seen.path.starts_with("/org/model/resolve/");
        let response = if self.is_down {
            reply(503, &[], b"")
        } else if is_gated && let Some(refusal) = self.quota.as_mut().and_then(Quota::refuse) {
            refusal
        } else if !is_gated || has_token(TOKEN) {
            self.content.respond(seen)
        } else if has_token(STRANGER) {
            let page = b"7\r\nSign in\r\n0\r\n\r\n";
            reply(200, &[("transfer-encoding", "chunked")], page)
        } else if has_token(EXPIRED) {
            let storage = self.content.storage.as_ref().unwrap();
            reply(302, &[("location", &format!("{storage}login"))], b"")
        } else {
            let explanation = ("x-error-message", EXPLANATION);
            reply(403, &[("x-error-code", "GatedRepo"), explanation], b"")
        };
        ScriptedReply::Say(said(seen, response))
    }

    fn stored(&self, seen: &SeenRequest) -> ScriptedReply {
        match self.content.stored(seen) {
            _ if self.is_blocked => ScriptedReply::Say(reply(403, &[], b"")),
            _ if seen.path == "/login" => serve(seen, b"Sign in", &[]),
            Some(bytes) if !self.is_down => serve(seen, bytes, &[("etag", "\"stored\"")]),
            _ => ScriptedReply::Say(said(seen, reply(503, &[], b""))),
        }
    }
}

pub(super) struct ModelHub {
    repository: Arc<Mutex<Repository>>,
    pub(super) server: ScriptedServer,
    pub(super) storage: ScriptedServer,
    /// The files of the first revision.
    pub(super) files: Files,
}

impl ModelHub {
    pub(super) async fn start(stage: &Stage) -> Self {
        let repository = Arc::new(Mutex::new(Repository::default()));
        let own = repository.clone();
        let stored = repository.clone();
        let storage = stage
            .origin(move |seen| stored.lock().unwrap().stored(seen))
            .await;
        repository.lock().unwrap().content.storage = Some(storage.url("/"));
        let server = stage
            .origin(move |seen| own.lock().unwrap().answer(seen))
            .await;
        let files = [
            ("config.json", b"{}".to_vec()),
            ("empty", Vec::new()),
            ("tokenizer.json", bytes(1, 100 * KIB)),
            ("onnx/model.onnx", bytes(2, MIB)),
            (WEIGHTS, bytes(3, 6 * MIB + 1)),
        ];
        let files = files.map(|(name, bytes)| (name.to_owned(), bytes)).into();
        let hub = Self {
            repository,
            server,
            storage,
            files,
        };
        hub.push(&hub.files);
        hub
    }

    /// Makes `files` the revision of `main`.
    pub(super) fn push(&self, files: &Files) {
        self.repository.lock().unwrap().content.push(files.clone());
    }

    /// Moves `main` back by one revision.
    pub(super) fn pop(&self) {
        self.repository.lock().unwrap().content.pop();
    }

    pub(super) fn set_page_entries(&self, entries: usize) {
        self.repository.lock().unwrap().content.page_entries = Some(entries);
    }

    pub(super) fn count_download(&self) {
        self.repository.lock().unwrap().content.downloads += 1;
    }

    pub(super) fn set_quota(&self, requests_max: usize) {
        self.repository.lock().unwrap().quota = Some(Quota {
            requests_max,
            window_ends: Instant::now() + QUOTA_WINDOW,
            requests: 0,
            refusals: 0,
        });
    }

    /// Returns the number of requests that the quota has refused.
    pub(super) fn refusals(&self) -> usize {
        self.repository
            .lock()
            .unwrap()
            .quota
            .as_ref()
            .unwrap()
            .refusals
    }

    /// Returns the paths of the calls to the API.
    pub(super) fn api_calls(&self) -> Vec<String> {
        let paths = self.server.seen().into_iter().map(|seen| seen.path);
        paths.filter(|path| path.starts_with("/api/")).collect()
    }

    pub(super) fn block_storage(&self) {
        self.repository.lock().unwrap().is_blocked = true;
    }

    pub(super) fn set_down(&self, is_down: bool) {
        self.repository.lock().unwrap().is_down = is_down;
    }
}
