//! Reads the files of a runtime and of the agent, with errors that name the file.

use std::path::Path;

use anyhow::Context as _;

/// Reads one of the agent's certificates.
pub(super) fn read_certificate(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| path.display().to_string())
}

/// Parses a TOML document. A missing file counts as empty.
pub(super) fn parse_toml(
    path: &Path,
    text: Option<&str>,
) -> anyhow::Result<toml_edit::DocumentMut> {
    text.unwrap_or_default()
        .parse()
        .with_context(|| format!("{} is not TOML, so it was left unchanged", path.display()))
}

/// Parses a YAML document. One with only comments counts as null.
pub(super) fn parse_yaml(path: &Path, text: &str) -> anyhow::Result<serde_json::Value> {
    if text
        .lines()
        .all(|line| line.trim().is_empty() || line.starts_with('#'))
    {
        return Ok(serde_json::Value::Null);
    }
    serde_saphyr::from_str(text)
        .with_context(|| format!("{} is not YAML, so it was left unchanged", path.display()))
}
