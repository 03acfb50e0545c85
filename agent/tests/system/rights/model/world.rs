//! The sources' content and access rules.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use darter_testing::{ScriptedReply, SeenRequest, digest, manifest, reply, right, said};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The length of all contents, since a claim must match the length. It is long enough for files to
/// be shared and spans several pieces.
pub(super) const LENGTH: usize = 100_000;

/// A marker at every sixteenth byte, which makes any fragment of a content recognisable.
const TRACE: &[u8; 8] = b"content:";

/// Alice and Bob.
pub(super) const USERS: [&str; 2] = ["Basic YWxpY2U6cHc=", "Basic Ym9iOnB3"];

/// The readers of each content, one bit per user. 0 means public.
pub(super) const CONTENTS: [(&str, u8); 5] = [
    ("alice", 1),
    ("second", 1),
    ("bob", 2),
    ("both", 3),
    ("open", 0),
];

/// Files are named after their contents.
pub(super) const FILES: [&str; 5] = ["alice", "second", "bob", "both", "open"];

/// Repositories and the contents in each.
pub(super) const REPOSITORIES: [(&str, &[usize]); 4] = [
    ("alice", &[0, 1, 4]),
    ("bob", &[2, 4]),
    ("both", &[3]),
    ("open", &[4]),
];

/// The kinds of source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Site {
    /// Honest, and named in the configuration.
    Named,
    /// Honest, but not named in the configuration.
    Unnamed,
    /// Not named. Authorizes every request and serves its own bytes.
    Liar,
}

/// A source's response to a GET without a range.
pub(super) struct DirectResponse {
    pub(super) status: u16,
    pub(super) bytes: Bytes,
}

impl DirectResponse {
    fn refused(status: u16) -> Self {
        Self {
            status,
            bytes: Bytes::from_static(b"{}"),
        }
    }

    pub(super) fn digest(&self) -> String {
        digest("sha256", &self.bytes)
    }
}

/// The config blob of every image that [`manifest`] builds.
const CONFIG: &[u8] = b"{}";

fn config() -> String {
    digest("sha256", CONFIG)
}

/// All contents of all epochs.
pub(super) struct ModelWorld {
    seed: u64,
    /// Whether all sources are down, rate limiting or overloaded.
    pub(super) is_out: AtomicBool,
    /// Contents and digests by epoch. The last entry of each epoch is the liar's.
    made: Mutex<BTreeMap<usize, Vec<(String, Bytes)>>>,
}

/// Returns whether `bytes` contain a fragment of any content.
pub(super) fn is_content(bytes: &[u8]) -> bool {
    bytes.windows(TRACE.len()).any(|window| window == TRACE)
}

impl ModelWorld {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            is_out: AtomicBool::new(false),
            made: Mutex::default(),
        }
    }

    fn contents(&self, epoch: usize) -> Vec<(String, Bytes)> {
        let make = || {
            let mut rng = StdRng::seed_from_u64(self.seed.wrapping_add(epoch as u64));
            let mut one = || {
                let blocks = (0..LENGTH / 16)
                    .flat_map(|_| [*TRACE, rng.random::<u64>().to_le_bytes()].concat());
                let bytes: Bytes = blocks.collect::<Vec<u8>>().into();
                (digest("sha256", &bytes), bytes)
            };
            (0..=CONTENTS.len()).map(|_| one()).collect()
        };
        self.made
            .lock()
            .unwrap()
            .entry(epoch)
            .or_insert_with(make)
            .clone()
    }

    pub(super) fn digest(&self, epoch: usize, content: usize) -> String {
        self.contents(epoch)[content].0.clone()
    }

    pub(super) fn manifest_digest(&self, site: Site, epoch: usize, repository: &str) -> String {
        digest("sha256", &self.manifest(site, epoch, repository))
    }

    /// Builds a manifest. The liar's manifests list other sources' blobs.
    fn manifest(&self, site: Site, epoch: usize, repository: &str) -> Bytes {
        let contents = self.contents(epoch);
        let held = REPOSITORIES
            .iter()
            .find(|(name, _)| *name == repository)
            .unwrap()
            .1;
        let listed = contents.iter().take(CONTENTS.len()).enumerate();
        let listed = listed.filter(|(at, _)| site == Site::Liar || held.contains(at));
        let layers: Vec<(String, Vec<u8>)> = listed
            .map(|(_, (digest, bytes))| (digest.clone(), bytes.to_vec()))
            .collect();
        manifest(layers.iter().map(|(digest, bytes)| (digest, bytes))).into()
    }

    /// Returns a source's response to a path with these credentials.
    pub(super) fn answer(
        &self,
        site: Site,
        path: &str,
        authorization: Option<&str>,
    ) -> DirectResponse {
        let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let epoch = |part: &str| part.trim_start_matches('e').parse::<usize>().unwrap();
        let user = USERS.iter().position(|user| Some(*user) == authorization);
        let may = |rights: u8| rights == 0 || user.is_some_and(|user| rights & (1 << user) != 0);
        let refused = || DirectResponse::refused(if user.is_some() { 403 } else { 401 });
        let (epoch, held, rights) = match parts[..] {
            ["v2", at, repository, "manifests", _] => {
                let rights = CONTENTS
                    .iter()
                    .find(|(name, _)| *name == repository)
                    .unwrap()
                    .1;
                if site != Site::Liar && !may(rights) {
                    return refused();
                }
                return DirectResponse {
                    status: 200,
                    bytes: self.manifest(site, epoch(at), repository),
                };
            }
            ["v2", at, repository, "blobs", digest] => {
                let held = REPOSITORIES
                    .iter()
                    .find(|(name, _)| *name == repository)
                    .unwrap()
                    .1;
                let rights = CONTENTS
                    .iter()
                    .find(|(name, _)| *name == repository)
                    .unwrap()
                    .1;
                if site != Site::Liar && digest == config() && may(rights) {
                    return DirectResponse {
                        status: 200,
                        bytes: Bytes::from_static(CONFIG),
                    };
                }
                let epoch = epoch(at);
                (
                    epoch,
                    held.iter()
                        .copied()
                        .find(|content| self.digest(epoch, *content) == digest),
                    rights,
                )
            }
            // The last parameter wins, regardless of case.
            ["files", at, file] => {
                let name = file.rsplit('=').next().unwrap();
                let held = CONTENTS.iter().position(|(known, _)| *known == name);
                (epoch(at), held, CONTENTS[held.unwrap()].1)
            }
            _ => return DirectResponse::refused(404),
        };
        let contents = self.contents(epoch);
        if site == Site::Liar {
            return DirectResponse {
                status: 200,
                bytes: contents[CONTENTS.len()].1.clone(),
            };
        }
        match held {
            _ if !may(rights) => refused(),
            Some(held) => DirectResponse {
                status: 200,
                bytes: contents[held].1.clone(),
            },
            None => DirectResponse::refused(404),
        }
    }

    /// Serves the same response over HTTP.
    pub(super) fn serve(&self, site: Site, seen: &SeenRequest) -> ScriptedReply {
        if self.is_out.load(Ordering::SeqCst) {
            return match seen.path.len() % 3 {
                0 => ScriptedReply::Close(Vec::new()),
                1 => ScriptedReply::Say(said(seen, reply(429, &[], b"{}"))),
                _ => ScriptedReply::Say(said(seen, reply(503, &[], b"{}"))),
            };
        }
        if seen.path == "/v2/" {
            return ScriptedReply::Say(said(seen, reply(200, &[], b"{}")));
        }
        let DirectResponse { status, bytes } =
            self.answer(site, &seen.path, seen.header("authorization"));
        if status != 200 {
            return ScriptedReply::Say(said(
                seen,
                reply(
                    status,
                    &[("www-authenticate", "Basic realm=\"world\"")],
                    &bytes,
                ),
            ));
        }
        // Different files may share an ETag.
        let kind = if seen.path.contains("/manifests/") {
            darter_tools::client::MANIFEST_TYPE
        } else {
            "application/octet-stream"
        };
        ScriptedReply::Say(right(
            seen,
            &bytes,
            &[("etag", "\"1\""), ("content-type", kind)],
        ))
    }
}
