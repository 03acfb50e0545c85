//! Reads the agent's certificates and parses the configuration files of runtimes, with errors that
//! name the file. They give only the line of a fault, because a parser's own error quotes the file,
//! which may have a password.

use std::path::Path;

use anyhow::{Context as _, anyhow};

/// Returns the PEM text of one of the agent's certificates.
pub(super) fn read_certificate(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| path.display().to_string())
}

/// Parses `text`, the content of the file at `path`, as TOML. `None` stands for a missing file,
/// which counts as empty.
pub(super) fn parse_toml(
    path: &Path,
    text: Option<&str>,
) -> anyhow::Result<toml_edit::DocumentMut> {
    let text = text.unwrap_or_default();
    text.parse().map_err(|error: toml_edit::TomlError| {
        let before = error.span().and_then(|span| text.get(..span.start));
        let line = before.map(|before| before.split('\n').count() as u64);
        unreadable(path, "is not TOML", line)
    })
}

/// Parses `text`, the content of the file at `path`, as YAML. A file with only comments and blank
/// lines counts as null.
pub(super) fn parse_yaml(path: &Path, text: &str) -> anyhow::Result<serde_json::Value> {
    if text
        .lines()
        .all(|line| line.trim().is_empty() || line.trim_start().starts_with('#'))
    {
        return Ok(serde_json::Value::Null);
    }
    serde_saphyr::from_str(text).map_err(|error| {
        let fault = "is not a single YAML document without duplicate keys";
        unreadable(path, fault, error.location().map(|place| place.line()))
    })
}

fn unreadable(path: &Path, fault: &str, line: Option<u64>) -> anyhow::Error {
    let place = line.map(|line| format!(" (line {line})"));
    anyhow!(
        "{} {fault}{}, so it was left unchanged",
        path.display(),
        place.unwrap_or_default()
    )
}
