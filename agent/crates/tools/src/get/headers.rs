//! Parses the request headers that the user gives to `darter get`. Command lines are visible to all
//! local users, so headers can also come from files and environment variables.

use std::fs;
use std::io;

use http::header::{
    CONNECTION, CONTENT_LENGTH, HeaderName, HeaderValue, IF_RANGE, RANGE, TRANSFER_ENCODING,
};

/// A user-supplied header.
pub(super) type Header = (HeaderName, HeaderValue);

/// Headers that the user may not set. The first two select a range, but `darter get` always
/// downloads the whole file, and resumes by itself. The others belong to the HTTP client.
const RESERVED: [HeaderName; 5] = [
    RANGE,
    IF_RANGE,
    CONTENT_LENGTH,
    TRANSFER_ENCODING,
    CONNECTION,
];

/// Parses `NAME: VALUE`, or `@FILE` with one header per line, as curl's `--header` does. `@-` is
/// standard input.
pub(super) fn from_argument(text: &str) -> Result<Vec<Header>, String> {
    let Some(file) = text.strip_prefix('@') else {
        return Ok(vec![parse_header(text)?]);
    };
    let contents = if file == "-" {
        io::read_to_string(io::stdin())
    } else {
        fs::read_to_string(file)
    };
    parse_lines(&contents.map_err(|error| format!("it cannot be read: {error}"))?)
}

/// Reads an environment variable with one header per line.
pub(super) fn from_environment_variable(name: &str) -> Result<Vec<Header>, String> {
    parse_lines(&std::env::var(name).map_err(|_| "there is no such variable, or it is not UTF-8")?)
}

fn parse_lines(text: &str) -> Result<Vec<Header>, String> {
    let lines = text
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.trim().is_empty());
    // The error gives only the line's number, because the line may contain a secret.
    lines
        .map(|(index, line)| {
            parse_header(line).map_err(|error| format!("line {}: {error}", index + 1))
        })
        .collect()
}

fn parse_header(text: &str) -> Result<Header, String> {
    let (name, value) = text
        .split_once(':')
        .ok_or("expected a header such as 'Accept: text/plain'")?;
    let name: HeaderName = name.trim().parse().map_err(|_| "invalid header name")?;
    if RESERVED.contains(&name) {
        return Err(format!(
            "{name} cannot be set: darter manages ranges, message framing and connections itself"
        ));
    }
    let mut value = HeaderValue::from_bytes(value.trim().as_bytes())
        .map_err(|_| "invalid characters in the header value")?;
    // The value may be a credential, so keep it out of all output.
    value.set_sensitive(true);
    Ok((name, value))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_one_header_per_line() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("h");
        let read = |text: &str| {
            fs::write(&file, text).unwrap();
            from_argument(&format!("@{}", file.display()))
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
        assert_eq!(read("X-Name: é").unwrap()[0].1, "é".as_bytes());
        let wrong = read("X-Key: a\nBearer s3cret").unwrap_err();
        assert!(
            wrong.starts_with("line 2: ") && !wrong.contains("s3cret"),
            "{wrong}"
        );
        assert!(
            from_argument("@/nonexistent")
                .unwrap_err()
                .contains("cannot be read")
        );
    }
}
