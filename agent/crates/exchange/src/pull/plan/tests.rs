//! The planner's cases.

use super::Form::{Parts, Whole};
use super::Next::{Ask, Forward, Serve};
use super::Question::{HasRange, HasVerifiedRange, MayHaveServedEarlierBytes};
use super::*;

const MIB: u64 = 1 << 20;
const LAYER: u64 = 400 * MIB;
const MODEL: u64 = 4096 * MIB;

fn layer(range: Range<u64>) -> RangeRead {
    RangeRead {
        length: LAYER,
        range,
        is_file: false,
        has_digest: true,
        is_slice: false,
        is_one_of_several: false,
        intent: ReadIntent::default(),
    }
}

fn model(range: Range<u64>) -> RangeRead {
    RangeRead {
        length: MODEL,
        is_file: true,
        ..layer(range)
    }
}

fn file(range: Range<u64>) -> RangeRead {
    RangeRead {
        is_file: true,
        has_digest: false,
        ..layer(range)
    }
}

fn with<T>(mut value: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut value);
    value
}

/// Nothing is cached, and the range lies in one piece.
fn cold(change: impl FnOnce(&mut Knowledge)) -> Knowledge {
    let known = Knowledge {
        rounded_bytes: 4 * MIB,
        is_worth_downloading: true,
        ..Knowledge::default()
    };
    with(known, change)
}

/// The same, after the members have affirmed some questions and denied all others.
fn asked(affirmed: &[Question], change: impl FnOnce(&mut Knowledge)) -> Knowledge {
    let questions = [Whole, Parts].map(|form| [HasRange(form), HasVerifiedRange(form)]);
    let questions = questions.concat().into_iter();
    let questions = questions.chain([MayHaveServedEarlierBytes]);
    let answers = questions.map(|it| (it, affirmed.contains(&it)));
    with(cold(|it| it.answers = answers.collect()), change)
}

fn serve(form: Form) -> Next {
    Serve(form, Check::None)
}

fn download(form: Form) -> Next {
    Serve(form, Check::WholeDownload)
}

fn assert_plans<const N: usize>(cases: [(&str, RangeRead, Knowledge, Next); N]) {
    for (name, read, known, next) in cases {
        assert_eq!(plan(&read, &known, &BuiltInLimits::DEFAULT), next, "{name}");
    }
}

#[test]
#[rustfmt::skip]
fn a_download_is_split_if_it_is_a_large_file_or_lacks_room() {
    let small = with(layer(0..MIB), |it| it.length = MIB);
    let full = || cold(|it| it.lacks_room = true);
    assert_plans([
        ("a layer", layer(0..LAYER), cold(|_| {}), serve(Whole)),
        ("a large layer",
            with(model(0..MODEL), |it| it.is_file = false), cold(|_| {}), serve(Whole)),
        ("the rest after a slow disk",
            with(layer(MIB..LAYER), |it| it.intent.is_open_ended = true),
            cold(|it| it.is_rest_of_truncated_blob = true), serve(Parts)),
        ("a model", model(0..MODEL), cold(|_| {}), serve(Parts)),
        ("stored whole", model(0..MODEL), cold(|it| it.has_whole_blob = true), serve(Whole)),
        ("no room", layer(0..LAYER), full(), serve(Parts)),
        ("parts are no smaller", small, full(), Forward),
        ("parts are not verified first",
            layer(0..LAYER), with(full(), |it| it.verifies_before_stream = true), Forward),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_range_with_a_digest_is_verified_or_forwarded() {
    let short = || layer(5000..6000);
    let long = || layer(MIB..10 * MIB);
    assert_plans([
        ("the members first", short(), cold(|_| {}), Ask(HasVerifiedRange(Whole))),
        ("nobody has it", short(), asked(&[], |_| {}), Forward),
        ("unverified pieces", short(), asked(&[HasRange(Whole)], |_| {}), Forward),
        ("the blob is coming", short(), asked(&[], |it| it.is_pulling_whole_blob = true), Forward),
        ("whole pieces", layer(0..4 * MIB), asked(&[], |_| {}), Forward),
        ("a verified copy", short(), asked(&[HasVerifiedRange(Whole)], |_| {}), serve(Whole)),
        ("this node's own pieces are not verified yet", short(),
            asked(&[HasVerifiedRange(Whole)], |it| it.is_pulling_whole_blob = true), Forward),
        ("the blob is here", short(), cold(|it| it.has_whole_blob = true), serve(Whole)),
        ("verified first", short(), cold(|it| it.verifies_before_stream = true), serve(Whole)),
        ("a chunk", long(), asked(&[], |_| {}), download(Whole)),
        ("a chunk of a model", model(0..9 * MIB), asked(&[], |_| {}), download(Parts)),
        ("too large to keep", long(), asked(&[], |it| it.is_worth_downloading = false), Forward),
        ("one of several",
            with(long(), |it| it.is_one_of_several = true), asked(&[], |_| {}), Forward),
        ("a model's header", model(0..6000), asked(&[], |_| {}), Forward),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_range_without_a_digest_is_shared_if_that_costs_little() {
    let short = || file(5000..6000);
    assert_plans([
        ("nobody has it", short(), asked(&[], |_| {}), Forward),
        ("a member has it", short(), asked(&[HasRange(Whole)], |_| {}), serve(Whole)),
        ("the file is coming", short(), cold(|it| it.is_pulling_whole_blob = true), serve(Whole)),
        ("a scan", short(), cold(|it| it.scanned_bytes = 4 * MIB), serve(Whole)),
        ("whole pieces", file(0..4 * MIB), cold(|_| {}), serve(Whole)),
        ("a signed range", with(short(), |it| it.is_slice = true), cold(|_| {}), serve(Whole)),
    ]);
}

#[test]
#[rustfmt::skip]
fn the_end_of_a_resumed_download_waits_for_its_check() {
    let closed = |read| with(read, |it: &mut RangeRead| it.intent.may_resume = true);
    let open = |read| with(closed(read), |it| it.intent.is_open_ended = true);
    let end = || layer(LAYER - MIB..LAYER);
    let begun = || asked(&[MayHaveServedEarlierBytes], |_| {});
    let resumed = |form| Serve(form, Check::Resumption);
    assert_plans([
        ("a long rest", open(layer(5..LAYER)), cold(|_| {}), download(Whole)),
        ("a short rest", open(end()), begun(), download(Whole)),
        ("that began elsewhere", open(end()), asked(&[], |_| {}), Forward),
        ("aria2's short rest",
            with(closed(end()), |it| it.intent.resumes_with_closed_range = true), begun(),
            download(Whole)),
        ("a verified blob", open(end()), cold(|it| it.has_whole_blob = true), resumed(Whole)),
        ("no digest", open(file(5..LAYER)), cold(|_| {}), resumed(Whole)),
        ("the rest of a model", open(model(5..MODEL)), cold(|_| {}), download(Parts)),
        ("its last tensor",
            closed(model(5..MODEL)), asked(&[HasVerifiedRange(Parts)], |_| {}), resumed(Parts)),
        ("the last chunk",
            closed(end()), cold(|it| it.has_bytes_before_range = true), download(Whole)),
        ("a footer", closed(end()), begun(), Forward),
        ("from the start", open(layer(0..LAYER)), cold(|_| {}), serve(Whole)),
        ("a runtime", with(end(), |it| it.intent.is_open_ended = true), cold(|_| {}), serve(Whole)),
    ]);
}
