//! Limits cycles between the files of a crate, so that each can be read after its dependencies.
//!
//! A file depends on each file that it names by a path: in an import, in code or in a re-export.
//! Declaring a module is no dependency, and tests do not count.

use std::collections::{BTreeMap, BTreeSet};

use crate::tokens::{tokens, without_tests};

/// The most files in a cycle. A reader keeps a type and two files of its methods in mind at once.
const CYCLE_FILES_MAX: usize = 3;

/// Files below these paths are part of no cycle at all.
const ACYCLIC: [&str; 2] = ["agent/crates/proxy/src/", "agent/crates/placement/src/"];

/// A crate's directory, and the segments of a path in it. The crate's root has none.
type Module = (String, Vec<String>);

/// The files that each file uses.
type Edges<'a> = BTreeMap<&'a Module, BTreeSet<&'a Module>>;

/// The source files of all crates.
#[derive(Default)]
pub(crate) struct ModuleGraph {
    files: BTreeMap<Module, SourceFile>,
    /// The modules that are declared for tests only.
    tests: BTreeSet<Module>,
}

struct SourceFile {
    path: String,
    /// The paths that the file names, from the root of its crate.
    named: Vec<Vec<String>>,
}

impl ModuleGraph {
    /// Records the paths that a file names.
    pub(crate) fn note(&mut self, path: &str, text: &str) {
        let Some((room, file)) = path
            .strip_suffix(".rs")
            .and_then(|path| path.split_once("/src/"))
        else {
            return;
        };
        let module: Vec<_> = match file {
            "lib" => Vec::new(),
            // A program beside a library is a crate of its own.
            "main" if self.files.contains_key(&(room.to_owned(), Vec::new())) => return,
            "main" => Vec::new(),
            _ if file.starts_with("bin/") => return,
            _ => file.split('/').map(str::to_owned).collect(),
        };
        let (code, tests) = without_tests(&tokens(text));
        for name in tests {
            let test = [&module[..], &[name.to_owned()]].concat();
            self.tests.insert((room.to_owned(), test));
        }
        let file = SourceFile {
            path: path.to_owned(),
            named: paths(&module, &code),
        };
        self.files.insert((room.to_owned(), module), file);
    }

    /// Returns a message for each cycle that is forbidden.
    pub(crate) fn circles(&self) -> Vec<String> {
        let edges = self.edges();
        let reach: Edges<'_> = edges.keys().map(|it| (*it, reached(&edges, it))).collect();
        let cycles = reach.iter().map(|(file, used)| {
            let cycle = used.iter().filter(|other| reach[*other].contains(file));
            cycle.map(|it| &*self.files[*it].path).collect::<Vec<_>>()
        });
        let is_acyclic = |path: &&str| ACYCLIC.iter().any(|prefix| path.starts_with(prefix));
        (cycles.collect::<BTreeSet<_>>().iter())
            .filter(|cycle| cycle.len() > CYCLE_FILES_MAX || cycle.iter().any(is_acyclic))
            .map(|cycle| {
                let files = cycle.join(", ");
                format!("{files} depend on each other: move code to break the cycle")
            })
            .collect()
    }

    fn edges(&self) -> Edges<'_> {
        let is_product = |(room, path): &&Module| {
            let mut parents = (1..=path.len()).map(|length| path[..length].to_vec());
            !parents.any(|parent| self.tests.contains(&(room.clone(), parent)))
        };
        let used_by = |module: &Module| {
            let named = self.files[module].named.iter();
            let used = named.filter_map(|path| self.file_of(&module.0, path));
            used.filter(is_product).filter(|it| *it != module).collect()
        };
        let product = self.files.keys().filter(is_product);
        product.map(|module| (module, used_by(module))).collect()
    }

    /// Returns the file in which a path ends.
    fn file_of(&self, room: &str, path: &[String]) -> Option<&Module> {
        (0..=path.len()).rev().find_map(|length| {
            let module = (room.to_owned(), path[..length].to_vec());
            Some(self.files.get_key_value(&module)?.0)
        })
    }
}

/// Returns the files that `from` depends on, directly or indirectly.
fn reached<'a>(edges: &Edges<'a>, from: &'a Module) -> BTreeSet<&'a Module> {
    let mut known = BTreeSet::new();
    let mut next = vec![from];
    while let Some(file) = next.pop() {
        next.extend(edges[file].iter().filter(|it| known.insert(**it)));
    }
    known
}

/// Returns the paths that `module` names, as if all were in its crate. `a::{b, c}` stands for
/// `a::b` and `a::c`.
fn paths(module: &[String], code: &[&str]) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    let mut path = Vec::new();
    // For each open brace: the start of the paths in it, and whether it is a group of imports.
    let mut scopes = vec![(module.to_vec(), false)];
    for (at, &token) in code.iter().enumerate() {
        let (mut scope, is_group) = scopes.last().cloned().unwrap_or_default();
        match (&code[..at], token) {
            ([.., "::"], "{") => scopes.push((path.clone(), true)),
            ([.., "mod", name], "{") => {
                scope.push((*name).to_owned());
                scopes.push((scope, false));
            }
            (_, "{") => scopes.push((scope, false)),
            (_, "}") => drop(scopes.pop()),
            (_, "::") => {}
            (before, _) => {
                let continues = matches!(before, [.., "::"]);
                if !continues {
                    path = scope;
                }
                match token {
                    "crate" => path.clear(),
                    "super" => drop(path.pop()),
                    "self" => {}
                    _ => path.push(token.to_owned()),
                }
                let is_member = is_group && matches!(before, [.., "{" | ","]);
                if (continues || is_member) && code.get(at + 1) != Some(&"::") {
                    found.push(path.clone());
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the forbidden cycles if `d` has this text, `a` uses `b`, `b` uses `c` and `c` uses
    /// `d`.
    fn circles(d: &str) -> usize {
        let mut uses = ModuleGraph::default();
        uses.note("x/src/lib.rs", "mod a;\nmod b;\n#[cfg(test)]\nmod rig;\n");
        uses.note("x/src/a.rs", "fn f() -> crate::b::B;\n");
        uses.note("x/src/b.rs", "mod c;\nmod d;\npub use self::c::C;\n");
        uses.note("x/src/b/c.rs", "use super::d::D;\n");
        uses.note("x/src/b/d.rs", d);
        uses.note("x/src/rig.rs", "use crate::a::A;\n");
        uses.note("y/src/b/d.rs", "use crate::a::A;\n");
        uses.circles().len()
    }

    #[test]
    fn a_cycle_of_four_files_is_found_however_it_is_written() {
        for d in [
            "use crate::a::A;",
            "use super::super::a;",
            "use crate::{\n    z::{self, Z},\n    a::{A, B},\n};",
            "use crate::{a, z};",
            "use crate::a::*;",
            "fn f() { g(crate::a::f()) }",
            "mod inner { use super::super::super::a::A; }",
            "#[cfg(test)]\nmod tests;\nuse crate::a::A;",
            "#[cfg(test)]\nfn f(a: u8, b: u8) { g('}', \"}\") }\nuse crate::a::A;",
            "const URL: &str = \"http://\"; fn f<'a>(_: &'a crate::a::A) {}",
        ] {
            assert_eq!(circles(d), 1, "{d}");
        }
    }

    #[test]
    fn three_files_tests_and_prose_are_no_forbidden_cycle() {
        for d in [
            "use super::B;",
            "// crate::a::A\n/* crate::a::A */",
            r##"const S: [&str; 2] = ["\" crate::a::A", r#"" crate::a::A"#];"##,
            "#[cfg(test)]\nuse crate::{a::A, z};",
            "#[cfg(test)]\nmod tests { fn f() {} use crate::a::A; }",
            "use crate::rig::Rig;",
            "use other::a::A;",
            "pub(in crate::a) struct D;",
        ] {
            assert_eq!(circles(d), 0, "{d}");
        }
    }

    #[test]
    fn a_file_of_the_proxy_may_not_use_the_parent_that_uses_it() {
        for (room, count) in [("agent/crates/proxy", 1), ("agent/crates/store", 0)] {
            let mut uses = ModuleGraph::default();
            uses.note(&format!("{room}/src/hub.rs"), "mod pin;\nuse pin::Pin;\n");
            uses.note(&format!("{room}/src/hub/seen.rs"), "use super::pin::Pin;\n");
            let pin = format!("{room}/src/hub/pin.rs");
            uses.note(&pin, "use http::{header, Uri};\n");
            assert_eq!(uses.circles(), Vec::<String>::new());
            uses.note(&pin, "use crate::{\n    body::{self},\n    hub::Hub,\n};\n");
            assert_eq!(uses.circles().len(), count);
        }
    }
}
