//! Seeds from a file: one address per line, read again when it changes.
//!
//! For lists that another program makes (a configuration management, a ConfigMap). It is compared once a
//! second rather than watched: a mounted ConfigMap is a chain of symbolic links that are swapped, and a file on a network
//! file system tells nobody that it changed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

use tokio::io::AsyncReadExt as _;

use crate::Address;
use crate::index::SEEDS_PER_SOURCE_MAX;
use crate::list::List;

/// How often the file is compared. Reading a few lines out of the page cache costs microseconds.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The largest file that is read: as many lines as seeds are kept of one source, each as long as a name can be, and as much
/// again for comments. A larger one is not this list.
pub(crate) const FILE_BYTES_MAX: u64 = 128 << 10;

/// What is quoted of a line that is no address.
const QUOTED_CHARS_MAX: usize = 60;

/// What a file says, and what in it could not be understood.
#[derive(Debug, Default, PartialEq, Eq)]
struct Parsed {
    addresses: Vec<Address>,
    /// How many lines are no addresses.
    wrong: usize,
    /// The first of them: its number, from 1, and the beginning of its text, in which nothing can move a terminal's cursor.
    first_wrong: Option<(usize, String)>,
    /// Addresses beyond [`SEEDS_PER_SOURCE_MAX`], which are left out.
    surplus: usize,
}

/// Reads a list: an address per line, `#` begins a comment. Wrong lines do not keep the others from being used, and what
/// editors and lists leave around an address is none of it: blanks, a comma, a byte-order mark.
fn parse(text: &str) -> Parsed {
    let mut parsed = Parsed::default();
    for (at, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let line = line.trim_matches(|around: char| {
            around.is_whitespace() || matches!(around, ',' | '\u{feff}')
        });
        if line.is_empty() {
            continue;
        }
        match line.parse() {
            Ok(_) if parsed.addresses.len() == SEEDS_PER_SOURCE_MAX => parsed.surplus += 1,
            Ok(address) => parsed.addresses.push(address),
            Err(_) => {
                parsed.wrong += 1;
                let quoted = || {
                    line.chars()
                        .take(QUOTED_CHARS_MAX)
                        .flat_map(char::escape_debug)
                        .collect()
                };
                parsed.first_wrong.get_or_insert_with(|| (at + 1, quoted()));
            }
        }
    }
    parsed
}

/// Follows the file. Ends when nobody listens.
pub(crate) async fn run(path: PathBuf, mut list: List) {
    // The outcome of the last look, so that only changes are said and acted on.
    let mut before = None;
    loop {
        let now = read(&path)
            .await
            .map_err(|error| (error.kind(), error.to_string()));
        if before.as_ref() != Some(&now) {
            match &now {
                Ok(text) => list.replace(take(&path.display(), text)).await,
                Err((kind, error)) => {
                    tracing::warn!(path = %path.display(), %error, "the file of seeds cannot be read, it is tried again");
                    // No file is an answer: no seeds. Of one that cannot be read the last answer stays.
                    if *kind == io::ErrorKind::NotFound {
                        list.replace(Vec::new()).await;
                    }
                }
            }
            before = Some(now);
        }
        if !list.rest(LOOK_EVERY).await {
            return;
        }
    }
}

/// The addresses of a text that is new; says what is wrong with it.
pub(crate) fn take(from: &dyn fmt::Display, text: &str) -> Vec<Address> {
    let Parsed {
        addresses,
        wrong,
        first_wrong,
        surplus,
    } = parse(text);
    if let Some((first, text)) = first_wrong {
        tracing::warn!(%from, lines = wrong, first, "in the list of seeds this is no address as in host:8002: \"{text}\"");
    }
    if surplus > 0 {
        tracing::warn!(%from, surplus, kept = SEEDS_PER_SOURCE_MAX, "too many seeds in the list");
    }
    addresses
        .into_iter()
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

async fn read(path: &Path) -> io::Result<String> {
    // Asked before it is opened: opening a pipe would wait for somebody to write to it.
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "it is not a file",
        ));
    }
    let mut text = Vec::new();
    tokio::fs::File::open(path)
        .await?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut text)
        .await?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it is larger than {FILE_BYTES_MAX} bytes"),
        ));
    }
    decode(&text).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "it is no text: save it as UTF-8",
        )
    })
}

/// A text as editors save it: UTF-8, or UTF-16 that begins with its mark, as from PowerShell; with any ends of lines. Letters of an
/// older code page can only stand in comments, or make their own line wrong.
pub(crate) fn decode(bytes: &[u8]) -> Option<String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (units, []) = bytes.as_chunks::<2>() else {
            return None;
        };
        String::from_utf16(&units.iter().copied().map(unit).collect::<Vec<_>>()).ok()
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes)?,
        _ if bytes.contains(&0) => return None,
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    Some(text.replace("\r\n", "\n").replace('\r', "\n"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_addresses_or_comments() {
        let text = "# seeds\n10.0.0.1:8002\n\n  seed.example.org:8002  # the old one\n10.0.0.2\r\n[fd00::1]:8002\r\n";
        let parsed = parse(text);
        let texts: Vec<_> = parsed.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            ["10.0.0.1:8002", "seed.example.org:8002", "[fd00::1]:8002"]
        );
        assert_eq!((parsed.wrong, parsed.surplus), (1, 0));
        assert_eq!(parsed.first_wrong, Some((5, "10.0.0.2".to_owned())));
        assert_eq!(parse(""), Parsed::default());
    }

    #[test]
    fn a_file_is_read_however_it_was_saved() {
        let expected: Vec<Address> = ["10.77.0.1:8002", "seed.example.org:8002"]
            .map(|a| a.parse().unwrap())
            .into();
        let text = "\u{feff}10.77.0.1:8002,\r\n\t seed.example.org:8002 ,\u{a0}\r\n";
        let utf16 =
            |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        let old = [
            b"# B\xfcro\r".to_vec(),
            text.trim_start_matches('\u{feff}')
                .replace("\r\n", "\r")
                .into_bytes(),
        ]
        .concat();
        for saved in [
            text.as_bytes().to_vec(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            old,
        ] {
            let parsed = parse(&decode(&saved).unwrap());
            assert_eq!((parsed.addresses, parsed.wrong), (expected.clone(), 0));
        }
        assert_eq!(decode(b"\xff\xfe1"), None, "half a character");
        assert_eq!(decode(b"\xff\xfe\x00\xd8"), None, "half a pair");
    }

    #[test]
    fn a_wrong_line_is_quoted_in_short_and_harmlessly() {
        let parsed = parse(&format!(
            "10.0.0.1:8002\n\u{1b}[2J{}\nx\n",
            "y".repeat(1000)
        ));
        let (line, text) = parsed.first_wrong.unwrap();
        assert_eq!((line, parsed.wrong), (2, 2));
        assert!(
            text.starts_with("\\u{1b}[2Jyyy") && text.len() < 80,
            "{text}"
        );
    }

    #[test]
    fn a_list_is_bounded() {
        let text: String = (1..=SEEDS_PER_SOURCE_MAX + 3)
            .map(|port| format!("10.0.0.1:{port}\n"))
            .collect();
        let parsed = parse(&text);
        assert_eq!(
            (parsed.addresses.len(), parsed.surplus),
            (SEEDS_PER_SOURCE_MAX, 3)
        );
    }

    #[tokio::test]
    async fn what_is_not_a_short_text_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peers");
        std::fs::write(&path, vec![b'#'; FILE_BYTES_MAX as usize]).unwrap();
        assert_eq!(read(&path).await.unwrap().len() as u64, FILE_BYTES_MAX);
        std::fs::write(&path, vec![b'#'; FILE_BYTES_MAX as usize + 1]).unwrap();
        assert_eq!(
            read(&path).await.unwrap_err().kind(),
            io::ErrorKind::FileTooLarge
        );
        std::fs::write(&path, b"\x7fELF\0").unwrap();
        assert_eq!(
            read(&path).await.unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
        assert_eq!(
            read(dir.path()).await.unwrap_err().kind(),
            io::ErrorKind::InvalidInput
        );
        assert_eq!(
            read(&dir.path().join("gone")).await.unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }
}
