//! A home asks the members before it has a piece fetched.

use darter_tracker::{
    ClientErrorRequest, ErrorKind, PieceRange, PullOptions, PullPieceRequest, PullPieceResponse,
    ReportPieceRequest,
};

use super::*;
use crate::wire::Holder;

const ALL: PieceRange = PieceRange {
    first: PieceIndex(0),
    count: PIECES,
};

fn register(number: u8) -> Call {
    Call::Register(RegisterRequest::new(task(number), Some(geometry()), None))
}

fn holder(number: u8) -> SearchProgress {
    SearchProgress::Holder(Holder {
        member: member(number),
        geometry: geometry(),
        have: Bitmap::full(PIECES),
    })
}

fn replies(outputs: Vec<NodeOutput>) -> Vec<Reply> {
    let reply = |output| match output {
        NodeOutput::Send {
            message: NodeMessage::Reply(_, reply),
            ..
        } => Some(*reply),
        _ => None,
    };
    outputs.into_iter().filter_map(reply).collect()
}

impl NodeBench {
    /// Sends a call from member 1.
    fn call(&mut self, call: Call) -> Option<Reply> {
        let view = &self.view;
        let now = self.now;
        self.node
            .handle_call(member(1), RequestNumber(1), call, view, now)
    }

    fn find(&mut self, progress: SearchProgress) {
        self.node
            .handle_search_progress(task(1), progress, &self.view, self.now);
    }

    fn has_searched(&mut self) -> bool {
        let is_search = |output: &NodeOutput| matches!(output, NodeOutput::Search { .. });
        self.outputs().iter().any(is_search)
    }

    /// Returns a home that has begun to search for task 1.
    fn searching() -> Self {
        let mut bench = Self::new(3);
        assert_eq!(bench.call(register(1)), None);
        assert!(bench.has_searched());
        bench
    }

    /// Asks for all pieces, and waits for the reply.
    fn pull_piece(&mut self) -> PullPieceResponse {
        let reply = self.call(Call::PullPiece(PullPieceRequest {
            task: task(1),
            have: None,
            lacking: vec![ALL],
            urgent: None,
            can_fetch: true,
            registry: None,
            options: PullOptions::default(),
        }));
        match reply.or_else(|| replies(self.wait(times::PULSE * 2, true)).pop()) {
            Some(Reply::PullPiece(response)) => response,
            other => unreachable!("{other:?}"),
        }
    }

    fn gets_lease(&mut self) -> bool {
        matches!(self.pull_piece(), PullPieceResponse::Lease(_))
    }
}

#[test]
fn the_first_member_is_introduced_to_the_holders_that_are_found() {
    let mut bench = NodeBench::searching();
    // Member 9 is unknown.
    [2, 3, 9].into_iter().for_each(|it| bench.find(holder(it)));
    assert!(replies(bench.outputs()).is_empty());
    bench.find(SearchProgress::ResponsiveMembersAnswered);
    assert!(matches!(
        &replies(bench.outputs())[..],
        [Reply::Registered(response)] if response.neighbours == [2, 3].map(member)
    ));
    assert!(matches!(bench.pull_piece(), PullPieceResponse::Pieces(_)));
}

#[test]
fn a_task_with_a_known_holder_needs_no_search() {
    let mut bench = NodeBench::searching();
    bench.find(holder(2));
    bench.find(SearchProgress::Over);
    bench.wait(times::FORGET_AFTER, true);
    assert!(bench.call(register(1)).is_some());
    assert!(!bench.has_searched());
}

#[test]
fn a_lease_waits_for_the_search_but_not_for_long() {
    for (progress, wait_min) in [
        (Some(SearchProgress::Over), Duration::ZERO),
        (None, times::SILENCE),
        (
            Some(SearchProgress::VerifyingRuntimeBlob),
            verification_timeout(geometry().length()),
        ),
    ] {
        let mut bench = NodeBench::searching();
        let start = bench.now;
        progress.into_iter().for_each(|it| bench.find(it));
        bench.wait(times::PULSE, true);
        while !bench.gets_lease() {}
        let waited = bench.now - start;
        assert!(
            (wait_min..=wait_min + times::PULSE * 2).contains(&waited),
            "{waited:?}"
        );
    }
}

#[test]
fn late_answers_are_awaited_once_the_registry_has_failed() {
    let mut bench = NodeBench::searching();
    bench.find(SearchProgress::ResponsiveMembersAnswered);
    let PullPieceResponse::Lease(lease) = bench.pull_piece() else {
        unreachable!("nobody has answered");
    };
    bench.call(Call::ReportPiece(ReportPieceRequest {
        task: task(1),
        lease: Some(lease.id),
        pieces: Vec::new(),
        release: true,
        pause: None,
    }));
    bench.wait(times::BACKOFF, true);
    assert!(!bench.gets_lease());
    bench.find(holder(2));
    assert!(matches!(bench.pull_piece(), PullPieceResponse::Pieces(_)));
}

#[test]
fn a_home_that_takes_over_a_fetcher_searches_without_delaying_it() {
    let mut bench = NodeBench::new(3);
    let mut request = RegisterRequest::new(task(1), Some(geometry()), None);
    request.runs = vec![PieceRange { count: 1, ..ALL }];
    assert!(bench.call(Call::Register(request)).is_some());
    assert!(bench.has_searched());
    bench.find(holder(2));
    assert!(matches!(bench.pull_piece(), PullPieceResponse::Pieces(_)));
}

#[test]
fn a_home_searches_again_when_its_holders_have_failed() {
    let mut bench = NodeBench::searching();
    bench.find(holder(2));
    bench.find(SearchProgress::Over);
    bench.wait(times::GONE, true);
    bench.call(Call::ReportError(ClientErrorRequest {
        task: task(1),
        peer: member(2),
        pieces: Vec::new(),
        kind: ErrorKind::NotFound,
    }));
    assert!(!bench.gets_lease());
    bench.find(holder(2));
    bench.find(holder(3));
    assert!(matches!(
        bench.pull_piece(),
        PullPieceResponse::Pieces(sources) if sources.iter().all(|it| it.node == member(3))
    ));
}

#[test]
fn searches_in_vain_become_rare_until_a_member_joins() {
    let mut bench = NodeBench::searching();
    let mut searches = 0;
    for _ in 0..60 {
        bench.find(SearchProgress::Over);
        bench.wait(times::BACKOFF, true);
        bench.call(register(1));
        searches += u32::from(bench.has_searched());
    }
    assert_eq!(searches, 5, "after 2, 4, 8, 16 and 30 s");
    bench.find(SearchProgress::Over);
    bench.node.handle_membership_change(&bench.view, bench.now);
    bench.call(register(1));
    assert!(bench.has_searched());
}

#[test]
fn a_home_searches_again_when_a_fetcher_has_gone() {
    for (gone, searches) in [(1, true), (2, false)] {
        let mut bench = NodeBench::searching();
        bench.find(SearchProgress::Over);
        let mut have = Bitmap::new(PIECES);
        have.insert(PieceIndex(0));
        let mut request = RegisterRequest::new(task(1), Some(geometry()), Some(have));
        request.runs = vec![PieceRange { count: 2, ..ALL }];
        bench.call(Call::Register(request));
        bench
            .node
            .handle_member_down(member(gone), &bench.view, bench.now);
        bench.node.handle_membership_change(&bench.view, bench.now);
        bench.call(register(1));
        assert_eq!(bench.has_searched(), searches, "member {gone}");
    }
}
