//! Turns Dragonfly v1's `dfdaemon.yml` into a configuration of ours, and says what could not come along.
//!
//! What does not fit v1's own format, or what a check of the result finds, is a problem of the file, at its place there.
//! What v1 had and this agent has not is a note: the rest is imported all the same. Nothing here judges values by itself:
//! the result goes through the same checks as every configuration, so an import that succeeds is one that is accepted.
//!
//! `keys` has the keys that have no counterpart and tells files of somebody else, `flags` reads `dfget_flags`.

mod flags;
mod keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use darter_common::host::{HostPattern, HostPort};
use serde_json::{Value as Json, json};

use super::problems::{Place, Problem, Problems};
use super::read::{Reader, join};
use super::tree::{self, Entry, Node, Value};
use super::{defaults, scalar, text_of};

/// The first lines of what is written.
const HEAD: &str = "# Imported from a dfdaemon.yml of Dragonfly v1. `darter config default` prints all keys with their reasons.\n\
                    # What makes it a member of a swarm has to be added; v1 has no counterpart of it:\n\
                    # secret_file: /etc/darter/secret\n\
                    # discovery: [{static: {addresses: [\"10.77.0.1:8002\"]}}]\n";

/// Why an import without them is a proxy only. v1 had no counterpart: whoever reached a supernode was let in.
const NO_PEERS: &str =
    "v1 has no counterpart of secret_file and discovery: add both, or this agent has no peers";

/// What came out of a `dfdaemon.yml`.
#[derive(Clone, Debug)]
pub struct Imported {
    /// The configuration; `darter config check` accepts it.
    pub yaml: String,
    /// What it does not say any more, or says differently, and why. Never empty.
    pub notes: Problems,
}

/// Imports a file.
///
/// # Errors
/// As [`import`], and if it cannot be read.
pub fn load(path: &Path, offline: bool) -> Result<Imported, Problems> {
    import(&path.display().to_string(), &text_of(path)?, offline)
}

/// Imports a text that is called `file` in messages; `offline` on another machine than the one that it is for, whose files and
/// addresses are then not looked at.
///
/// # Errors
/// Everything that is wrong with the file, and everything that the agent would not accept of what it says, with lines and
/// columns. The operator must mend it.
pub fn import(file: &str, text: &str, offline: bool) -> Result<Imported, Problems> {
    let root = tree::parse(text).map_err(|problem| Problems::new(file, vec![problem]))?;
    let mut import = Import {
        reader: Reader::new(&root),
        notes: Vec::new(),
        sources: BTreeMap::new(),
        filter: None,
        out: Json::Null,
    };
    import.file(&root);
    let Import {
        reader,
        mut notes,
        sources,
        out,
        ..
    } = import;
    if !reader.problems.is_empty() {
        return Err(Problems::new(file, reader.problems));
    }
    let yaml = yaml(&out).map_err(|error| {
        let message = format!("cannot be written as YAML: {error}");
        Problems::new(file, vec![Problem::new(Place::Whole, "", message)])
    })?;
    match super::read("", &yaml, std::iter::empty(), offline) {
        Ok((config, unseen)) => {
            notes.push(Problem::new(Place::Whole, "", NO_PEERS));
            if !unseen.is_empty() {
                notes.push(Problem::new(
                    Place::Whole,
                    "",
                    format!("not looked at: {}", unseen.join(", ")),
                ));
            }
            // That there is no secret has just been said.
            let warnings = config
                .warnings
                .into_iter()
                .filter(|warning| !warning.starts_with("secret_file"));
            notes.extend(warnings.map(|warning| Problem::new(Place::Whole, "", warning)));
            Ok(Imported {
                yaml,
                notes: Problems::new(file, notes),
            })
        }
        Err(problems) => {
            let there = problems
                .list()
                .iter()
                .map(|problem| traced(problem, &sources));
            Err(Problems::new(file, there.collect()))
        }
    }
}

/// The result as a file, in the order of `darter config default`.
fn yaml(out: &Json) -> Result<String, serde_saphyr::ser::Error> {
    let mut yaml = HEAD.to_owned();
    for key in defaults::top()
        .into_iter()
        .filter(|key| !out[key].is_null())
    {
        yaml += &serde_saphyr::to_string(&json!({ key: out[key] }))?;
    }
    Ok(yaml)
}

/// Where something of the result came from: v1's key and its place.
type Sources = BTreeMap<String, (String, Place)>;

/// A problem of the result as one of the file that it came from.
fn traced(problem: &Problem, sources: &Sources) -> Problem {
    let nearest = sources
        .iter()
        .filter(|(key, _)| problem.key.starts_with(key.as_str()))
        .max_by_key(|(key, _)| key.len());
    match nearest {
        Some((_, (key, place))) => {
            Problem::new(place.clone(), key.as_str(), problem.message.as_str())
        }
        None => Problem::new(Place::Whole, problem.key.as_str(), problem.message.as_str()),
    }
}

struct Import<'a> {
    reader: Reader<'a>,
    notes: Vec<Problem>,
    sources: Sources,
    /// Parameters of URLs that v1 did not look at, for any file.
    filter: Option<String>,
    /// The configuration that it becomes. What is not set is not there.
    out: Json,
}

impl Import<'_> {
    fn file(&mut self, root: &Node) {
        let Some(map) = self.reader.any_map(root, "") else {
            return;
        };
        if let Some(problem) = keys::foreign(map) {
            self.reader.problems.push(problem);
            return;
        }
        self.listeners(map);
        // dfdaemon gave it to dfget as the limit of a task and as that of the host, which held for each direction.
        self.copy(map, "", "ratelimit", "limits.download");
        self.copy(map, "", "ratelimit", "limits.upload");
        let mut rules = Vec::new();
        for Entry { key, place, node } in
            map.entries().iter().filter(|entry| !is_empty(&entry.node))
        {
            match key.as_str() {
                "port" | "hostIp" | "peerPort" | "localIP" | "certpem" | "keypem" | "ratelimit" => {
                }
                "urlfilter" => self.filter = self.reader.scalar(node, key, text),
                "proxies" => rules = self.proxies(node),
                "hijack_https" => self.hijack(node),
                "registry_mirror" => self.mirror(node),
                "dfget_flags" => self.dfget_flags(node),
                _ => self.note(place, key, keys::left_out(key).unwrap_or(keys::UNKNOWN)),
            }
        }
        if rules.is_empty() {
            // Without rules v1 sent nothing through the swarm, and this agent would send every blob.
            rules.push(json!({"regex": "", "direct": true}));
            let message = "without proxies v1 passed every proxied request through; a rule that says so was added";
            self.note(&Place::Whole, "proxies", message);
        }
        if let Some(filter) = &self.filter {
            for rule in rules.iter_mut().filter(|rule| rule["direct"].is_null()) {
                rule["filter"] = filter.as_str().into();
            }
        }
        self.out["rules"] = rules.into();
    }

    /// What makes up `proxy` and, unless `dfget_flags` says otherwise, `peer`.
    fn listeners(&mut self, map: &Node) {
        let port = self.field(map, "", "port", "proxy.listen", port);
        let ip = self.field(map, "", "hostIp", "proxy.listen", scalar::ip);
        let entry = map.get("hostIp").or_else(|| map.get("port"));
        if let Some(entry) = entry.filter(|_| port.is_some() || ip.is_some()) {
            let ip = ip.unwrap_or_else(|| std::net::IpAddr::from([127, 0, 0, 1]));
            let listen = std::net::SocketAddr::new(ip, port.unwrap_or(65001)).to_string();
            self.set("proxy.listen", &entry.key, &entry.node, listen);
            if !ip.is_loopback() {
                let message = "kept, and other hosts can use the proxy, for the registries that the configuration names; \
                               metrics are not on this port any more but on admin.listen";
                self.note(&entry.place, &entry.key, message);
            }
        }
        // Of one without the other, the one that is there is to be looked at.
        for key in ["keypem", "certpem"] {
            if let Some(node) = map.at(key).filter(|node| !is_empty(node)) {
                self.source("proxy.tls", key, node);
            }
        }
        self.copy(map, "", "certpem", "proxy.tls.cert");
        self.copy(map, "", "keypem", "proxy.tls.key");
        if let Some(port) = self
            .field(map, "", "peerPort", "peer.listen", number)
            .filter(|port| *port > 0)
        {
            self.out["peer"]["listen"] = format!("0.0.0.0:{port}").into();
        }
        self.copy(map, "", "localIP", "node.advertise");
    }

    fn proxies(&mut self, node: &Node) -> Vec<Json> {
        let mut rules = Vec::new();
        for (at, item) in self.reader.list(node, "proxies").iter().enumerate() {
            let (path, ours) = (format!("proxies[{at}]"), format!("rules[{at}]"));
            let Some(map) = self.reader.any_map(item, &path) else {
                continue;
            };
            self.unknown(map, &path, &["regx", "direct", "use_https", "redirect"]);
            self.source(&ours, &path, item);
            if map.get("regx").is_none() {
                self.reader.problem_at(
                    &item.place,
                    join(&path, "regx"),
                    "missing: the expression of the rule",
                );
            }
            let regex = self.field(map, &path, "regx", &join(&ours, "regex"), text);
            let mut rule = json!({"regex": regex.unwrap_or_default()});
            for key in ["direct", "use_https"] {
                if self.field(map, &path, key, "", scalar::boolean) == Some(true) {
                    rule[key] = true.into();
                }
            }
            if let Some(host) = self.field(map, &path, "redirect", &join(&ours, "redirect"), text) {
                rule["redirect"] = host.into();
            }
            rules.push(rule);
        }
        rules
    }

    fn hijack(&mut self, node: &Node) {
        const PATH: &str = "hijack_https";
        let Some(map) = self.reader.any_map(node, PATH) else {
            return;
        };
        self.unknown(map, PATH, &["cert", "key", "hosts"]);
        self.source("hijack", PATH, node);
        self.copy(map, PATH, "cert", "hijack.cert");
        self.copy(map, PATH, "key", "hijack.key");
        let mut patterns = Vec::new();
        let hosts = map
            .at("hosts")
            .map_or(&[][..], |node| self.reader.list(node, "hijack_https.hosts"));
        for (at, item) in hosts.iter().enumerate() {
            let path = format!("hijack_https.hosts[{at}]");
            let Some(map) = self.reader.any_map(item, &path) else {
                continue;
            };
            self.unknown(map, &path, &["regx", "insecure", "certs"]);
            let Some((node, regex)) = map.at("regx").zip(self.field(map, &path, "regx", "", text))
            else {
                continue;
            };
            let Some(pattern) = host_of(&regex) else {
                let message = format!(
                    "left out: '{regex}' does not stand for one host or *.suffix; name hosts in hijack.hosts"
                );
                self.note(&node.place, &join(&path, "regx"), message);
                continue;
            };
            let message = format!(
                "became {pattern}: hosts are compared as a whole here, not searched for an expression"
            );
            self.note(&node.place, &join(&path, "regx"), message);
            patterns.push(pattern.to_string());
            self.trust(map, &path, &pattern);
        }
        self.out["hijack"]["hosts"] = patterns.into();
    }

    fn mirror(&mut self, node: &Node) {
        const PATH: &str = "registry_mirror";
        let Some(map) = self.reader.any_map(node, PATH) else {
            return;
        };
        self.unknown(map, PATH, &["remote", "insecure", "certs", "direct"]);
        let remote = self.field(map, PATH, "remote", "registry_mirror.remote", text);
        if remote
            .as_ref()
            .is_some_and(|remote| is_default_mirror(remote))
        {
            let message =
                "left out: docker is served so without it, and given it would hold for all clients";
            self.note_of(map, PATH, "remote", message);
        } else if let Some(remote) = &remote {
            self.out[PATH]["remote"] = remote.as_str().into();
        }
        // What is not said is false with both.
        if self.field(map, PATH, "direct", "", scalar::boolean) == Some(true) {
            self.out[PATH]["direct"] = true.into();
        }
        let host = remote.and_then(|url| url.parse::<http::Uri>().ok());
        let host = host.and_then(|url| url.authority()?.as_str().parse::<HostPort>().ok());
        // Without a host the check of the result says what is wrong with `remote`.
        if let Some(host) = host {
            self.trust(map, PATH, &host.into());
        }
    }

    /// `insecure` and `certs` of a host.
    fn trust(&mut self, map: &Node, path: &str, pattern: &HostPattern) {
        if self.field(map, path, "insecure", "", scalar::boolean) == Some(true) {
            self.note_of(map, path, "insecure", keys::INSECURE);
        }
        let Some(node) = map.at("certs").filter(|node| !is_empty(node)) else {
            return;
        };
        let certs = join(path, "certs");
        let files = self.reader.list(node, &certs).iter();
        let files: Vec<String> = files
            .filter_map(|file| self.reader.scalar(file, &certs, text))
            .collect();
        match files.as_slice() {
            [] => {}
            _ if pattern.below => {
                let message =
                    format!("left out: name the hosts of {pattern} in registries, with ca_file");
                self.note_of(map, path, "certs", message);
            }
            [file] => {
                let host = pattern.host.to_string();
                self.source(&join("registries", &host), &certs, node);
                self.out["registries"][host]["ca_file"] = file.as_str().into();
            }
            _ => {
                let message = "left out: registries.HOST.ca_file takes one file; put these into one and name it there";
                self.note_of(map, path, "certs", message);
            }
        }
    }

    /// A key of the file that becomes `ours`; empty if it becomes nothing that is checked.
    fn field<T>(
        &mut self,
        map: &Node,
        path: &str,
        key: &str,
        ours: &str,
        parse: impl Fn(&str) -> scalar::Parsed<T>,
    ) -> Option<T> {
        let node = map.at(key).filter(|node| !is_empty(node))?;
        let path = join(path, key);
        if !ours.is_empty() {
            self.source(ours, &path, node);
        }
        self.reader.scalar(node, &path, parse)
    }

    /// Takes a text over as it is.
    fn copy(&mut self, map: &Node, path: &str, key: &str, ours: &str) {
        if let Some((node, text)) = map.at(key).zip(self.field(map, path, key, ours, text)) {
            self.set(ours, &join(path, key), node, text);
        }
    }

    /// Sets a key of the result, as in `proxy.listen`, to what `key` of the file says.
    fn set(&mut self, ours: &str, key: &str, node: &Node, value: impl Into<Json>) {
        self.source(ours, key, node);
        *ours
            .split('.')
            .fold(&mut self.out, |out, key| &mut out[key]) = value.into();
    }

    fn unknown(&mut self, map: &Node, path: &str, known: &[&str]) {
        for entry in map
            .entries()
            .iter()
            .filter(|entry| !known.contains(&entry.key.as_str()))
        {
            self.note(&entry.place, &join(path, &entry.key), keys::UNKNOWN);
        }
    }

    fn source(&mut self, ours: &str, key: &str, node: &Node) {
        self.sources
            .insert(ours.to_owned(), (key.to_owned(), node.place.clone()));
    }

    fn note_of(&mut self, map: &Node, path: &str, key: &str, message: impl Into<String>) {
        let place = map
            .get(key)
            .map_or(Place::Whole, |entry| entry.place.clone());
        self.note(&place, &join(path, key), message);
    }

    fn note(&mut self, place: &Place, key: &str, message: impl Into<String>) {
        self.notes.push(Problem::new(place.clone(), key, message));
    }
}

/// Whether this is what v1 took unless it was told, and what this agent takes.
fn is_default_mirror(remote: &str) -> bool {
    remote.trim_end_matches('/') == defaults::of("registry_mirror.remote")
}

/// v1 writes what is not set as nothing, as an empty text, and as an empty list.
fn is_empty(node: &Node) -> bool {
    match &node.value {
        Value::Null => true,
        Value::Scalar(text) => text.is_empty(),
        Value::List(items) => items.is_empty(),
        Value::Map(_) => false,
    }
}

/// The hosts that an expression was meant for: a host, or all below one.
///
/// v1 searched it in `host:port`. What is written is a name as it stands, or one with escaped dots, anchors, the port of
/// HTTPS that may be there, or anything in front of a suffix.
fn host_of(regex: &str) -> Option<HostPattern> {
    let name = regex.strip_prefix('^').unwrap_or(regex);
    let name = name.strip_suffix('$').unwrap_or(name);
    let name = ["(:443)?", "(:\\d+)?", "(:[0-9]+)?", ":.*"]
        .iter()
        .find_map(|end| name.strip_suffix(end))
        .unwrap_or(name);
    let name = name
        .replace("\\.", ".")
        .replace("[.]", ".")
        .replace("\\-", "-");
    let starts = [".*.", ".+.", "(.*).", "(.+)."];
    match starts.iter().find_map(|start| name.strip_prefix(start)) {
        Some(suffix) => format!("*.{suffix}").parse().ok(),
        None => name
            .parse()
            .ok()
            .filter(|pattern: &HostPattern| !pattern.below),
    }
}

fn text(text: &str) -> scalar::Parsed<String> {
    Ok(text.to_owned())
}

fn number(text: &str) -> scalar::Parsed<u16> {
    text.parse().map_err(|_| format!("'{text}' is not a port"))
}

fn port(text: &str) -> scalar::Parsed<u16> {
    number(text).and_then(|port| {
        if port == 0 {
            Err("0 is not a port".to_owned())
        } else {
            Ok(port)
        }
    })
}
