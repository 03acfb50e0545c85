//! The agent's access to containerd's blobs.

use super::*;

const UNIT: &str = "/lib/systemd/system/darter.service";

const DROP_IN: &str = "/etc/systemd/system/darter.service.d/containerd-blobs.conf";

const CONTAINERD: &str = "/etc/containerd/config.toml";

/// Returns the drop-in that is planned for a host with these files.
fn planned(files: &[(&str, &str)], yaml: &str, is_declined: bool) -> Option<String> {
    let node = NodeFixture::new();
    files.iter().for_each(|(path, text)| node.write(path, text));
    let args = NodeConfigureArgs {
        no_runtime_blobs: is_declined,
        ..node.args(RuntimeKind::Containerd)
    };
    let plan = node.plan_with(&format!("{CONFIG}{yaml}"), &args).unwrap();
    let mut files = plan.files.into_iter();
    Some(files.find(|file| file.path == Path::new(DROP_IN))?.text)
}

#[test]
fn the_unit_gets_the_blobs_of_its_containerd_read_only() {
    for (file, state) in [
        ((CONTAINERD, "version = 2"), "/var/lib/containerd"),
        ((CONTAINERD, "root = \"/data/c/\""), "/data/c"),
        (
            ("/etc/rancher/k3s/config.yaml", ""),
            "/var/lib/rancher/k3s/agent/containerd",
        ),
    ] {
        let text = planned(&[(UNIT, ""), file], "", false).unwrap();
        let mount = format!(
            "\nBindReadOnlyPaths=-{state}/io.containerd.content.v1.content/blobs:\
             /run/containerd-blobs\nEnvironment=DARTER_CACHE_RUNTIME_BLOBS=/run/containerd-blobs\n"
        );
        assert!(text.ends_with(&mount), "{text}");
    }
}

#[test]
fn the_operators_own_choice_stays() {
    let unit = (UNIT, "");
    let own = (
        "/etc/systemd/system/darter.service.d/override.conf",
        "Environment=DARTER_CACHE_RUNTIME_BLOBS=/x",
    );
    let odd = (CONTAINERD, "root = \"/a\\nUser=root\"");
    assert_eq!(planned(&[], "", false), None);
    assert_eq!(planned(&[unit], "", true), None);
    assert_eq!(planned(&[unit], "cache: {runtime_blobs: /x}", false), None);
    assert_eq!(planned(&[unit, own], "", false), None);
    assert_eq!(planned(&[unit, odd], "", false), None);
}

#[test]
fn the_drop_in_joins_an_earlier_record_and_is_undone_with_it() {
    let node = NodeFixture::new();
    let runtime = RuntimeKind::Containerd;
    let run = || node.apply(runtime, node.plan(runtime, CONFIG, &[]).unwrap());
    run().unwrap();
    node.write(UNIT, "");
    assert_eq!(run().unwrap().pop(), Some("written"));
    assert!(run().unwrap().iter().all(|done| *done == "unchanged"));
    let declined = NodeConfigureArgs {
        no_runtime_blobs: true,
        ..node.args(runtime)
    };
    assert!(node.plan_with(CONFIG, &declined).is_err());
    record::undo(&node.root, runtime).unwrap();
    assert!(!node.root.rooted_path(Path::new("/etc")).exists());
}
