//! Fields added to messages after their first version.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An optional trailing field that the first version of a message lacks.
///
/// `None` is encoded as no bytes. A member of an earlier release therefore understands every
/// message that leaves the field unset. When such a member sends a message, the field is missing,
/// and decodes as `None`.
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
        // An error normally means that the message has ended, so the field is absent. A field that
        // is present but invalid also becomes `None` here. If that leaves some of its bytes unread,
        // the code that decodes the whole frame rejects the message.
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
        original_field: u32,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewMessage {
        original_field: u32,
        added_field: Added<Pause>,
    }

    #[test]
    fn an_unset_field_takes_no_bytes() {
        let unset = NewMessage {
            original_field: 7,
            added_field: Added::default(),
        };
        let bytes = postcard::to_stdvec(&unset).unwrap();
        assert_eq!(
            bytes,
            postcard::to_stdvec(&OldMessage { original_field: 7 }).unwrap()
        );
        assert_eq!(postcard::from_bytes::<NewMessage>(&bytes).unwrap(), unset);
        let set = NewMessage {
            original_field: 7,
            added_field: Added(Some(Pause {
                registry: UpstreamKey(9),
                left: Duration::from_secs(3),
            })),
        };
        let bytes = postcard::to_stdvec(&set).unwrap();
        assert_eq!(postcard::from_bytes::<NewMessage>(&bytes).unwrap(), set);
        // A truncated field decodes as `None`.
        assert_eq!(
            postcard::from_bytes::<NewMessage>(&bytes[..3])
                .unwrap()
                .added_field,
            Added::default()
        );
    }
}
