//! The open file limit. Containers start with 1024 and may raise it themselves.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The descriptors needed at full load: 1024 clients with a two-ended tunnel each, 256 peers, two
/// files for each of 512 pulls, and some listeners and registry connections.
const DESCRIPTORS_NEEDED: u64 = 2 * 1024 + 256 + 2 * 512 + 256;

/// Raises the soft limit to the hard limit, and warns if that is too low.
pub(super) fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // `None` means unlimited.
    if current != maximum
        && let Err(error) = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )
    {
        tracing::warn!(%error, ?current, ?maximum, "cannot raise the open file limit");
        return;
    }
    tracing::debug!(before = ?current, now = ?maximum, "open file limit");
    if let Some(warning) = low_limit_warning(maximum) {
        tracing::warn!("{warning}");
    }
}

fn low_limit_warning(maximum: Option<u64>) -> Option<String> {
    let maximum = maximum.filter(|maximum| *maximum < DESCRIPTORS_NEEDED)?;
    Some(format!(
        "this process may open {maximum} files but needs {DESCRIPTORS_NEEDED} under full load: \
         raise LimitNOFILE= in its unit, or the hard limit (ulimit -Hn) of its parent process"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_limit_causes_a_warning() {
        assert_eq!(low_limit_warning(None), None);
        assert_eq!(low_limit_warning(Some(DESCRIPTORS_NEEDED)), None);
        let warning = low_limit_warning(Some(1024)).unwrap_or_default();
        assert!(
            warning.contains("1024") && warning.contains("LimitNOFILE="),
            "{warning}"
        );
    }
}
