//! Decodes files as text, whichever editor, shell or spreadsheet wrote them.

use encoding_rs::UTF_8;

/// Decodes UTF-8, or UTF-16 with a byte-order mark.
///
/// # Errors
/// Fails for anything else, with a message that does not quote the file.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    let text = normalise_whitespace(&text);
    if text.contains('\0') {
        return Err(
            "this is not text, because it contains zero bytes: save it as UTF-8".to_owned(),
        );
    }
    if is_malformed {
        let valid = text
            .chars()
            .take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        let line = valid.filter(|c| *c == '\n').count() + 1;
        return Err(format!(
            "line {line} is not UTF-8, but probably in an older code page such as Windows-1252: \
             save it as UTF-8"
        ));
    }
    Ok(text)
}

/// Like `decode`, but replaces malformed bytes. That suits formats such as PEM, which ignore the
/// text between their blocks.
pub(crate) fn decode_lossy(bytes: &[u8]) -> String {
    let (text, ..) = UTF_8.decode(bytes);
    normalise_whitespace(&text)
}

/// Text that is copied from a web page often has non-breaking spaces.
fn normalise_whitespace(text: &str) -> String {
    text.replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace('\u{a0}', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "node: {name: é}\nverify: streaming\n";

    fn encode_utf16(text: &str, unit_to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit_to_bytes).collect()
    }

    #[test]
    fn the_same_text_is_read_however_it_was_saved() {
        let crlf_text = TEXT.replace('\n', "\r\n");
        for (how, bytes) in [
            ("UTF-8", TEXT.as_bytes().to_vec()),
            (
                "with a byte-order mark",
                format!("\u{feff}{TEXT}").into_bytes(),
            ),
            ("with CRLF", crlf_text.clone().into_bytes()),
            (
                "with non-breaking spaces",
                TEXT.replace(' ', "\u{a0}").into_bytes(),
            ),
            ("with CR", TEXT.replace('\n', "\r").into_bytes()),
            (
                "UTF-16LE",
                encode_utf16(&format!("\u{feff}{crlf_text}"), u16::to_le_bytes),
            ),
            (
                "UTF-16BE",
                encode_utf16(&format!("\u{feff}{TEXT}"), u16::to_be_bytes),
            ),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{how}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn other_encodings_and_binary_files_are_refused() {
        let utf16_le = |text: &str| encode_utf16(text, u16::to_le_bytes);
        for (bytes, expected) in [
            (
                b"verify: streaming\nnode: {name: \xe9}".to_vec(),
                "line 2 is not UTF-8, but probably in an older code page",
            ),
            (utf16_le("node: {}"), "zero bytes"),
            (encode_utf16("node: {}", u16::to_be_bytes), "zero bytes"),
            (
                [&utf16_le("\u{feff}a")[..], &[0]].concat(),
                "save it as UTF-8",
            ),
            (b"\xff\xfe\0\0a\0\0\0".to_vec(), "zero bytes"),
            (b"\x1f\x8b\x08\0".to_vec(), "zero bytes"),
            (b"node: \0".to_vec(), "zero bytes"),
        ] {
            let result = decode(&bytes);
            assert!(
                result
                    .as_ref()
                    .is_err_and(|message| message.contains(expected)),
                "{expected}: {result:?}"
            );
        }
        assert_eq!(decode_lossy(b"\xe9\n-----BEGIN"), "\u{fffd}\n-----BEGIN");
    }
}
