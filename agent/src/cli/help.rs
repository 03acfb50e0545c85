//! Sorts the commands of `darter --help` into groups, and adds examples.
//!
//! clap 4.6 has no headings for subcommands (<https://github.com/clap-rs/clap/issues/1553>), so
//! this module writes the list of commands into the help's template. The commands' descriptions
//! come from [`super::args`].

use std::fmt::Write as _;

use clap::Command;

/// Each heading with its commands.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "CHECK AND TROUBLESHOOT",
        &["status", "why", "images", "peers", "tasks"],
    ),
    ("DOWNLOAD", &["preheat", "hold", "get", "forget"]),
    (
        "TRY AND SET UP",
        &["demo", "node", "config", "secret", "gen-ca"],
    ),
    ("RUN", &["agent", "extractor", "reload", "pod"]),
    ("OTHER", &["completion", "manual", "version"]),
];

/// The examples in `darter --help`.
const EXAMPLES: &str = "\
  darter demo                  # watch three agents share an image on this machine
  darter status                # is it working, and what has it saved?
  darter why nginx:1.27        # why was this pull slow, or not shared?
  darter preheat nginx:1.27    # fetch an image before a rollout

`darter COMMAND --help` explains a command, and `darter manual | man -l -` all of them.";

/// The name and the examples of each command that has any.
const COMMAND_EXAMPLES: [(&str, &[&str]); 7] = [
    (
        "status",
        &[
            "darter status                      # this node",
            "darter status --cluster            # all nodes",
            "darter status --cluster --check    # exit with 1 if any node has a problem",
        ],
    ),
    (
        "why",
        &[
            "darter why registry.example.org/team/app:1.2",
            "darter why team/app                    # any registry, any tag",
            "darter why hf://Qwen/Qwen3-0.6B",
        ],
    ),
    (
        "preheat",
        &[
            "darter preheat registry.example.org/team/app:1.2",
            "darter preheat --keep 2 nginx:1.27     # keep it on two nodes",
            "darter preheat hf://Qwen/Qwen3-0.6B",
        ],
    ),
    ("hold", &["darter hold", "darter hold --wait 10m"]),
    (
        "get",
        &[
            "darter get https://files.example.org/data.tar",
            "darter get hf://Qwen/Qwen3-0.6B",
        ],
    ),
    (
        "node",
        &[
            "darter node configure --runtime containerd",
            "darter node configure --runtime docker --undo",
        ],
    ),
    (
        "demo",
        &[
            "darter demo --agents 5",
            "darter demo --stay    # watch the pulls on the web page",
        ],
    ),
];

/// Adds the groups and the examples to the program's definition.
#[must_use]
pub fn with_help(mut program: Command) -> Command {
    for (name, examples) in COMMAND_EXAMPLES {
        let text = format!("Examples:\n  {}", examples.join("\n  "));
        program = program.mut_subcommand(name, |command| command.after_help(text));
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}\nOptions:\n{{options}}{{after-help}}",
        command_list(&program)
    );
    program
        .help_template(template)
        .after_help(format!("Examples:\n  {EXAMPLES}"))
}

fn command_list(program: &Command) -> String {
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    // A script that parses the help, such as the comparison with earlier releases in
    // `chaos-tests/releases`, reads from this heading to the first empty line, and takes each line
    // that is indented by two spaces for a command. So no empty line separates the groups, and
    // their headings are indented by one space.
    let mut text = "Commands:\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(text, " {heading}");
        for name in names {
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(text, "  {name:width$}  {about}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::{Args, snapshot};

    #[test]
    fn every_command_is_in_a_group() {
        let program = Args::command();
        let defined = BTreeSet::from_iter(program.get_subcommands().map(Command::get_name));
        let grouped = GROUPS.iter().flat_map(|(_, names)| *names).copied();
        assert_eq!(BTreeSet::from_iter(grouped), defined);
        snapshot::assert_matches("help", &with_help(program).render_help().to_string());
    }

    #[test]
    fn every_example_is_accepted() {
        let command_examples = COMMAND_EXAMPLES.iter().flat_map(|(_, lines)| *lines);
        let program_examples = EXAMPLES.lines().take_while(|line| !line.is_empty());
        for line in program_examples.chain(command_examples.copied()) {
            let words = line.split_whitespace().take_while(|word| *word != "#");
            let parsed = Args::command().try_get_matches_from(words);
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }
}
