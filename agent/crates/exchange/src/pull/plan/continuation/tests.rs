//! The places where an interrupted read continues, in the order in which they are tried.

use super::Cause::{
    CacheFailed, CacheFull, Other, SignatureExpiring, Stopping, Truncated, WrongBytes,
};
use super::Continuation::{
    BypassCache, GiveUp, OtherForm, Parts, Repair, ReportWrongBytes, Successor, Upstream,
    UpstreamTakeover,
};
use super::*;

const BYPASS: Continuation = BypassCache(UPSTREAM_TIMEOUT);
const AFTER_RESTART: [Continuation; 3] = [
    Successor(Some(SUCCESSOR_TIMEOUT)),
    Upstream(Some(UPSTREAM_TIMEOUT)),
    Successor(None),
];

/// A client is in the middle of a whole blob from the cache.
fn read(cause: Cause, change: impl FnOnce(&mut Interruption)) -> Interruption {
    let mut interruption = Interruption {
        cause,
        stage: Stage::Reading,
        scope: ReadScope::Range(Form::Whole),
        supplier: Supplier::Cache,
        progress: Progress::Delivering,
        is_finished: false,
        has_sent_nothing: false,
        has_successor: false,
        is_stream_only: false,
        is_repairable: false,
        allows_upstream_takeover: false,
        tried: Vec::new(),
    };
    change(&mut interruption);
    interruption
}

/// The read has no bytes yet.
fn opening(cause: Cause, scope: ReadScope, progress: Progress) -> Interruption {
    read(cause, |read| {
        read.stage = Stage::Opening;
        read.scope = scope;
        read.progress = progress;
    })
}

fn restarted(cause: Cause, change: impl FnOnce(&mut Interruption)) -> Interruption {
    Interruption {
        has_successor: true,
        ..read(cause, change)
    }
}

fn signed(cause: Cause, change: impl FnOnce(&mut Interruption)) -> Interruption {
    Interruption {
        allows_upstream_takeover: true,
        ..read(cause, change)
    }
}

/// Compares the steps that are taken if every one of them fails.
fn assert_steps<const N: usize>(cases: [(&str, Interruption, &[Continuation]); N]) {
    for (name, mut interruption, expected) in cases {
        let earlier = interruption.tried.len();
        while continuation(&interruption) != GiveUp {
            interruption.tried.push(continuation(&interruption));
        }
        assert_eq!(&interruption.tried[earlier..], expected, "{name}");
    }
}

#[test]
#[rustfmt::skip]
fn the_upstream_replaces_the_cache_once_the_response_has_begun() {
    let whole = ReadScope::Range(Form::Whole);
    assert_steps([
        ("a broken disk", read(CacheFailed, |_| {}), &[BYPASS]),
        ("a corrupt piece", read(CacheFailed, |read| read.is_repairable = true), &[Repair, BYPASS]),
        ("a full disk", read(CacheFull, |_| {}), &[BYPASS]),
        ("the proxy can forward", opening(CacheFailed, whole, Progress::NotBegun), &[]),
        ("parts may fit",
            opening(CacheFull, whole, Progress::NotBegun), &[OtherForm]),
        ("a slow upstream",
            opening(CacheFailed, whole, Progress::HeadersOnly),
            &[BypassCache(times::LONGEST_WAIT)]),
        ("a later part", opening(CacheFailed, ReadScope::Task, Progress::BegunByEarlierRead), &[BYPASS]),
        ("it waits for space", opening(CacheFull, ReadScope::Task, Progress::BegunByEarlierRead), &[]),
        ("only once", read(CacheFailed, |read| read.supplier = Supplier::Upstream), &[]),
        ("a slow disk", read(Truncated, |_| {}), &[Parts]),
        ("at the successor", read(Truncated, |read| read.scope = ReadScope::Predecessor), &[Parts]),
    ]);
}

#[test]
#[rustfmt::skip]
fn the_successor_continues_one_task_after_a_hot_restart() {
    let at = |supplier| move |read: &mut Interruption| read.supplier = supplier;
    let of = |scope| move |read: &mut Interruption| read.scope = scope;
    assert_steps([
        ("no successor", read(Stopping, |_| {}), &[]),
        ("a blob", restarted(Stopping, |_| {}), &AFTER_RESTART),
        ("a closed cache", restarted(CacheFailed, |_| {}), &AFTER_RESTART),
        ("a part", restarted(Stopping, of(ReadScope::Task)), &AFTER_RESTART),
        ("its file keeps the digest here", restarted(Stopping, of(ReadScope::Range(Form::Parts))), &[]),
        ("a slow disk", restarted(Stopping, |read| read.is_stream_only = true),
            &AFTER_RESTART[1..]),
        ("a second restart", restarted(Stopping, at(Supplier::Successor)), &AFTER_RESTART),
        ("the successor fails", restarted(Other, at(Supplier::Successor)), &[Upstream(None)]),
        ("the upstream fails", restarted(Other, at(Supplier::Upstream)), &[]),
        ("the last resort has failed",
            restarted(Other, |read| read.tried = vec![Successor(None)]), &[]),
        ("the predecessor decides", restarted(Stopping, of(ReadScope::Predecessor)), &[]),
        ("a failed refresh",
            restarted(Other, |read| read.stage = Stage::ComparingWithUpstream), &[]),
    ]);
}

#[test]
#[rustfmt::skip]
fn wrong_bytes_are_reported_and_never_continued() {
    let whole = ReadScope::Range(Form::Whole);
    assert_steps([
        ("a blob", read(WrongBytes, |_| {}), &[ReportWrongBytes]),
        ("at its end", read(WrongBytes, |read| read.is_finished = true), &[ReportWrongBytes]),
        ("after a restart", restarted(WrongBytes, |_| {}), &[ReportWrongBytes]),
        ("a signed request", signed(WrongBytes, |_| {}), &[ReportWrongBytes]),
        ("none was sent", opening(WrongBytes, whole, Progress::NotBegun), &[]),
        ("a part", restarted(WrongBytes, |read| read.scope = ReadScope::Task), &[]),
    ]);
}

#[test]
#[rustfmt::skip]
fn the_upstream_takes_a_signed_response_over_last() {
    assert_steps([
        ("the signature expires", read(SignatureExpiring, |_| {}), &[UpstreamTakeover]),
        ("a refusal", signed(Other, |_| {}), &[UpstreamTakeover]),
        ("a full disk", signed(CacheFull, |_| {}), &[BYPASS, UpstreamTakeover]),
        ("from the first byte",
            signed(WrongBytes, |read| read.has_sent_nothing = true), &[ReportWrongBytes, UpstreamTakeover]),
        ("nothing is left", signed(Other, |read| read.is_finished = true), &[]),
        ("only once", signed(Other, |read| read.supplier = Supplier::UpstreamTakeover), &[]),
    ]);
}
