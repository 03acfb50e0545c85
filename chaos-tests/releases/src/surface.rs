//! Lists what scripts can rely on, one fact per line: commands, flags, configuration keys, routes,
//! JSON fields and metrics.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};

use super::content::{IMAGE, SampleContent};
use super::hold;
use super::node::{PATIENCE, ReleaseNode};
use super::scene::ReleaseScene;
use super::source::NAMED;
use chaos_support::command::{Invocation, wait_for};

/// A program cannot list its own routes. Add each new one before recording a release.
const ROUTES: [&str; 36] = [
    "GET /",
    "GET /_ping",
    "GET /api/v1/cluster",
    "GET /api/v1/folders",
    "GET /api/v1/hold",
    "GET /api/v1/hold?name=image&age_max_ms=600000",
    "GET /api/v1/holdings",
    "GET /api/v1/homes?digest={digest}",
    "GET /api/v1/hub",
    "GET /api/v1/images",
    "GET /api/v1/members",
    "GET /api/v1/missed",
    OUTAGES,
    "GET /api/v1/pulls",
    "GET /api/v1/runtimes",
    "GET /api/v1/sources",
    "GET /api/v1/tasks",
    "GET /api/v1/tasks/{digest}",
    "GET /api/v1/tasks?cluster=true",
    "GET /api/v1/tunnels",
    "GET /api/v1/why?what={image}",
    "GET /args",
    "GET /debug/version",
    "GET /env",
    "GET /healthy",
    "GET /livez",
    "GET /livez?started",
    "GET /metrics",
    "GET /oapi/v1/jobs/{job}",
    "GET /preheats/{id}",
    "GET /readyz",
    "GET /readyz?verbose",
    "POST /oapi/v1/jobs",
    "DELETE /api/v1/kept/{image}",
    "DELETE /api/v1/tags/{image}",
    "DELETE /preheats/{id}",
];

/// Its lists are empty until a source is down.
const OUTAGES: &str = "GET /api/v1/outages";

/// The mappings whose keys the default configuration does not show. `[]` is an item of a list.
const NESTED: [&str; 11] = [
    "discovery/[]",
    "discovery/[]/dns",
    "discovery/[]/kubernetes",
    "discovery/[]/static",
    "hold/example",
    "proxy/tls",
    "registries/example.org",
    "registries/example.org/client",
    "registry_mirror/listeners/[]",
    "repositories/example.org",
    "rules/[]",
];

/// The commands that print JSON.
const QUERIES: [&str; 5] = ["hold", "images", "peers", "status", "tasks"];

pub(crate) type SurfaceFacts = BTreeSet<String>;

pub(crate) async fn of(scene: &ReleaseScene, program: &Path) -> Result<SurfaceFacts> {
    let mut facts = SurfaceFacts::new();
    commands(program, "darter", &mut facts).await?;
    let dfget = scene.directory.join("dfget");
    symlink(program, &dfget)?;
    commands(&dfget, "dfget", &mut facts).await?;
    fs::remove_file(dfget)?;
    let defaults = Invocation::new(program).args(["config", "default"]);
    facts.extend(settings("key", &defaults.output().await?)?);
    nested_keys(scene, program, &mut facts).await?;
    running(scene, program, &mut facts).await?;
    Ok(facts)
}

/// Gives each nested mapping an unknown key, for which the program lists the known ones.
async fn nested_keys(scene: &ReleaseScene, program: &Path, facts: &mut SurfaceFacts) -> Result<()> {
    const UNKNOWN: &str = "unknown-to-all";
    let file = scene.directory.join("nested.yaml");
    let enclose = |inner: Value, key: &str| match key {
        "[]" => json!([inner]),
        _ => json!({key: inner}),
    };
    for path in NESTED {
        let config = path.rsplit('/').fold(json!({UNKNOWN: 0}), enclose);
        fs::write(&file, config.to_string())?;
        let check = Invocation::new(program).args(["config", "check"]);
        let problems = check.arg(&file).finish().await?.stderr;
        let marker = format!("{UNKNOWN}: no such key; there are ");
        let lists = problems.lines().filter_map(|it| it.split_once(&marker));
        let keys = lists.flat_map(|(_, keys)| keys.split(", "));
        facts.extend(keys.map(|key| format!("key {path}/{key}")));
    }
    Ok(fs::remove_file(file)?)
}

/// Returns each key of a YAML document, and its value.
pub(crate) fn settings(subject: &str, yaml: &str) -> Result<SurfaceFacts> {
    let mut facts = SurfaceFacts::new();
    let mut pending = vec![(format!("{subject} "), serde_saphyr::from_str(yaml)?)];
    while let Some((prefix, Value::Object(fields))) = pending.pop() {
        for (key, value) in fields {
            facts.insert(format!("{prefix}{key}"));
            match value {
                Value::Object(_) => pending.push((format!("{prefix}{key}."), value)),
                _ => _ = facts.insert(format!("{prefix}{key} = {value}")),
            }
        }
    }
    Ok(facts)
}

/// Reads the help of a program and of all its subcommands.
async fn commands(program: &Path, name: &str, facts: &mut SurfaceFacts) -> Result<()> {
    let mut pending = vec![name.to_owned()];
    while let Some(command) = pending.pop() {
        let words = command.split(' ').skip(1).chain(["--help"]);
        // `dfget server` is listed, but only explains its absence.
        let help = Invocation::new(program).args(words).finish().await?.stdout;
        facts.insert(format!("command {command}"));
        facts.extend(flags(&help).iter().map(|it| format!("flag {command} {it}")));
        let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        // The heading of a group of commands is indented less.
        let listed = listed.take_while(|line| !line.is_empty());
        let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let names = names.filter(|name| !["", "help"].contains(name));
        pending.extend(names.map(|name| format!("{command} {name}")));
    }
    Ok(())
}

/// Returns each flag's spellings, default, variable and choices.
fn flags(help: &str) -> Vec<String> {
    let mut facts = Vec::new();
    let mut flag = "";
    for line in help.lines() {
        let text = line.trim_start();
        if text.starts_with('-') && line.len() - text.len() <= "  -x, ".len() {
            let head = text.split("  ").next().unwrap_or_default();
            let value = if head.contains('<') { " VALUE" } else { "" };
            let words = head.split([' ', ',', '[', '.']);
            for spelling in words.filter(|word| word.starts_with('-')) {
                facts.push(format!("{spelling}{value}"));
                flag = spelling;
            }
        } else if let Some(choice) = text.strip_prefix("- ") {
            let choice = choice.split(':').next().unwrap_or_default();
            facts.push(format!("{flag} takes {choice}"));
        }
        for note in text
            .split('[')
            .skip(1)
            .filter_map(|it| it.split(']').next())
        {
            if let Some(choices) = note.strip_prefix("possible values: ") {
                facts.extend(choices.split(", ").map(|it| format!("{flag} takes {it}")));
            } else if note.starts_with("default: ") || note.starts_with("env: ") {
                facts.push(format!("{flag} {note}"));
            }
        }
    }
    facts
}

/// Questions an agent that has pulled an image from another one, and holds a second image.
async fn running(scene: &ReleaseScene, program: &Path, facts: &mut SurfaceFacts) -> Result<()> {
    let mut node = ReleaseNode::new(scene, 1, &[2])?;
    let mut other = ReleaseNode::new(scene, 2, &[1])?;
    for node in [&mut node, &mut other] {
        hold::declare(scene, node, hold::IMAGE)?;
    }
    tokio::try_join!(node.start(program), other.start(program))?;
    let image = SampleContent::add(&scene.source, IMAGE, "surface", 1 << 20)?;
    for node in [&other, &node] {
        node.wait_for_metric("darter_members", 2).await?;
        image.cost(node).await?;
    }
    for node in [&other, &node] {
        hold::wait_until_ready(node, hold::IMAGE).await?;
    }
    let digest = image.bytes.digest().to_string();
    let answer = async |line: &str| node.admin(line, "").await.unwrap_or_default().1;
    let is_known = || async { answer("GET /api/v1/holdings").await.contains(&digest) };
    wait_for("the other agent's gossip", PATIENCE, is_known).await?;
    // The registry lacks this one.
    let missing = format!("GET /v2/{}/manifests/2?ns={NAMED}", image.name);
    super::node::send(&node.proxy(), &missing, &[], "").await?;

    let url = format!("http://{NAMED}/v2/{}/manifests/1", image.name);
    let order = json!({"type": "image", "url": url}).to_string();
    let started = node.admin("POST /preheats", &order).await?;
    let id: Value = serde_json::from_str(&started.1).unwrap_or_default();
    let id = id["ID"].as_str().unwrap_or_default();
    add_response("POST /preheats", &started, facts);
    let progress = format!("GET /preheats/{id}");
    let is_over = || async { !answer(&progress).await.contains("RUNNING") };
    wait_for("the preheat", PATIENCE, is_over).await?;

    // A job's number is the start of its preheat's id.
    let number = u64::from_str_radix(id.get(..13).unwrap_or_default(), 16).unwrap_or_default();
    for route in ROUTES {
        let line = route.replace("{digest}", &digest).replace("{id}", id);
        let line = line.replace("{job}", &number.to_string());
        let line = line.replace("{image}", &format!("{NAMED}/{}:1", image.name));
        let job = json!({"type": "preheat", "args": {"type": "image", "url": url}}).to_string();
        let body = if line.starts_with("POST") { &*job } else { "" };
        add_response(route, &node.admin(&line, body).await?, facts);
    }
    for query in QUERIES {
        let printed = node.command(&[query, "--json"]).finish().await?.stdout;
        add_fields(&format!("darter {query} --json"), &printed, facts);
    }
    facts.extend(metrics(&answer("GET /metrics").await));
    // One of the routes has made the agent forget the tag.
    image.fetch(&node).await?;
    scene.source.while_down(image.fetch(&node)).await?;
    add_response(OUTAGES, &node.admin(OUTAGES, "").await?, facts);
    let removal = format!("DELETE /api/v1/tasks/{digest}");
    let removed = node.admin(&removal, "").await?;
    add_response("DELETE /api/v1/tasks/{digest}", &removed, facts);
    tokio::try_join!(node.kill(), other.kill()).map(drop)
}

fn add_response(route: &str, (status, body): &(u16, String), facts: &mut SurfaceFacts) {
    if (200..300).contains(status) {
        facts.insert(format!("route {route} {status}"));
        add_fields(route, body, facts);
    }
}

/// Adds the path and type of each field. Addresses and digests as keys become `*`.
fn add_fields(subject: &str, json: &str, facts: &mut SurfaceFacts) {
    let value: Value = serde_json::from_str(json).unwrap_or_default();
    let mut pending = vec![("$".to_owned(), &value)];
    while let Some((path, value)) = pending.pop() {
        let kind = match value {
            Value::Null => continue,
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(items) => {
                pending.extend(items.iter().map(|item| (format!("{path}[]"), item)));
                "array"
            }
            // Which waits a pull has met depends on timing.
            Value::Object(_) if path.ends_with(".waited_ms") => "object",
            Value::Object(fields) => {
                for (key, field) in fields {
                    let key = if key.contains(['.', ':']) { "*" } else { key };
                    pending.push((format!("{path}.{key}"), field));
                }
                "object"
            }
        };
        facts.insert(format!("field {subject} {path} {kind}"));
    }
}

/// Returns each metric's type and labels.
fn metrics(text: &str) -> Vec<String> {
    let mut facts = Vec::new();
    for line in text.lines() {
        if let Some(typed) = line.strip_prefix("# TYPE ") {
            facts.push(format!("metric {typed}"));
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#'))
        {
            let labels = labels.split('}').next().unwrap_or_default();
            for (label, value) in labels.split(',').filter_map(|it| it.split_once('=')) {
                match name {
                    // These series appear with their first event, which depends on timing.
                    _ if name.ends_with("fallbacks_total") => {}
                    "darter_build_info" => facts.push(format!("label {name} {label}")),
                    _ => facts.push(format!("label {name} {label}={value}")),
                }
            }
        }
    }
    facts
}
