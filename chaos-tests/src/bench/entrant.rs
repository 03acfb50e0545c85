//! The entrants of an invocation. One contestant can enter several times, with different programs.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};

use super::args::{Contestant, Opponent, name};

/// A contestant, with or without injected failures.
#[derive(Clone, Debug)]
pub(crate) struct Entrant {
    /// Its name in the output.
    pub(crate) name: String,
    pub(crate) contestant: Contestant,
    /// Its program, or its folder.
    pub(crate) program: PathBuf,
    /// Whether two of its daemons are killed.
    pub(crate) killed: bool,
}

/// Returns `first` with the program `darter`, and then its opponents. Fails if one is missing.
pub(crate) fn entrants(
    first: Contestant,
    darter: &Path,
    against: &[Opponent],
) -> Result<Vec<Entrant>> {
    let mut entrants = Vec::new();
    let first = Opponent::from(first);
    for Opponent { contestant, path } in [&first].into_iter().chain(against) {
        let program = contestant.program(path.as_deref().unwrap_or(darter), Path::new(""));
        entrants.push(Entrant {
            name: next_name(&entrants, *contestant),
            contestant: *contestant,
            program: program.map_err(|problem| anyhow!(problem))?,
            killed: false,
        });
    }
    Ok(entrants)
}

/// Returns the name under which `contestant` joins `entrants`, with a number if it is among them.
pub(crate) fn next_name(entrants: &[Entrant], contestant: Contestant) -> String {
    let earlier = entrants.iter().filter(|it| it.contestant == contestant);
    match earlier.count() {
        0 => name(&contestant),
        earlier => format!("{}-{}", name(&contestant), earlier + 1),
    }
}
