//! Checks the Kubernetes files that the manual prints.
//!
//! A YAML block whose first line is `# values.yaml` holds values for the chart, which must accept
//! them. A block with an `apiVersion` is a manifest. The agent's test `system/manual.rs` checks the
//! agent's configurations, because that needs the program.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::package::VERSION;
use crate::step::{output, root};

/// The first lines of a block with values for the chart: a whole file, or an addition to one.
const VALUES_HEADERS: [&str; 2] = ["# values.yaml\n", "# add to values.yaml\n"];

/// The end of the image's name in the manual's commands.
const IMAGE_BEFORE_TAG: &str = "/darter-agent:";

/// The values that a partial example leaves to the reader's own file. `helm template` cannot
/// generate a secret.
const BASE_VALUES: &str = "image: {repository: registry.example.org/darter-agent}\n\
     secret: {existing: darter}\n";

/// Renders the chart with each values file of the manual. Returns the manual's manifests as one
/// stream of documents, for the caller to validate.
pub(crate) fn check(helm: &str, work: &Path) -> Result<String> {
    let root = root()?;
    let mut git = Command::new("git");
    git.current_dir(&root)
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .args(["README.md", "docs/*.md"]);
    let mut manifests = Vec::new();
    let mut rendered = 0;
    for page in output(&mut git)?.lines() {
        // Deleted but not yet staged.
        let Ok(text) = fs::read_to_string(root.join(page)) else {
            continue;
        };
        let mut tags = text.split(IMAGE_BEFORE_TAG).skip(1);
        ensure!(
            tags.all(|tag| tag.starts_with(VERSION)),
            "{page} tags the image with another version than {VERSION}, which the chart expects"
        );
        for block in yaml_blocks(&text) {
            if VALUES_HEADERS
                .iter()
                .any(|header| block.starts_with(header))
            {
                render(helm, work, block).with_context(|| format!("{page} has\n{block}"))?;
                rendered += 1;
            } else if block.lines().any(|line| line.starts_with("apiVersion:")) {
                manifests.push(block.to_owned());
            }
        }
    }
    ensure!(rendered > 0, "no page has a block {VALUES_HEADERS:?}");
    println!("manual: the chart accepts {rendered} values files");
    Ok(manifests.join("---\n"))
}

/// Returns the contents of a page's YAML blocks.
fn yaml_blocks(page: &str) -> impl Iterator<Item = &str> {
    let openings = page.split("```yaml\n").skip(1);
    openings.filter_map(|rest| Some(rest.split_once("```")?.0))
}

/// Fails unless the chart renders with these values.
fn render(helm: &str, work: &Path, values: &str) -> Result<()> {
    let mut command = Command::new(helm);
    command
        .args(["template", "darter"])
        .arg(root()?.join("deploy/chart"))
        .args(["--namespace", "kube-system"]);
    for (name, text) in [("manual-base", BASE_VALUES), ("manual-values", values)] {
        let file = work.join(format!("{name}.yaml"));
        fs::write(&file, text)?;
        command.arg("--values").arg(file);
    }
    output(&mut command).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yaml_blocks_are_found() {
        let page = "```yaml\na: 1\n```\n\n```sh\nls\n```\n\n```yaml\nb: 2\n```\n";
        assert_eq!(Vec::from_iter(yaml_blocks(page)), ["a: 1\n", "b: 2\n"]);
    }
}
