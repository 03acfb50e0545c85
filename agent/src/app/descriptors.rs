//! How many files and sockets may be open at a time. Containers begin with 1024 and may raise that by themselves.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What a full house takes: 1024 clients, each of them with a tunnel that has two ends, 256 peers, two files for each of 512
/// blobs that are being fetched, and a few listeners and connections to registries.
const NEEDED: u64 = 2 * 1024 + 256 + 2 * 512 + 256;

/// Raises the soft limit to the hard one, and warns where that is too low.
pub(super) fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // None is no limit.
    if current != maximum
        && let Err(error) = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )
    {
        tracing::warn!(%error, ?current, ?maximum, "the limit of open files could not be raised");
        return;
    }
    tracing::debug!(before = ?current, now = ?maximum, "the limit of open files");
    if let Some(warning) = too_low(maximum) {
        tracing::warn!("{warning}");
    }
}

fn too_low(maximum: Option<u64>) -> Option<String> {
    let maximum = maximum.filter(|maximum| *maximum < NEEDED)?;
    Some(format!(
        "this process may open {maximum} files, and with many clients it needs {NEEDED}: raise LimitNOFILE= of its unit, \
         or the hard limit (ulimit -Hn) of whatever starts it"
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
