//! Forbids cycles between the modules of a crate, so that each can be read after its dependencies.

use std::collections::BTreeSet;

/// This crate is exempt. The lab and the benchmark re-execute themselves inside hosts, so their
/// command line forms a cycle.
const FREE: &str = "chaos-tests";

/// Crate and module.
type Module = (String, String);

/// The dependencies between modules, excluding tests.
#[derive(Default)]
pub(crate) struct ModuleGraph(BTreeSet<(Module, Module)>);

impl ModuleGraph {
    /// Records the modules that a file uses.
    pub(crate) fn note(&mut self, path: &str, text: &str) {
        let Some((room, file)) = path
            .strip_suffix(".rs")
            .and_then(|path| path.split_once("/src/"))
        else {
            return;
        };
        let module = name(file);
        if room == FREE
            || matches!(file, "lib" | "main")
            || file
                .split('/')
                .any(|part| matches!(part, "tests" | "faults" | "bin"))
        {
            return;
        }
        let code = text
            .lines()
            .take_while(|line| !line.starts_with("#[cfg(test)]"));
        for line in code.map(|line| line.split("//").next().unwrap_or_default()) {
            // Items at the crate root belong to no module.
            let used = line
                .split("crate::")
                .skip(1)
                .map(name)
                .filter(|used| *used != module && is_module(used));
            let place = |module: &str| (room.to_owned(), module.to_owned());
            self.0.extend(used.map(|used| (place(module), place(used))));
        }
    }

    /// Returns a message for each dependency that is part of a cycle.
    pub(crate) fn circles(&self) -> Vec<String> {
        let closing = self.0.iter().filter(|(one, other)| self.leads(other, one));
        let line = |((room, one), (_, other)): &(Module, Module)| {
            format!(
                "{room}/src: `{one}` uses `{other}`, which depends on `{one}`: move code to break \
                 the cycle"
            )
        };
        closing.map(line).collect()
    }

    /// Returns whether `from` depends on `to`, directly or indirectly.
    fn leads(&self, from: &Module, to: &Module) -> bool {
        let (mut known, mut next) = (BTreeSet::from([from]), vec![from]);
        while let Some(module) = next.pop() {
            if module == to {
                return true;
            }
            let used = self
                .0
                .iter()
                .filter(|(one, _)| one == module)
                .map(|(_, other)| other);
            next.extend(used.filter(|other| known.insert(*other)));
        }
        false
    }
}

/// Returns the first segment of a path.
fn name(path: &str) -> &str {
    path.split(|c: char| !c.is_alphanumeric() && c != '_')
        .next()
        .unwrap_or_default()
}

/// Only modules start with a lower-case letter, unlike types and constants.
fn is_module(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_circle_is_found_however_long_it_is() {
        let mut uses = ModuleGraph::default();
        uses.note(
            "swarm/src/home.rs",
            "use crate::task::link::WAIT;\nuse crate::home::lease;\n",
        );
        uses.note(
            "swarm/src/task/link.rs",
            "use crate::rank::order; // crate::home::Home\n",
        );
        uses.note(
            "swarm/src/rank.rs",
            "#[cfg(test)]\nuse crate::home::Home;\n",
        );
        uses.note("swarm/src/task/tests/net.rs", "use crate::home::Home;\n");
        uses.note("agent/store/src/rank.rs", "use crate::home::Home;\n");
        assert_eq!(uses.circles(), Vec::<String>::new());
        uses.note("swarm/src/rank.rs", "fn f() -> crate::home::Home;\n");
        assert_eq!(uses.circles().len(), 3);
    }
}
