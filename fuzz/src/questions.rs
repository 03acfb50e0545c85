//! Questions between members, and their answers, survive a round trip.

use darter_admin::why::Why;
use darter_exchange::claims::{ClaimJob, FinishJob};
use darter_exchange::command::{FetchTask, MatchLabels, RemoveTask};
use darter_exchange::member_names::GetMemberName;
use darter_exchange::notes::{ReadNote, WriteNote};
use darter_exchange::pull::{IsResumeRefused, WrongBytesServed, WrongPieces};
use darter_exchange::questions::Question;
use darter_exchange::reports::GetNodeReport;
use darter_facts::fact::FactRequest;
use darter_facts::peer_probe::ProbeRequest;
use darter_facts::questions::{LearnKeys, SelectFacts};
use darter_placement::hold::question::{
    FindFolder, FollowSource, ListFolder, ReadSmallFiles, ReportHold,
};
use darter_swarm::wire::AnswerFrame;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::parsers::frame;

/// Decodes `body` as each question and as each answer, so that a mutation need not find a name.
pub(crate) fn check(body: &[u8]) {
    check_as::<ClaimJob>(body);
    check_as::<FactRequest>(body);
    check_as::<FetchTask>(body);
    check_as::<FindFolder>(body);
    check_as::<FinishJob>(body);
    check_as::<FollowSource>(body);
    check_as::<GetMemberName>(body);
    check_as::<GetNodeReport>(body);
    check_as::<IsResumeRefused>(body);
    check_as::<LearnKeys>(body);
    check_as::<ListFolder>(body);
    check_as::<MatchLabels>(body);
    check_as::<ProbeRequest>(body);
    check_as::<ReadNote>(body);
    check_as::<ReadSmallFiles>(body);
    check_as::<RemoveTask>(body);
    check_as::<ReportHold>(body);
    check_as::<SelectFacts>(body);
    check_as::<Why>(body);
    check_as::<WriteNote>(body);
    check_as::<WrongBytesServed>(body);
    check_as::<WrongPieces>(body);
}

fn check_as<Q: Question>(body: &[u8]) {
    round_trip::<Q>(body);
    round_trip::<AnswerFrame<Q::Answer>>(body);
}

fn round_trip<T: Serialize + DeserializeOwned>(body: &[u8]) {
    let Some(message) = frame::<T>(body) else {
        return;
    };
    // A sender may encode numbers with more bytes than necessary, so `body` itself may differ.
    let encoded = postcard::to_vec(&message).unwrap();
    let decoded: T = frame(&encoded).unwrap();
    assert_eq!(postcard::to_vec(&decoded).unwrap(), encoded);
}
