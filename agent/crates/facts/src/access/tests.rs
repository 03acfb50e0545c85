//! The cases of who may be served. Times are in hours, and every request is made at hour 100.

use std::collections::BTreeMap;

use darter_config::WhenRegistryDown::{Allow, Deny, Seen};
use darter_swarm::tags::{ManifestInfo, ManifestType};

use super::NotServed::{DenyPolicy, NoGrant, Unconfirmed, Withdrawn};
use super::ServeReason::{AllowPolicy, Public};
use super::*;
use crate::fact::Grantee::{AnonymousToken, NoCredentials};

const NOW: u64 = 100;

/// Alice's name under the present secret, and under a former one.
const ALICE: Grantee = Grantee::Credentials([1; 32]);
const FORMER_ALICE: Grantee = Grantee::Credentials([2; 32]);
const BOB: Grantee = Grantee::Credentials([3; 32]);
const TOKEN: Grantee = Grantee::Token([4; 32]);

const IMAGE: Digest = Digest::Sha256([1; 32]);
const OTHER_IMAGE: Digest = Digest::Sha256([2; 32]);

type Decision = Result<ServeReason, NotServed>;
const OWN_GRANT: Decision = Ok(ServeReason::Credentials);

/// Something that the upstream has done at an hour.
#[derive(Clone, Copy)]
enum Event {
    /// It has confirmed the requested content.
    Confirmed(u64),
    Deleted(u64),
    /// It has refused the `GET` of a manifest to a client that may read the repository.
    Blocked(Digest, u64),
    Unblocked(Digest, u64),
    /// It has granted the whole repository.
    Granted(Grantee, u64),
    /// The same, to a token that expires at the second hour.
    GrantedUntil(Grantee, u64, u64),
    GrantedClass(Grantee, &'static str, u64),
    Pulled(Grantee, Digest, u64),
    /// It has refused the client in the repository.
    Refused(Grantee, u64),
    /// It has rejected the client's password.
    Rejected(Grantee, u64),
}
use Event::{
    Blocked, Confirmed, Deleted, Granted, GrantedClass, GrantedUntil, Pulled, Refused, Rejected,
    Unblocked,
};

/// Facts as they are recorded, without the clean-up that a `FactTable` does after a refusal.
#[derive(Default)]
struct History(BTreeMap<(Scope, Subject), Fact>);

impl FactLookup for History {
    fn get(&self, scope: &Scope, subject: &Subject) -> Fact {
        let Self(facts) = self;
        let fact = facts.get(&(scope.clone(), subject.clone()));
        fact.cloned().unwrap_or_default()
    }
}

impl History {
    fn new(events: &[Event]) -> Self {
        let yes = |hour| Fact::confirmed(FactValue::Yes, at(hour));
        let no = |hour| Fact::withdrawn(at(hour));
        let mut facts: BTreeMap<_, Fact> = BTreeMap::new();
        for event in events {
            let (subject, fact) = match *event {
                Confirmed(hour) => (Subject::Manifest(IMAGE), yes(hour)),
                Deleted(hour) => (Subject::Manifest(IMAGE), no(hour)),
                Blocked(image, hour) => (Subject::manifest_get(image), no(hour)),
                Unblocked(image, hour) => (Subject::manifest_get(image), yes(hour)),
                Granted(client, hour) => (Subject::Access(client), yes(hour)),
                GrantedUntil(client, hour, expiry) => {
                    let grant = Fact::confirmed(FactValue::Until(at(expiry)), at(hour));
                    (Subject::Access(client), grant)
                }
                GrantedClass(client, class, hour) => {
                    (Subject::NarrowAccess(client, class.to_owned()), yes(hour))
                }
                Pulled(client, image, hour) => (Subject::image_access(client, image), yes(hour)),
                Refused(client, hour) | Rejected(client, hour) => {
                    (Subject::Access(client), no(hour))
                }
            };
            let scope = match event {
                Rejected(..) => repository().server_scope(),
                _ => repository(),
            };
            facts.entry((scope, subject)).or_default().merge(fact);
        }
        Self(facts)
    }
}

fn hours(count: u64) -> Duration {
    Duration::from_secs(count * 3600)
}

fn at(hour: u64) -> WallTime {
    WallTime::default().plus(hours(hour))
}

fn repository() -> Scope {
    Scope {
        server: "https://r.example:443".to_owned(),
        repository: "app".to_owned(),
    }
}

fn credentials(names: &[Grantee]) -> Credentials {
    let name = |name: &Grantee| CredentialName {
        in_repository: *name,
        at_server: Some(*name),
    };
    Credentials {
        names: names.iter().map(name).collect(),
        reach: Reach::Repository,
    }
}

/// Returns Alice's request for a blob of `IMAGE`, under the default settings.
fn alice() -> AccessRequest {
    AccessRequest {
        scope: repository(),
        policy: Seen,
        credentials_outage_ttl: None,
        credentials: vec![credentials(&[ALICE, FORMER_ALICE])],
        needs: RequiredGrant::Repository,
        covering_image_manifests: vec![IMAGE],
    }
}

/// Checks each case. The upstream has first confirmed the content at hour 10.
#[track_caller]
fn check(request: &AccessRequest, cases: &[(&str, &[Event], Decision)]) {
    for (name, events, expected) in cases {
        let mut history = History::new(&[&[Confirmed(10)], *events].concat());
        let content = history.get(&repository(), &Subject::Manifest(IMAGE));
        let decide = |history: &History| may_serve(history, request, Some(&content), at(NOW));
        assert_eq!(decide(&history), *expected, "{name}");

        // A node fetches only the facts that the request names, so those must be enough.
        let History(facts) = &mut history;
        facts.retain(|(scope, subject), _| {
            if *scope == repository() {
                request.grant_subjects().contains(subject)
            } else {
                request.password_rejection_subjects().contains(subject)
            }
        });
        assert_eq!(decide(&history), *expected, "{name}, from the named facts");
    }
}

#[test]
fn no_policy_serves_content_that_the_repository_lacks() {
    let confirmed: &[Event] = &[Confirmed(10)];
    let deleted: &[Event] = &[Confirmed(10), Granted(NoCredentials, 10), Deleted(11)];
    let unconfirmed: &[Event] = &[Granted(NoCredentials, 10)];
    let cases = [
        (
            Deny,
            &[Confirmed(10), Granted(NoCredentials, 10)][..],
            Err(DenyPolicy),
        ),
        (Deny, unconfirmed, Err(DenyPolicy)),
        (Seen, confirmed, Err(NoGrant)),
        (Seen, unconfirmed, Err(Unconfirmed)),
        (Seen, deleted, Err(Withdrawn)),
        (Allow, confirmed, Ok(AllowPolicy)),
        (Allow, &[Confirmed(10), Refused(ALICE, 99)], Ok(AllowPolicy)),
        (Allow, unconfirmed, Err(Unconfirmed)),
        (Allow, deleted, Err(Withdrawn)),
    ];
    for (row, (policy, events, expected)) in cases.into_iter().enumerate() {
        let history = History::new(events);
        let content = history.get(&repository(), &Subject::Manifest(IMAGE));
        let request = AccessRequest { policy, ..alice() };
        let decision = may_serve(&history, &request, Some(&content), at(NOW));
        assert_eq!(decision, expected, "{row}");
    }
}

#[test]
fn no_policy_serves_a_blocked_manifest() {
    let manifest = ManifestInfo {
        digest: IMAGE,
        media_type: ManifestType::OciImage,
        length: 1,
    };
    let content = Fact::confirmed(FactValue::Manifest(manifest), at(10));
    let cases: [(_, &[Event], _); 5] = [
        (Seen, &[], Ok(Public)),
        (Seen, &[Blocked(IMAGE, 11)], Err(Withdrawn)),
        (Allow, &[Blocked(IMAGE, 11)], Err(Withdrawn)),
        (Seen, &[Blocked(OTHER_IMAGE, 11)], Ok(Public)),
        (
            Seen,
            &[Blocked(IMAGE, 11), Unblocked(IMAGE, 12)],
            Ok(Public),
        ),
    ];
    for (row, (policy, events, expected)) in cases.into_iter().enumerate() {
        let history = History::new(&[&[Granted(NoCredentials, 10)], events].concat());
        let request = AccessRequest { policy, ..alice() };
        let decision = may_serve(&history, &request, Some(&content), at(NOW));
        assert_eq!(decision, expected, "{row}");
    }
}

#[test]
fn the_empty_blob_needs_a_grant_but_no_confirmation() {
    for (events, expected) in [
        (&[][..], Err(NoGrant)),
        (&[Granted(NoCredentials, 1)], Ok(Public)),
    ] {
        let history = History::new(events);
        assert_eq!(may_serve(&history, &alice(), None, at(NOW)), expected);
    }
}

#[test]
#[rustfmt::skip] // One case per line.
fn an_anonymous_grant_covers_what_was_known_by_then() {
    check(&alice(), &[
        ("without a token", &[Granted(NoCredentials, 10)], Ok(Public)),
        ("with anybody's token", &[Granted(AnonymousToken, 10)], Ok(Public)),
        ("before the content", &[Granted(NoCredentials, 9)], Err(NoGrant)),
        ("content confirmed again", &[Granted(NoCredentials, 10), Confirmed(50)], Ok(Public)),
        ("made private", &[Granted(NoCredentials, 10), Refused(NoCredentials, 11)], Err(NoGrant)),
        ("made public", &[Refused(NoCredentials, 11), Granted(NoCredentials, 12)], Ok(Public)),
        ("challenged", &[Granted(AnonymousToken, 10), Refused(NoCredentials, 11)], Ok(Public)),
        ("own credentials refused", &[Granted(NoCredentials, 10), Refused(ALICE, 11)], Ok(Public)),
        ("only manifests", &[GrantedClass(NoCredentials, MANIFESTS_ONLY_CLASS, 10)], Err(NoGrant)),
    ]);
}

#[test]
#[rustfmt::skip] // One case per line.
fn a_login_gets_no_more_than_it_could_have_pulled() {
    let reaching = |reach| AccessRequest {
        credentials: vec![Credentials { reach, ..credentials(&[ALICE]) }],
        ..alice()
    };
    check(&reaching(Reach::PulledImages), &[
        ("pulled long ago", &[Pulled(ALICE, IMAGE, 10)], OWN_GRANT),
        ("pulled another image", &[Granted(ALICE, 99), Pulled(ALICE, OTHER_IMAGE, 99)], Err(NoGrant)),
    ]);
    let with_long_ttl = Some(hours(NOW));
    check(&AccessRequest { credentials_outage_ttl: with_long_ttl, ..reaching(Reach::KnownAtGrant) }, &[
        ("after the content", &[Granted(ALICE, 90)], OWN_GRANT),
        ("before the content", &[Granted(ALICE, 9)], Err(NoGrant)),
    ]);
}

#[test]
#[rustfmt::skip] // One case per line.
fn the_node_identity_has_the_repository_for_a_day_and_its_images_for_ever() {
    check(&alice(), &[
        ("within a day", &[Granted(ALICE, 77)], OWN_GRANT),
        ("after a day", &[Granted(ALICE, 76)], Err(NoGrant)),
        ("before the content", &[Granted(ALICE, 90), Deleted(91), Confirmed(95)], OWN_GRANT),
        ("pulled long ago", &[Pulled(ALICE, IMAGE, 10)], OWN_GRANT),
        ("pulled another image", &[Pulled(ALICE, OTHER_IMAGE, 99)], Err(NoGrant)),
        ("another client", &[Granted(BOB, 99), Pulled(BOB, IMAGE, 99)], Err(NoGrant)),
        ("under a former secret", &[Pulled(FORMER_ALICE, IMAGE, 10)], OWN_GRANT),
    ]);
}

#[test]
#[rustfmt::skip] // One case per line.
fn login_ttl_bounds_all_grants_to_credentials() {
    check(&AccessRequest { credentials_outage_ttl: Some(hours(48)), ..alice() }, &[
        ("repository, in time", &[Granted(ALICE, 53)], OWN_GRANT),
        ("repository, too old", &[Granted(ALICE, 52)], Err(NoGrant)),
        ("image, in time", &[Pulled(ALICE, IMAGE, 53)], OWN_GRANT),
        ("image, too old", &[Pulled(ALICE, IMAGE, 52)], Err(NoGrant)),
    ]);
    check(&AccessRequest { credentials_outage_ttl: Some(Duration::ZERO), ..alice() }, &[
        ("credentials", &[Granted(ALICE, NOW), Pulled(ALICE, IMAGE, NOW)], Err(NoGrant)),
        ("anonymous", &[Granted(NoCredentials, 10)], Ok(Public)),
    ]);
}

#[test]
#[rustfmt::skip] // One case per line.
fn a_refusal_ends_all_earlier_grants() {
    check(&alice(), &[
        ("repository", &[Granted(ALICE, 98), Refused(ALICE, 99)], Err(NoGrant)),
        ("image", &[Pulled(ALICE, IMAGE, 98), Refused(ALICE, 99)], Err(NoGrant)),
        ("at the same time", &[Pulled(ALICE, IMAGE, 99), Refused(ALICE, 99)], Err(NoGrant)),
        ("password, repository", &[Granted(ALICE, 98), Rejected(ALICE, 99)], Err(NoGrant)),
        ("password, image", &[Pulled(ALICE, IMAGE, 98), Rejected(ALICE, 99)], Err(NoGrant)),
        ("under another name", &[Granted(FORMER_ALICE, 98), Refused(ALICE, 99)], Err(NoGrant)),
        ("granted again", &[Rejected(ALICE, 98), Granted(ALICE, 99)], OWN_GRANT),
        ("another client", &[Granted(ALICE, 98), Refused(BOB, 99)], OWN_GRANT),
    ]);
}

#[test]
#[rustfmt::skip] // One case per line.
fn a_token_counts_until_it_expires() {
    check(&AccessRequest { credentials: vec![credentials(&[TOKEN])], ..alice() }, &[
        ("valid", &[GrantedUntil(TOKEN, 99, 101)], OWN_GRANT),
        ("expired", &[GrantedUntil(TOKEN, 99, NOW)], Err(NoGrant)),
        ("refused", &[GrantedUntil(TOKEN, 98, 101), Refused(TOKEN, 99)], Err(NoGrant)),
        ("rejected at the server", &[GrantedUntil(TOKEN, 98, 101), Rejected(TOKEN, 99)], Err(NoGrant)),
    ]);
}

#[test]
#[rustfmt::skip] // One case per line.
fn a_grant_for_a_class_covers_only_that_class() {
    check(&AccessRequest { needs: RequiredGrant::Manifests, ..alice() }, &[
        ("manifests", &[GrantedClass(ALICE, MANIFESTS_ONLY_CLASS, 99)], OWN_GRANT),
        ("repository", &[Granted(ALICE, 99)], OWN_GRANT),
        ("anonymous", &[GrantedClass(NoCredentials, MANIFESTS_ONLY_CLASS, 10)], Ok(Public)),
        ("refused", &[GrantedClass(NoCredentials, MANIFESTS_ONLY_CLASS, 10), Refused(NoCredentials, 11)],
            Err(NoGrant)),
    ]);
    let card = RequiredGrant::FileClasses(vec!["/README.md".to_owned(), "files".to_owned()]);
    check(&AccessRequest { needs: card, covering_image_manifests: Vec::new(), ..alice() }, &[
        ("this file", &[GrantedClass(ALICE, "/README.md", 99)], OWN_GRANT),
        ("all files", &[GrantedClass(ALICE, "files", 99)], OWN_GRANT),
        ("another file", &[GrantedClass(ALICE, "/LICENSE", 99)], Err(NoGrant)),
        ("only the listing", &[Granted(ALICE, 99), Granted(NoCredentials, 99)], Err(NoGrant)),
        ("after a day", &[GrantedClass(ALICE, "files", 76)], Err(NoGrant)),
    ]);
}

#[test]
#[rustfmt::skip] // One case per line.
fn several_credentials_are_judged_separately() {
    let both = vec![credentials(&[ALICE]), credentials(&[BOB])];
    check(&AccessRequest { credentials: both, ..alice() }, &[
        ("one refused", &[Granted(BOB, 98), Refused(ALICE, 99)], OWN_GRANT),
        ("both refused", &[Granted(BOB, 98), Refused(ALICE, 99), Refused(BOB, 99)], Err(NoGrant)),
    ]);
}
