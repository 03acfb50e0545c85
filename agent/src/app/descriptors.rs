//! Raises the limit on open files. A process often starts with a soft limit of only 1024, and may
//! raise that up to the hard limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The descriptors needed at full load: two sockets for the tunnel of each of 1024 clients, one for
/// each of 256 TCP connections to peers, two files for each of 512 pulls, and 256 for listeners and
/// registry connections. The numbers of clients, TCP connections and pulls are the agent's own
/// limits.
const DESCRIPTORS_NEEDED: u64 = 2 * 1024 + 256 + 2 * 512 + 256;

/// Raises the soft limit to the hard limit, and warns if the hard limit is below
/// `DESCRIPTORS_NEEDED`.
pub(crate) fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // `current` is the soft limit and `maximum` the hard limit. `None` means unlimited.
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

fn low_limit_warning(hard_limit: Option<u64>) -> Option<String> {
    let maximum = hard_limit.filter(|limit| *limit < DESCRIPTORS_NEEDED)?;
    Some(format!(
        "this process may open {maximum} files but needs {DESCRIPTORS_NEEDED} under full load: \
         raise LimitNOFILE= in its systemd unit, or the hard limit (ulimit -Hn) of its parent \
         process"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_limit_causes_a_warning() {
        let unlimited = None;
        assert_eq!(low_limit_warning(unlimited), None);
        assert_eq!(low_limit_warning(Some(DESCRIPTORS_NEEDED)), None);
        let warning = low_limit_warning(Some(1024)).unwrap_or_default();
        assert!(
            warning.contains("1024") && warning.contains("LimitNOFILE="),
            "{warning}"
        );
    }
}
