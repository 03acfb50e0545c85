//! No circles among the modules of a crate: each can be understood after those that it uses.

use std::collections::BTreeSet;

/// The lab and the benchmark start themselves inside of hosts, so their command line leads back to where it is used.
const FREE: &str = "chaos-tests";

/// Crate and module.
type Module = (String, String);

/// Which module uses which. Tests may use all.
#[derive(Default)]
pub(crate) struct Uses(BTreeSet<(Module, Module)>);

impl Uses {
    /// Notes what a file of the repository uses.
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
            // What a crate has at its top is of no module.
            let used = line
                .split("crate::")
                .skip(1)
                .map(name)
                .filter(|used| *used != module && is_module(used));
            let place = |module: &str| (room.to_owned(), module.to_owned());
            self.0.extend(used.map(|used| (place(module), place(used))));
        }
    }

    /// A line for each use that closes a circle.
    pub(crate) fn circles(&self) -> Vec<String> {
        let closing = self.0.iter().filter(|(one, other)| self.leads(other, one));
        let line = |((room, one), (_, other)): &(Module, Module)| {
            format!(
                "{room}/src: `{one}` uses `{other}`, which needs `{one}` itself: one of them has what belongs to the other"
            )
        };
        closing.map(line).collect()
    }

    /// Whether `from` uses `to`, be it by others.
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

/// The name with which a path begins.
fn name(path: &str) -> &str {
    path.split(|c: char| !c.is_alphanumeric() && c != '_')
        .next()
        .unwrap_or_default()
}

/// Types and constants are not written in lower case.
fn is_module(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_circle_is_found_however_long_it_is() {
        let mut uses = Uses::default();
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
