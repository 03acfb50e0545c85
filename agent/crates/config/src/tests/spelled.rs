//! Configurations and referenced files in the spellings and encodings of other tools.

use std::time::Duration;

use darter_tracker::Role;

use super::*;

/// The spellings of Ansible, Kubernetes, systemd and people.
#[test]
fn alternative_spellings_are_accepted() {
    let text = r#"
node: {name: yes, cluster: 1.10, zone: 01, role: Seed}
cache: {max_size: 20Gi, min_free: 1.5 GiB, idle: 5 minutes}
registry_mirror: {direct: True}
registries: {"10.77.0.1:5000": {insecure_http: yes, tag_ttl: 300}, a.org: {insecure_http: Off}}
tag_ttl: " 1h 30min "
piece_size: 1Mi
"#;
    let config = parse(text).unwrap();
    assert_eq!(
        (config.node.name.as_str(), config.node.cluster.as_str()),
        ("yes", "1.10"),
        "names are texts"
    );
    assert_eq!(
        (config.node.zone.as_deref(), config.node.role),
        (Some("01"), Role::Seed)
    );
    assert_eq!(
        (config.cache.max_size, config.cache.min_free),
        (DiskSpace::Bytes(20 << 30), DiskSpace::Bytes(3 << 29))
    );
    assert_eq!(
        (config.cache.idle_timeout.unwrap(), config.tag_ttl),
        (Duration::from_secs(300), Duration::from_secs(5400))
    );
    let registries: Vec<_> = config
        .registries
        .values()
        .map(|registry| (registry.insecure_http, registry.tag_ttl))
        .collect();
    assert_eq!(
        registries,
        [(true, Some(Duration::from_secs(300))), (false, None)]
    );
    assert!(config.registry_mirror.direct);
    assert_eq!(config.piece_size.piece_size(1 << 30).bytes(), 1 << 20);
}

/// Such files come from editors, PowerShell and Windows.
#[test]
fn files_may_use_utf8_or_utf16() {
    let files = TestFiles::new();
    let (cert, key) = files.pair("plain");
    let secret = format!("{}  \n", secret());
    let cert = fs::read_to_string(cert).unwrap();
    let key = fs::read_to_string(key).unwrap();
    for way in ["mark", "crlf", "utf16"] {
        let save = |text: &str| match way {
            "mark" => format!("\u{feff}{text}").into_bytes(),
            "crlf" => text.replace('\n', "\r\n").into_bytes(),
            _ => {
                let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
                text.encode_utf16().flat_map(u16::to_le_bytes).collect()
            }
        };
        let file =
            |name: &str, text: &str| files.write(&format!("{way}.{name}"), save(text), 0o600);
        let secret = file("secret", &secret);
        let cert = file("crt", &cert);
        let key = file("key", &key);
        let text = format!(
            "{LOOPBACK}secret_file: {secret}\nhijack:\n  cert: {cert}\n  key: {key}\nnode:\n  \
             zone: é\nregistries: {{a: {{ca_file: {cert}}}}}\n"
        );
        let problems = Config::load(Path::new(&file("yaml", &text)), std::iter::empty())
            .unwrap_err()
            .to_string();
        let lines = problems.lines().count();
        let wrong = "yaml:8:9: node.zone: 'é' is not a name";
        assert!(lines == 1 && problems.contains(wrong), "{way}: {problems}");
        let text = text.replace('é', "e");
        let config = Config::load(Path::new(&file("yaml", &text)), std::iter::empty()).unwrap();
        let chain = &config.hijack.identity.as_ref().unwrap().chain;
        assert!(
            config.secrets.len() == 1
                && config
                    .registries
                    .values()
                    .all(|registry| registry.ca_certificates == *chain),
            "{way}"
        );
    }
}

/// The modes of a Kubernetes Secret, of systemd's credentials and of a manual installation.
#[test]
fn the_group_may_read_secrets_and_keys() {
    let files = TestFiles::new();
    for mode in [0o400, 0o440, 0o600, 0o640] {
        let (cert, key) = files.pair(&format!("{mode:o}"));
        let secret = files.write(&format!("{mode:o}.secret"), secret(), mode);
        fs::set_permissions(&key, fs::Permissions::from_mode(mode)).unwrap();
        let pair = format!("{{cert: {cert}, key: {key}}}");
        let config = parse(&format!(
            "{LOOPBACK}secret_file: {secret}\nhijack: {pair}\nproxy: {{tls: {pair}}}"
        ))
        .unwrap();
        assert!(
            config.hijack.identity.is_some() && config.proxy.tls.is_some(),
            "{mode:o}"
        );
        assert_eq!(config.secrets.len(), 1, "{mode:o}");
    }
    // A secret may be writable by a group of operators.
    let secret = files.write("shared.secret", secret(), 0o660);
    assert_eq!(
        parse(&format!("{LOOPBACK}secret_file: {secret}"))
            .unwrap()
            .secrets
            .len(),
        1
    );
}

#[test]
fn sources_may_be_written_without_their_only_key() {
    let long = "discovery:\n- static: {addresses: ['10.77.0.1:8002']}\n- file: {path: /etc/peers}\n- \
         http: {url: 'https://a/b'}\n- dns: {name: a.org}";
    let short = "discovery:\n- static: [10.77.0.1:8002]\n- file: /etc/peers\n- http: https://a/b\n- dns: \
         a.org";
    let sources = parse(short).unwrap().discovery;
    assert_eq!(
        (sources.len(), &sources),
        (4, &parse(long).unwrap().discovery)
    );
    assert_eq!(
        parse("discovery: [static: '10.77.0.1:8002']")
            .unwrap()
            .discovery,
        sources[..1]
    );
    for (text, begins, contains) in [
        (
            "discovery: [static: [10.77.0.1]]",
            "1:22: discovery[0].static[0]",
            "a port",
        ),
        (
            "discovery: [file: peers]",
            "1:19: discovery[0].file",
            "must be absolute",
        ),
        (
            "discovery: [dns: 'a b']",
            "1:18: discovery[0].dns",
            "not a DNS name",
        ),
        (
            "discovery: consul",
            "1:12: discovery",
            "a list is expected, not a single value, as in - static: {addresses:",
        ),
        (
            "discovery: [10.77.0.1:8002]",
            "1:13: discovery[0]",
            "not a single value, as in - static: {addresses:",
        ),
    ] {
        assert_wrong(text, begins, contains);
    }
}

/// Without the warning, an agent with a secret but no discovery would silently stay alone.
#[test]
fn an_agent_that_will_find_nobody_is_warned_about() {
    let files = TestFiles::new();
    let secret = files.write("secret", secret(), 0o600);
    for (discovery, warned) in [
        ("[]", 1),
        ("[static: []]", 1),
        ("[static: ['10.77.0.1:8002']]", 0),
        ("[file: /peers]", 0),
    ] {
        let warnings = parse(&format!(
            "{LOOPBACK}secret_file: {secret}\ndiscovery: {discovery}"
        ))
        .unwrap()
        .warnings;
        assert_eq!(
            warnings
                .iter()
                .filter(|warning| warning.starts_with("discovery names nobody"))
                .count(),
            warned
        );
        assert_eq!(warnings.len(), warned, "{discovery}: {warnings:?}");
    }
}

/// Files in a repository are checked without the node's files. Problems in the file itself are
/// still found.
#[test]
fn offline_checks_skip_files_and_addresses() {
    let files = TestFiles::new();
    let text = "\
node: {advertise: 203.0.113.7}
secret_file: /nowhere/secret
discovery: [static: [203.0.113.8:8002]]
gossip: {listen: \"203.0.113.7:8002\"}
admin: {listen: \"127.0.0.1:15003\"}
proxy: {tls: {cert: /nowhere/proxy.crt, key: /nowhere/proxy.key}}
registries: {a.org: {ca_file: /nowhere/ca.crt}}
";
    let check = |text: &str| {
        let file = files.write("f.yaml", text, 0o644);
        (
            Config::check_offline(Path::new(&file), std::iter::empty()),
            Config::load(Path::new(&file), std::iter::empty()),
        )
    };
    let (offline, here) = check(text);
    assert_eq!(here.unwrap_err().list().len(), 6);
    let unchecked = [
        "203.0.113.7",
        "/nowhere/secret",
        "/nowhere/proxy.crt",
        "/nowhere/proxy.key",
        "/nowhere/ca.crt",
    ];
    let unchecked = unchecked.map(str::to_owned).to_vec();
    let offline = offline.unwrap();
    assert_eq!(
        (offline.warnings, offline.unchecked),
        (Vec::new(), unchecked)
    );
    // An IPv6 address needs no explicit listeners.
    assert!(
        check("node: {advertise: '2001:db8::7'}\nsecret_file: /nowhere/secret")
            .0
            .is_ok()
    );
    let given = "node: {advertise: '2001:db8::7'}\nsecret_file: /nowhere/secret\ngossip: {listen: \
         0.0.0.0:8002}";
    let advice = check(given).0.unwrap_err().to_string();
    assert!(
        advice.contains("set gossip.listen to \"[::]:8002\""),
        "{advice}"
    );
    // The node's own address is not detected either.
    assert!(check("secret_file: /nowhere/secret").0.is_ok());
    for (wrong, contains) in [
        ("verify: never", "8:9: verify: "),
        (
            "peer: {listen: \"203.0.113.7:8002\"}",
            "gossip.listen: port 8002 is taken",
        ),
        ("peer: {listen: \"127.0.0.1:1\"}", ", but peer.listen is"),
        ("hijack: {cert: /a}", "8:16: hijack.key: missing"),
        ("hijack: {hosts: [a..b]}", "8:18: hijack.hosts[0]: "),
    ] {
        let told = check(&format!("{text}{wrong}")).0.unwrap_err().to_string();
        assert!(told.contains(contains), "{wrong}: {told}");
    }
}
