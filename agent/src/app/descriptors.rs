//! The open file limit. Containers start with 1024 and may raise it themselves.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The descriptors needed at full load: 1024 clients with a two-ended tunnel each, 256 peers, two
/// files for each of 512 pulls, and some listeners and registry connections.
const NEEDED: u64 = 2 * 1024 + 256 + 2 * 512 + 256;

/// Raises the soft limit to the hard limit, and warns if that is too low.
pub(super) fn raise() {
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
    if let Some(warning) = too_low(maximum) {
        tracing::warn!("{warning}");
    }
}

fn too_low(maximum: Option<u64>) -> Option<String> {
    let maximum = maximum.filter(|maximum| *maximum < NEEDED)?;
    Some(format!(
        "this process may open {maximum} files but needs {NEEDED} under full load: raise \
         LimitNOFILE= in its unit, or the hard limit (ulimit -Hn) of its parent process"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_that_clients_would_meet_is_told() {
        assert_eq!(too_low(None), None);
        assert_eq!(too_low(Some(NEEDED)), None);
        let told = too_low(Some(1024)).unwrap_or_default();
        assert!(
            told.contains("1024") && told.contains("LimitNOFILE="),
            "{told}"
        );
    }
}
