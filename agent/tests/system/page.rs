//! The web page on the admin port: access control, the event feed and rendering in a browser.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::browser::Browser;
use crate::stage::{KIB, MIB, Stage, StagePlan, at_rate, outside};
use crate::wait;
use crate::wire::{self, StreamingReply};

const EVENTS: &str = "/api/v1/events";

/// The number of open pages that an agent serves at once.
const PAGES_MAX: usize = 8;

/// Time to detect a dead member, plus half a second to update the page.
const MARKED_WITHIN: Duration = Duration::from_millis(12_500);

/// Environment variable that names a directory for screenshots.
const PICTURES: &str = "DARTER_PICTURES";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_is_local_and_self_contained() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let admin = stage.admin_port(0);
    // Follow all references from the page and check that each file exists.
    let mut files = vec!["/".to_owned()];
    let mut at = 0;
    while let Some(path) = files.get(at).cloned() {
        let reply = wire::get(&admin, &path, &[]).await;
        assert_eq!(reply.status, StatusCode::OK, "{path}");
        assert!(
            reply
                .header("content-security-policy")
                .starts_with("default-src 'none'; script-src 'self';")
        );
        let text = String::from_utf8(reply.whole().await.to_vec()).unwrap();
        assert!(
            !text.contains("https://") && !text.contains("style=") && !text.contains("innerHTML"),
            "{path}"
        );
        let quoted = text.split('"').skip(1).step_by(2);
        let named = quoted.filter_map(|name| match name.strip_prefix("./") {
            Some(module) => Some(format!("/page/{module}")),
            None => name.starts_with("/page/").then(|| name.to_owned()),
        });
        for name in named.collect::<Vec<_>>() {
            if !files.contains(&name) {
                files.push(name);
            }
        }
        at += 1;
    }
    assert!(files.len() > 5, "{files:?}");
    for path in ["/", EVENTS] {
        assert_eq!(
            wire::send(&admin, Method::POST, path, &[]).await.status,
            StatusCode::METHOD_NOT_ALLOWED
        );
    }
}

/// DNS rebinding: a foreign page's name now resolves to this host, so the browser lets it read
/// responses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dns_rebinding_is_refused() {
    let overrides = json!({
        "registry_mirror": {"remote": "https://{registry}"},
        "node": {"host_names": ["mirror.example.org"]},
    });
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let admin = stage.admin_port(0);
    let mirror = stage.mirror(0);
    let manifest = stage.manifest_path();
    let paths = [
        "/",
        EVENTS,
        "/api/v1/tasks?cluster=true",
        "/api/v1/members",
        "/env",
        "/metrics",
        "/preheats/1",
    ];
    for (way, path) in paths
        .map(|path| (&admin, path))
        .into_iter()
        .chain([(&mirror, &*manifest), (&mirror, "/v2/")])
    {
        let reply = wire::get(way, path, &[("host", "rebound.example:15003")]).await;
        assert_eq!(reply.status, StatusCode::FORBIDDEN, "{path}");
        let says = String::from_utf8(reply.whole().await.to_vec()).unwrap();
        assert!(
            says.contains("node.host_names") && says.len() < 200,
            "{path}: {says}"
        );
        for host in ["localhost:15003", "127.0.0.1", "mirror.example.org:15003"] {
            let reply = wire::get(way, path, &[("host", host)]).await;
            assert_ne!(reply.status, StatusCode::FORBIDDEN, "{path} as {host}");
        }
    }
}

/// Reads events until a `subject` event satisfies `wanted`.
async fn told(
    events: &mut StreamingReply,
    subject: &str,
    wanted: impl Fn(&Value) -> bool,
) -> Value {
    let mut text = String::new();
    loop {
        text.push_str(std::str::from_utf8(&events.next().await.unwrap().unwrap()).unwrap());
        while let Some((event, rest)) = text.split_once("\n\n") {
            let (name, data) = event.split_once('\n').unwrap();
            let data: Value = serde_json::from_str(data.strip_prefix("data: ").unwrap()).unwrap();
            if name == format!("event: {subject}") && wanted(&data) {
                return data;
            }
            text = rest.to_owned();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_feed_reports_the_source_of_each_piece() {
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![5 * MIB],
        ..StagePlan::default()
    })
    .await;
    let admin = [0, 1].map(|at| stage.admin_port(at));
    let mut events = wire::get(&admin[1], EVENTS, &[]).await;
    assert_eq!(events.header("content-type"), "text/event-stream");
    let members = told(&mut events, "members", |_| true).await;
    assert_eq!(
        (&members["all"], members["shown"].as_array().unwrap().len()),
        (&json!(2), 2)
    );
    let layer = stage.image.layers()[0].digest().to_string();
    for (at, letter) in [(0, 'r'), (1, 'm')] {
        stage.pull([at]).await;
        let mut events = wire::get(&admin[at], EVENTS, &[]).await;
        let of_layer = |ended: &Value| {
            ended
                .as_array()
                .unwrap()
                .iter()
                .find(|pull| pull["task"] == layer)
                .cloned()
        };
        let ended = told(&mut events, "ended", |ended| of_layer(ended).is_some()).await;
        let pull = of_layer(&ended).unwrap();
        let map = pull["holders"][0]["map"].as_str().unwrap();
        assert_eq!(map.len() as u64, pull["pieces"].as_u64().unwrap());
        assert!(
            map.chars().all(|piece| piece == letter),
            "agent {at}: {map}"
        );
    }
    // Closing pages frees their slots.
    let mut pages = vec![events];
    while pages.len() < PAGES_MAX {
        pages.push(wire::get(&admin[1], EVENTS, &[]).await);
    }
    wait::until("all seats are taken", async || {
        wire::get(&admin[1], EVENTS, &[]).await.status == StatusCode::SERVICE_UNAVAILABLE
    })
    .await;
    drop(pages);
    wait::until("a seat is free", async || {
        wire::get(&admin[1], EVENTS, &[]).await.status == StatusCode::OK
    })
    .await;
}

/// Counts the pixels of the piece maps by their colour's name in the style sheet.
const PIXELS: &str = "
    const style = getComputedStyle(document.documentElement);
    const pixels = { members: 0, registry: 0, missing: 0 };
    const names = Object.keys(pixels);
    const colours = names.map((name) =>
        parseInt(style.getPropertyValue(`--${name}`).trim().slice(1), 16));
    for (const canvas of document.querySelectorAll('.map canvas')) {
        if (canvas.height === 0) continue;
        const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
        for (let at = 0; at < data.length; at += 4) {
            const name =
                names[colours.indexOf(data[at] * 65536 + data[at + 1] * 256 + data[at + 2])];
            if (name) pixels[name]++;
        }
    }
    return pixels;";

/// Checks that there are pulls and that all have finished.
const OVER: &str = "
    const states = [...document.querySelectorAll('.pull')].map((pull) => pull.dataset.state);
    return states.length > 0 && states.every((state) => state === 'done');";

/// Waits for a lasting state of the page, whose timers run on the real clock.
async fn until_shown(what: &str, holds: impl AsyncFnMut() -> bool) {
    outside(wait::until(what, holds)).await;
}

#[tokio::test(start_paused = true)]
async fn maps_fill_during_a_cold_pull_and_a_killed_agent_is_marked() {
    let Some(browser) = Browser::open().await else {
        return;
    };
    let plan = StagePlan {
        agents: 5,
        layers: vec![8 * MIB, 4 * MIB],
        piece_bytes: Some(64 * KIB),
        registry: at_rate(MIB),
        ..StagePlan::default()
    };
    let mut stage = Stage::start(plan).await;
    browser.become_screen(1280, 900, "dark").await;
    browser
        .go(&format!("http://{}/", stage.agent(0).addresses().admin))
        .await;
    until_shown("the page is told", async || {
        let counts = browser
            .run("return document.getElementById('counts').textContent")
            .await;
        counts == "5 agents alive"
    })
    .await;
    let watch = async {
        // One map, with a row per agent, shows pieces from members, from the registry and missing
        // ones.
        let half = wait::within(wait::PATIENCE, "the map is partly filled", async || {
            browser.wait_for(DRAWN).await;
            let pixels: BTreeMap<String, u64> =
                serde_json::from_value(browser.run(PIXELS).await).unwrap();
            let rows = browser
                .run("return document.querySelector('.rows')?.children.length ?? 0")
                .await;
            (pixels.values().all(|count| *count > 2000) && rows == 5).then_some(pixels)
        })
        .await;
        pictures(&browser, "pull").await;
        half
    };
    let (half, ()) = join(watch, stage.pull_all()).await;
    until_shown("the map is full", async || {
        let pixels: BTreeMap<String, u64> =
            serde_json::from_value(browser.run(PIXELS).await).unwrap();
        pixels["members"] + pixels["registry"] > half["members"] + half["registry"]
            && browser.run(OVER).await == true
    })
    .await;

    let killed = Instant::now();
    stage.kill(4).await;
    let left = MARKED_WITHIN - killed.elapsed();
    wait::within(left, "the killed agent is marked", async || {
        browser.wait_for(DRAWN).await;
        let said = browser
            .run("return document.getElementById('amiss').textContent")
            .await;
        said.as_str()
            .unwrap()
            .contains("agent-5 does not answer")
            .then_some(())
    })
    .await;
    println!(
        "marked {:.1} s after it was killed",
        killed.elapsed().as_secs_f64()
    );
    until_shown("the table of all nodes begins with it", async || {
        let script = "return [...document.querySelectorAll('#cluster tbody tr')]
            .map((row) => row.dataset.state)";
        let states = browser.run(script).await;
        states[0] == "silent" && states.as_array().unwrap().len() == 5
    })
    .await;
    pictures(&browser, "killed").await;

    stage.stop(0).await;
    until_shown("the page says that the agent was stopped", async || {
        let said = browser
            .run("return document.getElementById('stale').textContent")
            .await;
        said.as_str().unwrap().starts_with("The agent was stopped.")
    })
    .await;
    browser.close().await;
}

/// A stub for the connection to the agent.
const FEED: &str = "
    window.EventSource = class extends EventTarget {
        static OPEN = 1;
        readyState = 1;
        constructor() { super(); window.feed = this; }
        close() {}
    };";

/// CPU seconds that the page may use in its six seconds. At the full six, frames would queue up.
const BUSY_MAX: f64 = 4.0;

/// Returns the page's CPU time so far.
async fn busy(browser: &Browser) -> f64 {
    let metrics = browser.command("Performance.getMetrics", json!({})).await;
    let metrics = metrics["metrics"].as_array().unwrap();
    metrics
        .iter()
        .find(|metric| metric["name"] == "TaskDuration")
        .unwrap()["value"]
        .as_f64()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it measures speed, so CI runs it alone"]
async fn five_hundred_members_and_fifty_pulls_move_smoothly() {
    let Some(browser) = Browser::open().await else {
        return;
    };
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    browser.become_screen(1280, 900, "dark").await;
    browser
        .command(
            "Page.addScriptToEvaluateOnNewDocument",
            json!({"source": FEED}),
        )
        .await;
    browser
        .go(&format!("http://{}/", stage.agent(0).addresses().admin))
        .await;
    // Measure CPU time, because other load on the machine makes any page drop frames.
    browser
        .command("Performance.enable", json!({"timeDomain": "threadTicks"}))
        .await;
    let before = busy(&browser).await;
    let frames = browser.wait_for(include_str!("page/crowd.js")).await;
    let busy = busy(&browser).await - before;
    println!("{busy:.2} s of a processor, frames: {frames}");
    assert_eq!(frames["cards"], 50);
    assert!(busy < BUSY_MAX, "{busy:.2} s, {frames}");
    pictures(&browser, "crowd").await;
    browser.close().await;
}

/// Waits for the redraw after a window change.
const DRAWN: &str = "
    const done = arguments[arguments.length - 1];
    requestAnimationFrame(() => requestAnimationFrame(() => done()));";

/// Saves phone and desktop screenshots in light and dark mode, for manual review.
async fn pictures(browser: &Browser, name: &str) {
    let Some(directory) = std::env::var_os(PICTURES).map(PathBuf::from) else {
        return;
    };
    for (width, height) in [(1280, 900), (390, 844)] {
        for colours in ["light", "dark"] {
            browser.become_screen(width, height, colours).await;
            browser.wait_for(DRAWN).await;
            let file = directory.join(format!("{name}-{width}-{colours}.png"));
            std::fs::write(file, browser.picture().await).unwrap();
        }
    }
    browser.become_screen(1280, 900, "dark").await;
}

/// Returns the name in a map's second row, and whether it ends before the map.
const SENDER: &str = "
    const label = document.querySelector('.rows li:nth-child(2) span');
    if (!label) return null;
    const map = label.closest('.map').querySelector('canvas').getBoundingClientRect();
    return [label.textContent, label.getBoundingClientRect().right <= map.left];";

#[tokio::test(start_paused = true)]
async fn a_restarted_sender_keeps_its_row() {
    const NAME: &str = "ip-10-0-12-34.eu-central-1.compute.internal";
    let Some(browser) = Browser::open().await else {
        return;
    };
    let mut stage = Stage::start(StagePlan::default()).await;
    stage.pull([1]).await;
    stage.pull([0]).await;
    stage.settled().await;
    stage
        .restart(1, &[], |config| config["node"]["name"] = NAME.into())
        .await;
    stage.ready().await;
    browser
        .go(&format!("http://{}/", stage.agent(0).addresses().admin))
        .await;
    until_shown("the row has the name", async || {
        browser.run(SENDER).await == json!([NAME, true])
    })
    .await;
    browser.close().await;
}

#[tokio::test(start_paused = true)]
async fn the_layers_of_an_image_have_one_row() {
    const ROWS: &str =
        "return [...document.querySelectorAll('#recent .words')].map((row) => row.textContent)";
    let Some(browser) = Browser::open().await else {
        return;
    };
    let stage = Stage::start(StagePlan {
        layers: vec![MIB, 2 * MIB],
        ..StagePlan::default()
    })
    .await;
    stage.pull([1]).await;
    stage.pull([0]).await;
    stage.settled().await;
    browser
        .go(&format!("http://{}/", stage.agent(0).addresses().admin))
        .await;
    until_shown("the image is listed", async || {
        let rows: Vec<String> = serde_json::from_value(browser.run(ROWS).await).unwrap();
        matches!(&rows[..], [row] if row.starts_with("all from peers"))
    })
    .await;
    browser.close().await;
}
