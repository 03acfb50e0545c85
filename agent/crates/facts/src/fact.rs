//! Facts, and the messages in which members exchange them.
//!
//! A fact is the last authoritative response of a registry or a model hub about one [`Subject`] in
//! one [`Scope`]. Members save these types and send them to each other in the postcard format, so
//! the order of fields never changes, and variants are only ever added at the end.

use std::time::Duration;

use darter_common::clock::WallTime;
use darter_swarm::tags::ManifestInfo;
use darter_tracker::Digest;
use serde::{Deserialize, Serialize};

use crate::check::Check;

/// The largest difference between two clocks that is left uncorrected. Smaller ones cannot be told
/// from a message's travel time.
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// How long after its last confirmation a grant for a whole repository counts in an outage, unless
/// the operator sets `login_ttl`.
pub const DEFAULT_REPOSITORY_GRANT_TTL: Duration = Duration::from_secs(24 * 3600);

/// The text in [`Subject::NarrowAccess`] for a grant that covers a repository's manifests, but not
/// its blobs. It begins with a slash like the path of a hub's file, but is used only for
/// registries.
pub const MANIFESTS_ONLY_CLASS: &str = "/manifests";

/// The text that a grant for a repository has as its value, if the grantee is the hash of a cloud's
/// short-lived password, and not the node identity. Each node gets a different password, so the
/// mark tells the forecast that a new node cannot use the grant.
pub const SHORT_LIVED_PASSWORD_MARK: &str = "short-lived";

/// The start of the text in [`Subject::possession`]. The text of no other `Subject::Document`
/// begins with a parenthesis.
const POSSESSION_PREFIX: &str = "(possession) ";

/// The start of the text in [`Subject::Document`] for a hub's listing of files.
const HUB_LISTING_PREFIX: &str = "tree ";
/// The start of the text in [`Subject::Document`] for a hub's description of a revision.
const HUB_DESCRIPTION_PREFIX: &str = "revision ";

/// A repository, or a server as a whole.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Scope {
    /// `scheme://host:port`. It is empty for a shared repository's images that come from other
    /// nodes, and for this node's own records that concern no server (see `Subject::Document`).
    pub server: String,
    /// The repository's name there. It is empty for the server itself.
    pub repository: String,
}

impl Scope {
    /// Returns the scope of a server.
    pub fn for_server(server: impl ToString) -> Self {
        Self {
            server: server.to_string(),
            repository: String::new(),
        }
    }

    /// Returns the scope of this scope's server, without the repository.
    #[must_use]
    pub fn server_scope(&self) -> Self {
        Self::for_server(&self.server)
    }
}

/// The clients to which a grant or a refusal applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grantee {
    /// Any client without credentials.
    NoCredentials,
    /// Any client with a token that the token service has issued without credentials.
    AnonymousToken,
    /// The clients with one password or other long-lived credentials. The bytes are a keyed hash of
    /// the credentials, which is deliberately slow to compute.
    Credentials([u8; 32]),
    /// The clients with one short-lived token. The bytes are a keyed hash of the token.
    Token([u8; 32]),
}

impl Grantee {
    /// The grantees whose grants any client can use.
    pub const ANONYMOUS: [Self; 2] = [Self::NoCredentials, Self::AnonymousToken];

    /// Returns the value to store in a grant for an image.
    ///
    /// The same password hashes to one grantee in the server's scope, and to a different one in
    /// each repository. A grant for an image is stored under the repository's grantee, but the
    /// server's rejection of the password is stored under the server's. So the grant has the
    /// server's grantee as its value. A member can then find the grants that a rejection ends,
    /// without knowing the password.
    ///
    /// `self` must be the grantee in the server's scope. Returns `None` unless `self` is a
    /// [`Self::Credentials`].
    #[must_use]
    pub fn as_image_grant_value(self) -> Option<FactValue> {
        match self {
            Self::Credentials(hash) => Some(FactValue::Text(blake3::Hash::from(hash).to_string())),
            _ => None,
        }
    }
}

/// Returns the key with which members that have `secret` hash credentials into a [`Grantee`].
#[must_use]
pub fn credentials_key(secret: &[u8]) -> [u8; 32] {
    blake3::derive_key("darter login v1", secret)
}

/// A result of [`credentials_key`], with the time of a start of an agent whose configuration had
/// the key's secret. Each later start with that secret gives a later time. Members remember the
/// keys of former secrets, so that they can still find the grants that were stored under them. The
/// key with the oldest time is forgotten first.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatedCredentialsKey {
    pub(crate) key: [u8; 32],
    pub(crate) used_at: WallTime,
}

impl std::fmt::Debug for DatedCredentialsKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "DatedCredentialsKey({:?})", self.used_at)
    }
}

/// The authentication scheme with which a client signs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SignInScheme {
    /// The client does not sign in. In a server's scope, this also stands for a client that has
    /// fetched its token without going through the agent.
    NoSignIn,
    /// The client sends its password.
    Basic,
    /// The client fetches a token.
    Bearer,
}

/// The thing that a fact is about, within its scope.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// A grant for the repository. In a server's scope: whether the server accepts the grantee's
    /// password.
    Access(Grantee),
    /// A grant for less than the whole repository, which ends whenever the grantee's
    /// [`Self::Access`] is withdrawn. The text is one of:
    ///
    /// - the name of a *class* of content that one grant covers, such as `files` for all files of a
    ///   hub's repository;
    /// - the path of one of a hub's files, which begins with a slash;
    /// - [`MANIFESTS_ONLY_CLASS`];
    /// - the digest of an image's manifest.
    NarrowAccess(Grantee, String),
    /// Whether the upstream has served a client that has signed in with this scheme. In a
    /// repository's scope, only clients with credentials count. In a server's scope, the fact
    /// decides how the agent tells clients to sign in during an outage.
    SignIn(SignInScheme),
    /// The repository as image names spell it, such as `docker.io/library/alpine`. It is recorded
    /// only for trusted registries.
    CanonicalRepositoryName,
    /// The repository's witness. The fact's value names the blob.
    Witness,
    /// A tag.
    Tag(String),
    /// A tag, for clients whose `Accept` header lists no media type of a multi-platform index. The
    /// registry may give them the manifest of one platform instead.
    TagForNoIndexClients(String),
    /// Content that the registry has served as a manifest.
    Manifest(Digest),
    /// A blob that the repository has.
    Blob(Digest),
    /// A hub's branch, tag or commit.
    Revision(String),
    /// A hub's description of one file. The text has the file's revision and path.
    File(String),
    /// A small response whose body is a blob in the cache, or one of this node's own records, such
    /// as the list of the upstreams that are down, which it leaves for its successor. See also
    /// [`Self::possession`].
    Document(String),
    /// The outcome of a request.
    Check(Check),
}

impl Subject {
    /// Returns the subject of a grant for an image that `grantee` has pulled.
    #[must_use]
    pub fn image_access(grantee: Grantee, manifest: Digest) -> Self {
        Self::NarrowAccess(grantee, manifest.to_string())
    }

    /// Returns the subject of a grant for one manifest, which covers none of its blobs.
    #[must_use]
    pub fn manifest_access(grantee: Grantee, manifest: Digest) -> Self {
        Self::NarrowAccess(grantee, format!("{MANIFESTS_ONLY_CLASS}/{manifest}"))
    }

    /// Returns the subject of a grant for [`MANIFESTS_ONLY_CLASS`].
    #[must_use]
    pub fn manifests_only_access(grantee: Grantee) -> Self {
        Self::NarrowAccess(grantee, MANIFESTS_ONLY_CLASS.to_owned())
    }

    /// Returns the subject of the proof that the repository has the bytes of a blob (see
    /// [`crate::possession`]). Stored facts have it as a [`Self::Document`].
    #[must_use]
    pub fn possession(blob: Digest) -> Self {
        Self::Document(format!("{POSSESSION_PREFIX}{blob}"))
    }

    /// Returns the blob's digest, if this is the subject of a proof of possession.
    pub(crate) fn possessed_blob(&self) -> Option<Digest> {
        match self {
            Self::Document(text) => text.strip_prefix(POSSESSION_PREFIX)?.parse().ok(),
            _ => None,
        }
    }

    /// Returns the subject of one page of a hub's listing of the folder `path`. `query` is the
    /// request's query string in a canonical form.
    #[must_use]
    pub fn hub_listing(query: &str, revision: &str, path: &str) -> Self {
        Self::Document(format!("{HUB_LISTING_PREFIX}{query} {revision} {path}"))
    }

    /// Returns the subject of a hub's description of a revision. `query` is the request's query
    /// string in a canonical form.
    #[must_use]
    pub fn hub_description(query: &str, revision: &str) -> Self {
        Self::Document(format!("{HUB_DESCRIPTION_PREFIX}{query} {revision}"))
    }

    /// Returns whether this is a hub's listing or description.
    pub(crate) fn is_hub_metadata(&self) -> bool {
        matches!(self, Self::Document(text)
            if text.starts_with(HUB_LISTING_PREFIX) || text.starts_with(HUB_DESCRIPTION_PREFIX))
    }

    /// Returns the subject of the registry's response to a GET of a manifest.
    #[must_use]
    pub fn manifest_get(manifest: Digest) -> Self {
        Self::Check(Check::ManifestGet(manifest))
    }

    /// Returns whether this subject comes from [`Self::manifest_get`].
    pub(crate) fn is_manifest_get(&self) -> bool {
        matches!(self, Self::Check(Check::ManifestGet(_)))
    }

    /// Returns the subject of the same tag for the other kind of client, if this is a tag:
    /// [`Self::TagForNoIndexClients`] for [`Self::Tag`], and the reverse.
    pub(crate) fn same_tag_for_other_clients(&self) -> Option<Self> {
        match self {
            Self::Tag(tag) => Some(Self::TagForNoIndexClients(tag.clone())),
            Self::TagForNoIndexClients(tag) => Some(Self::Tag(tag.clone())),
            _ => None,
        }
    }

    /// Returns the digest of the image's manifest, if this is a grant for an image.
    pub fn granted_image(&self) -> Option<Digest> {
        match self {
            Self::NarrowAccess(_, manifest) => manifest.parse().ok(),
            _ => None,
        }
    }

    /// Returns the grantee, if this subject in `scope` says whether a server accepts a password.
    pub fn server_password_grantee(&self, scope: &Scope) -> Option<Grantee> {
        match self {
            Self::Access(grantee @ Grantee::Credentials(_)) if scope.repository.is_empty() => {
                Some(*grantee)
            }
            _ => None,
        }
    }

    /// Returns the grantee, if this is a grant or says whether a server accepts a password.
    pub(crate) fn grantee(&self) -> Option<Grantee> {
        match self {
            Self::Access(grantee) | Self::NarrowAccess(grantee, _) => Some(*grantee),
            _ => None,
        }
    }

    /// Returns whether a fact about this subject is copied to the homes of its scope. A fact needs
    /// no such copy if it never changes, or if it is of no use without the node that has it.
    pub fn is_replicated(&self) -> bool {
        match self {
            Self::CanonicalRepositoryName | Self::File(_) => false,
            // A node may look for a hub's listing or description while another node is still
            // fetching it. The scope's first home then asks all members, finds nothing, and reuses
            // that result for `SURVEY_LIFETIME`. Unless the home is sent the fact, it would go on
            // answering that nobody has the fact.
            Self::Document(_) if self.is_hub_metadata() => true,
            Self::Document(_) => self.possessed_blob().is_some(),
            _ => !matches!(self.grantee(), Some(Grantee::Token(_))),
        }
    }
}

/// The content of an upstream's authoritative response about a subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FactValue {
    /// The subject is true: access is granted, for example.
    Yes,
    /// The subject is true until this time.
    Until(WallTime),
    /// A manifest's digest, media type and length. The subject is a tag, the manifest itself, or a
    /// GET of the manifest.
    Manifest(ManifestInfo),
    /// A blob and its length.
    Blob(Digest, u64),
    /// A text whose meaning depends on the subject, such as a repository's name, a commit,
    /// [`SHORT_LIVED_PASSWORD_MARK`], or the result of [`Grantee::as_image_grant_value`].
    Text(String),
    /// A response without its body.
    Response(Box<SavedResponse>),
}

impl FactValue {
    /// Returns the digest of the content that the value refers to.
    #[must_use]
    pub fn digest(&self) -> Option<Digest> {
        match self {
            Self::Manifest(ManifestInfo { digest, .. }) | Self::Blob(digest, _) => Some(*digest),
            Self::Response(response) => response.digest,
            Self::Yes | Self::Until(_) | Self::Text(_) => None,
        }
    }
}

/// The part of a response that is the same for all clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedResponse {
    /// Its status.
    pub status: u16,
    /// Its headers.
    pub headers: Vec<(String, String)>,
    /// The length of its body.
    pub length: u64,
    /// The digest of its body, if that is known.
    pub digest: Option<Digest>,
}

/// The newest value of a subject, and its newest withdrawal. The later of the two is in force.
///
/// Merging facts gives the same value in any order, unless two different values have the same time.
/// So members need no coordination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fact {
    /// The last value, even if it has been withdrawn.
    pub last_value: Option<FactValue>,
    /// When the upstream first confirmed that value. Members may differ here if the value has
    /// changed from A to B and back to A. Each member then has either the time of the first A, or
    /// that of the return to A.
    pub first_confirmed_at: WallTime,
    /// When the upstream last confirmed that value.
    pub confirmed_at: WallTime,
    /// When the upstream last withdrew a value. The default time means never.
    pub withdrawn_at: WallTime,
}

impl Fact {
    pub(crate) fn confirmed(value: FactValue, at: WallTime) -> Self {
        Self {
            last_value: Some(value),
            first_confirmed_at: at,
            confirmed_at: at,
            withdrawn_at: WallTime::default(),
        }
    }

    pub(crate) fn withdrawn(at: WallTime) -> Self {
        Self {
            withdrawn_at: at,
            ..Self::default()
        }
    }

    /// Returns the value, unless it has been withdrawn.
    #[must_use]
    pub fn value(&self) -> Option<&FactValue> {
        // A withdrawal wins a tie, which is the safe choice.
        if self.confirmed_at > self.withdrawn_at {
            self.last_value.as_ref()
        } else {
            None
        }
    }

    /// Returns whether the upstream's newest response is a withdrawal.
    #[must_use]
    pub fn is_withdrawn(&self) -> bool {
        !self.is_empty() && self.value().is_none()
    }

    /// Returns whether this is a withdrawal that every member stores, because any member may have
    /// the grant or the content that it ends.
    pub(crate) fn is_refusal_about(&self, subject: &Subject) -> bool {
        let may_end_value = match subject {
            // Every pull from a registry with tokens begins with this refusal.
            Subject::Access(Grantee::NoCredentials) => self.last_value.is_some(),
            Subject::Access(_) => true,
            _ => self.last_value.is_some() || subject.is_manifest_get(),
        };
        may_end_value && self.is_withdrawn() && subject.is_replicated()
    }

    /// Returns the value, if it is a manifest and has not been withdrawn.
    #[must_use]
    pub fn manifest(&self) -> Option<ManifestInfo> {
        match self.value()? {
            FactValue::Manifest(resolved) => Some(*resolved),
            _ => None,
        }
    }

    /// Returns the value, if it is a saved response and has not been withdrawn.
    #[must_use]
    pub fn response(&self) -> Option<&SavedResponse> {
        match self.value()? {
            FactValue::Response(response) => Some(response),
            _ => None,
        }
    }

    /// Returns the time of the newest confirmation or withdrawal.
    #[must_use]
    pub fn confirmed_or_withdrawn_at(&self) -> WallTime {
        self.confirmed_at.max(self.withdrawn_at)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Merges another fact about the same subject. Of two different values, the newer one stays.
    /// `other` always wins a tie. A node merges the upstream's responses in the order of their
    /// arrival, so among those, `other` is the later one.
    pub(crate) fn merge(&mut self, other: Self) {
        self.withdrawn_at = self.withdrawn_at.max(other.withdrawn_at);
        if self.last_value == other.last_value {
            self.first_confirmed_at = self.first_confirmed_at.min(other.first_confirmed_at);
            self.confirmed_at = self.confirmed_at.max(other.confirmed_at);
        } else if other.last_value.is_some() && other.confirmed_at >= self.confirmed_at {
            *self = Self {
                withdrawn_at: self.withdrawn_at,
                ..other
            };
        }
    }

    /// Moves any time that lies more than [`CLOCK_TOLERANCE`] in the future to just before `now`.
    /// Such a fact would otherwise override every later response. A withdrawn value stays
    /// withdrawn.
    pub(crate) fn clamp_times(&mut self, now: WallTime) {
        let was_withdrawn = self.is_withdrawn();
        self.map_times(|time| {
            if time.since(now) > CLOCK_TOLERANCE {
                now.minus(CLOCK_TOLERANCE)
            } else {
                time
            }
        });
        if was_withdrawn {
            // The withdrawal may have moved back past a confirmation that has kept its time.
            self.confirmed_at = self.confirmed_at.min(self.withdrawn_at);
            self.first_confirmed_at = self.first_confirmed_at.min(self.confirmed_at);
        }
    }

    /// Applies `map` to each time that is set.
    fn map_times(&mut self, map: impl Fn(WallTime) -> WallTime) {
        let times = [
            &mut self.first_confirmed_at,
            &mut self.confirmed_at,
            &mut self.withdrawn_at,
        ];
        for time in times
            .into_iter()
            .filter(|time| **time != WallTime::default())
        {
            *time = map(*time);
        }
    }
}

/// Facts with their subjects. In a request, an empty fact asks for the receiver's fact about that
/// subject.
pub(crate) type Facts = Vec<(Subject, Fact)>;

/// Facts in a message, with the sender's time, from which the receiver works out the difference
/// between their clocks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SentFacts {
    sent_at: WallTime,
    facts: Facts,
}

impl SentFacts {
    pub(crate) fn new(facts: Facts, sent_at: WallTime) -> Self {
        Self { sent_at, facts }
    }

    /// Returns whether any fact is not empty, and so has times that may need correcting.
    pub(crate) fn has_times(&self) -> bool {
        self.facts.iter().any(|(_, fact)| !fact.is_empty())
    }

    /// Returns the offset of the sender's clock. The facts were sent at some time between
    /// `earliest` and `latest` on the receiver's clock. If a delay in transit can explain the
    /// difference, the offset is zero, because a wrong offset would make old facts look new.
    pub(crate) fn sender_clock_offset(&self, earliest: WallTime, latest: WallTime) -> ClockOffset {
        let ahead = self.sent_at.since(latest);
        if earliest.since(self.sent_at).max(ahead) <= CLOCK_TOLERANCE {
            return ClockOffset::default();
        }
        // `since` never goes below zero, so at least one of `ahead` and `behind` is zero. Both
        // assume that the facts were sent at `latest`.
        let behind = latest.since(self.sent_at);
        ClockOffset { behind, ahead }
    }

    /// Adds the time from `sent_at` to `now` to the time of each withdrawal that is newer than its
    /// fact's value. This is for a sender whose clock could not be measured, and assumes that its
    /// clock is behind. If that is wrong, a withdrawal looks too new, which is safe because it can
    /// only deny access.
    pub(crate) fn shift_withdrawals_later(&mut self, now: WallTime) {
        for (_, fact) in &mut self.facts {
            if fact.withdrawn_at > fact.confirmed_at {
                fact.withdrawn_at = fact.withdrawn_at.plus(now.since(self.sent_at));
            }
        }
    }

    /// Returns the facts with their times converted to the receiver's clock.
    pub(crate) fn into_receiver_time(mut self, offset: ClockOffset, now: WallTime) -> Facts {
        for (_, fact) in &mut self.facts {
            fact.map_times(|time| time.plus(offset.behind).minus(offset.ahead));
            fact.clamp_times(now);
        }
        self.facts
    }
}

/// The difference between a member's clock and this node's.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ClockOffset {
    /// How far the member's clock is behind this node's, or zero.
    behind: Duration,
    /// How far it is ahead, or zero.
    ahead: Duration,
}

/// What the receiver does with the facts of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FactPurpose {
    /// The receiver stores the facts, and replies with what it knew before. A request in which each
    /// fact is empty is thus a mere question.
    Store,
    /// The receiver stores any refusal (`Fact::is_refusal_about`), and any other fact only if it
    /// has a fact about the same subject or a related one. Related to an `Access` is the same
    /// grantee's grant for manifests. Related to a `Tag` is the `TagForNoIndexClients` of the same
    /// name, and vice versa. The receiver replies with what it knew before.
    Compare,
    /// The receiver stores the facts, sends a `Compare` request to all members, and replies with
    /// the merged facts.
    Survey,
}

/// A member's request about facts of one scope.
#[derive(Debug, Serialize, Deserialize)]
pub struct FactRequest {
    pub(crate) purpose: FactPurpose,
    pub(crate) scope: Scope,
    pub(crate) facts: SentFacts,
    /// The number of other members that the sender knows. A home that has started less than
    /// `JOINING_PERIOD` ago delays a survey until it knows as many, but for at most `JOIN_TIMEOUT`.
    pub(crate) known_peer_count: usize,
}

/// The reply to a [`FactRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct FactReply {
    pub(crate) facts: SentFacts,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> WallTime {
        WallTime::default().plus(Duration::from_secs(seconds))
    }

    fn fact(text: &str, confirmed_at_seconds: u64) -> Fact {
        Fact::confirmed(FactValue::Text(text.into()), at(confirmed_at_seconds))
    }

    #[test]
    fn clamping_does_not_undo_a_withdrawal() {
        let now = at(100);
        for confirmed_at_seconds in 95..110 {
            for withdrawn_at_seconds in confirmed_at_seconds..115 {
                let mut clamped = fact("a", confirmed_at_seconds);
                clamped.merge(Fact::withdrawn(at(withdrawn_at_seconds)));
                clamped.clamp_times(now);
                assert!(clamped.is_withdrawn(), "{clamped:?}");
            }
        }
    }

    #[test]
    fn the_newest_fact_wins_in_any_order() {
        let withdrawal = Fact::withdrawn(at(15));
        let cases = [
            (
                [fact("a", 10), fact("b", 20), withdrawal.clone()],
                Some("b"),
            ),
            ([fact("a", 10), fact("b", 12), withdrawal.clone()], None),
            ([fact("a", 10), fact("a", 15), withdrawal], None),
            ([fact("a", 10), fact("b", 20), fact("a", 30)], Some("a")),
        ];
        for (facts, expected) in cases {
            for order in [
                [0, 1, 2],
                [0, 2, 1],
                [1, 0, 2],
                [1, 2, 0],
                [2, 0, 1],
                [2, 1, 0],
            ] {
                let mut merged = Fact::default();
                order
                    .iter()
                    .for_each(|index| merged.merge(facts[*index].clone()));
                let expected = expected.map(|text| FactValue::Text(text.into()));
                assert_eq!(merged.value(), expected.as_ref(), "{facts:?} {order:?}");
            }
        }
    }

    #[test]
    fn a_wrong_clock_makes_no_fact_newer_or_older() {
        // The first two times are seconds on the sender's clock, and the third on the receiver's.
        // In the last case, the clocks agree, but the fact lies in the future and so is clamped.
        let receiver_now = at(1000);
        for (sent_at, confirmed_at, expected_confirmed_at) in
            [(5000, 4990, 990), (100, 90, 990), (1000, 9000, 999)]
        {
            let facts = vec![(Subject::CanonicalRepositoryName, fact("a", confirmed_at))];
            let sent = SentFacts::new(facts, at(sent_at));
            let offset = sent.sender_clock_offset(receiver_now, receiver_now);
            assert_eq!(
                sent.into_receiver_time(offset, receiver_now)[0].1,
                fact("a", expected_confirmed_at)
            );
        }
    }

    #[test]
    fn a_late_reply_makes_no_fact_newer() {
        let sent = SentFacts::new(
            vec![(Subject::CanonicalRepositoryName, fact("a", 990))],
            at(1000),
        );
        let asked_at = at(1000);
        let received_at = at(1004);
        let offset = sent.sender_clock_offset(asked_at, received_at);
        assert_eq!(
            sent.into_receiver_time(offset, received_at)[0].1,
            fact("a", 990)
        );
    }
}
