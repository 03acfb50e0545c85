//! Renders the chart with Helm, and parses the result for the checks.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use crate::step::output;

/// The oldest minor version of Kubernetes that is supported.
pub(crate) const OLDEST: u8 = 25;

/// The first minor version with ValidatingAdmissionPolicies.
pub(super) const POLICIES_SINCE: u8 = 30;

pub(super) fn render(helm: &str, chart: &Path, minor: u8, values: &[&str]) -> Result<String> {
    output(&mut template(helm, chart, minor, values))
}

/// Builds `helm template` for a minor version of Kubernetes.
pub(super) fn template(helm: &str, chart: &Path, minor: u8, values: &[&str]) -> Command {
    let mut command = Command::new(helm);
    command
        .args(["template", "darter"])
        .arg(chart)
        .args(["--namespace", "kube-system"])
        .args(["--kube-version", &format!("1.{minor}.0")]);
    for value in [
        "image.repository=registry.example.org/darter",
        "secret.existing=darter",
    ]
    .iter()
    .chain(values)
    {
        command.args(["--set", value]);
    }
    command
}

/// Returns the objects by kind and name, ignoring list order, namespaces, hashes in names and the
/// annotations that restart pods.
pub(super) fn objects(text: &str) -> Result<Value> {
    let mut text = text.to_owned();
    let parse = |text: &str| {
        serde_saphyr::from_multiple::<Value>(text).context("the rendered text is not YAML")
    };
    for object in parse(&text)? {
        if let (Some("ConfigMap"), Some(name)) =
            (object["kind"].as_str(), object["metadata"]["name"].as_str())
            && object["data"]["agent.yaml"].is_string()
        {
            text = text.replace(name, "darter");
        }
    }
    let mut found = serde_json::Map::new();
    for mut object in parse(&text)?.into_iter().filter(Value::is_object) {
        let name = format!(
            "{} {}",
            object["kind"].as_str().unwrap_or_default(),
            object["metadata"]["name"]
        );
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.remove("namespace");
        }
        if let Some(metadata) = object
            .pointer_mut("/spec/template/metadata")
            .and_then(Value::as_object_mut)
        {
            metadata.remove("annotations");
        }
        if let Some(config) = object.pointer_mut("/data/agent.yaml") {
            let mut read: Value = serde_saphyr::from_str(config.as_str().unwrap_or_default())?;
            // The overlay leaves the hosts to the operator.
            read.as_object_mut().map(|read| read.remove("hijack"));
            *config = read;
        }
        sort(&mut object);
        if found.insert(name.clone(), object).is_some() {
            bail!("{name} is there twice");
        }
    }
    Ok(Value::Object(found))
}

fn sort(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(sort);
            items.sort_by_cached_key(Value::to_string);
        }
        Value::Object(fields) => fields.values_mut().for_each(sort),
        _ => {}
    }
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
