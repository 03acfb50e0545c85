// A simulation needs a starting instant. Its own clock takes over from there.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn node(byte: u8) -> NodeId {
    NodeId::from_bytes([byte; 16])
}

fn tag(number: u32) -> TagId {
    TagId::new("https://r:443", "a/b", &number.to_string())
}

fn accepts(number: u8) -> AcceptHash {
    AcceptHash::new([number.to_string().as_str()])
}

fn manifest(byte: u8) -> ManifestInfo {
    ManifestInfo {
        digest: Digest::Sha256([byte; 32]),
        media_type: ManifestType::OciImage,
        length: 7,
    }
}

fn means(byte: u8, age: Duration) -> TagUpdate {
    TagUpdate::Resolved {
        accepts: accepts(0),
        manifest: manifest(byte),
        age,
    }
}

/// One home and one `Accept` variant.
struct TagRig {
    tags: TagCache,
    now: Instant,
}

impl TagRig {
    fn new() -> Self {
        Self {
            tags: TagCache::default(),
            now: Instant::now(),
        }
    }

    fn ask(&mut self, from: u8) -> TagAnswer {
        self.tags
            .look_up(node(from), tag(1), accepts(0), MINUTE, self.now)
    }

    fn tell(&mut self, from: u8, update: TagUpdate) {
        self.tags.apply_update(node(from), tag(1), update, self.now);
    }

    fn waits(&mut self, from: u8) -> bool {
        matches!(self.ask(from), TagAnswer::Wait { .. })
    }
}

#[test]
fn one_lookup_serves_all_until_it_expires() {
    let mut home = TagRig::new();
    assert_eq!(home.ask(1), TagAnswer::AskRegistry);
    assert!(home.waits(2) && home.waits(1));
    home.now += SECOND;
    home.tell(1, means(7, SECOND));
    assert_eq!(
        home.ask(2),
        TagAnswer::Resolved {
            manifest: manifest(7),
            age: SECOND
        }
    );
    home.now += MINUTE - SECOND - Duration::from_nanos(1);
    assert!(matches!(home.ask(2), TagAnswer::Resolved { .. }));
    home.now += Duration::from_nanos(1);
    assert_eq!(
        home.ask(2),
        TagAnswer::AskRegistry,
        "as old as is of use to nobody"
    );
    // A caller that accepts older results still gets it.
    let answer = home
        .tags
        .look_up(node(3), tag(1), accepts(0), MINUTE * 2, home.now);
    assert_eq!(
        answer,
        TagAnswer::Resolved {
            manifest: manifest(7),
            age: MINUTE
        }
    );
}

#[test]
fn a_silent_asker_is_replaced() {
    let mut home = TagRig::new();
    assert_eq!(home.ask(1), TagAnswer::AskRegistry);
    home.now += times::GONE - Duration::from_nanos(1);
    assert!(home.waits(2));
    home.now += Duration::from_nanos(1);
    assert_eq!(home.ask(2), TagAnswer::AskRegistry);
    assert!(home.waits(3));
    // The first member's failure does not affect the second.
    home.tell(
        1,
        TagUpdate::Failed {
            accepts: accepts(0),
        },
    );
    assert!(home.waits(3));
    home.tell(
        2,
        TagUpdate::Failed {
            accepts: accepts(0),
        },
    );
    assert_eq!(home.ask(3), TagAnswer::AskRegistry);
}

#[test]
fn members_do_not_take_turns_after_a_failure() {
    let mut home = TagRig::new();
    assert_eq!(home.ask(1), TagAnswer::AskRegistry);
    assert!(home.waits(2) && home.waits(3));
    let accepts = accepts(0);
    home.tell(1, TagUpdate::Failed { accepts });
    assert_eq!([home.ask(2), home.ask(3)], [TagAnswer::AskRegistry; 2]);
    // Their failures do not extend the period.
    home.now += SECOND;
    home.tell(2, TagUpdate::Failed { accepts });
    home.now += times::GONE - SECOND;
    assert_eq!(home.ask(2), TagAnswer::AskRegistry);
    assert!(home.waits(3));
}

#[test]
fn a_grant_depends_on_key_tag_accept_and_credential() {
    let variant = |key, number, accept, credential| {
        accepts(accept).with_credential(&[key; 32], &tag(number), &[credential; 32])
    };
    let variants = BTreeSet::from([
        accepts(0),
        variant(0, 0, 0, 0),
        variant(1, 0, 0, 0),
        variant(0, 1, 0, 0),
        variant(0, 0, 1, 0),
        variant(0, 0, 0, 1),
    ]);
    assert_eq!(variants.len(), 6);
    let ids = BTreeSet::from([tag(0), tag(0).id_for_grants(), tag(1).id_for_grants()]);
    assert_eq!(ids.len(), 3);
}

#[test]
fn the_retry_delay_grows_with_the_waiters() {
    let mut home = TagRig::new();
    home.ask(0);
    let waits: Vec<Duration> = (0..1000)
        .map(|_| match home.ask(1) {
            TagAnswer::Wait { retry_after } => retry_after,
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(waits.is_sorted());
    assert_eq!(
        (waits[0], waits[999]),
        (times::REPEAT_DELAY_MIN, times::SILENCE)
    );
}

#[test]
fn the_newer_result_wins() {
    let mut home = TagRig::new();
    home.tell(1, means(1, SECOND * 10));
    home.tell(2, means(2, SECOND * 20));
    assert_eq!(
        home.ask(3),
        TagAnswer::Resolved {
            manifest: manifest(1),
            age: SECOND * 10
        }
    );
    home.now += SECOND;
    home.tell(2, means(2, SECOND * 10));
    assert_eq!(
        home.ask(3),
        TagAnswer::Resolved {
            manifest: manifest(2),
            age: SECOND * 10
        }
    );
}

#[test]
fn a_result_from_before_a_push_is_ignored() {
    let mut home = TagRig::new();
    home.tell(1, means(1, Duration::ZERO));
    home.now += SECOND;
    assert!(matches!(home.ask(2), TagAnswer::Resolved { .. }));
    home.tell(3, TagUpdate::Forget);
    assert_eq!(home.ask(2), TagAnswer::AskRegistry);
    home.now += SECOND;
    // Resolved just before the push, and reported a second later.
    home.tell(1, means(1, SECOND + Duration::from_nanos(1)));
    assert!(home.waits(3), "the designated member is still asking");
    home.tell(2, means(2, SECOND / 2));
    assert_eq!(
        home.ask(3),
        TagAnswer::Resolved {
            manifest: manifest(2),
            age: SECOND / 2
        }
    );
}

#[test]
fn a_push_invalidates_all_variants_of_its_tag_only() {
    let mut tags = TagCache::default();
    let now = Instant::now();
    for (of, kind) in [(1, 0), (1, 1), (2, 0)] {
        let update = TagUpdate::Resolved {
            accepts: accepts(kind),
            manifest: manifest(kind),
            age: SECOND,
        };
        tags.apply_update(node(1), tag(of), update, now);
    }
    let held = |tags: &TagCache, of, kind| tags.resolved(tag(of), accepts(kind), MINUTE, now);
    assert_eq!(held(&tags, 1, 0), Some((manifest(0), SECOND)));
    assert_eq!(held(&tags, 1, 1), Some((manifest(1), SECOND)));
    assert_eq!(held(&tags, 1, 2), None, "another kind of asker");
    tags.apply_update(node(2), tag(1), TagUpdate::Forget, now);
    assert_eq!([held(&tags, 1, 0), held(&tags, 1, 1)], [None; 2]);
    assert_eq!(held(&tags, 2, 0), Some((manifest(0), SECOND)));
}

#[test]
fn invalid_results_are_not_cached() {
    let mut home = TagRig::new();
    home.tell(1, means(1, TAG_TTL_MAX));
    home.tell(1, means(1, Duration::MAX));
    for length in [0, MANIFEST_LENGTH_MAX + 1, u64::MAX] {
        let manifest = ManifestInfo {
            length,
            ..manifest(1)
        };
        home.tell(
            1,
            TagUpdate::Resolved {
                accepts: accepts(0),
                manifest,
                age: Duration::ZERO,
            },
        );
    }
    home.tell(
        1,
        TagUpdate::Failed {
            accepts: accepts(9),
        },
    );
    assert_eq!(home.tags.tags.len(), 0);
    // A result that is a day old is never returned, whatever age the caller accepts.
    home.tell(1, means(1, TAG_TTL_MAX - SECOND));
    let ask = |home: &mut TagRig| {
        home.tags
            .look_up(node(1), tag(1), accepts(0), Duration::MAX, home.now)
    };
    assert!(matches!(ask(&mut home), TagAnswer::Resolved { .. }));
    home.now += SECOND;
    assert_eq!(ask(&mut home), TagAnswer::AskRegistry);
}

#[test]
fn the_accept_hash_ignores_only_order_and_case() {
    let same = AcceptHash::new(["a/b, c/d"]);
    for other in [&["c/d,a/b"][..], &["c/d", "a/b"], &["A/B", "c/d", " a/b ,"]] {
        assert_eq!(AcceptHash::new(other.iter().copied()), same, "{other:?}");
    }
    for other in [
        &["a/b"][..],
        &["a/b", "c/d", "e/f"],
        &["a/b", "c/d;q=0.5"],
        &["a/bc/d"],
        &[],
        &["*/*"],
    ] {
        assert_ne!(AcceptHash::new(other.iter().copied()), same, "{other:?}");
    }
}

#[test]
fn tag_ids_keep_their_parts_separate() {
    let ids = [
        ["r", "a/b", "c"],
        ["r", "a", "b/c"],
        ["ra", "/b", "c"],
        ["r", "a/bc", ""],
        ["r", "a/b", "d"],
    ];
    let ids: BTreeSet<TagId> = ids
        .iter()
        .map(|[registry, name, tag]| TagId::new(registry, name, tag))
        .collect();
    assert_eq!(ids.len(), 5);
}

#[derive(Clone, Debug)]
enum TagOperation {
    Ask {
        from: u8,
        tag: u32,
        kind: u8,
        max_age: u64,
    },
    Resolved {
        from: u8,
        tag: u32,
        kind: u8,
        digest: u8,
        age: u64,
    },
    Failed {
        from: u8,
        tag: u32,
        kind: u8,
    },
    Forget {
        tag: u32,
    },
    Pass {
        millis: u64,
    },
}

fn step() -> impl Strategy<Value = TagOperation> {
    let from = 0..4u8;
    let tag = 0..3u32;
    let kind = 0..3u8;
    let of = (from, tag, kind);
    prop_oneof![
        (of.clone(), 0..30u64).prop_map(|((from, tag, kind), max_age)| TagOperation::Ask {
            from,
            tag,
            kind,
            max_age
        }),
        (of.clone(), 0..=u8::MAX, 0..30u64).prop_map(|((from, tag, kind), digest, age)| {
            TagOperation::Resolved {
                from,
                tag,
                kind,
                digest,
                age,
            }
        }),
        of.prop_map(|(from, tag, kind)| TagOperation::Failed { from, tag, kind }),
        (0..3u32).prop_map(|tag| TagOperation::Forget { tag }),
        (1..5000u64).prop_map(|millis| TagOperation::Pass { millis }),
    ]
}

proptest! {
    /// For any sequence of steps, a result was reported for this tag and variant, is max_age
    /// enough, and does not predate the last push. Only one member at a time is sent to the
    /// registry, unless one has just failed.
    #[test]
    fn results_are_fresh_and_one_member_fetches_at_a_time(
        steps in proptest::collection::vec(step(), 1..200),
    ) {
        let mut tags = TagCache::default();
let start = Instant::now();
        let mut now = start;
        let mut told: Vec<(u32, u8, u8, Duration, Instant)> = Vec::new();
        let mut forgotten = [None; 3];
        let mut asking: std::collections::BTreeMap<(u32, u8), (u8, Instant)> =
            std::collections::BTreeMap::new();
        let mut failed = std::collections::BTreeMap::new();
        for step in steps {
            match step {
                TagOperation::Pass { millis } => now += Duration::from_millis(millis),
                TagOperation::Forget { tag: of } => {
                    tags.apply_update(node(9), tag(of), TagUpdate::Forget, now);
                    forgotten[of as usize] = Some(now);
                    asking.retain(|(tag, _), _| *tag != of);
                    failed.retain(|(tag, _), _| *tag != of);
                }
                TagOperation::Failed { from, tag: of, kind } => {
                    tags.apply_update(node(from), tag(of), TagUpdate::Failed { accepts: accepts(kind) }, now);
                    if asking.get(&(of, kind)).is_some_and(|(node, _)| *node == from) {
                        asking.remove(&(of, kind));
                    }
                    failed.insert((of, kind), now);
                }
                TagOperation::Resolved { from, tag: of, kind, digest, age } => {
                    let age = Duration::from_secs(age);
                    let update =
                        TagUpdate::Resolved { accepts: accepts(kind), manifest: manifest(digest), age };
                    tags.apply_update(node(from), tag(of), update, now);
                    told.push((of, kind, digest, age, now));
                    asking.remove(&(of, kind));
                }
                TagOperation::Ask { from, tag: of, kind, max_age } => {
                    let max_age = Duration::from_secs(max_age);
                    match tags.look_up(node(from), tag(of), accepts(kind), max_age, now) {
                        TagAnswer::Resolved { manifest: resolved, age } => {
                            prop_assert!(age < max_age);
                            let is_it = |
                                (tag, k, digest, then, at): &(u32, u8, u8, Duration, Instant)
                            | {
                                *tag == of
                                    && *k == kind
                                    && manifest(*digest) == resolved
                                    && *then + (now - *at) == age
                            };
                            prop_assert!(told.iter().any(is_it));
                            if let Some(at) = forgotten[of as usize] {
                                prop_assert!(age < now - at);
                            }
                        }
                        TagAnswer::AskRegistry => {
                            let is_open =
                                failed.get(&(of, kind)).is_some_and(|at| now - *at < times::GONE);
                            if !is_open
                                && let Some((_, since)) = asking.insert((of, kind), (from, now))
                            {
                                prop_assert!(now - since >= times::GONE);
                            }
                        }
                        TagAnswer::Wait { retry_after } => {
                            prop_assert!(retry_after <= times::SILENCE)
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn the_tag_cache_is_bounded(many in 1..40u32) {
        let mut tags = TagCache { tags: LruMap::new(8), ..TagCache::default() };
let now = Instant::now();
        for number in 0..many {
            for kind in 0..(VARIANTS_MAX as u8 + 3) {
                tags.look_up(node(1), tag(number), accepts(kind), MINUTE, now);
            }
        }
        prop_assert!(tags.tags.len() <= 8);
        prop_assert!(tags.tags.iter().all(|(_, tag)| tag.variants.len() <= VARIANTS_MAX));
    }
}
