//! Reads the kernel's mount tables to find out which revisions of held folders are mounted. The
//! functions here block.
//!
//! An *entry* of the configuration's `hold` list, such as a model, can be stored as a folder that
//! pods mount. A *revision* is one version of that folder. Each revision is a directory of its own,
//! and the entry's symbolic link points at the current one.
//!
//! The fourth field of a line in a mount table is the mounted directory, as a path within its file
//! system (<https://man7.org/linux/man-pages/man5/proc_pid_mountinfo.5.html>). The kernel resolves
//! the entry's link when it mounts the folder, so the fourth field names the revision's directory,
//! and not the link.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The path of every revision contains this text, followed by `ENTRY/revisions/ID`. What precedes
/// it depends on the host.
const ENTRIES_PATH_MARKER: &str = "/.darter/entries/";

/// What the mount point of every volume of a pod contains.
const POD_VOLUME_PATH_MARKER: &str = "/volumes/kubernetes.io~";

/// The target of the link `/proc/self/ns/pid` in the host's PID namespace, whose inode number is
/// fixed (`PROC_PID_INIT_INO` in Linux). A container's own PID namespace has another number.
const HOST_PID_NAMESPACE: &str = "pid:[4026531836]";

/// The place where the agent looks for mounts: the file that the setting `cache.mount_table` names,
/// or with `None` the tables of all processes that the agent can see.
pub(super) struct MountTableSource(pub(super) Option<PathBuf>);

/// The mounted revisions.
pub(super) struct Mounts {
    /// The revisions' IDs, which are the names of their directories.
    pub(super) revisions: BTreeSet<String>,
    pub(super) coverage: MountCoverage,
}

/// The kind of mounts of which the agent is sure to have seen every one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MountCoverage {
    /// The persistent volume claims of pods. The kubelet mounts those on the host, so they appear
    /// in the host's table. A `hostPath` volume does not.
    Claims,
    /// The volumes of all running containers.
    Containers,
    /// The agent may have missed a mount of any kind.
    Nothing,
}

impl MountTableSource {
    pub(super) fn read(&self) -> Mounts {
        let Self(Some(path)) = self else {
            return Mounts::of_visible_processes();
        };
        let table = read_table(path).unwrap_or_default();
        // The host's table should show at least the volumes of the agent's own pod. So a table
        // without any pod's volume means that the kubelet runs in another mount namespace, as on
        // OpenShift. The file must also have the format of `mountinfo`, whose lines contain " - ".
        // The format of /proc/mounts does not say which directory of a file system is mounted.
        let is_mountinfo = table.lines().all(|line| line.contains(" - "));
        let shows_pod_volumes = table.contains(POD_VOLUME_PATH_MARKER) && is_mountinfo;
        Mounts {
            revisions: mounted_revisions(&table),
            coverage: if shows_pod_volumes {
                MountCoverage::Claims
            } else {
                MountCoverage::Nothing
            },
        }
    }
}

impl Mounts {
    fn of_visible_processes() -> Self {
        let in_proc = fs::read_dir("/proc").into_iter().flatten().flatten();
        let tables = in_proc.filter_map(|entry| read_table(&entry.path().join("mountinfo")));
        let is_in_host_namespace = fs::read_link("/proc/self/ns/pid")
            .is_ok_and(|namespace| namespace == Path::new(HOST_PID_NAMESPACE));
        // systemd's `ProtectProc` hides the processes of other users, even in the host's namespace.
        // Process 1 belongs to root, so its name is then unreadable.
        let sees_host = is_in_host_namespace && fs::read("/proc/1/comm").is_ok();
        Self {
            revisions: tables.flat_map(|table| mounted_revisions(&table)).collect(),
            coverage: if sees_host {
                MountCoverage::Containers
            } else {
                MountCoverage::Nothing
            },
        }
    }
}

/// Reads a mount table twice, and returns both copies joined. One copy could lack a line: the
/// kernel generates the table over several `read` calls, and before Linux 5.8 it may skip a line if
/// something else is unmounted between two of them.
fn read_table(path: &Path) -> Option<String> {
    let twice = [fs::read(path).ok()?, fs::read(path).ok()?].concat();
    Some(String::from_utf8_lossy(&twice).into_owned())
}

fn mounted_revisions(table: &str) -> BTreeSet<String> {
    let mut revisions = BTreeSet::new();
    for directory in table.lines().filter_map(|line| line.split(' ').nth(3)) {
        for (at, _) in directory.match_indices(ENTRIES_PATH_MARKER) {
            let mut components = directory[at + ENTRIES_PATH_MARKER.len()..].split('/');
            if let (Some("revisions"), Some(id)) = (components.nth(1), components.next()) {
                revisions.insert(id.to_owned());
            }
        }
    }
    revisions
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_of_a_revision_or_of_its_subdirectory_counts() {
        let table = "\
21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
90 21 8:1 /var/lib/darter/folders/.darter/entries/llama/revisions/aa /var/lib/kubelet/pods/1 ro - ext4 /dev/sda1 rw
91 21 8:2 /.darter/entries/llama/revisions/bb/two\\040words /model ro shared:2 - xfs /dev/sdb rw
92 21 8:2 /other /srv/.darter/entries/llama/revisions/cc rw - xfs /dev/sdb rw
";
        let expected = ["aa", "bb"].map(str::to_owned);
        assert_eq!(mounted_revisions(table), expected.into());
    }

    #[test]
    fn only_a_table_with_the_kubelets_mounts_covers_volume_claims() {
        let token = "/var/lib/kubelet/pods/1/volumes/kubernetes.io~projected/token";
        for (text, expected) in [
            (
                format!("330 21 0:76 / {token} rw - tmpfs tmpfs rw\n"),
                MountCoverage::Claims,
            ),
            (
                "21 1 8:1 / / rw - ext4 /dev/sda1 rw\n".to_owned(),
                MountCoverage::Nothing,
            ),
            (
                format!("tmpfs {token} tmpfs rw 0 0\n"),
                MountCoverage::Nothing,
            ),
            (String::new(), MountCoverage::Nothing),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, &text).unwrap();
            let mounts = MountTableSource(Some(file.path().to_owned())).read();
            assert_eq!(mounts.coverage, expected, "{text}");
        }
    }
}
