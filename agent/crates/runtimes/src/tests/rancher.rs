//! The files and refusals for k3s, RKE2 and similar distributions.

use super::*;

const HOSTS_FILE: &str = "/etc/rancher/k3s/registries.yaml";

/// The entry of `configs` that has the agent's certificate.
const TRUST: &str =
    "  \"127.0.0.1:65001\":\n    tls: {ca_file: \"/etc/rancher/k3s/darter-agent.pem\"}\n";

fn stage(text: Option<&str>) -> NodeFixture {
    let stage = NodeFixture::new();
    stage.write("/etc/rancher/k3s/k3s.yaml", "");
    if let Some(text) = text {
        stage.write(HOSTS_FILE, text);
    }
    stage
}

#[test]
fn lines_are_added_to_the_k3s_registries_file() {
    let items = |indent: &str, registry: &str| {
        format!("{indent}- \"{AGENT}\"\n{indent}{registry}\n{indent}- \"{AGENT}/last-resort/v2\"\n")
    };
    let hub = "- \"https://registry-1.docker.io\"";
    let entry = format!(
        "mirrors:\n  \"docker.io\":\n    endpoint:\n{}",
        items("      ", hub)
    );
    let listed = "mirrors:\n  'docker.io':\n    endpoint:\n    # itself\n";
    let with_own_line = format!("{listed}{}", items("    ", "- docker.io # last"));
    for (there, expected) in [
        (None, entry.clone()),
        (Some("mirrors:\n  docker.io:\n"), entry.clone()),
        (Some("# ours"), format!("# ours\n{entry}")),
        (
            Some("mirrors:\n    # theirs\n    quay.io:\n        endpoint: [https://quay.io]\n"),
            format!(
                "mirrors:\n    \"docker.io\":\n      endpoint:\n{}    # theirs\n    quay.io:\n        \
                 endpoint: [https://quay.io]\n",
                items("        ", hub)
            ),
        ),
        (
            Some(&format!("{listed}    - docker.io # last\n")),
            with_own_line,
        ),
        // Release 0.5.0 has added the agent.
        (
            Some(&format!(
                "{listed}    - \"http://127.0.0.1:65001\"\n# end\n"
            )),
            format!("{listed}{}# end\n", items("    ", hub)),
        ),
    ] {
        let stage = stage(there);
        let before = stage.everything();
        assert_eq!(
            stage
                .run(RuntimeKind::Containerd, CONFIG, &["docker.io"])
                .unwrap(),
            ["written"],
            "{there:?}"
        );
        let trust = format!("configs:\n{TRUST}");
        let written = stage.read(HOSTS_FILE);
        assert!(written.contains(&trust), "{written}");
        assert_eq!(written.replace(&trust, ""), expected);
        assert_eq!(
            stage
                .run(RuntimeKind::Containerd, CONFIG, &["docker.io"])
                .unwrap(),
            ["unchanged"]
        );
        stage.undo(RuntimeKind::Containerd).unwrap();
        assert_eq!(stage.everything(), before);
    }
}

#[test]
fn a_registry_unknown_to_k3s_needs_no_restart() {
    let stage = stage(Some("configs:\n  harbor.example: {auth: {username: a}}\n"));
    stage.write(
        "/var/lib/rancher/k3s/agent/etc/containerd/config.toml",
        "config_path = \"/var/lib/rancher/k3s\"\n",
    );
    let before = stage.everything();
    let registries = ["docker.io", "harbor.example"];
    assert_eq!(
        stage
            .run(RuntimeKind::Containerd, CONFIG, &registries)
            .unwrap(),
        ["written"; 2]
    );
    let own = "/var/lib/rancher/k3s/agent/etc/containerd/certs.d/docker.io/hosts.toml";
    assert_eq!(
        stage.read(own),
        new_hosts_file("https://registry-1.docker.io")
    );
    // k3s generates this registry's file itself, from `registries.yaml`.
    assert!(
        stage.read(HOSTS_FILE).contains("harbor.example")
            && !stage.read(HOSTS_FILE).contains("docker.io")
    );
    assert_eq!(
        stage
            .run(RuntimeKind::Containerd, CONFIG, &registries)
            .unwrap(),
        ["unchanged"; 2]
    );
    stage.undo(RuntimeKind::Containerd).unwrap();
    assert_eq!(stage.everything(), before);
}

#[test]
fn existing_k3s_mirrors_are_kept() {
    let all = "mirrors:\n  \"*\":\n    endpoint: [\"https://harbor.example\"]\n    rewrite: {\"^(.*)$\": \
         \"hub/$1\"}\nconfigs:\n  harbor.example: {tls: {ca_file: /h.crt}}\n";
    let stage = stage(Some(all));
    let via = "registries:\n  \"docker.io\": {via: \"https://harbor.example/v2\"}";
    assert_refused(
        stage.run(RuntimeKind::Containerd, CONFIG, &["docker.io"]),
        via,
    );
    stage
        .run(RuntimeKind::Containerd, via, &["docker.io"])
        .unwrap();
    let own = "mirrors:\n  \"docker.io\":\n    endpoint:\n      - \"https://127.0.0.1:65001\"\n      - \
         \"https://harbor.example\"\n    rewrite: {\"^(.*)$\":\"hub/$1\"}\n";
    let trusting = all.replace("configs:\n", &format!("configs:\n{TRUST}"));
    assert_eq!(stage.read(HOSTS_FILE), trusting.replace("mirrors:\n", own));

    for (there, contains) in [
        (
            "mirrors: {docker.io: {endpoint: [docker.io]}}\n",
            "mirrors:\n  \"docker.io\":\n    endpoint:\n      - \"https://127",
        ),
        (
            "mirrors:\n  docker.io:\n    rewrite: {a: b}\n",
            "has a `rewrite` setting for docker.io",
        ),
        ("mirrors:\n  docker.io: harbor\n", "needs mappings"),
        ("mirrors: [", "is not a single YAML document"),
    ] {
        stage.write(HOSTS_FILE, there);
        assert_refused(
            stage.run(RuntimeKind::Containerd, CONFIG, &["docker.io"]),
            contains,
        );
        assert_eq!(stage.read(HOSTS_FILE), there);
    }
}

#[test]
fn a_restart_is_named_where_one_is_needed() {
    let stage = stage(None);
    let told =
        |runtime, file: &str| restart::instructions(&stage.root, runtime, &[Path::new(file)]);
    assert!(told(RuntimeKind::Containerd, HOSTS_FILE).contains("systemctl restart k3s`"));
    assert!(
        told(RuntimeKind::Containerd, "/etc/rancher/rke2/registries.yaml").contains("rke2-agent")
    );
    assert!(told(RuntimeKind::Containerd, HOSTS).contains("nothing has to be restarted"));
}

#[test]
fn a_file_that_does_not_parse_is_not_quoted() {
    let login = "configs:\n  a.example:\n    auth: {password: hunter2}\n";
    for (path, text, place) in [
        (HOSTS_FILE, format!("{login}configs:\n"), "(line 4)"),
        (HOSTS_FILE, format!("{login}---\n"), "single YAML document"),
        (
            HOSTS_FILE,
            "configs: [hunter2]".to_owned(),
            "needs mappings",
        ),
        (
            "/var/lib/rancher/k3s/agent/etc/containerd/config.toml",
            "version = 2\npassword = hunter2".to_owned(),
            "(line 2)",
        ),
    ] {
        let stage = stage(None);
        stage.write(path, &text);
        let error = stage.run(RuntimeKind::Containerd, CONFIG, &[]).unwrap_err();
        let told = format!("{error:#}");
        assert!(told.contains(place) && !told.contains("hunter2"), "{told}");
    }
}
