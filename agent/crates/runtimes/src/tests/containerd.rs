//! The files and refusals for containerd.

use super::*;

#[test]
fn containerd_asks_the_agent_then_the_registry_and_then_the_agent() {
    let stage = NodeFixture::new();
    assert_eq!(
        stage.run(RuntimeKind::Containerd, CONFIG, &[]).unwrap(),
        ["written"; 4]
    );
    let expected = new_hosts_file;
    assert_eq!(stage.read(HOSTS), expected("https://registry.example.org"));
    let plain = "/etc/containerd/certs.d/10.77.0.1:5000/hosts.toml";
    assert_eq!(stage.read(plain), expected("http://10.77.0.1:5000"));
    stage
        .run(RuntimeKind::Containerd, CONFIG, &["index.docker.io"])
        .unwrap();
    let hub = "/etc/containerd/certs.d/docker.io/hosts.toml";
    assert_eq!(stage.read(hub), expected("https://registry-1.docker.io"));
}

/// Returns the URLs under `host` in the order of the file, and the whole file.
fn listed_hosts(text: &str) -> (Vec<&str>, toml_edit::DocumentMut) {
    let urls = text
        .lines()
        .filter_map(|line| line.strip_prefix("[host.\"")?.strip_suffix("\"]"));
    (urls.collect(), text.parse().unwrap())
}

#[test]
fn the_last_resort_follows_all_hosts_and_has_the_settings_of_the_first_entry() {
    let stage = NodeFixture::new();
    let registry = "ca = 'own.crt' # ours\ncapabilities = ['pull', 'push']\n";
    stage.write(HOSTS, &format!("{registry}{OTHERS}[header]\nx = 'y'\n"));
    let run = || stage.run(RuntimeKind::Containerd, VIA, &["registry.example.org"]);
    // The registry resolves no tag, so the first entry is the last resort already.
    run().unwrap();
    assert_eq!(
        listed_hosts(&stage.read(HOSTS)).0,
        [AGENT, "https://a.example"]
    );

    stage.write(
        HOSTS,
        &stage.read(HOSTS).replace("'push'", "'resolve', 'push'"),
    );
    run().unwrap();
    let text = stage.read(HOSTS);
    let (urls, file) = listed_hosts(&text);
    let repeated = "https://registry.example.org#before-last-resort";
    let last = format!("{AGENT}/last-resort/v2");
    assert_eq!(urls, [AGENT, "https://a.example", repeated, &last]);
    assert_eq!(
        file["host"][&last].to_string().replace(' ', ""),
        file["host"][AGENT].to_string().replace(' ', "")
    );
    assert_eq!(
        file["host"][repeated].to_string(),
        "ca = 'own.crt'\ncapabilities = [\"pull\", \"resolve\"]\nheader = { x = 'y' }\n"
    );
    assert!(run().unwrap().iter().all(|done| *done == "unchanged"));
}

#[test]
fn a_file_without_a_server_reaches_the_registry_by_a_redirect() {
    let stage = NodeFixture::new();
    let default = "/etc/containerd/certs.d/_default/hosts.toml";
    stage.write(default, "ca = 'own.crt'\nskip_verify = true\n");
    stage.run(RuntimeKind::Containerd, "", &[]).unwrap();
    let text = stage.read(default);
    let (urls, file) = listed_hosts(&text);
    let redirect = format!("{AGENT}/to-registry/v2");
    assert_eq!(urls, [AGENT, &redirect, &format!("{AGENT}/last-resort/v2")]);
    let redirect = &file["host"][&redirect];
    assert_eq!(redirect["ca"][0].as_str(), Some("own.crt"));
    assert!(redirect.get("skip_verify").is_none());
}

/// Another host's containerd may read a directory list as one path.
#[test]
fn hosts_are_also_found_below_the_misread_list_path() {
    let stage = NodeFixture::new();
    let registry = &["registry.example.org"];
    let one = "/etc/containerd/certs.d:/etc/docker/certs.d/registry.example.org";
    let before = stage.everything();
    assert_eq!(
        stage
            .run(RuntimeKind::Containerd, CONFIG, registry)
            .unwrap(),
        ["written"; 2]
    );
    assert_eq!(stage.read(&format!("{one}/hosts.toml")), stage.read(HOSTS));
    assert_eq!(
        stage
            .run(RuntimeKind::Containerd, CONFIG, registry)
            .unwrap(),
        ["unchanged"]
    );
    stage.undo(RuntimeKind::Containerd).unwrap();
    assert_eq!(stage.everything(), before);
    // An operator's own file applies there, so the agent is added to it too.
    let theirs = "server = \"https://registry.example.org\"\n# theirs\n";
    stage.write(&format!("{one}/hosts.toml"), theirs);
    assert_eq!(
        stage
            .run(RuntimeKind::Containerd, CONFIG, registry)
            .unwrap(),
        ["written"; 2]
    );
    let text = stage.read(&format!("{one}/hosts.toml"));
    assert!(
        text.contains("# theirs") && text.contains("127.0.0.1:65001"),
        "{text}"
    );
    stage.undo(RuntimeKind::Containerd).unwrap();
    assert_eq!(stage.read(&format!("{one}/hosts.toml")), theirs);
    // A link that now points elsewhere is foreign.
    let stage = NodeFixture::new();
    stage
        .run(RuntimeKind::Containerd, CONFIG, registry)
        .unwrap();
    let link = stage.root.rooted_path(Path::new(one));
    fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink("elsewhere", &link).unwrap();
    assert_refused(stage.undo(RuntimeKind::Containerd), "changed since");
}

#[test]
fn the_configured_directory_is_used() {
    let main = "/etc/containerd/config.toml";
    let images = "[plugins.'io.containerd.cri.v1.images'.registry]";
    for (text, imported, folder) in [
        (
            format!("version = 3\n{images}\nconfig_path = '/opt/a:/opt/b'"),
            "",
            "/opt/a",
        ),
        (
            "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '/c'"
                .to_owned(),
            "",
            "/c",
        ),
        (
            format!("version = 3\nimports = ['conf.d/*.toml']\n{images}\nconfig_path = '/c'"),
            "config_path = '/imported'",
            "/imported",
        ),
        (
            "version = 3\nimports = ['../containerd/conf.d/*.toml']\n".to_owned(),
            "config_path = '/imported'",
            "/imported",
        ),
        (
            "version = 3\nimports = ['/etc/containerd/conf.d/a.toml']\n".to_owned(),
            "config_path = '/imported'",
            "/imported",
        ),
    ] {
        let stage = NodeFixture::new();
        stage.write(main, &text);
        stage.write(
            "/etc/containerd/conf.d/a.toml",
            &format!("version = 3\n{images}\n{imported}"),
        );
        let plan = stage
            .plan(RuntimeKind::Containerd, CONFIG, &["r.example"])
            .unwrap();
        assert_eq!(
            plan.files[0].path,
            Path::new(folder).join("r.example/hosts.toml"),
            "{text}"
        );
        assert_eq!(plan.next_steps, None, "{text}");
    }
}

#[test]
fn existing_hosts_are_kept_after_the_agent() {
    let stage = NodeFixture::new();
    stage.write(HOSTS, OTHERS);
    stage
        .run(RuntimeKind::Containerd, VIA, &["registry.example.org"])
        .unwrap();
    let text = stage.read(HOSTS);
    for line in OTHERS.lines() {
        assert!(
            text.lines().any(|there| there == line),
            "{line:?} is missing in\n{text}"
        );
    }
    let at = |needle: &str| text.find(needle).unwrap();
    assert!(
        at("[host.\"https://127.0.0.1:65001\"]") < at("[host.\"https://a.example\"]"),
        "{text}"
    );
    assert!(at("server =") < at("[host."), "{text}");
    // The agent replaces the mirror, so it gets the same capabilities and headers.
    let agent: toml_edit::DocumentMut = text.parse().unwrap();
    let agent = &agent["host"][AGENT];
    assert_eq!(agent["capabilities"].as_array().unwrap().len(), 1);
    assert_eq!(agent["header"]["x-token"].as_str(), Some("secret"));
    for broken in ["host = 1", "a = [", "[[host]]\nx = 1"] {
        stage.write(HOSTS, broken);
        assert_refused(
            stage.run(RuntimeKind::Containerd, CONFIG, &["registry.example.org"]),
            "left unchanged",
        );
        assert_eq!(stage.read(HOSTS), broken);
    }
}

#[test]
fn the_agent_is_told_if_containerd_never_turns_to_the_registry() {
    let cache = "[host.\"https://a.example\"]\n";
    let only_cache = "server = \"https://a.example\"\n";
    let registry = "[host.\"https://registry.example.org\"]\n";
    let told = "[\"darter-no-fallback\"]";
    for (hosts, expected) in [
        (cache.to_owned(), ""),
        (format!("server = \"registry.example.org\"\n{cache}"), ""),
        (format!("{only_cache}{cache}{registry}"), ""),
        (only_cache.to_owned(), told),
        (
            format!("{only_cache}{cache}{registry}capabilities = [\"pull\"]\n"),
            told,
        ),
        // An earlier release has added the agent.
        (
            format!("{only_cache}[host.\"http://127.0.0.1:65001\"]\n"),
            told,
        ),
        (
            format!("{only_cache}[header]\nCache-Control = \"no-transform\"\n"),
            "[\"no-transform\", \"darter-no-fallback\"]",
        ),
        // The operator has allowed the registry since.
        (
            format!("[host.\"http://127.0.0.1:65001\"]\nheader.Cache-Control = {told}\n{cache}"),
            "",
        ),
    ] {
        let stage = NodeFixture::new();
        stage.write(HOSTS, &hosts);
        let run = || stage.run(RuntimeKind::Containerd, VIA, &["registry.example.org"]);
        run().unwrap();
        let document: toml_edit::DocumentMut = stage.read(HOSTS).parse().unwrap();
        let headers = document["host"][AGENT].get("header");
        let directives = headers.and_then(|headers| headers.get("Cache-Control"));
        let directives = directives.map(ToString::to_string).unwrap_or_default();
        assert_eq!(directives.trim(), expected, "{hosts}");
        assert_eq!(run().unwrap(), ["unchanged"], "{hosts}");
    }
}

#[test]
fn a_mirror_is_never_bypassed() {
    let stage = NodeFixture::new();
    let with = |host: &str| format!("server = \"https://registry-1.docker.io\"\n[host.\"{host}\n");
    let file = "/etc/containerd/certs.d/docker.io/hosts.toml";
    for (host, via) in [
        (
            "https://harbor.example/v2/hub\"]\noverride_path = true",
            "https://harbor.example/v2/hub",
        ),
        (
            "https://harbor.example/hub\"]",
            "https://harbor.example/hub/v2",
        ),
        ("harbor.example:443\"]", "https://harbor.example:443/v2"),
        (
            "http://10.77.0.9:5000\"]\ncapabilities = [\"pull\", \"resolve\", \"push\"]",
            "http://10.77.0.9:5000/v2",
        ),
    ] {
        stage.write(file, &with(host));
        let lines = format!("registries:\n  \"docker.io\": {{via: \"{via}\"}}");
        assert_refused(
            stage.run(RuntimeKind::Containerd, CONFIG, &["docker.io"]),
            &lines,
        );
        assert_eq!(stage.read(file), with(host));
        // The printed configuration is sufficient.
        assert_eq!(
            stage
                .run(RuntimeKind::Containerd, &lines, &["docker.io"])
                .unwrap(),
            ["written"; 2],
            "{host}"
        );
        assert_eq!(
            stage
                .run(RuntimeKind::Containerd, &lines, &["docker.io"])
                .unwrap(),
            ["unchanged"],
            "{host}"
        );
        let other = "registries: {docker.io: {via: \"https://other.example\"}}";
        assert_refused(
            stage.run(RuntimeKind::Containerd, other, &["docker.io"]),
            via,
        );
        stage.undo(RuntimeKind::Containerd).unwrap();
        assert_eq!(stage.read(file), with(host));
    }
    let server = "server = \"https://harbor.example\"\n";
    stage.write(file, server);
    assert_refused(
        stage.run(RuntimeKind::Containerd, CONFIG, &["docker.io"]),
        "uses https://harbor.example for",
    );
    // A mirror's certificates need no line.
    stage.write(
        file,
        &with("https://h.example\"]\nca = \"h.crt\"\nclient = \"us.pem\"\nskip_verify = false"),
    );
    let refused = stage
        .run(RuntimeKind::Containerd, CONFIG, &["docker.io"])
        .unwrap_err()
        .to_string();
    assert!(refused.contains("via: \"https://h.example/v2"), "{refused}");
    assert!(!refused.contains("skip_verify"), "{refused}");
    stage.write(
        file,
        &with("https://h.example/hub\"]\noverride_path = true"),
    );
    assert_refused(
        stage.run(RuntimeKind::Containerd, CONFIG, &["docker.io"]),
        "Leave docker.io out",
    );
    stage.write(
        file,
        "server = \"https://docker.io\"\ncapabilities = [\"push\"]",
    );
    assert_refused(
        stage.run(RuntimeKind::Containerd, CONFIG, &["docker.io"]),
        "allows no host to serve",
    );
    // A host that is not a mirror needs no configuration.
    stage.write(
        file,
        "server = \"https://docker.io\"\n[host.\"https://registry-1.docker.io\"]\n",
    );
    assert_eq!(
        stage
            .run(RuntimeKind::Containerd, CONFIG, &["docker.io"])
            .unwrap(),
        ["written"; 2]
    );
}

#[test]
fn the_effective_directory_is_written() {
    let certs = "/etc/containerd/certs.d";
    let agent = "[host.\"https://127.0.0.1:65001\"]";
    let file = |folder: &str| format!("{certs}/{folder}/hosts.toml");
    // A port in underscores takes precedence over one after a colon.
    let stage = NodeFixture::new();
    stage.write(&file("10.77.0.1_5000_"), "ca = \"own.crt\"\n");
    stage.write(&file("10.77.0.1:5000"), "# not read\n");
    stage
        .run(RuntimeKind::Containerd, CONFIG, &["10.77.0.1:5000"])
        .unwrap();
    assert!(
        stage
            .read(&file("10.77.0.1_5000_"))
            .starts_with(&format!("ca = \"own.crt\"\n\n{agent}"))
    );
    assert_eq!(stage.read(&file("10.77.0.1:5000")), "# not read\n");

    // A new file starts as a copy of the one that it shadows, with no wider permissions.
    let stage = NodeFixture::new();
    let default =
        "# all\nca = [\"a.crt\", \"/b.crt\"] # both\nclient = [[\"c.cert\", \"c.key\"]]\n";
    stage.write(&file("_default"), default);
    fs::set_permissions(
        stage.root.rooted_path(Path::new(&file("_default"))),
        fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    let before = stage.everything();
    let plan = stage
        .plan(RuntimeKind::Containerd, CONFIG, &["registry.example.org"])
        .unwrap();
    assert!(
        plan.notes
            .iter()
            .any(|note| note.contains("begins as a copy of /etc/containerd/certs.d/_default"))
    );
    stage.apply(RuntimeKind::Containerd, plan).unwrap();
    let text = stage.read(HOSTS);
    let copied = default.replace("\"a.crt", "\"/etc/containerd/certs.d/_default/a.crt");
    let copied = copied.replace("\"c.", "\"/etc/containerd/certs.d/_default/c.");
    assert!(text.starts_with(&format!("{copied}\n{agent}")), "{text}");
    assert_eq!(
        fs::metadata(stage.root.rooted_path(Path::new(HOSTS)))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    assert_eq!(
        stage
            .run(RuntimeKind::Containerd, CONFIG, &["registry.example.org"])
            .unwrap(),
        ["unchanged"]
    );
    stage.undo(RuntimeKind::Containerd).unwrap();
    assert_eq!(stage.everything(), before);
    stage.write(&file("_default"), "[host.\"https://harbor.example\"]");
    assert_refused(
        stage.run(RuntimeKind::Containerd, CONFIG, &["registry.example.org"]),
        "via: \"https://harbor.example/v2\"",
    );

    // Certificates apply until there is a hosts.toml. The agent's is skipped, because docker's
    // --undo removes it.
    let stage = NodeFixture::new();
    for name in ["ca.crt", "darter.crt", "us.cert", "us.key", "them.cert"] {
        stage.write(
            &format!("/etc/docker/certs.d/registry.example.org/{name}"),
            "",
        );
    }
    stage
        .run(RuntimeKind::Containerd, CONFIG, &["registry.example.org"])
        .unwrap();
    let folder = "/etc/docker/certs.d/registry.example.org";
    let said: toml_edit::DocumentMut = stage.read(HOSTS).parse().unwrap();
    assert_eq!(
        said["ca"].to_string().trim(),
        format!("[\"{folder}/ca.crt\"]")
    );
    let client = format!("[\"{folder}/them.cert\", [\"{folder}/us.cert\", \"{folder}/us.key\"]]");
    assert_eq!(said["client"].to_string().trim(), client);
}

#[test]
fn the_installed_containerd_is_detected() {
    let registry = &["registry.example.org"];
    for (mark, file) in [
        (
            "/etc/k0s/containerd.toml",
            "/etc/k0s/containerd.d/certs.d/registry.example.org/hosts.toml",
        ),
        (
            "/var/snap/microk8s/current/args/kubelet",
            "/var/snap/microk8s/current/args/certs.d/registry.example.org/hosts.toml",
        ),
        (
            "/var/lib/rancher/k3s/agent/etc/crictl.yaml",
            "/etc/rancher/k3s/registries.yaml",
        ),
        (
            "/etc/rancher/rke2/config.yaml",
            "/etc/rancher/rke2/registries.yaml",
        ),
    ] {
        let stage = NodeFixture::new();
        stage.write(mark, "");
        let plan = stage
            .plan(RuntimeKind::Containerd, CONFIG, registry)
            .unwrap();
        assert_eq!(
            plan.files
                .iter()
                .map(|file| file.path.to_str().unwrap())
                .collect::<Vec<_>>(),
            [file]
        );
        // With two installations, the operator must choose.
        stage.write("/etc/containerd/config.toml", "version = 2\n");
        assert_refused(
            stage.plan(RuntimeKind::Containerd, CONFIG, registry),
            "--containerd system or --containerd ",
        );
        let args = NodeConfigureArgs {
            containerd: Some(ContainerdFlavour::System),
            registries: super::hosts(registry),
            ..stage.args(RuntimeKind::Containerd)
        };
        assert_eq!(
            stage.plan_with(CONFIG, &args).unwrap().files[0].path,
            Path::new(HOSTS)
        );
    }
    let stage = NodeFixture::new();
    stage.write("/etc/k0s/containerd.toml", "imports = []\n");
    let plan = stage
        .plan(RuntimeKind::Containerd, CONFIG, registry)
        .unwrap();
    assert!(
        plan.next_steps
            .unwrap()
            .contains("config_path = \"/etc/k0s/containerd.d/certs.d\"")
    );
    stage.write(
        "/etc/k0s/containerd.d/overridden.toml",
        "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = '/o'",
    );
    stage.write(
        "/etc/k0s/containerd.d/r.toml",
        "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = '/c'",
    );
    let plan = stage
        .plan(RuntimeKind::Containerd, CONFIG, registry)
        .unwrap();
    assert_eq!(
        (plan.files[0].path.as_path(), plan.next_steps),
        (Path::new("/c/registry.example.org/hosts.toml"), None)
    );
    let stage = NodeFixture::new();
    let old =
        "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry.mirrors.x]\nendpoint = []";
    stage.write("/etc/containerd/config.toml", old);
    assert_refused(
        stage.plan(RuntimeKind::Containerd, CONFIG, registry),
        "registry.mirrors, which stops containerd",
    );
}
