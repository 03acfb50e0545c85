//! Headers that a caller gives. Each user of a machine can read the command lines of the others, so they come from files and
//! variables as well.

use std::fs;
use std::io;

use http::header::{
    CONNECTION, CONTENT_LENGTH, HeaderName, HeaderValue, IF_RANGE, RANGE, TRANSFER_ENCODING,
};

/// A header of the caller's own.
pub(super) type Header = (HeaderName, HeaderValue);

/// Headers that say how a file is asked for, which is not the caller's matter: he gets the whole file.
const OWN: [HeaderName; 5] = [
    RANGE,
    IF_RANGE,
    CONTENT_LENGTH,
    TRANSFER_ENCODING,
    CONNECTION,
];

/// Reads `NAME: VALUE`, or, as curl has it, `@FILE` with one header a line. `@-` is standard input.
pub(super) fn given(text: &str) -> Result<Vec<Header>, String> {
    let Some(file) = text.strip_prefix('@') else {
        return Ok(vec![header(text)?]);
    };
    let read = if file == "-" {
        io::read_to_string(io::stdin())
    } else {
        fs::read_to_string(file)
    };
    lines(&read.map_err(|error| format!("it cannot be read: {error}"))?)
}

/// Reads an environment variable with one header a line.
pub(super) fn of_variable(name: &str) -> Result<Vec<Header>, String> {
    lines(&std::env::var(name).map_err(|_| "there is no such variable, or it is no text")?)
}

fn lines(text: &str) -> Result<Vec<Header>, String> {
    let lines = text
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty());
    // What the line says may be a secret.
    lines
        .map(|(at, line)| header(line).map_err(|error| format!("line {}: {error}", at + 1)))
        .collect()
}

fn header(text: &str) -> Result<Header, String> {
    let (name, value) = text
        .split_once(':')
        .ok_or("a header is written as in 'Accept: text/plain'")?;
    let name: HeaderName = name
        .trim()
        .parse()
        .map_err(|_| "that is no name of a header")?;
    if OWN.contains(&name) {
        return Err(format!(
            "{name} cannot be set: the whole file is fetched, and gone on with where it broke off"
        ));
    }
    let mut value = HeaderValue::from_str(value.trim())
        .map_err(|_| "the value has characters that no header has")?;
    // It may be a credential, which nothing prints.
    value.set_sensitive(true);
    Ok((name, value))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_one_header_a_line() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("h");
        let read = |text: &str| {
            fs::write(&file, text).unwrap();
            given(&format!("@{}", file.display()))
        };
        let headers = read("Authorization: Bearer s3cret\r\n\nX-Key:a:b\n").unwrap();
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.to_str().unwrap()))
            .collect();
        assert_eq!(
            headers,
            [("authorization", "Bearer s3cret"), ("x-key", "a:b")]
        );
        assert_eq!(read("").unwrap(), []);
        let wrong = read("X-Key: a\nBearer s3cret").unwrap_err();
        assert!(
            wrong.starts_with("line 2: ") && !wrong.contains("s3cret"),
            "{wrong}"
        );
        assert!(
            given("@/nonexistent")
                .unwrap_err()
                .contains("cannot be read")
        );
    }
}
