//! Fields added to messages after their first version.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An optional trailing field that the first version of a message lacks.
///
/// `None` is encoded as no bytes. An older member therefore understands every message that leaves
/// the field unset, and its own messages decode as `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Added<T>(pub Option<T>);

impl<T> Default for Added<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Serialize> Serialize for Added<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Some(value) => value.serialize(serializer),
            // Writes no bytes.
            None => serializer.serialize_unit(),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Added<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // An error normally means that the frame has ended, so the field is absent. If its bytes
        // are merely invalid, they are left over, and the frame reader rejects them.
        Ok(Self(T::deserialize(deserializer).ok()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::pause::{Pause, UpstreamKey};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        one: u32,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        one: u32,
        two: Added<Pause>,
    }

    #[test]
    fn an_unset_field_takes_no_bytes() {
        let unset = New {
            one: 7,
            two: Added::default(),
        };
        let bytes = postcard::to_stdvec(&unset).unwrap();
        assert_eq!(bytes, postcard::to_stdvec(&Old { one: 7 }).unwrap());
        assert_eq!(postcard::from_bytes::<New>(&bytes).unwrap(), unset);
        let set = New {
            one: 7,
            two: Added(Some(Pause {
                registry: UpstreamKey(9),
                left: Duration::from_secs(3),
            })),
        };
        let bytes = postcard::to_stdvec(&set).unwrap();
        assert_eq!(postcard::from_bytes::<New>(&bytes).unwrap(), set);
        // A truncated field decodes as `None`.
        assert_eq!(
            postcard::from_bytes::<New>(&bytes[..3]).unwrap().two,
            Added::default()
        );
    }
}
