//! A scripted registry with one blob per repository. Each repository reproduces a different fault
//! of real registries.
//!
//! A `Responder` maps a request to raw response bytes, so no HTTP library can repair the intended
//! fault. A second server plays the object store and serves the same blobs under other names.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use darter_testing::{
    self as origin, ScriptedReply, ScriptedServer, SeenRequest, digest, manifest, reply, said,
};

use darter_demo::image::DemoBlob;
use darter_tools::client::MANIFEST_TYPE;

use super::cases::{CASES, UnrulyCase};
use crate::stage::Stage;

/// One request for a repository's blob.
pub(super) struct UnrulyRequest<'a> {
    pub(super) blob: &'a [u8],
    pub(super) seen: &'a SeenRequest,
    /// The number of earlier requests for this blob with the same method.
    pub(super) before: usize,
    /// The blob's URL in the object store.
    pub(super) stored: String,
}

/// A registry's behaviour for blob requests.
pub(super) type Responder = fn(&UnrulyRequest<'_>) -> ScriptedReply;

/// A case with its blob.
pub(super) struct CaseRepository {
    pub(super) case: &'static UnrulyCase,
    pub(super) blob: Vec<u8>,
    digest: String,
    mended: AtomicBool,
    gets: AtomicUsize,
    heads: AtomicUsize,
}

/// Both servers, which stop when this is dropped.
pub(super) struct Unruly {
    pub(super) registry: ScriptedServer,
    pub(super) storage: ScriptedServer,
    pub(super) repositories: Arc<Vec<CaseRepository>>,
}

impl CaseRepository {
    fn new(case: &'static UnrulyCase, seed: u64) -> Self {
        let blob = DemoBlob::layer(seed, case.blob_bytes)
            .read(0..case.blob_bytes)
            .to_vec();
        let digest = digest(
            if case.name == "sha512" {
                "sha512"
            } else {
                "sha256"
            },
            &blob,
        );
        let gets = AtomicUsize::new(0);
        let heads = AtomicUsize::new(0);
        Self {
            case,
            blob,
            digest,
            mended: AtomicBool::new(false),
            gets,
            heads,
        }
    }

    pub(super) fn blob_path(&self) -> String {
        format!("/v2/{}/blobs/{}", self.case.name, self.digest)
    }

    /// Returns the path of a tagged manifest that lists the blob.
    pub(super) fn manifest_path(&self) -> String {
        format!("/v2/{}/manifests/latest", self.case.name)
    }

    /// Makes the repository behave correctly from now on.
    pub(super) fn mend(&self) {
        self.mended.store(true, Ordering::SeqCst);
    }

    fn answer(&self, seen: &SeenRequest, storage: &str) -> ScriptedReply {
        let (manner, counter) = if seen.is_check() {
            (self.case.head, &self.heads)
        } else {
            (self.case.get, &self.gets)
        };
        let before = counter.fetch_add(1, Ordering::SeqCst);
        let stored = format!("http://{storage}/{}?signature={before}", self.case.name);
        let manner = if self.mended.load(Ordering::SeqCst) {
            serve
        } else {
            manner
        };
        manner(&UnrulyRequest {
            blob: &self.blob,
            seen,
            before,
            stored,
        })
    }
}

impl Unruly {
    /// Starts the registry at the stage's address and the object store at `localhost`.
    pub(super) async fn start(stage: &Stage) -> Self {
        let repositories: Vec<_> = CASES
            .iter()
            .zip(1..)
            .map(|(case, seed)| CaseRepository::new(case, seed))
            .collect();
        let repositories = Arc::new(repositories);
        let stored = Arc::clone(&repositories);
        let storage = ScriptedServer::start(move |seen| object(&stored, seen)).await;
        let host = format!("localhost:{}", storage.address.port());
        let held = Arc::clone(&repositories);
        let registry = stage.origin(move |seen| answer(&held, &host, seen)).await;
        Self {
            registry,
            storage,
            repositories,
        }
    }
}

fn answer(repositories: &[CaseRepository], storage: &str, seen: &SeenRequest) -> ScriptedReply {
    if let Some(repository) = repositories.iter().find(|it| seen.path == it.blob_path()) {
        return repository.answer(seen, storage);
    }
    let Some(listed) = repositories
        .iter()
        .find(|it| seen.path == it.manifest_path())
    else {
        return ScriptedReply::Say(reply(404, &[], b"{}"));
    };
    let manifest = manifest([(&listed.digest, &listed.blob)].into_iter());
    ScriptedReply::Say(said(
        seen,
        reply(200, &[("content-type", MANIFEST_TYPE)], &manifest),
    ))
}

/// The object store. It rejects expired signatures, and HEAD because URLs are signed for GET.
fn object(repositories: &[CaseRepository], seen: &SeenRequest) -> ScriptedReply {
    let asked = seen.path.trim_start_matches('/').split_once("?signature=");
    let Some((name, signature)) =
        asked.and_then(|(name, number)| Some((name, number.parse::<usize>().ok()?)))
    else {
        return ScriptedReply::Say(reply(400, &[], b"<Error>"));
    };
    let good = match name {
        "expired-once" => signature > 0,
        "expired-always" => false,
        _ => true,
    };
    if seen.method == "HEAD" || !good {
        return ScriptedReply::Say(said(
            seen,
            reply(403, &[], b"<Error><Code>AccessDenied</Code></Error>"),
        ));
    }
    let stored = repositories.iter().find(|it| it.case.name == name).unwrap();
    origin::serve(seen, &stored.blob, &[])
}

/// Responds correctly.
pub(super) fn serve(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    origin::serve(asked.seen, asked.blob, &[])
}

/// Builds the correct response with extra headers, which may override the framing.
pub(super) fn right(asked: &UnrulyRequest<'_>, headers: &[(&str, &str)]) -> Vec<u8> {
    origin::right(asked.seen, asked.blob, headers)
}

/// Returns the status, `Content-Range` and body of the correct response.
pub(super) fn part<'a>(asked: &UnrulyRequest<'a>) -> (u16, Option<String>, &'a [u8]) {
    origin::part(asked.seen, asked.blob)
}
