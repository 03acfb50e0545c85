//! Fields added to messages after their first version.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An optional trailing field that the first version of a message lacks.
///
/// `None` is encoded as no bytes. A member of an earlier release therefore understands every
/// message that leaves the field unset. In that member's own messages, the field decodes as `None`.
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
            // The wire format, postcard, encodes a unit as no bytes.
            None => serializer.serialize_unit(),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Added<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // An error normally means that the message has ended, so the field is absent. If the field
        // is present but invalid, any bytes of it that were not read are left over, and the reader
        // of the message's frame rejects leftover bytes.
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
    struct OldMessage {
        one: u32,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewMessage {
        one: u32,
        two: Added<Pause>,
    }

    #[test]
    fn an_unset_field_takes_no_bytes() {
        let unset = NewMessage {
            one: 7,
            two: Added::default(),
        };
        let bytes = postcard::to_stdvec(&unset).unwrap();
        assert_eq!(bytes, postcard::to_stdvec(&OldMessage { one: 7 }).unwrap());
        assert_eq!(postcard::from_bytes::<NewMessage>(&bytes).unwrap(), unset);
        let set = NewMessage {
            one: 7,
            two: Added(Some(Pause {
                registry: UpstreamKey(9),
                left: Duration::from_secs(3),
            })),
        };
        let bytes = postcard::to_stdvec(&set).unwrap();
        assert_eq!(postcard::from_bytes::<NewMessage>(&bytes).unwrap(), set);
        // A truncated field decodes as `None`.
        assert_eq!(
            postcard::from_bytes::<NewMessage>(&bytes[..3]).unwrap().two,
            Added::default()
        );
    }
}
