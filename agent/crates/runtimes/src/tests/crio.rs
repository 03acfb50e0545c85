//! The files and refusals for CRI-O and podman.

use super::*;

#[test]
fn crio_gets_a_mirror_of_the_configured_registry() {
    let stage = NodeFixture::new();
    assert_eq!(
        stage.run(RuntimeKind::Crio, CONFIG, &[]).unwrap(),
        ["written"]
    );
    let text = stage.read("/etc/containers/registries.conf.d/00-darter.conf");
    let parsed: toml_edit::DocumentMut = text.parse().unwrap();
    let registry = parsed["registry"]
        .as_array_of_tables()
        .unwrap()
        .get(0)
        .unwrap();
    assert_eq!(registry["prefix"].as_str(), Some("registry.example.org"));
    assert_eq!(registry["location"].as_str(), Some("registry.example.org"));
    let mirror = registry["mirror"]
        .as_array_of_tables()
        .unwrap()
        .get(0)
        .unwrap();
    assert_eq!(mirror.to_string(), "location = \"127.0.0.1:65001\"\n");
    // The default mirror only serves docker.
    for yaml in ["", "registry_mirror: {remote: null}"] {
        assert_refused(
            stage.run(RuntimeKind::Crio, yaml, &[]),
            "set registry_mirror.remote",
        );
        assert_refused(
            stage.run(RuntimeKind::Crio, yaml, &["docker.io"]),
            "no port of the agent mirrors docker.io",
        );
    }
    stage.write(
        "/etc/containers/registries.conf",
        "[[registry]]\nlocation = \"registry.example.org\"\nblocked = true\n",
    );
    assert_refused(
        stage.run(RuntimeKind::Crio, CONFIG, &[]),
        "already has settings for registry.example.org",
    );
    stage.write(
        "/etc/containers/registries.conf",
        "[registries.search]\nregistries = []\n",
    );
    assert_refused(stage.run(RuntimeKind::Crio, CONFIG, &[]), "version 1");
}

#[test]
fn each_registry_has_a_port_of_its_own() {
    let stage = NodeFixture::new();
    let listener = "registry_mirror:\n  listeners:\n    - {listen: \"127.0.0.1:65002\", remote: \
         \"https://quay.io\"}";
    // The printed configuration is sufficient.
    assert_refused(stage.run(RuntimeKind::Crio, CONFIG, &["quay.io"]), listener);
    let named = "registries: {quay.io: {}, \"10.77.0.1:5000\": {insecure_http: true}}";
    let told = stage
        .run(RuntimeKind::Crio, named, &[])
        .unwrap_err()
        .to_string();
    let (_, lines) = told.split_once("reload it:\n").unwrap();
    assert_eq!(
        stage
            .plan(RuntimeKind::Crio, &format!("{named}\n{lines}"), &[])
            .unwrap()
            .files
            .len(),
        1
    );
    let both = format!("{listener}\n  remote: http://10.77.0.1:5000");
    assert_eq!(
        stage.run(RuntimeKind::Crio, &both, &[]).unwrap(),
        ["written"]
    );
    let entry = |name: &str, plain: &str, port: u16| {
        format!(
            "[[registry]]\nprefix = \"{name}\"\nlocation = \"{name}\"\n{plain}\n\
             [[registry.mirror]]\nlocation = \"127.0.0.1:{port}\"\n"
        )
    };
    let expected = [
        entry("10.77.0.1:5000", "insecure = true\n", 65001),
        entry("quay.io", "", 65002),
    ]
    .join("\n");
    let text = stage.read("/etc/containers/registries.conf.d/00-darter.conf");
    assert_eq!(text.split_once('\n').unwrap().1, expected);
    stage.run(RuntimeKind::Crio, &both, &["quay.io"]).unwrap();
    assert!(
        !stage
            .read("/etc/containers/registries.conf.d/00-darter.conf")
            .contains("10.77.0.1:5000")
    );
}

#[test]
fn foreign_settings_must_be_edited_by_hand() {
    let stage = NodeFixture::new();
    let main = "/etc/containers/registries.conf";
    let theirs =
        "[[registry]]\nprefix = \"registry.example.org\"\nlocation = \"harbor.example/hub\"\n";
    stage.write(main, theirs);
    let refused = stage
        .run(RuntimeKind::Crio, CONFIG, &[])
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("\"registry.example.org\": {via: \"https://harbor.example/v2/hub\"}"),
        "{refused}"
    );
    let mirror = "[[registry.mirror]]\nlocation = \"127.0.0.1:65001\"\n";
    assert!(refused.contains(mirror), "{refused}");
    stage.write(main, &format!("{theirs}{mirror}"));
    assert!(
        stage
            .run(RuntimeKind::Crio, CONFIG, &[])
            .unwrap()
            .is_empty()
    );
}

const MAIN: &str = "/etc/containers/registries.conf";
const DROP_IN: &str = "/etc/containers/registries.conf.d/00-darter.conf";

/// Of two entries for a registry, the one that is read later applies.
#[test]
fn all_files_of_the_operator_are_read_after_the_drop_in() {
    let node = NodeFixture::new();
    let folder = Path::new(DROP_IN).parent().unwrap();
    node.write(MAIN, "");
    node.write(
        &format!("{}/000-shortnames.conf", folder.display()),
        "# 000",
    );
    node.run(RuntimeKind::Crio, CONFIG, &[]).unwrap();
    assert_eq!(
        node.run(RuntimeKind::Crio, CONFIG, &[]).unwrap(),
        ["unchanged"; 2]
    );
    node.write(MAIN, "# main");
    let files = node.root.files_with_extension(folder, "conf").unwrap();
    let texts = Vec::from_iter(files.iter().map(|file| node.read(file.to_str().unwrap())));
    assert_eq!(texts, [&node.read(DROP_IN), "# main", "# 000"]);
}

/// Only the matching entry with the longest prefix applies, and that would be ours.
#[test]
fn rules_for_many_registries_stay_in_force() {
    let stage = NodeFixture::new();
    let further = "listeners: [{listen: \"127.0.0.1:65002\", remote: \"https://quay.io\"}]";
    let both = CONFIG.replace(
        "registry_mirror: {",
        &format!("registry_mirror: {{{further}, "),
    );
    for (rule, says) in [
        (
            "prefix = \"*.example.org\"\nblocked = true",
            "blocks it (prefix = \"*.example.org\")",
        ),
        (
            "prefix = \"*.org\"\nlocation = \"proxy.example/hub\"\ninsecure = true # inside",
            "location = \"proxy.example/hub\"\ninsecure = true\n",
        ),
        (
            "prefix = \"*.org\"\nlocation = \"proxy.example/hub\"",
            "{via: \"https://proxy.example/v2/hub\"}",
        ),
        (
            "prefix = \"*.org\"\n[[registry.mirror]]\nlocation = \"m.example\"",
            "65001\"\n\n[[registry.mirror]]\nlocation = \"m.example\"\n",
        ),
    ] {
        stage.write(MAIN, &format!("[[registry]]\n{rule}\n"));
        assert_refused(stage.plan(RuntimeKind::Crio, CONFIG, &[]), says);
        // The others are configured, and this one's entry from an earlier run is removed.
        let plan = stage.plan(RuntimeKind::Crio, &both, &[]).unwrap();
        assert_eq!(plan.left_to_operator, hosts(&["registry.example.org"]));
        assert!(
            plan.notes[0].starts_with("left out: registry.example.org. ")
                && plan.notes[0].contains(says),
            "{:?}",
            plan.notes
        );
        stage.apply(RuntimeKind::Crio, plan).unwrap();
        let written = stage.read(DROP_IN);
        assert!(
            written.contains("quay.io") && !written.contains("example.org"),
            "{written}"
        );
        stage
            .apply(
                RuntimeKind::Crio,
                stage.plan(RuntimeKind::Crio, CONFIG, &[]).unwrap(),
            )
            .unwrap();
        assert!(!stage.read(DROP_IN).contains("[[registry]]"));
        stage.undo(RuntimeKind::Crio).unwrap();
    }
}

#[test]
fn the_printed_entry_for_a_rule_is_sufficient() {
    let stage = NodeFixture::new();
    let rule = "[[registry]]\nprefix = \"*.org\"\ninsecure = true\n";
    stage.write(MAIN, rule);
    let told = stage
        .plan(RuntimeKind::Crio, CONFIG, &[])
        .unwrap_err()
        .to_string();
    let (_, own) = told.split_once("run this again:\n").unwrap();
    stage.write(MAIN, &format!("{rule}{own}"));
    assert!(
        stage
            .run(RuntimeKind::Crio, CONFIG, &[])
            .unwrap()
            .is_empty()
    );
}

#[test]
fn rules_match_as_in_podman() {
    let stage = NodeFixture::new();
    for (prefix, fits) in [
        ("*.example.org", true),
        ("*.org", true),
        ("*.registry.example.org", false),
        ("*.example", false),
        ("example.org", false),
        ("registry.example.org/team", false),
        ("registry.example.or", false),
    ] {
        stage.write(
            MAIN,
            &format!("[[registry]]\nprefix = \"{prefix}\"\nlocation = \"l.example\"\n"),
        );
        assert_eq!(
            stage.plan(RuntimeKind::Crio, CONFIG, &[]).is_err(),
            fits,
            "{prefix}"
        );
    }
    // A port may follow.
    stage.write(
        MAIN,
        "[[registry]]\nlocation = \"10.77.0.1\"\nblocked = true\n",
    );
    let yaml = "registry_mirror: {remote: http://10.77.0.1:5000}";
    assert_refused(
        stage.plan(RuntimeKind::Crio, yaml, &[]),
        "blocks it (prefix = \"10.77.0.1\")",
    );
}

/// podman reads these files from version 6 on.
#[test]
fn distribution_settings_apply_until_overridden() {
    let stage = NodeFixture::new();
    let blocked = "[[registry]]\nprefix = \"*.example.org\"\nblocked = true\n";
    for (theirs, ours) in [
        ("/usr/share/containers/registries.conf", MAIN),
        (
            "/usr/share/containers/registries.conf.d/50-all.conf",
            "/etc/containers/registries.conf.d/50-all.conf",
        ),
        (
            "/etc/containers/registries.conf.d/60-all.conf",
            "/etc/containers/registries.rootful.conf.d/60-all.conf",
        ),
    ] {
        stage.write(theirs, blocked);
        assert_refused(
            stage.plan(RuntimeKind::Crio, CONFIG, &[]),
            &format!("{theirs} blocks it"),
        );
        stage.write(ours, "");
        stage.plan(RuntimeKind::Crio, CONFIG, &[]).unwrap();
    }
}

#[test]
fn signatures_are_found_under_the_name_of_the_agent() {
    let node = NodeFixture::new();
    let scopes = "docker:\n  '*.org': {lookaside: z}\n  '*.example.org': {sigstore: a}\n  \
                  registry.example.org: {lookaside-staging: s}\n  \
                  registry.example.org/team: {use-sigstore-attachments: true}\n  \
                  registry.example.org/own: {lookaside: b}\n  '127.0.0.1:65001/own': {}\n  \
                  'registry.example.org:5000': {lookaside: c}\n";
    node.write("/etc/containers/registries.d/a.yaml", scopes);
    node.write("/etc/containers/registries.d/empty.yaml", "# nothing\n");
    let before = node.everything();
    for _ in 0..2 {
        node.run(RuntimeKind::Crio, CONFIG, &[]).unwrap();
        let own = node.read("/etc/containers/registries.d/darter.yaml");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&own).unwrap()["docker"],
            serde_json::json!({
                "127.0.0.1:65001": {"sigstore": "a", "lookaside-staging": "s"},
                "127.0.0.1:65001/team": {"use-sigstore-attachments": true},
            })
        );
    }
    node.undo(RuntimeKind::Crio).unwrap();
    assert_eq!(node.everything(), before);
}

#[test]
fn an_inline_entry_is_not_overridden() {
    let node = NodeFixture::new();
    let blocked = "registry = [{location = 'registry.example.org', blocked = true}]";
    node.write("/etc/containers/registries.conf", blocked);
    assert_refused(node.run(RuntimeKind::Crio, CONFIG, &[]), "inline");
}

#[test]
fn the_agent_becomes_the_proxy_of_crio_but_not_of_podman() {
    let unit = "/etc/systemd/system/crio.service.d/darter.conf";
    let node = NodeFixture::new();
    let yaml = format!("{CONFIG}{}", node.hijack("private.example"));
    let paths = |args| {
        let files = node.plan_with(&yaml, &args).unwrap().files.into_iter();
        Vec::from_iter(files.map(|file| file.path.display().to_string()))
    };
    let args = node.args(RuntimeKind::Crio);
    assert_eq!(paths(args.clone()), [DROP_IN]);

    node.write("/etc/crio/crio.conf", "");
    // A directory of CRI-O's own would hide this CA.
    node.write("/etc/docker/certs.d/private.example/ca.crt", "");
    let expected = [
        DROP_IN,
        unit,
        "/etc/docker/certs.d/private.example/darter.crt",
        "/etc/containers/certs.d/private.example:443/darter.crt",
    ];
    assert_eq!(paths(args.clone()), expected);
    let mirrors_only = NodeConfigureArgs {
        mirrors_only: true,
        ..args
    };
    assert_eq!(paths(mirrors_only), [DROP_IN]);

    let before = node.everything();
    node.run(RuntimeKind::Crio, &yaml, &[]).unwrap();
    let settings = |text: &str| {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        Vec::from_iter(lines.map(str::to_owned))
    };
    let shipped = include_str!("../../../../../deploy/node/crio/darter.conf");
    assert_eq!(settings(&node.read(unit)), settings(shipped));
    node.undo(RuntimeKind::Crio).unwrap();
    assert_eq!(node.everything(), before);
}

#[test]
fn a_proxied_registry_needs_no_mirror_port() {
    let node = NodeFixture::new();
    node.write("/etc/crio/crio.conf", "");
    let yaml = node.hijack("private.example:5000");
    let done = node.run(RuntimeKind::Crio, &yaml, &[]).unwrap();
    assert_eq!(done, ["written"; 2]);
    node.write(
        "/lib/systemd/system/crio.service",
        "[Service]\nEnvironmentFile=-/etc/sysconfig/crio\n",
    );
    node.write("/etc/sysconfig/crio", "HTTPS_PROXY=http://corp:3128\n");
    assert_refused(
        node.run(RuntimeKind::Crio, &yaml, &[]),
        "/etc/sysconfig/crio sets HTTPS_PROXY=http://corp:3128",
    );
    assert_refused(node.run(RuntimeKind::Crio, &yaml, &[]), "--mirrors-only");
}

#[tokio::test]
async fn only_a_flag_changes_the_method_of_an_earlier_run() {
    let node = NodeFixture::new();
    node.write("/etc/crio/crio.conf", "");
    let yaml = format!("{CONFIG}{}", node.hijack("private.example"));
    node.write("/config.yaml", &yaml);
    let before = node.everything();
    let proxy_files = [
        "/etc/systemd/system/crio.service.d/darter.conf",
        "/etc/containers/certs.d/private.example/darter.crt",
    ];
    for (mirrors_only, as_proxy, is_proxy) in [
        (true, false, false),
        (false, false, false),
        (false, true, true),
        (false, false, true),
        (true, false, false),
        (false, false, false),
    ] {
        let args = NodeConfigureArgs {
            mirrors_only,
            as_proxy,
            ..node.args(RuntimeKind::Crio)
        };
        configure(&args).await.unwrap();
        for file in proxy_files {
            assert_eq!(
                node.root.rooted_path(Path::new(file)).exists(),
                is_proxy,
                "{args:?}"
            );
        }
        assert!(node.read(DROP_IN).contains("registry.example.org"));
    }
    node.undo(RuntimeKind::Crio).unwrap();
    assert_eq!(node.everything(), before);
}

#[test]
fn the_check_of_certificates_knows_every_copy_of_the_ca() {
    for runtime in [RuntimeKind::Crio, RuntimeKind::Docker] {
        let node = NodeFixture::new();
        node.write("/etc/crio/crio.conf", "");
        let yaml = format!(
            "registries: {{'a.example:5000': {{}}}}\n{}",
            node.hijack("a.example")
        );
        let known = possible_ca_copy_paths(&Config::parse("f", &yaml, std::iter::empty()).unwrap());
        let mut files = node.plan(runtime, &yaml, &[]).unwrap().files;
        files.retain(|file| file.path.ends_with("darter.crt"));
        assert_eq!(files.len(), 3);
        assert!(
            files.iter().all(|file| known.contains(&file.path)),
            "{known:?}"
        );
    }
}
