//! Tests each containerd version with the registry settings that `containerd config default`
//! writes.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::fs;

use super::*;

/// Versions 1.6 and 1.7.
const V1: &str = "version = 2\ndisabled_plugins = []\nimports = []\n\n[plugins]\n\n  \
     [plugins.\"io.containerd.grpc.v1.cri\"]\n    stats_collect_period = 10\n\n    \
     [plugins.\"io.containerd.grpc.v1.cri\".registry]\n      config_path = \"\"\n\n      \
     [plugins.\"io.containerd.grpc.v1.cri\".registry.configs]\n\n      \
     [plugins.\"io.containerd.grpc.v1.cri\".registry.mirrors]\n\n[ttrpc]\n  uid = 0\n";

/// Versions 2.0 and 2.1.
const V2: &str = "version = 3\n\n[plugins]\n  [plugins.'io.containerd.cri.v1.images']\n    snapshotter = \
     'overlayfs'\n\n    [plugins.'io.containerd.cri.v1.images'.registry]\n      config_path = \
     ''\n\n  [plugins.'io.containerd.grpc.v1.cri']\n    disable_tcp_service = true\n";

fn settings(text: Option<&str>) -> ContainerdSettings {
    let folder = tempfile::tempdir().unwrap();
    if let Some(text) = text {
        fs::create_dir_all(folder.path().join("etc/containerd")).unwrap();
        fs::write(folder.path().join("etc/containerd/config.toml"), text).unwrap();
    }
    ContainerdSettings::read(&FsRoot::new(folder.path()), &[MAIN_CONFIG_FILE.into()]).unwrap()
}

/// Returns the required steps and the misread directory list.
fn instructions(
    version: Option<ContainerdVersion>,
    text: Option<&str>,
) -> (String, Option<PathBuf>) {
    let lookup = lookup_for_version(version, &settings(text)).unwrap();
    assert_eq!(lookup.folders[0], Path::new(CERTS_DIR));
    (
        lookup.next_steps.unwrap_or_default(),
        lookup.unsplit_config_path,
    )
}

#[test]
fn a_default_file_needs_at_most_one_more_line() {
    let line = |at: usize| {
        format!(
            "write config_path = \"{CERTS_DIR}\" in line {at} of {MAIN_CONFIG_FILE}, then systemctl restart \
             containerd"
        )
    };
    for version in [(1, 6, 20), (1, 7, 36)] {
        let (next_steps, one) = instructions(Some(version), Some(V1));
        assert!(
            next_steps.contains("does not read these files yet") && next_steps.contains(&line(11)),
            "{next_steps}"
        );
        assert_eq!(one, None);
    }
    for version in [(2, 0, 14), (2, 1, 9), (2, 2, 1)] {
        assert!(
            instructions(Some(version), Some(V2)).0.contains(&line(8)),
            "{version:?}"
        );
    }
    // An older file, or none, with a containerd that has a default `config_path`.
    for (version, text) in [
        ((2, 2, 1), Some(V1)),
        ((2, 2, 2), Some(V2)),
        ((2, 4, 3), Some(V1)),
        ((2, 4, 3), None),
        ((2, 2, 0), None),
    ] {
        assert_eq!(
            instructions(Some(version), text),
            (String::new(), Some(DEFAULT_CONFIG_PATH.into())),
            "{version:?}"
        );
    }
    // The file that this version writes itself.
    let own = V2.replace("''", &format!("'{DEFAULT_CONFIG_PATH}'"));
    assert_eq!(
        instructions(Some((2, 3, 0)), Some(&own)),
        (String::new(), Some(DEFAULT_CONFIG_PATH.into()))
    );
    assert_eq!(
        instructions(Some((2, 0, 0)), Some(&own)),
        (String::new(), None)
    );
    // Another host's version is unknown.
    let (next_steps, one) = instructions(None, Some(V1));
    assert!(
        next_steps.starts_with("if containerd is older than version 2.2"),
        "{next_steps}"
    );
    assert_eq!(one, Some(DEFAULT_CONFIG_PATH.into()));
}

/// For any file, the suggested edit makes containerd read the directory and changes nothing else.
#[test]
fn the_suggested_edit_yields_a_valid_file() {
    let cri = "[plugins.\"io.containerd.grpc.v1.cri\"";
    for (text, said) in [
        (V1.to_owned(), "in line 11 of"),
        (V2.to_owned(), "in line 8 of"),
        (
            format!("version = 2\n{cri}.registry]\n# none\n"),
            "below line 2 of",
        ),
        (
            format!("version = 2\n{cri}.registry.headers]\na = ['b']"),
            "at the end of",
        ),
        (
            format!("version = 2\n{cri}]\nsandbox_image = 'pause'\n"),
            "at the end of",
        ),
        (
            "version = 3\n".to_owned(),
            "[plugins.\"io.containerd.cri.v1.images\".registry]",
        ),
        (
            "disabled_plugins = []\n".to_owned(),
            "[plugins.\"cri\".registry]",
        ),
        (
            "version = 2\nplugins.'io.containerd.grpc.v1.cri'.registry = {config_path = ''}\n"
                .to_owned(),
            "in line 2 of",
        ),
        (String::new(), "version = 2\n"),
    ] {
        let change =
            settings(Some(&text)).change_for_config_path(Path::new(MAIN_CONFIG_FILE), CERTS_DIR);
        assert!(
            change.instructions.contains(said),
            "{text}\n{}",
            change.instructions
        );
        let after = settings(Some(&change.edited_file_text));
        assert_eq!(
            after.config_path().map(|(_, path)| path),
            Some(CERTS_DIR),
            "{}",
            change.edited_file_text
        );
        for line in text.lines().filter(|line| !line.contains("config_path")) {
            assert!(
                change.edited_file_text.lines().any(|there| there == line),
                "{line:?} is missing in\n{}",
                change.edited_file_text
            );
        }
        assert_eq!(
            lookup_for_version(Some((1, 6, 0)), &after)
                .unwrap()
                .next_steps,
            None
        );
    }
}

#[test]
fn an_import_can_override_the_main_file() {
    let folder = tempfile::tempdir().unwrap();
    let cri = "version = 2\nimports = ['b.toml']\n[plugins.\"io.containerd.grpc.v1.cri\"";
    fs::create_dir_all(folder.path().join("etc/containerd")).unwrap();
    fs::write(
        folder.path().join("etc/containerd/config.toml"),
        format!("root = '/data'\n{cri}.registry]\nconfig_path = '/c'\n"),
    )
    .unwrap();
    fs::write(
        folder.path().join("etc/containerd/b.toml"),
        format!("{cri}]\nstats_collect_period = 1\n"),
    )
    .unwrap();
    let read = || {
        ContainerdSettings::read(&FsRoot::new(folder.path()), &[MAIN_CONFIG_FILE.into()]).unwrap()
    };
    assert_eq!(
        read().config_path(),
        Some((Path::new(MAIN_CONFIG_FILE), "/c"))
    );
    let settings = read().with_containerd_1_merging();
    assert_eq!(settings.config_path(), None);
    assert_eq!(settings.data_dir(), Some("/data"));
    assert!(
        settings
            .change_for_config_path(Path::new(MAIN_CONFIG_FILE), CERTS_DIR)
            .instructions
            .contains("/etc/containerd/b.toml")
    );
}

#[test]
fn settings_that_conflict_with_config_path_are_named() {
    let with = |more: &str| {
        format!("version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry.{more}\n")
    };
    let refused = |version, more: &str| {
        lookup_for_version(Some(version), &settings(Some(&with(more))))
            .unwrap_err()
            .to_string()
    };
    let mirrors = "mirrors.\"docker.io\"]\nendpoint = []";
    assert!(refused((1, 7, 0), mirrors).contains("registry.mirrors, which stops containerd"));
    assert!(refused((2, 4, 0), mirrors).contains("registry.mirrors, which stops containerd"));
    let tls = "configs.\"r.example\".tls]\nca_file = \"/ca\"";
    assert!(refused((1, 7, 0), tls).contains("tls in registry.configs, which stops containerd"));
    lookup_for_version(Some((2, 4, 0)), &settings(Some(&with(tls)))).unwrap();
}

#[test]
fn a_containerd_without_its_cri_plugin_needs_nothing() {
    for plugin in ["cri", "io.containerd.grpc.v1.cri"] {
        let (next_steps, _) = instructions(
            Some((1, 7, 0)),
            Some(&format!("disabled_plugins = [\"{plugin}\"]\n")),
        );
        assert!(
            next_steps.contains("Kubernetes pulls nothing with it")
                && next_steps.ends_with("nothing has to be restarted")
        );
    }
}

#[test]
fn containerd_versions_are_parsed() {
    for (output, version) in [
        (
            "containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1+deb12u3",
            Some((1, 6, 20)),
        ),
        (
            "containerd github.com/containerd/containerd/v2 v2.2.0 \
             1c4457e00facac03ce1d75f7b6777a7a851e5c41\n",
            Some((2, 2, 0)),
        ),
        (
            "containerd github.com/containerd/containerd/v2 2.4.0-beta+unknown",
            Some((2, 4, 0)),
        ),
        ("", None),
    ] {
        assert_eq!(parse_version(output), version, "{output}");
    }
}
