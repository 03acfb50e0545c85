//! Environment overrides: `DARTER_<SECTION>_<KEY>` replaces a single value of the configuration
//! file.
//!
//! If a key takes a single value, an empty variable for it counts as unset, as in shells and
//! compose files. The value `null` clears the file's value.

use regex::Regex;

use super::defaults::{self, KEYS, KeyDefinition};
use super::problems::{ConfigLocation, Problem};
use super::read::closest_name;
use super::tree::{YamlEntry, YamlNode, YamlValue};

/// The prefix of darter's variables.
const PREFIX: &str = "DARTER_";

/// The variables that stand for command-line options, and for no configuration key. A shell or a
/// container may export any of them to the agent, so they are not reported as unknown.
const CLI_VARIABLES: &[&str] = &["DARTER_ADMIN", "DARTER_AGENT", "DARTER_CONFIG"];

/// The variables by which the Helm chart gives configuration keys a default, each with the path of
/// its key.
const CHART_VARIABLES: [(&str, &str); 3] = [
    ("CLUSTER_RESOLV_CONF", "node.cluster_resolv_conf"),
    ("POD_DARTER_IMAGE", "node.image"),
    ("POD_DARTER_MOUNT_TABLE", "cache.mount_table"),
];

/// Applies the variables to `root`, the file's YAML tree. An unknown variable with darter's prefix
/// is added to `problems`, because a silently ignored typo is worse than a failed start.
pub(super) fn overlay(
    root: &mut YamlNode,
    variables: impl Iterator<Item = (String, String)>,
    problems: &mut Vec<Problem>,
) {
    for (variable, value) in variables {
        // The chart's variables are only defaults, so the file wins over them.
        if let Some((_, path)) = CHART_VARIABLES.iter().find(|(name, _)| *name == variable)
            && !value.is_empty()
            && root.at_path(path).is_none()
        {
            set_key(root, path, &variable, value);
            continue;
        }
        if !variable.starts_with(PREFIX)
            || CLI_VARIABLES.contains(&variable.as_str())
            || is_service_link(&variable, &value)
        {
            continue;
        }
        match KEYS
            .iter()
            .find(|key| defaults::env_variable_name(key.path) == variable)
        {
            Some(KeyDefinition {
                path,
                is_scalar: false,
                ..
            }) => {
                let message =
                    "a list or mapping cannot be set from the environment, only in the file";
                problems.push(Problem::new(
                    ConfigLocation::Environment(variable),
                    *path,
                    message,
                ));
            }
            Some(_) if value.is_empty() => {}
            Some(KeyDefinition { path, .. }) => set_key(root, path, &variable, value),
            None => {
                let known_variables = KEYS
                    .iter()
                    .filter(|key| key.is_scalar)
                    .map(|key| defaults::env_variable_name(key.path));
                let hint = match closest_name(&variable, known_variables) {
                    Some(name) => format!(", did you mean {name}?"),
                    None => ": variables are named DARTER_SECTION_KEY, after the keys that darter \
                         config default prints"
                        .to_owned(),
                };
                problems.push(Problem::new(
                    ConfigLocation::Environment(variable),
                    // The problem belongs to no key.
                    "",
                    format!("no such setting{hint}"),
                ));
            }
        }
    }
}

/// Returns whether this is one of the `DARTER_` variables that set a configuration key or a
/// command-line option.
#[must_use]
pub fn is_known_variable(name: &str) -> bool {
    CLI_VARIABLES.contains(&name)
        || KEYS
            .iter()
            .any(|key| defaults::env_variable_name(key.path) == name)
}

/// Returns whether this variable is a *service link*: a variable in which Kubernetes tells pods the
/// address of a Service. For a Service named darter or darter-something, the variable has darter's
/// prefix, as in `DARTER_PORT=tcp://10.0.0.1:80`. Such variables must not prevent a start, and no
/// variable for a configuration key looks like them.
fn is_service_link(variable: &str, value: &str) -> bool {
    const SERVICE_LINK_PATTERN: &str =
        "_(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT_[0-9]+_(TCP|UDP|SCTP)(_(ADDR|PORT|PROTO))?)$";
    (variable.ends_with("_PORT") && value.contains("://"))
        || Regex::new(SERVICE_LINK_PATTERN).is_ok_and(|link| link.is_match(variable))
}

/// Sets the key at `path` from a variable. If a section on that path is not a mapping, nothing is
/// set, and that section is reported as a problem when the tree is parsed into the configuration.
fn set_key(root: &mut YamlNode, path: &str, variable: &str, value: String) {
    let location = ConfigLocation::Environment(variable.to_owned());
    let value = if matches!(value.as_str(), "null" | "~") {
        YamlValue::Null
    } else {
        YamlValue::Scalar(value)
    };
    let mut node = root;
    for key in path.split('.') {
        let Some(next) = child_or_insert(node, key, &location) else {
            return;
        };
        node = next;
    }
    *node = YamlNode { location, value };
}

/// Returns the value of a mapping's key, inserting it if missing. Null counts as an empty mapping.
fn child_or_insert<'a>(
    node: &'a mut YamlNode,
    key: &str,
    location: &ConfigLocation,
) -> Option<&'a mut YamlNode> {
    if matches!(node.value, YamlValue::Null) {
        node.value = YamlValue::Map(Vec::new());
    }
    let YamlValue::Map(entries) = &mut node.value else {
        return None;
    };
    let index = match entries.iter().position(|entry| entry.key == key) {
        Some(index) => index,
        None => {
            let node = YamlNode {
                location: location.clone(),
                value: YamlValue::Null,
            };
            entries.push(YamlEntry {
                key: key.to_owned(),
                location: location.clone(),
                node,
            });
            entries.len() - 1
        }
    };
    entries.get_mut(index).map(|entry| &mut entry.node)
}
