//! Checks that a type's name means one thing in the workspace.

use std::collections::BTreeMap;

use crate::ratchet::Ratchet;

/// Types that share their name with another, per 1000. Lower it when the count falls.
const SHARED_PER_MILLE_MAX: usize = 200;

/// The definitions of all types, by name.
#[derive(Default)]
pub(crate) struct TypeNames(BTreeMap<String, Vec<Definition>>);

struct Definition {
    path: String,
    is_public: bool,
}

impl TypeNames {
    /// Records the types that a Rust file defines.
    pub(crate) fn note(&mut self, path: &str, text: &str) {
        for (name, is_public) in text.lines().filter_map(defined_type) {
            let path = path.to_owned();
            let definitions = self.0.entry(name.to_owned()).or_default();
            definitions.push(Definition { path, is_public });
        }
    }

    /// Returns a line for each name that two public types have.
    pub(crate) fn public_duplicates(&self) -> Vec<String> {
        let duplicate = |(name, definitions): (&String, &Vec<Definition>)| {
            let public = definitions.iter().filter(|it| it.is_public);
            let paths: Vec<_> = public.map(|it| it.path.as_str()).collect();
            (paths.len() > 1).then(|| format!("{}: rename one public `{name}`", paths.join(", ")))
        };
        self.0.iter().filter_map(duplicate).collect()
    }

    /// Counts the types that share their name with another.
    pub(crate) fn shared(&self) -> Ratchet {
        let counts = || self.0.values().map(Vec::len);
        Ratchet {
            subject: "types share their name with another",
            count: counts().filter(|count| *count > 1).sum(),
            total: counts().sum(),
            per_mille_max: SHARED_PER_MILLE_MAX,
        }
    }
}

/// Returns the name of the type that a line defines, and whether the type is public.
fn defined_type(line: &str) -> Option<(&str, bool)> {
    let mut words = line.split_whitespace().peekable();
    let visibility = words.next_if(|word| *word == "pub" || word.starts_with("pub("));
    match words.next()? {
        "struct" | "enum" | "trait" => {}
        // An indented alias is an associated type, and its trait chooses the name.
        "type" if !line.starts_with(' ') => {}
        _ => return None,
    }
    let name = words.next()?.split(|c: char| !c.is_alphanumeric()).next()?;
    name.starts_with(char::is_uppercase)
        .then_some((name, visibility == Some("pub")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_duplicates_are_counted_and_public_ones_refused() {
        let mut names = TypeNames::default();
        names.note(
            "a.rs",
            "pub struct Lease<T>(T);\n    type Error = ();\ntype Id = u8;",
        );
        names.note(
            "b.rs",
            "pub(crate) enum Lease {\n    type Error = ();\n// struct Id",
        );
        let shared = names.shared();
        assert_eq!((shared.count, shared.total), (2, 3));
        assert_eq!(names.public_duplicates(), [""; 0]);

        names.note("c.rs", "pub trait Lease: Send {}");
        assert_eq!(
            names.public_duplicates(),
            ["a.rs, c.rs: rename one public `Lease`"]
        );
    }
}
