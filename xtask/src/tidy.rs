//! Checks the house rules that a program can check. Each message names the fix.

use std::fs;
use std::process::Command;

use anyhow::{Result, bail};

use crate::circles::ModuleGraph;
use crate::links::Links;
use crate::mentions::Mentions;
use crate::statements;
use crate::step::{output, root};

/// The length at which a file has more than one subject.
const FILE_LINES_MAX: usize = 800;

/// The width of rustfmt, which leaves comments and string literals as they are.
const LINE_CHARS_MAX: usize = 100;

/// Lines wider than that, per 1000.
const LONG_PER_MILLE_MAX: usize = 1;

/// The README helps people decide. Everything else belongs under docs/.
const README_LINES_MAX: usize = 150;

/// Marks of unfinished work, split in two so that this file passes its own check.
const UNFINISHED: [&str; 6] = [
    concat!("FIX", "ME"),
    concat!("XX", "X"),
    concat!("TO", "DO"),
    concat!("todo", "!"),
    concat!("unimplemented", "!"),
    concat!("dbg", "!"),
];

/// Prefixes of paths that exist on one machine only.
const MACHINE_PATHS: [&str; 4] = [
    concat!("/wo", "rk/"),
    concat!("/ho", "me/"),
    concat!("/ro", "ot/"),
    concat!("/tmp/", "wt"),
];

/// Begins like one of those, but is the same on every node of GKE.
const GKE_HOME: &str = "/home/kubernetes/";

/// Dependencies that only files below certain paths may use.
const CONFINED: [Confined; 5] = [
    Confined {
        crates: &["quinn", "quinn_proto", "quinn_udp"],
        paths: &["agent/crates/transport"],
    },
    Confined {
        crates: &[
            "rustls",
            "tokio_rustls",
            "hyper_rustls",
            "rustls_native_certs",
        ],
        paths: &[
            // Among peers.
            "agent/crates/transport",
            // A client of registries.
            "agent/crates/upstream",
            // Fetches a list of members from a web server.
            "discovery/src/web",
            // A server that docker takes for the registry.
            "agent/crates/proxy/src/hijack",
            // The proxy's own certificate (`proxy.tls`).
            "agent/crates/proxy/src/tls",
            // The registry of the demonstration, and the client that plays a container runtime.
            "agent/crates/demo",
            "agent/crates/tools/src/client",
            // `darter get --insecure`.
            "agent/crates/tools/src/get/trust",
            // Making and checking keys.
            "agent/crates/tools/src/keys",
            "agent/crates/config",
            // `darter node configure` connects to the agent as the runtime will.
            "agent/crates/runtimes",
            // Tests build their own ends of a connection.
            "agent/crates/proxy/src/tests",
            "agent/crates/testing",
            "agent/tests",
            // The baseline of the transport benchmark.
            "agent/benches",
            // A client of any registry.
            "chaos-tests/conformance",
        ],
    },
    Confined {
        crates: &["kube", "k8s_openapi"],
        paths: &["discovery/src/kubernetes"],
    },
    Confined {
        crates: &["hickory_resolver", "hickory_proto", "hickory_net"],
        paths: &[
            "discovery/src/dns",
            "agent/crates/upstream/src/dial/resolver",
        ],
    },
    Confined {
        crates: &["foca"],
        paths: &["swarm/src/membership"],
    },
];

struct Confined {
    crates: &'static [&'static str],
    paths: &'static [&'static str],
}

/// Checks every file that git has or would add.
pub(crate) fn check() -> Result<()> {
    let root = root()?;
    let mut git = Command::new("git");
    git.current_dir(&root)
        .args(["ls-files", "--cached", "--others", "--exclude-standard"]);
    let mut problems = Vec::new();
    let mut uses = ModuleGraph::default();
    let mut mentions = Mentions::default();
    let mut links = Links::default();
    let mut lines = 0;
    let mut long_lines = 0;
    for path in output(&mut git)?.lines() {
        // Deleted but not yet staged, or not text.
        let Ok(text) = fs::read_to_string(root.join(path)) else {
            continue;
        };
        check_file(path, &text, &mut problems);
        uses.note(path, &text);
        mentions.note(path, &text);
        links.note(path, &text);
        if path.ends_with(".rs") {
            lines += text.lines().count();
            long_lines += count_long_lines(&text);
        }
    }
    problems.extend(uses.circles());
    problems.extend(mentions.dead());
    problems.extend(links.dead(&root));
    if long_lines * 1000 > lines * LONG_PER_MILLE_MAX {
        problems.push(format!(
            "{long_lines} of {lines} lines are longer than {LINE_CHARS_MAX} characters: wrap some"
        ));
    }
    if !problems.is_empty() {
        bail!("{} problems:\n{}", problems.len(), problems.join("\n"));
    }
    Ok(())
}

fn count_long_lines(text: &str) -> usize {
    let is_long = |line: &&str| line.chars().count() > LINE_CHARS_MAX;
    text.lines().filter(is_long).count()
}

fn check_file(path: &str, text: &str, problems: &mut Vec<String>) {
    for (index, line) in text.lines().enumerate() {
        let mut report = |what: String| problems.push(format!("{path}:{}: {what}", index + 1));
        for path in MACHINE_PATHS
            .iter()
            .filter(|path| begins_a_path(line, path))
        {
            report(format!("`{path}` is a path of one machine"));
        }
        if path.ends_with(".rs") {
            for mark in UNFINISHED.iter().filter(|mark| contains_word(line, mark)) {
                report(format!(
                    "`{mark}`: finish it, or write down what is missing where users read it"
                ));
            }
            check_confined(path, line, &mut report);
        }
        let is_root = path == "Cargo.toml";
        if path.ends_with("Cargo.toml") && !is_root && names_a_version(line) {
            report("versions stand in the root Cargo.toml only".to_owned());
        }
    }
    if path.ends_with(".rs") {
        for (line, fix) in statements::check(path, text) {
            problems.push(format!("{path}:{line}: {fix}"));
        }
    }
    let mut report = |what: &str| problems.push(format!("{path}: {what}"));
    if path.ends_with(".rs") {
        if text.lines().count() > FILE_LINES_MAX {
            report(&format!(
                "longer than {FILE_LINES_MAX} lines: split it by subject"
            ));
        }
        // A `tests.rs` is about its parent module.
        if !text.starts_with("//!") && !path.ends_with("/tests.rs") {
            report("begins without `//!`: say what it does, why, and what is not here");
        }
        if path.ends_with("/mod.rs") {
            report("foo.rs beside foo/ instead of foo/mod.rs");
        }
    }
    if path == "README.md" && text.lines().count() > README_LINES_MAX {
        report("longer than 150 lines: the rest goes to pages under docs/");
    }
    if path == "Cargo.toml" && !text.contains("unsafe_code = \"forbid\"") {
        report("the workspace forbids unsafe code");
    }
    if path.ends_with("/Cargo.toml") && !text.contains("[lints]\nworkspace = true") {
        report("every crate takes the workspace's lints");
    }
    if path.starts_with("rust-toolchain") {
        report("a toolchain file makes machines download one; `rust-version` says what is needed");
    }
}

fn check_confined(path: &str, line: &str, report: &mut impl FnMut(String)) {
    let code = line.split("//").next().unwrap_or_default();
    for rule in CONFINED
        .iter()
        .filter(|rule| !rule.paths.iter().any(|prefix| path.starts_with(prefix)))
    {
        for name in rule.crates.iter().filter(|name| names_a_crate(code, name)) {
            report(format!(
                "only {} may name the crate {name}",
                rule.paths.join(", ")
            ));
        }
    }
}

/// Whether code names a crate, as in `quinn::Endpoint` or `use quinn;`.
fn names_a_crate(code: &str, name: &str) -> bool {
    let mut rest = code;
    while let Some(at) = rest.find(name) {
        let before = &rest[..at];
        let after = &rest[at + name.len()..];
        // `net::quinn::` is a module of ours, `aquinn::` another name, `::quinn::` the crate.
        let path = before.strip_suffix("::").unwrap_or(before);
        let starts = !path.ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == '"');
        let used = after.starts_with("::")
            || (before.trim_end().ends_with("use") && !after.starts_with('_'));
        if starts && used {
            return true;
        }
        rest = after;
    }
    false
}

/// Whether a path in the line begins with `start`. A match inside a path does not count.
fn begins_a_path(line: &str, start: &str) -> bool {
    let inside = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.');
    line.match_indices(start)
        .any(|(at, _)| !line[..at].ends_with(inside) && !line[at..].starts_with(GKE_HOME))
}

/// Whether the line contains `word` as a whole word.
fn contains_word(line: &str, word: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        let before = &line[..at];
        let after = &line[at + word.len()..];
        !before.ends_with(is_word) && (word.ends_with('!') || !after.starts_with(is_word))
    })
}

/// Whether a line of a member's manifest gives a dependency a version of its own.
fn names_a_version(line: &str) -> bool {
    let Some((key, value)) = line.split_once('=') else {
        return false;
    };
    let key = key.trim();
    let value = value.trim();
    let is_number = value
        .strip_prefix('"')
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let elsewhere = ["version = \"", "path = \"../", "git = \""]
        .iter()
        .any(|mark| value.contains(mark));
    elsewhere || (is_number && !["edition", "rust-version", "version"].contains(&key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(path: &str, text: &str) -> usize {
        let mut problems = Vec::new();
        check_file(path, text, &mut problems);
        problems.len()
    }

    #[test]
    fn a_crate_is_named_below_its_paths_only() {
        assert_eq!(
            problems(
                "agent/crates/transport/src/quic.rs",
                "//! x\nuse quinn::Endpoint;\n"
            ),
            0
        );
        assert_eq!(
            problems(
                "agent/crates/exchange/src/pull.rs",
                "//! x\nuse quinn::Endpoint;\n"
            ),
            1
        );
        assert_eq!(
            problems(
                "agent/crates/exchange/src/pull.rs",
                "//! x\nfn f(c: quinn::Connection) {}\n"
            ),
            1
        );
        assert_eq!(
            problems(
                "agent/crates/exchange/src/pull.rs",
                "//! x\nlet e = ::rustls::Error::General;\n"
            ),
            1
        );
        assert_eq!(
            problems(
                "agent/crates/exchange/src/pull.rs",
                "//! x\nuse crate::transport::quinn::Thing; // quinn::Endpoint\n"
            ),
            0
        );
        assert_eq!(
            problems("agent/crates/exchange/src/pull.rs", "//! quinn::Endpoint\n"),
            0
        );
        assert_eq!(
            problems("swarm/src/home.rs", "//! x\nuse foca::Timer;\n"),
            1
        );
    }

    #[test]
    fn a_line_is_measured_in_characters() {
        let text = format!(
            "{}\n{}",
            "é".repeat(LINE_CHARS_MAX),
            "e".repeat(LINE_CHARS_MAX + 1)
        );
        assert_eq!(count_long_lines(&text), 1);
    }

    #[test]
    fn unfinished_work_is_found_as_a_word() {
        assert_eq!(problems("a.rs", concat!("//! x\n// TO", "DO later\n")), 1);
        assert_eq!(
            problems("a.rs", concat!("//! x\nlet x = todo", "!();\n")),
            1
        );
        assert_eq!(problems("a.rs", concat!("//! x\nlet MAXX", "XY = 1;\n")), 0);
    }

    #[test]
    fn files_have_headers_lints_and_an_end() {
        assert_eq!(problems("a.rs", "fn main() {}\n"), 1);
        assert_eq!(problems("a/mod.rs", "//! x\n"), 1);
        assert_eq!(
            problems("a.rs", &format!("//! x\n{}", "\n".repeat(FILE_LINES_MAX))),
            1
        );
        assert_eq!(problems("a/Cargo.toml", "[package]\n"), 1);
        assert_eq!(problems("rust-toolchain.toml", ""), 1);
        assert_eq!(problems("README.md", concat!("see /wo", "rk/x\n")), 1);
        assert_eq!(
            problems("README.md", concat!("see swarm/src/ho", "me/lease.rs\n")),
            0
        );
    }

    #[test]
    fn versions_stand_in_the_root_only() {
        let manifest = |line: &str| format!("[lints]\nworkspace = true\n{line}\n");
        assert_eq!(problems("a/Cargo.toml", &manifest("serde = \"1.0\"")), 1);
        assert_eq!(
            problems(
                "a/Cargo.toml",
                &manifest("serde = { version = \"1\", features = [] }")
            ),
            1
        );
        assert_eq!(
            problems("a/Cargo.toml", &manifest("serde.workspace = true")),
            0
        );
        assert_eq!(
            problems(
                "a/Cargo.toml",
                &manifest("serde = { workspace = true, features = [\"derive\"] }")
            ),
            0
        );
    }
}
