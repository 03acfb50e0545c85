//! Where sources have redirected to, so that a file that is read in many parts costs its source one request and not one for each
//! part. Hubs of models count them.

use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use lru::LruCache;
use tokio::time::Instant;

use super::fetch::BlobOrigin;
use super::headers::Credential;
use super::target::Target;

/// How long a place is asked without the source. Signed URLs hold longer; one that does not is refused, and the source asked again.
const TIME: Duration = Duration::from_secs(600);

/// Files whose places are known at a time.
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// Who asked for what, and whether a digest will say that the bytes are right: without one they do not come by every way.
type Question = (String, Credential, bool);

/// The places that other hosts have files at.
pub(super) struct Led(Mutex<LruCache<Question, (Target, Instant)>>);

impl Led {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(FILES_MAX)))
    }

    /// Where this client was led for this URL.
    pub(super) fn place(&self, origin: &BlobOrigin) -> Option<Target> {
        let mut places = lock(&self.0);
        let (place, since) = places.get(&question(origin))?;
        (since.elapsed() < TIME).then(|| place.clone())
    }

    pub(super) fn note(&self, origin: &BlobOrigin, place: Target) {
        lock(&self.0).put(question(origin), (place, Instant::now()));
    }

    pub(super) fn forget(&self, origin: &BlobOrigin) {
        lock(&self.0).pop(&question(origin));
    }
}

fn question(origin: &BlobOrigin) -> Question {
    (
        origin.url.to_string(),
        Credential::named(&origin.headers),
        origin.version.is_none(),
    )
}
