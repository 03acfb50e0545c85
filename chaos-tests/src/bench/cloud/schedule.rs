//! Decides which pulls an invocation needs, and in which order.

use clap::ValueEnum as _;

use super::settings::{CloudCase, CloudSettings, ContentKind};
use crate::bench::args::Contestant;
use crate::bench::entrant::Entrant;

/// The pulls of one entrant on one set of new nodes.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    /// Counts from 1.
    pub(super) run: u8,
    pub(super) entrant: &'a Entrant,
    pub(super) content: ContentKind,
    pub(super) cases: &'static [CloudCase],
}

/// Returns all turns. Those that are compared follow each other, so that a change in the machine's
/// speed affects them alike. Each run begins with another entrant.
pub(super) fn turns<'a>(settings: &CloudSettings, entrants: &'a [Entrant]) -> Vec<Turn<'a>> {
    let mut turns = Vec::new();
    let mut order: Vec<&Entrant> = entrants.iter().collect();
    for run in 1..=settings.runs {
        let kinds = ContentKind::value_variants().iter().copied();
        for content in kinds.filter(|kind| settings.pulls(*kind)) {
            for cases_of in [lone_cases, herd_cases] {
                let all = order.iter().map(|entrant| Turn {
                    run,
                    entrant,
                    content,
                    cases: cases_of(&settings.cases, entrant.contestant),
                });
                turns.extend(all.filter(Turn::is_possible));
            }
        }
        order.rotate_left(1);
    }
    turns
}

/// Returns the case whose pull gives a contestant's figures for `case`. A client without a mirror
/// cannot use a holder.
pub(super) fn measured_as(case: CloudCase, contestant: Contestant) -> CloudCase {
    let has_mirror = contestant.has_daemons() || contestant == Contestant::Peer;
    match case {
        CloudCase::Holder if !has_mirror => CloudCase::Cold,
        _ => case,
    }
}

/// Returns the pulls of single nodes. The node of the cold pull becomes the holder, except for
/// `peer`, whose server has the image from the start.
fn lone_cases(wanted: &[CloudCase], contestant: Contestant) -> &'static [CloudCase] {
    let needs = |case| wanted.iter().any(|it| measured_as(*it, contestant) == case);
    if contestant == Contestant::Peer {
        &[CloudCase::Holder]
    } else if needs(CloudCase::Holder) {
        &[CloudCase::Cold, CloudCase::Holder]
    } else if needs(CloudCase::Cold) {
        &[CloudCase::Cold]
    } else {
        &[]
    }
}

fn herd_cases(wanted: &[CloudCase], contestant: Contestant) -> &'static [CloudCase] {
    if wanted.contains(&CloudCase::Herd) && contestant != Contestant::Peer {
        &[CloudCase::Herd]
    } else {
        &[]
    }
}

impl Turn<'_> {
    fn is_possible(&self) -> bool {
        let is_served = self.content.is_image() || !self.entrant.contestant.is_for_images_only();
        is_served && !self.cases.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::cloud::settings::tests::{entrants, parse};
    use Contestant::{Darter, Direct, Peer, Spegel, Tuned, Unpack};

    fn described(options: &str, contestants: &[Contestant]) -> Vec<String> {
        let entrants = entrants(contestants);
        let turns = turns(&parse(options).unwrap(), &entrants);
        let describe = |it: &Turn| format!("{} {:?} {:?}", it.entrant.name, it.content, it.cases);
        turns.iter().map(describe).collect()
    }

    #[test]
    fn no_pull_is_made_that_cannot_differ_or_cannot_work() {
        assert_eq!(
            described("--runs 1 --cases holder,herd", &[Darter, Direct, Spegel]),
            [
                "darter Image [Cold, Holder]",
                "direct Image [Cold]",
                "spegel Image [Cold, Holder]",
                "darter Image [Herd]",
                "direct Image [Herd]",
                "spegel Image [Herd]",
                "darter Model [Cold, Holder]",
                "direct Model [Cold]",
                "darter Model [Herd]",
                "direct Model [Herd]",
            ]
        );
    }

    #[test]
    fn a_peer_is_only_a_holder_and_containerd_pulls_no_model() {
        assert_eq!(
            described("--runs 1 --content one-layer,model", &[Unpack, Tuned, Peer]),
            [
                "unpack OneLayer [Cold, Holder]",
                "tuned OneLayer [Cold]",
                "peer OneLayer [Holder]",
                "unpack OneLayer [Herd]",
                "tuned OneLayer [Herd]",
            ]
        );
    }

    #[test]
    fn each_run_begins_with_the_next_entrant() {
        let turns = described(
            "--runs 2 --content model --cases cold",
            &[Darter, Direct, Darter],
        );
        let order = [
            "darter", "direct", "darter-2", "direct", "darter-2", "darter",
        ];
        assert_eq!(turns, order.map(|name| format!("{name} Model [Cold]")));
    }
}
