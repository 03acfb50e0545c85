#![allow(clippy::unwrap_used, clippy::panic)]

use super::*;
use crate::tests::TestFiles;
use crate::{Config, LimitsConfig};

/// A file like those on Wikimedia's nodes: two images through the swarm, a static certificate for
/// the registry, a private CA and a port for dfget.
fn wikimedia(cert: &str, key: &str, ca: &str) -> String {
    format!(
        r#"# Managed by configuration management.
registry_mirror:
  remote: "https://docker-registry.discovery.wmnet"
hostIp: 0.0.0.0
port: 65001
certpem: "{cert}"
keypem: "{key}"
proxies:
  - regx: "wikimedia/mediawiki/blobs/sha256.*"
    use_https: true
  - regx: "restricted/mediawiki-multiversion/blobs/sha256.*"
    use_https: true
hijack_https:
  cert: "{cert}"
  key: "{key}"
  hosts:
    - regx: "docker-registry.discovery.wmnet"
      certs: ["{ca}"]
dfget_flags: ["--home", "/var/lib/dragonfly-dfdaemon/dfget", "--ip", "0.0.0.0", "--port", "15001"]
ratelimit: 100M
supernodes: ["dragonfly1001.eqiad.wmnet"]
"#
    )
}

fn lines(problems: &Problems) -> Vec<String> {
    problems.to_string().lines().map(str::to_owned).collect()
}

fn config(yaml: &str) -> Config {
    Config::parse("config.yaml", yaml, std::iter::empty()).unwrap()
}

#[track_caller]
fn assert_noted(notes: &[String], begins: &str, contains: &str) {
    let found = notes
        .iter()
        .filter(|line| line.starts_with(&format!("d.yml:{begins}: ")) && line.contains(contains));
    assert_eq!(found.count(), 1, "{begins}: ...{contains}... in {notes:#?}");
}

fn import(file: &str, text: &str) -> Result<ImportedConfig, Problems> {
    super::import(file, text, false)
}

#[test]
fn other_formats_are_refused_with_advice() {
    let v2 = "this is a file of Dragonfly v2";
    for (text, begins, says) in [
        (
            "aliveTime: 0s\nscheduler: {}\nproxy: {registryMirror: {}}",
            "d.yml:1:1: aliveTime",
            v2,
        ),
        (
            "proxy:\n  registryMirror: {addr: 'https://index.docker.io'}",
            "d.yml:1:1: proxy",
            v2,
        ),
        (
            "verbose: true\nhost: {idc: a}\nseedPeer: {enable: true}",
            "d.yml:2:1: host",
            v2,
        ),
        (
            "proxy: {listen: '127.0.0.1:65001'}\nrules: []",
            "d.yml",
            "this is already a darter configuration",
        ),
        ("# exported\n", "d.yml", "the file is empty"),
        (
            "registry-mirrors: ['https://a.org']",
            "d.yml",
            "this is not a Dragonfly v1 dfdaemon.yml",
        ),
    ] {
        let told = lines(&import("d.yml", text).unwrap_err());
        assert!(
            told.len() == 1 && told[0].starts_with(&format!("{begins}: {says}")),
            "{text}: {told:?}"
        );
    }
    for text in ["verbose: true", "scheduler: {}\nproxies: [{regx: a}]"] {
        assert!(import("d.yml", text).is_ok(), "{text}");
    }
}

/// Files in a repository are checked without the node's files.
#[test]
fn offline_import_skips_referenced_files() {
    let text = "hostIp: 203.0.113.7\nproxies: [{regx: a, use_https: Yes}]\nregistry_mirror: {remote: \
         'https://a.org', certs: [/no.crt]}\nhijack_https: {cert: /no.pem, key: /no.key, hosts: \
         [{regx: a.org}]}\n";
    assert_eq!(lines(&import("d.yml", text).unwrap_err()).len(), 4);
    let imported = super::import("d.yml", text, true).unwrap();
    for expected in ["ca_file: /no.crt", "key: /no.key", "use_https: true"] {
        assert!(imported.yaml.contains(expected), "{}", imported.yaml);
    }
    let notes = lines(&imported.notes);
    assert!(
        notes
            .iter()
            .any(|note| note.ends_with("not checked: 203.0.113.7, /no.pem, /no.key, /no.crt")),
        "{notes:?}"
    );
    let wrong = super::import("d.yml", &text.replace("regx: a,", "regx: '(',"), true).unwrap_err();
    assert!(
        lines(&wrong)[0].starts_with("d.yml:2:18: proxies[0].regx: "),
        "{wrong}"
    );
}

#[test]
fn the_wikimedia_file_keeps_its_meaning() {
    let files = TestFiles::new();
    let (cert, key) = files.pair("dfdaemon");
    let (ca, _) = files.pair("ca");
    let imported = import("d.yml", &wikimedia(&cert, &key, &ca)).unwrap();
    let config = config(&imported.yaml);
    assert_eq!(config.proxy.listen.to_string(), "0.0.0.0:65001");
    assert_eq!(
        config.proxy.tls.as_ref().unwrap().cert_file,
        files.path("dfdaemon.crt")
    );
    assert_eq!(config.peer.listen.to_string(), "0.0.0.0:15001");
    assert_eq!(
        config.limits,
        LimitsConfig {
            download: 100 << 20,
            upload: 100 << 20,
            per_download: 0
        }
    );
    assert_eq!(
        config.registry_mirror.remote.as_ref().unwrap(),
        "https://docker-registry.discovery.wmnet"
    );
    assert_eq!(
        config.hijack.hosts,
        ["docker-registry.discovery.wmnet".parse().unwrap()]
    );
    let registry = &config.registries[&"docker-registry.discovery.wmnet".parse().unwrap()];
    assert_eq!(registry.ca_file, Some(files.path("ca.crt")));

    let notes = lines(&imported.notes);
    assert_noted(&notes, "4:1: hostIp", "admin.listen");
    assert_noted(
        &notes,
        "17:13: hijack_https.hosts[0].regx",
        "became docker-registry.discovery.wmnet",
    );
    assert_noted(&notes, "19:15: dfget_flags --home", "left out");
    assert_noted(&notes, "19:62: dfget_flags --ip", "cannot be advertised");
    assert_noted(&notes, "21:1: supernodes", "left out");
    assert!(
        notes.iter().any(|line| line.ends_with(NO_PEERS_NOTE)),
        "{notes:#?}"
    );
}

/// If set explicitly, it would also serve clients that want another registry.
#[test]
fn the_v1_default_mirror_stays_the_default() {
    for (remote, expected) in [
        ("https://index.docker.io", false),
        ("https://index.docker.io/", false),
        ("https://a.org", true),
    ] {
        let imported =
            import("d.yml", &format!("registry_mirror: {{remote: '{remote}'}}")).unwrap();
        assert_eq!(
            config(&imported.yaml).is_set_explicitly("registry_mirror.remote"),
            expected,
            "{remote}"
        );
        assert_eq!(
            lines(&imported.notes)
                .iter()
                .any(|note| note.contains("registry_mirror.remote")),
            !expected
        );
    }
}

#[test]
fn rules_keep_their_order_and_settings() {
    let text = "proxies:\n- {regx: no-proxy, direct: true}\n- {regx: 'a \"b\" \\d: #{1,2}', redirect: \
         'new.example:5000'}\n- {regx: 0x10, use_https: true}\n";
    let config = config(&import("d.yml", text).unwrap().yaml);
    let rules: Vec<_> = config
        .rules
        .iter()
        .map(|rule| (rule.regex.as_str(), rule.direct, rule.use_https))
        .collect();
    assert_eq!(
        rules,
        [
            ("no-proxy", true, false),
            ("a \"b\" \\d: #{1,2}", false, false),
            ("0x10", false, true)
        ]
    );
    assert_eq!(
        config.rules[1].replacement_host,
        Some("new.example:5000".parse().unwrap())
    );
}

#[test]
fn unsupported_settings_are_noted_with_their_location() {
    let text = r#"registry_mirror:
  remote: https://registry.example.org
  insecure: true
  direct: true
  certs: [/a.crt, /b.crt]
  mirrors: 3
hijack_https:
  hosts:
  - regx: .*
    insecure: true
  - regx: ^cdn\.example\.org(:443)?$
    insecure: true
dfpath: /usr/bin/dfget
localrepo: /var/lib/df
maxprocs: 4
verbose: true
logConfig: {path: /var/log/x}
streamMode: false
urlfilter: Signature
dfget_flags: ["-s", "20M", "-n", "a,b", "--notbs", "--callsystem=com_ops", "--expiretime", "3m0s", "--what", "x", "--dfdaemon"]
"#;
    // Hijacking requires a certificate.
    let problems = lines(&import("d.yml", text).unwrap_err());
    assert_eq!(problems.len(), 1, "{problems:#?}");
    assert!(
        problems[0].starts_with("d.yml:8:3: hijack_https: hosts are named"),
        "{problems:#?}"
    );

    let imported = import(
        "d.yml",
        &text.replace("^cdn\\.example\\.org(:443)?$", "(a|b)"),
    )
    .unwrap();
    let config = config(&imported.yaml);
    assert_eq!(
        (
            config.cache.idle_timeout.unwrap().as_secs(),
            config.registry_mirror.direct
        ),
        (180, true)
    );
    assert_eq!(config.limits.per_download, 20 << 20);
    let notes = lines(&imported.notes);
    for (begins, contains) in [
        ("3:3: registry_mirror.insecure", "always checked"),
        ("5:3: registry_mirror.certs", "takes one file"),
        ("6:3: registry_mirror.mirrors", "not a known key"),
        (
            "9:11: hijack_https.hosts[0].regx",
            "does not match exactly one host",
        ),
        ("13:1: dfpath", "left out"),
        ("14:1: localrepo", "cache.dir"),
        ("15:1: maxprocs", "left out"),
        ("16:1: verbose", "DARTER_LOG"),
        ("17:1: logConfig", "stderr"),
        ("18:1: streamMode", "streamed"),
        ("20:28: dfget_flags --node", "no supernode"),
        ("20:41: dfget_flags --notbs", "falls back to the registry"),
        ("20:52: dfget_flags --callsystem", "left out"),
        ("20:76: dfget_flags --expiretime", "became cache.idle"),
        ("20:100: dfget_flags --what", "not a flag of dfget v1"),
    ] {
        assert_noted(&notes, begins, contains);
    }
}

#[test]
fn the_url_filter_is_copied_to_each_swarm_rule() {
    let rules = "proxies:\n- {regx: a}\n- {regx: b, direct: true}\n";
    for said in [
        "urlfilter: Signature&Expires\n",
        "dfget_flags: [-f, Signature&Expires]\n",
    ] {
        let imported = import("d.yml", &format!("{rules}{said}")).unwrap();
        let filters: Vec<_> = config(&imported.yaml)
            .rules
            .into_iter()
            .map(|rule| rule.ignored_query_params)
            .collect();
        assert_eq!(
            filters,
            [Some("Signature&Expires".to_owned()), None],
            "{said}"
        );
    }
}

#[test]
fn all_problems_are_reported_at_once_with_locations() {
    let text = "port: 99999\nproxies:\n- {regx: a, direct: perhaps}\n- {use_https: true}\n- x\n\
         dfget_flags: [--port]\nsupernodes: a\nport: 1\n";
    let problems = lines(&import("d.yml", text).unwrap_err());
    for begins in [
        "d.yml:1:7: port: ",
        "d.yml:3:21: proxies[0].direct: ",
        "d.yml:4:3: proxies[1].regx: missing",
        "d.yml:5:3: proxies[2]: ",
        "d.yml:6:15: dfget_flags: --port has no value",
        "d.yml:8:1: port: given twice",
    ] {
        assert_eq!(
            problems
                .iter()
                .filter(|line| line.starts_with(begins))
                .count(),
            1,
            "{begins} in {problems:#?}"
        );
    }
    assert_eq!(problems.len(), 6, "{problems:#?}");
}

/// All problems in the result are reported at their positions in v1's file.
#[test]
fn invalid_results_are_reported_at_the_v1_key() {
    let text = "registry_mirror: {remote: index.docker.io, certs: [/no.crt]}\nproxies:\n- regx: '('\n- \
         {regx: a, redirect: 'http://b'}\ncertpem: /no.pem\nhijack_https:\n  cert: /no.crt\n  key: \
         /no.key\n  hosts: [{regx: a.org}]\n";
    let mirror =
        |direct: &str| format!("registry_mirror: {{remote: 'https://a.org', direct: {direct}}}");
    for (direct, expected) in [
        ("true", true),
        ("True", true),
        ("yes", true),
        ("no", false),
        ("Off", false),
        ("", false),
    ] {
        assert_eq!(
            config(&import("d.yml", &mirror(direct)).unwrap().yaml)
                .registry_mirror
                .direct,
            expected,
            "{direct}"
        );
    }
    assert!(
        lines(&import("d.yml", &mirror("never")).unwrap_err())[0]
            .starts_with("d.yml:1:52: registry_mirror.direct: ")
    );
    let problems = lines(&import("d.yml", text).unwrap_err());
    for begins in [
        "d.yml:1:27: registry_mirror.remote: not the URL",
        "d.yml:3:9: proxies[0].regx: '(' is not a regular expression",
        "d.yml:4:23: proxies[1].redirect: 'http://b'",
        "d.yml:5:10: certpem: missing: a certificate and its key belong together",
        "d.yml:7:9: hijack_https.cert: /no.crt cannot be read",
        "d.yml:8:8: hijack_https.key: /no.key cannot be read",
    ] {
        assert_eq!(
            problems
                .iter()
                .filter(|line| line.starts_with(begins))
                .count(),
            1,
            "{begins} in {problems:#?}"
        );
    }
    assert!(lines(&import("d.yml", "a: [").unwrap_err())[0].contains("not valid YAML"));
    assert!(lines(&import("d.yml", "- a").unwrap_err())[0].contains("a mapping is expected"));
}

#[test]
fn simple_expressions_become_host_patterns() {
    for (regex, expected) in [
        (
            "docker-registry.discovery.wmnet",
            Some("docker-registry.discovery.wmnet"),
        ),
        ("mirror.example.com:443", Some("mirror.example.com:443")),
        (
            "^registry\\.example\\.org(:443)?$",
            Some("registry.example.org"),
        ),
        ("^registry[.]example[.]org:.*", Some("registry.example.org")),
        (".*\\.example\\.org", Some("*.example.org")),
        ("^(.+)\\.example\\.org:5000$", Some("*.example.org:5000")),
        ("10.0.0.1:5000", Some("10.0.0.1:5000")),
        ("host-1", Some("host-1")),
        (".*", None),
        ("(a|b).example.org", None),
        ("registry", Some("registry")),
        ("[a-z]+.example.org", None),
        ("*.example.org", None),
        ("", None),
        ("a.*.example.org", None),
    ] {
        assert_eq!(
            host_pattern(regex)
                .map(|pattern| pattern.to_string())
                .as_deref(),
            expected,
            "{regex}"
        );
    }
}
