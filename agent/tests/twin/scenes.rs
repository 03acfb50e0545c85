//! Plays each model client through the scenes of its recording, and compares their requests. The
//! lab case `recordings` compares the recordings with the real programs.

use std::sync::Arc;

use chaos_support::recording::{RecordedScene, Recording, SceneOutcome, SceneRequest};
use http::Request;

use crate::clients::habits::{Errand, RECORDED};
use crate::content::{Content, DAMAGE, Release};
use crate::direct::{self, DirectPlay};
use crate::layout::{Layout, Offload, SignIn, Site, SiteKind, SiteStyle};
use crate::script::{Moment, Program, Step, TwinConversation, Twists, Way, Wish};
use crate::sources::Mishap;
use crate::users::User;
use crate::world::{Change, PUBLIC_NAME, ProjectId, Trouble, TroubleScope, TwinWorld};

#[test]
fn each_model_client_follows_its_recording() {
    for (program, name) in RECORDED {
        // A scene has no agent, and so no mirror to fall back from.
        let scenes = Recording::of(name).unwrap().scenes.into_iter();
        for scene in scenes.filter(|scene| scene.name != "mirror-busy") {
            let (talk, world) = stage(program, &scene);
            let play = direct::play(&talk, &world);
            let mut requests = as_recorded(&play, &world);
            // A recording omits the configuration where its order is a matter of chance.
            if !scene.requests.iter().any(|it| it.path.contains("{config}")) {
                requests.retain(|it| !it.path.contains("{config}"));
            }
            let case = format!("{name} in the scene {}", scene.name);
            assert_eq!(summary(&requests), summary(&scene.requests), "{case}");
            assert_eq!(verdict(&play), scene.outcome, "{case}");
        }
    }
}

/// Builds a scene as the lab does.
fn stage(program: Program, scene: &RecordedScene) -> (TwinConversation, TwinWorld) {
    let name = scene.name.as_str();
    let (site, wish) = match program {
        Program::HubClient | Program::OldHubClient if name != "snapshot" => {
            (Site::Hub, Wish::OneFile("main"))
        }
        Program::HubClient | Program::OldHubClient => (Site::Hub, Wish::Named("main")),
        Program::Pip | Program::Uv => (Site::Index, Wish::Named("main")),
        Program::Curl => (Site::Files, Wish::Named("main")),
        _ => (Site::Registry, Wish::Named("main")),
    };
    let sign_in = match (name, site.kind()) {
        ("basic", _) | ("redirect", SiteKind::Index | SiteKind::Files) => SignIn::Password,
        ("bearer" | "redirect" | "mirror", SiteKind::Registry) => SignIn::LoginTokens,
        ("bearer" | "redirect" | "snapshot", _) => SignIn::FixedToken,
        _ => SignIn::PasswordIfPrivate,
    };
    let offload = if scene.requests.iter().any(|it| it.host == "storage") {
        Offload::Content
    } else {
        Offload::Nothing
    };
    let mut world = TwinWorld::new(Arc::new(Layout::uniform(SiteStyle {
        sign_in,
        offload,
        ..SiteStyle::PLAIN
    })));
    let project = ProjectId::find(site, PUBLIC_NAME).unwrap();
    // The index offers metadata for even numbers.
    let file = Content::data(if name == "no-metadata" { 1 } else { 2 }, 100_000);
    let config = Content::data(3, 100);
    let files = vec![file];
    let release = Release {
        manifest: Content::manifest(4, &config, &files, None),
        files,
        config,
        absent: None,
        index: None,
        claimed_size: None,
    };
    world.apply(&Change::Push(project, "main", Arc::new(release)));
    let mut twists = Twists {
        mishap: match name {
            "broken" => Some(Mishap::Break),
            "busy" => Some(Mishap::Busy),
            "damaged" => Some(Mishap::Damage),
            _ => None,
        },
        ..Twists::default()
    };
    if let Some(limited) = scene.requests.iter().position(|it| it.status == 429) {
        world.apply(&Change::Begin(
            TroubleScope::Project(project),
            Trouble::Pause(429),
        ));
        twists.interlude = Some((
            Moment::After(limited + 1),
            vec![Step::Change(Change::Recover)],
        ));
    }
    let talk = TwinConversation {
        user: match sign_in {
            SignIn::PasswordIfPrivate => User::Anonymous,
            _ => User::Alice,
        },
        node: 0,
        way: Way::Mirror,
        program,
        project,
        wish,
        twists,
    };
    (talk, world)
}

fn as_recorded(play: &DirectPlay, world: &TwinWorld) -> Vec<SceneRequest> {
    let config = &world.releases().next().unwrap().config;
    let is_config = |request: &Request<()>| {
        let path = request.uri().path();
        path.ends_with(&*config.digest) || path == format!("/{}", config.id) && is_image(play)
    };
    let exchanges = play.sightings.exchanges.iter().zip(&play.visits);
    let recorded = exchanges.map(|((request, fate), visit)| {
        let (status, is_cut) = fate.unwrap();
        let headers = request.headers().iter();
        SceneRequest {
            method: request.method().to_string(),
            host: if visit.host == Site::Storage {
                "storage"
            } else {
                "source"
            }
            .to_owned(),
            path: if is_config(request) {
                "{config}"
            } else {
                request.uri().path()
            }
            .to_owned(),
            headers: headers
                .map(|(name, value)| (name.to_string(), value.to_str().unwrap().into()))
                .collect(),
            status: status.as_u16(),
            is_cut,
        }
    });
    recorded.collect()
}

fn is_image(play: &DirectPlay) -> bool {
    play.visits[0].host == Site::Registry
}

/// Returns what a model must share with the recording, in one line for each request.
fn summary(requests: &[SceneRequest]) -> Vec<String> {
    let line = |request: &SceneRequest| {
        let method = &request.method;
        let errand = Errand::of(request);
        let headers =
            ["authorization", "range", "if-range"].map(|name| request.header(name).and(Some(name)));
        // A hub's answer to this is ignored, and differs.
        let status = (!request.path.contains("/agent-harnesses")).then_some(request.status);
        format!(
            "{method} {errand:?} {headers:?} -> {status:?}, cut: {}",
            request.is_cut
        )
    };
    requests.iter().map(line).collect()
}

fn verdict(play: &DirectPlay) -> SceneOutcome {
    match &play.outcome {
        Ok(saved) if saved.iter().any(|bytes| bytes.contains(&DAMAGE)) => SceneOutcome::Wrong,
        Ok(_) => SceneOutcome::Ok,
        Err(_) => SceneOutcome::Fails,
    }
}
