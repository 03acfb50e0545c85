//! The termination message of a container, which Kubernetes shows in the status of its pod.

use std::fs;
use std::path::Path;

use darter_common::readable::abbreviated_list;
use darter_common::terminal::print_to_stderr;
use darter_config::Problems;

/// The kubelet's default path for the message.
const FILE: &str = "/dev/termination-log";

/// Writes the message. Outside a pod the file does not exist, and is not created.
pub(crate) fn write_message(message: &str) {
    if Path::new(FILE).exists()
        && let Err(error) = fs::write(FILE, message)
    {
        print_to_stderr(&format!("{FILE}: {error}"));
    }
}

/// Writes the reason that the agent cannot run, as the termination message.
pub(crate) fn write_error(error: &anyhow::Error) {
    write_message(&describe(error));
}

/// Describes an error. For an invalid configuration, it names the invalid keys, but not their
/// values. More people may read a pod's status than its log, and an invalid value may be a secret
/// that the operator has entered in place of the path of its file.
fn describe(error: &anyhow::Error) -> String {
    let Some(problems) = error.downcast_ref::<Problems>() else {
        return format!("{error:#}");
    };
    let keys = problems.list().iter().map(|problem| &problem.key);
    // A problem that concerns no single key has an empty `key`.
    let keys = Vec::from_iter(keys.filter(|key| !key.is_empty()));
    if keys.is_empty() {
        "the configuration cannot be used".to_owned()
    } else {
        format!("the configuration is invalid at {}", abbreviated_list(keys))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_config::Config;

    use super::*;

    #[test]
    fn an_invalid_value_is_not_quoted() {
        let text = "admin: {token_file: the-token-itself}";
        let file_name = "";
        let environment = std::iter::empty();
        let problems = Config::parse(file_name, text, environment).unwrap_err();
        assert_eq!(
            describe(&problems.into()),
            "the configuration is invalid at admin.token_file"
        );
    }
}
