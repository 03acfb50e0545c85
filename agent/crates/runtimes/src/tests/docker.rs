//! The files and refusals for docker.

use super::*;

#[test]
fn docker_gets_the_proxy_and_the_ca_and_keeps_its_settings() {
    let drop_in = "/etc/systemd/system/docker.service.d/darter.conf";
    let other = "/etc/systemd/system/docker.service.d/http-proxy.conf";
    let stage = NodeFixture::new();
    let yaml = stage.hijack("registry.example.org");
    assert_eq!(
        stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
        ["written"; 3]
    );
    let text = stage.read(drop_in);
    assert!(
        text.contains("\nEnvironment=\"HTTPS_PROXY=http://127.0.0.1:65001\"\n"),
        "{text}"
    );
    assert!(
        text.contains("\nEnvironment=\"NO_PROXY=localhost,127.0.0.0/8,::1\"\n"),
        "{text}"
    );
    let ca = fs::read_to_string(stage.folder.path().join("ca/ca.crt")).unwrap();
    assert_eq!(
        stage.read("/etc/docker/certs.d/registry.example.org/darter.crt"),
        ca
    );
    assert_eq!(
        stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
        ["unchanged"; 3]
    );

    // An existing NO_PROXY is kept.
    stage.write(
        other,
        "[Service]\nEnvironment=A=b \"NO_PROXY=.corp, 10.0.0.0/8\"\n",
    );
    assert_eq!(
        stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
        ["written", "unchanged", "unchanged"]
    );
    assert!(!stage.read(drop_in).contains("NO_PROXY"));
    // Another proxy is never overridden, wherever it is set.
    stage.write(
        other,
        "[Service]\nEnvironment=\"HTTPS_PROXY=http://proxy.corp:3128\"\n",
    );
    assert_refused(
        stage.run(RuntimeKind::Docker, &yaml, &[]),
        "http-proxy.conf sets HTTPS_PROXY=http://proxy.corp:3128",
    );
    let agents = "put it into the agent's environment (systemctl edit darter.service";
    assert_refused(stage.run(RuntimeKind::Docker, &yaml, &[]), agents);
    stage.write(other, "[Service]\nEnvironmentFile=-/etc/default/docker\n");
    stage.write(
        "/etc/default/docker",
        "https_proxy='http://proxy.corp:3128'\n",
    );
    assert_refused(
        stage.run(RuntimeKind::Docker, &yaml, &[]),
        "/etc/default/docker sets",
    );
    stage.write(other, "");
    let local_unit = "/usr/local/lib/systemd/system/docker.service";
    stage.write(
        local_unit,
        "[Service]\nEnvironment=HTTPS_PROXY= https_proxy=http://proxy.corp:3128\n",
    );
    assert_refused(
        stage.run(RuntimeKind::Docker, &yaml, &[]),
        "docker.service sets HTTPS_PROXY=http://proxy.corp:3128",
    );
    stage.write(local_unit, "");
    stage.write(
        "/etc/docker/daemon.json",
        r#"{"proxies": {"https-proxy": "http://proxy.corp:3128"}}"#,
    );
    assert_refused(
        stage.run(RuntimeKind::Docker, &yaml, &[]),
        "daemon.json sets HTTPS_PROXY",
    );
    assert_refused(
        stage.run(RuntimeKind::Docker, CONFIG, &["registry.example.org"]),
        "set hijack",
    );
    assert_refused(
        stage.run(RuntimeKind::Docker, &yaml, &["other.example.org"]),
        "is not in hijack.hosts",
    );
}

#[test]
fn docker_hub_requires_the_containerd_image_store() {
    let stage = NodeFixture::new();
    let hub = stage.hijack("registry-1.docker.io");
    let certificate = "/etc/docker/certs.d/docker.io/darter.crt";
    assert_refused(
        stage.run(RuntimeKind::Docker, &hub, &[]),
        "\"features\": {\"containerd-snapshotter\": true}",
    );
    stage.write(
        "/etc/docker/daemon.json",
        r#"{"features": {"containerd-snapshotter": true}}"#,
    );
    assert_eq!(
        stage.run(RuntimeKind::Docker, &hub, &[]).unwrap(),
        ["written", "written"]
    );
    assert!(stage.read(certificate).contains("BEGIN CERTIFICATE"));
    let wrong = stage.hijack("docker.io");
    assert_refused(
        stage.run(RuntimeKind::Docker, &wrong, &[]),
        "docker asks registry-1.docker.io",
    );
}

#[test]
fn the_ca_is_listed_in_an_existing_hosts_file() {
    let folder = "/etc/docker/certs.d/registry.example.org";
    let cert = "darter.crt";
    let stage = NodeFixture::new();
    let yaml = stage.hijack("registry.example.org");
    for (there, expected) in [
        (
            "# ours\nserver = 'https://registry.example.org'\n",
            format!("\nca = [\"{folder}/{cert}\"]\n"),
        ),
        (
            "ca = 'own.crt' # one\n",
            format!("ca = [\"own.crt\", \"{folder}/{cert}\"] # one\n"),
        ),
        (
            "ca = ['a', 'b']\n",
            format!("ca = ['a', 'b', \"{folder}/{cert}\"]\n"),
        ),
        (
            "server = 'https://other.example'\n[host.'https://registry.example.org:443']\n",
            format!("[host.'https://registry.example.org:443']\nca = [\"{folder}/{cert}\"]\n"),
        ),
    ] {
        stage.write(&format!("{folder}/hosts.toml"), there);
        assert_eq!(
            stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
            ["written"; 4],
            "{there}"
        );
        let text = stage.read(&format!("{folder}/hosts.toml"));
        assert!(
            text.contains(&expected) && text.matches(cert).count() == 1,
            "{text}"
        );
        assert_eq!(
            stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
            ["unchanged"; 4],
            "{there}"
        );
        stage.undo(RuntimeKind::Docker).unwrap();
        assert_eq!(stage.read(&format!("{folder}/hosts.toml")), there);
    }
    stage.write(
        &format!("{folder}/hosts.toml"),
        "[host.'https://harbor.example']\n",
    );
    let plan = stage.plan(RuntimeKind::Docker, &yaml, &[]).unwrap();
    assert!(
        plan.notes
            .iter()
            .any(|note| note.contains("ask https://harbor.example first")),
        "{:?}",
        plan.notes
    );

    // The registry's own directory would shadow the default one.
    let stage = NodeFixture::new();
    let yaml = stage.hijack("registry.example.org");
    stage.write("/etc/docker/certs.d/_default/corp.crt", "");
    assert_eq!(
        stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
        ["written"; 5]
    );
    let trusted =
        format!("ca = [\"/etc/docker/certs.d/_default/corp.crt\", \"{folder}/{cert}\"]\n");
    assert_eq!(stage.read(&format!("{folder}/hosts.toml")), trusted);
    assert_eq!(
        stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
        ["unchanged"; 5]
    );
}

#[test]
fn no_proxy_hosts_are_preserved() {
    let drop_in = "/etc/systemd/system/docker.service.d/darter.conf";
    let stage = NodeFixture::new();
    let yaml = stage.hijack("registry.example.org");
    let run = |past: &[&str]| {
        let args = NodeConfigureArgs {
            no_proxy: hosts(past),
            ..stage.args(RuntimeKind::Docker)
        };
        stage.apply(RuntimeKind::Docker, stage.plan_with(&yaml, &args)?)
    };
    run(&["images.example.org", "10.77.0.1:5000"]).unwrap();
    let line =
        "Environment=\"NO_PROXY=localhost,127.0.0.0/8,::1,images.example.org,10.77.0.1:5000\"\n";
    assert!(
        stage.read(drop_in).contains(line),
        "{}",
        stage.read(drop_in)
    );
    assert_eq!(run(&[]).unwrap(), ["unchanged"; 3]);
    assert_eq!(run(&["images.example.org"]).unwrap(), ["unchanged"; 3]);
    assert_refused(
        run(&["registry.example.org:443"]),
        "none of its images would be shared",
    );
    stage.write(
        "/etc/systemd/system/docker.service.d/ours.conf",
        "[Service]\nEnvironment=NO_PROXY=localhost,a.example\n",
    );
    assert_refused(
        run(&["a.example", "b.example"]),
        "ours.conf sets NO_PROXY already: add b.example there",
    );
    run(&["a.example"]).unwrap();
}

#[test]
fn a_new_certificate_demands_no_restart() {
    let stage = NodeFixture::new();
    let told = |drop_in| {
        let certificate = Path::new("/etc/docker/certs.d/r.example/darter.crt");
        let unit = Path::new("/etc/systemd/system/docker.service.d/darter.conf");
        let done = [(unit.into(), drop_in), (certificate.into(), "created")];
        let lines = report_lines(&stage.root, RuntimeKind::Docker, &done, None);
        lines.concat()
    };
    assert!(told("created").contains(restart::NEXT_STEP_PREFIX));
    assert!(!told("unchanged").contains(restart::NEXT_STEP_PREFIX));
}

#[test]
fn the_effect_of_a_docker_restart_is_explained() {
    let stage = NodeFixture::new();
    let told = || restart::instructions(&stage.root, RuntimeKind::Docker, &[]);
    assert!(told().contains("STOPS EVERY CONTAINER"));
    stage.write("/etc/docker/daemon.json", r#"{"live-restore": true}"#);
    assert!(told().contains("containers keep running"));
    stage.write("/etc/docker/daemon.json", "");
    stage.write(
        "/lib/systemd/system/docker.service",
        "[Service]\nExecStart=/usr/sbin/dockerd -H fd:// --live-restore\n",
    );
    assert!(told().contains("containers keep running"));
    // A drop-in can reset the command, and a unit in /etc replaces the vendor's.
    let drop_in = "/etc/systemd/system/docker.service.d/override.conf";
    stage.write(
        drop_in,
        "[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd\n",
    );
    assert!(told().contains("STOPS EVERY CONTAINER"));
    stage.write(drop_in, "");
    let unit = "[Service]\nExecStart=/usr/sbin/dockerd\n";
    stage.write("/etc/systemd/system/docker.service", unit);
    assert!(told().contains("STOPS EVERY CONTAINER"));
}

/// `HTTPS_PROXY` does not apply to registries without TLS.
#[test]
fn registries_without_tls_go_through_the_agent_as_well() {
    let drop_in = "/etc/systemd/system/docker.service.d/darter.conf";
    let plain = "\nEnvironment=\"HTTP_PROXY=http://127.0.0.1:65001\"\n";
    let stage = NodeFixture::new();
    let yaml = stage.hijack("registry.example.org");
    let none = r#"{"insecure-registries": ["127.0.0.0/8", "localhost:5000", "registry.example.org",
            "http://localhost:5001", "https://registry.example.org"]}"#;
    stage.write("/etc/docker/daemon.json", none);
    stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap();
    assert!(!stage.read(drop_in).contains("HTTP_PROXY="));
    stage.write(
        "/etc/docker/daemon.json",
        r#"{"insecure-registries": ["10.77.0.1:5000", "10.0.0.0/8"]}"#,
    );
    assert_eq!(
        stage.run(RuntimeKind::Docker, &yaml, &[]).unwrap(),
        ["written", "unchanged", "unchanged"]
    );
    assert!(stage.read(drop_in).contains(plain));
    assert!(
        !stage
            .root
            .rooted_path(Path::new("/etc/docker/certs.d/10.77.0.1:5000"))
            .exists()
    );
    // A name is not on loopback only because it begins like one.
    let stage = NodeFixture::new();
    let remote = r#"{"insecure-registries": ["localhost-cache.example.org:5000"]}"#;
    stage.write("/etc/docker/daemon.json", remote);
    stage.run(RuntimeKind::Docker, CONFIG, &[]).unwrap();
    assert!(stage.read(drop_in).contains(plain));
    // A listed network covers the registries in it, which then need no interception.
    let network = r#"{"insecure-registries": ["10.0.0.0/8"]}"#;
    stage.write("/etc/docker/daemon.json", network);
    stage
        .run(RuntimeKind::Docker, CONFIG, &["10.77.0.1:5000"])
        .unwrap();
    assert!(stage.read(drop_in).contains(plain));
    // An intercepted registry in such a network still needs the agent's CA.
    let yaml = stage.hijack("10.77.0.1:5000");
    stage
        .run(RuntimeKind::Docker, &yaml, &["10.77.0.1:5000"])
        .unwrap();
    let certificates = Path::new("/etc/docker/certs.d/10.77.0.1:5000");
    assert!(stage.root.rooted_path(certificates).exists());
    // They need no CA.
    let stage = NodeFixture::new();
    let start = "[Service]\nExecStart=/usr/sbin/dockerd -H fd:// \\\n  --insecure-registry \
         10.77.0.1:5000\n";
    stage.write("/lib/systemd/system/docker.service", start);
    assert_eq!(
        stage.run(RuntimeKind::Docker, CONFIG, &[]).unwrap(),
        ["written"]
    );
    assert!(stage.read(drop_in).contains(plain));
    assert_refused(
        stage.run(RuntimeKind::Docker, CONFIG, &["registry.example.org"]),
        "set hijack",
    );
    // Another proxy is kept.
    stage.write(
        "/etc/docker/daemon.json",
        r#"{"proxies": {"http-proxy": "http://proxy.corp:3128"}}"#,
    );
    let plan = stage.plan(RuntimeKind::Docker, CONFIG, &[]).unwrap();
    let cause = &plan.likely_test_failure_causes[0].problem.cause;
    let expected = "through http://proxy.corp:3128, since /etc/docker/daemon.json";
    assert!(cause.contains(expected), "{cause}");
}

#[test]
fn docker_gets_the_ca_for_every_name_that_the_agent_intercepts() {
    let stage = NodeFixture::new();
    let hosts = "[a.example, 'b.example:443', '*.c.example']";
    let hijack = stage
        .hijack("a.example,b.example,c.example")
        .replace("[a.example]", hosts);
    let named = "'a.example:8083': {}, 'b.example:8083': {}, r.c.example: {}, d.example: {}";
    let yaml = format!("{hijack}\nregistries: {{{named}}}");
    stage
        .run(RuntimeKind::Docker, &yaml, &["a.example"])
        .unwrap();
    let certs = Path::new("/etc/docker/certs.d");
    let expected = [
        "a.example",
        "a.example:443",
        "a.example:8083",
        "b.example",
        "b.example:443",
        "r.c.example",
        "r.c.example:443",
    ];
    let folders = stage.root.entries(certs).unwrap();
    assert_eq!(folders, expected.map(|name| certs.join(name)));
}

#[test]
fn a_no_proxy_that_covers_a_registry_is_its_likely_cause() {
    for (file, text) in [
        (
            "/etc/systemd/system/docker.service.d/corp.conf",
            "[Service]\nEnvironment=no_proxy=localhost,.example.org",
        ),
        (
            "/etc/docker/daemon.json",
            r#"{"proxies": {"no-proxy": "localhost,.example.org"}}"#,
        ),
    ] {
        let stage = NodeFixture::new();
        let yaml = stage.hijack("registry.example.org");
        stage.write(file, text);
        let plan = stage.plan(RuntimeKind::Docker, &yaml, &[]).unwrap();
        let cause = &plan.likely_test_failure_causes[0].problem.cause;
        assert!(
            cause.contains(&format!("{file} has .example.org,")),
            "{cause}"
        );
    }
}
