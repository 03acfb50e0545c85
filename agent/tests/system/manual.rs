//! Checks that the agent accepts every configuration that the manual prints.
//!
//! The first line of a YAML block names its file. `cargo xtask deploy` renders the chart with the
//! blocks that hold values.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::deploy::text;
use crate::stage::{command, program};

/// The first line of a block with the agent's configuration.
const CONFIG_HEADER: &str = "# /etc/darter/config.yaml\n";

/// The first line of a block with values for the chart.
const VALUES_HEADER: &str = "# values.yaml\n";

/// Returns the agent's configurations on a page, including those inside the chart's values.
fn configurations(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for rest in page.split("```yaml\n").skip(1) {
        let (block, _) = rest.split_once("```").unwrap();
        // An addition to a file is checked like a whole one.
        let whole = block.replacen("# add to ", "# ", 1);
        if whole.starts_with(CONFIG_HEADER) {
            found.push(block.to_owned());
        } else if whole.starts_with(VALUES_HEADER) {
            let values: Value = serde_saphyr::from_str(block).unwrap();
            // JSON is valid YAML.
            found.extend(values.get("config").map(Value::to_string));
        }
    }
    found
}

#[test]
fn the_agent_accepts_the_manuals_configurations() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("config.yaml");
    let entries = [docs.join("guides"), docs].map(|folder| fs::read_dir(folder).unwrap());
    let paths = entries
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let mut checked = 0;
    for page in paths.filter(|path| path.extension().is_some_and(|ending| ending == "md")) {
        for configuration in configurations(&text(&page)) {
            fs::write(&file, &configuration).unwrap();
            let mut check = command(program()).into_std();
            check.args(["config", "check", "--offline"]).arg(&file);
            let output = check.output().unwrap();
            assert!(
                output.status.success(),
                "{} has\n{configuration}\n{}",
                page.display(),
                String::from_utf8_lossy(&output.stderr)
            );
            checked += 1;
        }
    }
    assert!(checked > 0, "no page has a block {CONFIG_HEADER:?}");
}
