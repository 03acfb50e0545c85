//! Reads the agent's certificates and parses the configuration files of runtimes, with errors that
//! name the file.

use std::path::Path;

use anyhow::Context as _;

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
    text.unwrap_or_default()
        .parse()
        .with_context(|| format!("{} is not TOML, so it was left unchanged", path.display()))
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
    serde_saphyr::from_str(text)
        .with_context(|| format!("{} is not YAML, so it was left unchanged", path.display()))
}
