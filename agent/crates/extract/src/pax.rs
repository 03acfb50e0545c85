//! The records of a PAX extended header, each of the form `LENGTH KEY=VALUE\n`.
//!
//! The crate `tar` splits them at line feeds, which the value of an extended attribute may contain.

use std::collections::BTreeMap;
use std::str::FromStr;

use rustix::fs::Timespec;

use crate::error::ExtractError::{self, Unsupported};

const ATTRIBUTE_PREFIX: &[u8] = b"SCHILY.xattr.";
const SPARSE_PREFIX: &[u8] = b"GNU.sparse.";
const MALFORMED: ExtractError = Unsupported("a malformed PAX header");

/// The values by key. Of two records with the same key, the later one counts.
pub(crate) struct PaxRecords<'a>(BTreeMap<&'a [u8], &'a [u8]>);

impl<'a> PaxRecords<'a> {
    pub(crate) fn parse(mut header: &'a [u8]) -> Result<Self, ExtractError> {
        let mut records = BTreeMap::new();
        while !header.is_empty() {
            let (key, value, rest) = first_record(header).ok_or(MALFORMED)?;
            if key.starts_with(SPARSE_PREFIX) {
                return Err(Unsupported("a sparse file"));
            }
            records.insert(key, value);
            header = rest;
        }
        Ok(Self(records))
    }

    /// Returns a value that replaces a field of the entry's header. An empty one replaces nothing.
    pub(crate) fn text(&self, key: &str) -> Option<&'a [u8]> {
        let value = self.0.get(key.as_bytes()).copied();
        value.filter(|value| !value.is_empty())
    }

    pub(crate) fn number(&self, key: &str) -> Result<Option<u64>, ExtractError> {
        let parse = |text| decimal(text).ok_or(MALFORMED);
        self.text(key).map(parse).transpose()
    }

    pub(crate) fn time(&self, key: &str) -> Result<Option<Timespec>, ExtractError> {
        let parse = |text| time(text).ok_or(MALFORMED);
        self.text(key).map(parse).transpose()
    }

    /// Returns the names and values of the entry's extended attributes.
    pub(crate) fn attributes(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let attribute = |(key, value): (&&[u8], &&[u8])| {
            Some((key.strip_prefix(ATTRIBUTE_PREFIX)?.to_vec(), value.to_vec()))
        };
        self.0.iter().filter_map(attribute).collect()
    }
}

/// Returns the key and the value of the first record, and the records that follow it.
fn first_record(header: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (length, _) = split_once(header, b' ')?;
    let (record, rest) = header.split_at_checked(decimal(length)?)?;
    let (_, pair) = split_once(record.strip_suffix(b"\n")?, b' ')?;
    let (key, value) = split_once(pair, b'=')?;
    Some((key, value, rest))
}

/// Parses seconds since 1970, with a fraction of which nine digits count.
fn time(text: &[u8]) -> Option<Timespec> {
    let (seconds, fraction) = split_once(text, b'.').unwrap_or((text, b""));
    let nanoseconds = Vec::from_iter(fraction.iter().chain(&[b'0'; 9]).take(9).copied());
    Some(Timespec {
        tv_sec: decimal(seconds)?,
        tv_nsec: decimal(&nanoseconds)?,
    })
}

/// Parses digits without a sign.
fn decimal<T: FromStr>(text: &[u8]) -> Option<T> {
    let digits = text.iter().all(u8::is_ascii_digit).then_some(text)?;
    str::from_utf8(digits).ok()?.parse().ok()
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let position = text.iter().position(|byte| *byte == separator)?;
    Some((&text[..position], &text[position + 1..]))
}
