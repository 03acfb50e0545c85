//! Rejects manifest keys whose case differs from the specification's. Most registries are written
//! in Go, which reads `URLs` as `urls`. A pusher could otherwise show the registry and the agent
//! different blobs, and gain access to a private one.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// The keys that the manifest parser reads.
const NAMES: [&str; 6] = ["mediaType", "config", "layers", "digest", "size", "urls"];

/// JSON in which these keys, at any depth, occur only in their exact spelling.
pub(super) struct OwnSpelling;

impl<'de> Deserialize<'de> for OwnSpelling {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for OwnSpelling {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("keys in their exact spelling")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key::<Cow<'_, str>>()? {
            if has_wrong_case(&name) {
                return Err(A::Error::custom("a key has the wrong case"));
            }
            map.next_value::<Self>()?;
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }
}

fn has_wrong_case(name: &str) -> bool {
    !NAMES.contains(&name) && NAMES.iter().any(|own| folded(name).eq(folded(own)))
}

/// Folds case like Go's encoding/json. Converting both ways also covers the long s and the kelvin
/// sign.
fn folded(name: &str) -> impl Iterator<Item = char> {
    name.chars()
        .flat_map(char::to_lowercase)
        .flat_map(char::to_uppercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_compared_as_in_go() {
        for name in [
            "URLs",
            "mediatype",
            "LAYERS",
            "layer\u{17f}",
            "Digest",
            "\u{17f}ize",
        ] {
            assert!(has_wrong_case(name), "{name}");
        }
        for name in [
            "urls",
            "mediaType",
            "url",
            "layers ",
            "schemaVersion",
            "org.example.size",
            "",
        ] {
            assert!(!has_wrong_case(name), "{name}");
        }
    }
}
