//! The twin: a conversation straight at the sources. It plays in a copy of the world, without
//! sockets or time, so it can be played again in any other state of that world.

use futures_util::FutureExt as _;

use crate::clients::{self, Outcome};
use crate::layout::{Layout, Site, SiteKind};
use crate::script::{Program, Step, TwinConversation, Way};
use crate::settings::{Settings, Via};
use crate::sources::{SharedSources, Sources, Visit};
use crate::users::User;
use crate::wire::{Sightings, Wire};
use crate::world::TwinWorld;

pub(crate) struct DirectPlay {
    pub(crate) outcome: Outcome,
    pub(crate) sightings: Sightings,
    pub(crate) visits: Vec<Visit>,
}

/// Returns the conversation that `talk` is compared with.
pub(crate) fn twin_of(
    talk: &TwinConversation,
    settings: &Settings,
    layout: &Layout,
) -> TwinConversation {
    let mut twin = talk.clone();
    twin.program = stand_in(talk);
    // The operator has decided that these clients read with the agent's login.
    let has_login = (talk.way, talk.project.site) == (Way::Mirror, Site::Fronted);
    if has_login && settings.via == Via::WithLogin {
        twin.user = User::Robot;
    }
    let has_identity = settings.identities[talk.node] && layout.is_cloud(talk.project.site);
    if has_identity && (talk.program, talk.user) == (Program::Preheat, User::Anonymous) {
        twin.user = User::Kubelet;
    }
    twin
}

/// Returns the recorded program that does the job of one of darter's own clients.
pub(crate) fn stand_in(talk: &TwinConversation) -> Program {
    match (talk.program, talk.project.site.kind()) {
        (Program::Preheat | Program::Get, SiteKind::Registry) => Program::Containerd,
        (Program::Preheat | Program::Get, SiteKind::Hub) => Program::HubClient,
        (Program::Preheat | Program::Get, _) => Program::Curl,
        (program, _) => program,
    }
}

pub(crate) fn play(talk: &TwinConversation, world: &TwinWorld) -> DirectPlay {
    let sources = Sources::shared(world.clone());
    sources.lock().unwrap().mishap = talk.twists.mishap;
    sources.lock().unwrap().hiccup = talk.twists.hiccup;
    let interlude = talk.twists.interlude.as_ref().map(|(moment, steps)| {
        let changes = async { change(&sources, steps) };
        (*moment, changes.boxed_local())
    });
    let mut wire = Wire::new(&sources, None, interlude);
    let outcome = clients::converse(talk, &world.layout, &mut wire).now_or_never();
    DirectPlay {
        outcome: outcome.expect("a direct conversation never waits"),
        sightings: wire.finish().0,
        visits: std::mem::take(&mut sources.lock().unwrap().visits),
    }
}

/// Applies the steps that concern the sources. Other clients and agents make no difference here.
fn change(sources: &SharedSources, steps: &[Step]) {
    for step in steps {
        match step {
            Step::Change(change) => sources.lock().unwrap().world.apply(change),
            Step::Talk(talk) => {
                let interlude = talk.twists.interlude.iter();
                interlude.for_each(|(_, steps)| change(sources, steps));
            }
            _ => {}
        }
    }
}
