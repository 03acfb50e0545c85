//! Turns a client's request for a blob into verified bytes. A node runs one pull per task, however
//! many clients request it.
//!
//! A blob can be shared in two forms: whole or in parts.
//!
//! [`Pulls`], in the module `pulls`, has three main kinds of state: the clients' recent `reads`,
//! the `running` pulls, and what is known of wrong bytes (`integrity`). Members tell each other of
//! wrong bytes in *damage notices*, so that no client resumes a download that may contain such
//! bytes.
//!
//! **A read**, which serves one request of a client, takes three steps:
//!
//! 1. `plan` decides, without IO, what serves each range of a `request`: the whole blob, its
//!    `parts`, or the upstream. `forms` gathers what the plan needs to know.
//! 2. `range_reader` reads the range and tracks its position. After an interruption it continues
//!    where `plan::continuation` says: in another form, at the `successor` after a hot restart, or
//!    `uncached` from the upstream. When the supplier changes, `remainder` checks that the rest
//!    belongs to the same content as the bytes that the client already has.
//!    An [`UpstreamTakeover`] switches a read to the upstream before its request's signature
//!    expires.
//! 3. The module `open` finds one task in the cache or joins its pull, and `pull_reader` streams
//!    it.
//!
//! `read` has the entry points, and adds the checks that span a whole range. `withhold` holds back
//! the end of a download until such a check has passed. `file_digest` checks a file that is shared
//! in parts against its digest, and `whole_download` does so for a range. `no_cache` fetches a file
//! again for `Cache-Control: no-cache`. `segments` reads files of unknown length. `task_read`
//! describes a read of one task, so that a successor can continue it.
//!
//! **A pull** is found or started by `running`:
//!
//! - [`task`] has the pull's input and output: its streams and background jobs. The node's loop
//!   makes the decisions.
//! - `peer_jobs` fetches from peers, and `run` from the upstream.
//!   `arriving` streams the upstream's bytes to readers before their piece is stored.
//! - `clients` chooses the client whose URL and credentials the pull fetches with. `piece_ranges`
//!   converts between byte ranges and pieces.
//! - `download_stats` counts a pull's bytes, `ended` logs and traces the totals, and `error` lists
//!   the reasons for a failure.
//! - `waits` lists what a pull can spend its time waiting for.
//! - `live` describes a running pull for the status pages, `history` records finished pulls, and
//!   `names` maps blobs to images.
//! - `prefetch` starts layers before a client requests them, as [`darter_swarm::prefetch`] decides.
//!   `repair` fetches from peers what no client has requested, such as a piece that is corrupt on
//!   disk.
//!
//! **The cache:**
//!
//! - `by_digest` finds and removes tasks by their digest, with the help of `split_tasks`, the list
//!   of the blobs that were read in parts. It also finds a blob's
//!   *per-upstream copies*, each of which is shared only among the clients of one upstream, or of
//!   one repository of an untrusted registry.
//! - `cached_bytes` reads a few bytes of the cluster's copy, to compare them with the upstream's.
//! - `migration` reuses the short ranges in the caches of earlier releases.
//! - `in_memory` writes a small blob to the cache without a pull, when the proxy already has its
//!   bytes in memory.
//! - `held_files` serves blobs to peers from the files of held folders.
//! - `redundant` decides which layers this node need not write to its cache.
//! - `runtime_blobs` shares the blobs of the container runtime with peers.
//! - `register` registers stored blobs with their homes when no pull does so.
//!
//! The crate `proxy` serves clients over HTTP, `store` has the disk storage, and `upstream` sends
//! the requests to upstreams. This crate's module `peer` sends the requests to peers.

pub mod repair;
pub mod task;

mod arriving;
mod by_digest;
mod cached_bytes;
mod clients;
mod download_stats;
mod ended;
mod error;
mod file_digest;
mod forms;
mod held_files;
mod history;
mod in_memory;
mod integrity;
mod live;
mod migration;
mod names;
mod no_cache;
mod open;
mod parts;
mod peer_jobs;
mod piece_ranges;
mod plan;
mod prefetch;
mod pull_reader;
mod pulls;
mod range_reader;
mod read;
mod reads;
mod redundant;
mod register;
mod remainder;
mod request;
mod run;
mod running;
mod runtime_blobs;
mod segments;
mod split_tasks;
mod successor;
mod task_read;
mod uncached;
mod waits;
mod whole_download;
mod withhold;

pub use self::download_stats::{DownloadSummary, ReceivedBytes};
pub use self::error::PullError;
pub use self::held_files::HeldDownload;
pub use self::integrity::notices::{IsResumeRefused, WrongBytesServed, WrongPieces};
pub(crate) use self::integrity::wrong_bytes::register_damage_answerers;
pub use self::integrity::wrong_bytes::{CorruptionEvidence, check_resumption, report_wrong_bytes};
pub use self::live::{PieceHolder, PullSnapshot};
pub use self::names::ImageNames;
pub(crate) use self::parts::whole_or_part_tasks;
pub use self::pulls::{PullContext, Pulls};
pub use self::read::open;
pub use self::request::{BlobRequest, BlobStream, ClientIdentity, ReadIntent, UpstreamTakeover};
pub use self::running::RunningPulls;
pub use self::runtime_blobs::RuntimeBlobSharer;
pub use self::successor::Successor;
pub use self::waits::{Wait, Waits};
pub use self::withhold::verify_digest;
