//! Tests of whole configurations: each bad input is reported at its position, and no problem hides
//! another.

#![allow(clippy::unwrap_used, clippy::panic)]

mod good;
mod malformed;
mod page;
mod spelled;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_store::DiskSpace;
use rcgen::{CertificateParams, KeyPair};
use tempfile::TempDir;

use super::*;

/// Puts all listeners on loopback, which makes a loopback address valid.
const LOOPBACK: &str = "peer: {listen: 127.0.0.1:15001}\ngossip: {listen: 127.0.0.1:8002}\n";

fn parse(text: &str) -> Result<Config, Problems> {
    with_env(text, &[])
}

fn with_env(text: &str, env: &[(&str, &str)]) -> Result<Config, Problems> {
    let env = env
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Config::parse("f.yaml", text, env)
}

/// Returns the problems of a text, one per line.
fn wrong(text: &str) -> Vec<String> {
    match parse(text) {
        Ok(_) => Vec::new(),
        Err(problems) => problems.to_string().lines().map(str::to_owned).collect(),
    }
}

/// Asserts that a text has exactly one problem, with the given prefix and fragment.
#[track_caller]
fn assert_wrong(text: &str, begins: &str, contains: &str) {
    let lines = wrong(text);
    let fits = lines.len() == 1
        && lines[0].starts_with(&format!("f.yaml:{begins}: "))
        && lines[0].contains(contains);
    assert!(
        fits,
        "{text}\nexpected {begins}: ...{contains}...\ngot {lines:#?}"
    );
}

/// A directory for the files that a configuration refers to.
pub(super) struct TestFiles(TempDir);

impl TestFiles {
    pub(super) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>, mode: u32) -> String {
        let path = self.path(name);
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// A certificate for `registry.example.org` and its key.
    pub(super) fn pair(&self, name: &str) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let cert = CertificateParams::new(["registry.example.org".to_owned()])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        let cert = self.write(&format!("{name}.crt"), cert.pem(), 0o644);
        (
            cert,
            self.write(&format!("{name}.key"), key.serialize_pem(), 0o600),
        )
    }
}

fn secret() -> String {
    STANDARD.encode([7; 32])
}

#[test]
fn bad_values_are_found() {
    for (text, begins, contains) in [
        (
            "cache: {max_size: 20Gigs}",
            "1:19: cache.max_size",
            "neither a size",
        ),
        (
            "cache: {max_size: '20,5GiB'}",
            "1:19: cache.max_size",
            "neither a size",
        ),
        (
            "cache: {max_size: 1MiB}",
            "1:19: cache.max_size",
            "less than 16 MiB",
        ),
        (
            "cache: {max_size: 0%}",
            "1:19: cache.max_size",
            "cannot hold any piece",
        ),
        (
            "cache: {max_size: 99999999TiB}",
            "1:19: cache.max_size",
            "too large",
        ),
        (
            "cache: {min_free: 101%}",
            "1:19: cache.min_free",
            "not a share",
        ),
        (
            "cache: {min_free: 100%}",
            "1:19: cache.min_free",
            "nothing can be cached",
        ),
        (
            "cache: {idle: 5}",
            "1:15: cache.idle",
            "has no unit: 5s, 5m or 5h",
        ),
        ("cache: {idle: 0s}", "1:15: cache.idle", "greater than zero"),
        ("drain: 3s", "1:8: drain", "must be 4s to 1h"),
        (
            "cache: {scrub: 0s}",
            "1:16: cache.scrub",
            "null turns scrubbing off",
        ),
        (
            "cache: {dir: var/lib}",
            "1:14: cache.dir",
            "must be absolute",
        ),
        ("cache: {dir: ''}", "1:14: cache.dir", "empty"),
        (
            "limits: {download: fast}",
            "1:20: limits.download",
            "not a rate",
        ),
        ("limits: {upload: -1}", "1:18: limits.upload", "not a rate"),
        (
            "limits: {per_task: 20Mb/s}",
            "1:20: limits.per_task",
            "may mean bits",
        ),
        (
            "limits: {upload: 255K}",
            "1:18: limits.upload",
            "less than 256K",
        ),
        (
            "proxy: {listen: 127.0.0.1}",
            "1:17: proxy.listen",
            "not an address and port",
        ),
        (
            "admin: {listen: localhost:15003}",
            "1:17: admin.listen",
            "no host names",
        ),
        (
            "gossip: {listen: 0.0.0.0:70000}",
            "1:18: gossip.listen",
            "not an address and port",
        ),
        (
            "node: {advertise: 10.0.0.1:15001}",
            "1:19: node.advertise",
            "not an IP address",
        ),
        (
            "node: {advertise: host.example.org}",
            "1:19: node.advertise",
            "not an IP address",
        ),
        (
            "discovery: [{static: {addresses: [10.0.0.1]}}]",
            "1:35: discovery[0].static.addresses[0]",
            "a port",
        ),
        (
            "discovery: [{static: {}}]",
            "1:14: discovery[0].static.addresses",
            "missing",
        ),
        (
            "discovery: [{}]",
            "1:13: discovery[0]",
            "one of static, file, http, dns or kubernetes",
        ),
        (
            "registry_mirror: {remote: index.docker.io}",
            "1:27: registry_mirror.remote",
            "https://",
        ),
        (
            "registry_mirror: {remote: \"https://a/v2/\"}",
            "1:27: registry_mirror.remote",
            "it has a path",
        ),
        (
            "registry_mirror: {direct: perhaps}",
            "1:27: registry_mirror.direct",
            "not one of: true, false",
        ),
        (
            "registry_mirror: {remote: \"https://me:pw@a\"}",
            "1:27: registry_mirror.remote",
            "credentials",
        ),
        (
            "rules: [{regex: \"a(\"}]",
            "1:17: rules[0].regex",
            "unclosed group",
        ),
        ("rules: [{direct: true}]", "1:9: rules[0].regex", "missing"),
        (
            "rules: [{regex: a, redirect: \"http://b\"}]",
            "1:30: rules[0].redirect",
            "not a URL",
        ),
        (
            "registries: {\"https://a\": {}}",
            "1:14: registries.\"https://a\"",
            "not a URL",
        ),
        (
            "registries: {a: {}, A: {}}",
            "1:21: registries.A",
            "two spellings",
        ),
        (
            "registries: {A: {}, a: {}}",
            "1:21: registries.a",
            "two spellings",
        ),
        (
            "secret_file: c2VjcmV0IHNlY3JldCBzZWNyZXQgc2VjcmV0IHNlY3I=",
            "1:14: secret_file",
            "give the file's path instead",
        ),
        (
            "piece_size: 1KiB",
            "1:13: piece_size",
            "between 4KiB and 16MiB",
        ),
        (
            "piece_size: big",
            "1:13: piece_size",
            "not auto, dragonfly or a size",
        ),
    ] {
        assert_wrong(text, begins, contains);
    }
}

#[test]
fn unreachable_addresses_are_found() {
    for (text, begins, contains) in [
        (
            "node: {advertise: 0.0.0.0}",
            "1:19: node.advertise",
            "is not a reachable address",
        ),
        (
            "node: {advertise: \"::\"}",
            "1:19: node.advertise",
            "is not a reachable address",
        ),
        (
            "node: {advertise: 224.0.0.1}",
            "1:19: node.advertise",
            "is not a reachable address",
        ),
        (
            "node: {advertise: 255.255.255.255}",
            "1:19: node.advertise",
            "is not a reachable address",
        ),
        (
            "node: {advertise: 203.0.113.7}",
            "1:19: node.advertise",
            "not an address of this host",
        ),
        (
            "node: {advertise: 127.0.0.1}",
            "1:19: node.advertise",
            "only if every listener is on loopback",
        ),
        (
            "proxy: {listen: \"203.0.113.7:1\"}",
            "1:17: proxy.listen",
            "not an address of this host",
        ),
    ] {
        assert_wrong(text, begins, contains);
    }
    // One listener that is not on loopback is enough.
    let text =
        format!("node: {{advertise: 127.0.0.1}}\nadmin: {{listen: 0.0.0.0:15003}}\n{LOOPBACK}");
    assert_wrong(
        &text,
        "1:19: node.advertise",
        "only if every listener is on loopback",
    );
    let lines = wrong(&format!("node: {{advertise: 127.0.0.2}}\n{LOOPBACK}"));
    assert_eq!(
        lines.len(),
        2,
        "neither listener is reached there: {lines:?}"
    );
    assert!(lines.iter().all(|line| {
        line.starts_with("f.yaml:1:19: node.advertise: peers would connect to 127.0.0.2, but")
    }));
}

#[test]
fn conflicting_listeners_are_found() {
    for (text, begins, contains) in [
        (
            "proxy: {listen: 127.0.0.1:15003}",
            "f.yaml: admin.listen",
            "taken by proxy.listen",
        ),
        (
            "gossip: {listen: \"0.0.0.0:15001\"}",
            "f.yaml:1:18: gossip.listen",
            "taken by peer.listen",
        ),
        (
            "admin: {listen: \"[::]:65001\"}",
            "f.yaml:1:17: admin.listen",
            "taken by proxy.listen",
        ),
    ] {
        let lines = wrong(text);
        assert!(
            lines.len() == 1 && lines[0].starts_with(begins) && lines[0].contains(contains),
            "{text} {lines:?}"
        );
    }
    // UDP and TCP ports do not conflict, and port 0 never does.
    assert_eq!(wrong("admin: {listen: \"0.0.0.0:8002\"}"), [""; 0]);
    assert_eq!(
        wrong("admin: {listen: \"127.0.0.1:0\"}\nproxy: {listen: \"127.0.0.1:0\"}"),
        [""; 0]
    );
}

#[test]
fn bad_secret_files_are_found() {
    let files = TestFiles::new();
    let short = "c2hvcnQ=";
    for (content, mode, problems) in [
        (String::new(), 0o600, &["is empty"][..]),
        ("\n\n".to_owned(), 0o600, &["is empty"][..]),
        (
            format!("{short}\n"),
            0o600,
            &["line 1 of", "holds 5 bytes, a secret has at least 32"][..],
        ),
        (
            format!("{}\nnot base64!\n", secret()),
            0o600,
            &["line 2 of", "is not base64"][..],
        ),
        (
            secret(),
            0o644,
            &["can be read or written by everybody (mode 0644)"][..],
        ),
        (
            secret(),
            0o602,
            &["can be read or written by everybody (mode 0602)"][..],
        ),
    ] {
        let path = files.write("secret", &content, mode);
        let text = format!("{LOOPBACK}secret_file: {path}\n");
        for contains in problems {
            assert_wrong(&text, "3:14: secret_file", contains);
        }
        assert!(
            !wrong(&text)[0].contains(short) && !wrong(&text)[0].contains("not base64!"),
            "secrets are not shown"
        );
    }
    for (path, contains) in [
        (files.path("nothing"), "No such file"),
        (files.path("."), "is not a file"),
    ] {
        assert_wrong(
            &format!("{LOOPBACK}secret_file: {}", path.display()),
            "3:14: secret_file",
            contains,
        );
    }
    let path = files.write("secret", "x".repeat(100_000), 0o600);
    assert_wrong(
        &format!("{LOOPBACK}secret_file: {path}"),
        "3:14: secret_file",
        "larger than",
    );
    // All problems of the file are reported at once.
    let path = files.write("secret", format!("{short}\n?\n{}\n", secret()), 0o604);
    assert_eq!(wrong(&format!("{LOOPBACK}secret_file: {path}")).len(), 3);
}

#[test]
fn a_credential_provider_needs_two_absolute_paths() {
    assert_eq!(parse("").unwrap().credential_provider, None);
    let bin_dir = [("DARTER_CREDENTIAL_PROVIDER_BIN_DIR", "/b")];
    let config = with_env("credential_provider: {config: /a}", &bin_dir).unwrap();
    let paths = config.credential_provider.unwrap();
    assert_eq!([paths.config, paths.bin_dir], ["/a", "/b"].map(Path::new));
    for (keys, fault) in [
        ("config: /a", "requires credential_provider.bin_dir"),
        ("bin_dir: /b", "requires credential_provider.config"),
        ("config: a, bin_dir: /b", "must be absolute"),
        ("config: /a, bin_dir: b", "must be absolute"),
    ] {
        let problems = wrong(&format!("credential_provider: {{{keys}}}"));
        assert!(problems.len() == 1 && problems[0].contains(fault), "{keys}");
    }
}

#[test]
fn a_credentials_file_is_refused_for_its_real_fault() {
    let files = TestFiles::new();
    for (content, fault) in [
        (
            "{\n\"auths\": {\"s3cret\": {},}}",
            "not valid JSON: trailing comma at line 2",
        ),
        (
            r#"{"auths": {"c.example": {}}, "credsStore": "s3cret"}"#,
            "credential helper",
        ),
        (
            r#"{"auths": {"other.example": {"auth": "s3cret"}}}"#,
            "no password",
        ),
        ("s3cret", "neither one line"),
    ] {
        let file = files.write("login", content, 0o600);
        let entry = format!("{{via: 'https://c.example', credentials_file: {file}}}");
        let told = wrong(&format!("registries: {{r.example: {entry}}}")).concat();
        assert!(told.contains(fault) && !told.contains("s3cret"), "{told}");
    }
}

#[test]
fn bad_certificates_and_keys_are_found() {
    let files = TestFiles::new();
    let (cert, key) = files.pair("one");
    let (_, other_key) = files.pair("other");
    let open_key = files.write("open.key", fs::read(&key).unwrap(), 0o644);
    let shared_key = files.write("shared.key", fs::read(&key).unwrap(), 0o460);
    let text = files.write("text", "no PEM here", 0o600);
    let broken = files.write(
        "broken.crt",
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        0o600,
    );
    let gone = files.path("gone");
    let gone = gone.to_str().unwrap();
    for (cert, key, blamed, contains) in [
        (
            cert.as_str(),
            other_key.as_str(),
            "key",
            "does not match the certificate",
        ),
        (
            &cert,
            &open_key,
            "key",
            "can be read or written by everybody (mode 0644)",
        ),
        (
            &cert,
            &shared_key,
            "key",
            "can be written by its group (mode 0460)",
        ),
        (&cert, &text, "key", "no PEM private key"),
        (&cert, gone, "key", "No such file"),
        (gone, &key, "cert", "No such file"),
        (&text, &key, "cert", "no PEM certificate"),
        (&broken, &key, "cert", "cannot be used"),
        (&key, &key, "cert", "no PEM certificate"),
    ] {
        let at = if blamed == "cert" { "2:9" } else { "3:8" };
        assert_wrong(
            &format!("hijack:\n  cert: {cert}\n  key: {key}"),
            &format!("{at}: hijack.{blamed}"),
            contains,
        );
        let at = if blamed == "cert" { "3:11" } else { "4:10" };
        let proxy = format!("proxy:\n  tls:\n    cert: {cert}\n    key: {key}");
        assert_wrong(&proxy, &format!("{at}: proxy.tls.{blamed}"), contains);
    }
    assert_eq!(
        wrong(&format!("hijack: {{cert: {gone}, key: {gone}}}")).len(),
        2,
        "both are told"
    );
    assert_wrong(
        &format!("hijack: {{cert: {cert}}}"),
        "1:16: hijack.key",
        "belong together",
    );
    assert_wrong(
        &format!("proxy: {{tls: {{key: {key}}}}}"),
        "1:20: proxy.tls.cert",
        "belong together",
    );
    assert_wrong(
        "hijack:\n  hosts: [registry.example.org]",
        "2:10: hijack.hosts",
        "neither hijack.cert nor hijack.key",
    );
    let hosts = format!("hijack: {{cert: {cert}, key: {key}, hosts: [a, \"*b\"]}}");
    assert!(wrong(&hosts)[0].contains("hijack.hosts[1]: '*b': a pattern must have the form"));
    // Trust anchors.
    for (file, contains) in [
        (gone, "No such file"),
        (&text, "no PEM certificate"),
        (&broken, "certificate 1 of"),
    ] {
        let text = format!("registries:\n  a: {{ca_file: {file}}}");
        assert_wrong(&text, "2:16: registries.a.ca_file", contains);
    }
    let text = format!("registries: {{a: {{ca_file: {cert}, insecure_http: true}}}}");
    assert_wrong(&text, "1:27: registries.a.ca_file", "has no effect");
}

#[test]
fn an_unusable_cache_directory_is_found() {
    let files = TestFiles::new();
    let open = files.path("open");
    let link = files.path("link");
    fs::create_dir(&open).unwrap();
    fs::set_permissions(&open, fs::Permissions::from_mode(0o1777)).unwrap();
    std::os::unix::fs::symlink(files.0.path(), &link).unwrap();
    let file = files.path("file");
    fs::write(&file, "").unwrap();
    for (dir, contains) in [
        (open, "(mode 1777): chmod 0700"),
        (link, "symbolic link"),
        (file, "not a directory"),
    ] {
        assert_wrong(
            &format!("cache: {{dir: {}}}", dir.display()),
            "1:14: cache.dir",
            contains,
        );
    }
    assert_eq!(
        wrong(&format!(
            "cache: {{dir: {}/none}}",
            files.0.path().display()
        )),
        [""; 0]
    );
}

#[test]
fn a_permission_error_names_the_user() {
    let told = |kind: std::io::ErrorKind| files::describe_read_error(Path::new("/a"), &kind.into());
    let us = rustix::process::geteuid().as_raw();
    assert!(
        told(std::io::ErrorKind::PermissionDenied)
            .starts_with(&format!("/a cannot be read by user {us}: "))
    );
    assert!(told(std::io::ErrorKind::NotFound).starts_with("/a cannot be read: "));
}

#[test]
fn all_problems_are_reported_in_file_order() {
    let text = "\
cache:
  idle: never
  max_size: much
node: {advertise: 0.0.0.0, nmae: a}
secret_file: /nowhere/secret
rules: [{regex: \"[\"}]
peer: {transport: udp, listen: here}
verify: x
verify: y
";
    let env = [
        ("DARTER_PROXY_LISTEN", "nowhere"),
        ("DARTER_PROXI_LISTEN", "a"),
        ("DARTER_RULES", "[]"),
    ];
    let problems = with_env(text, &env).unwrap_err();
    let lines: Vec<_> = problems
        .list()
        .iter()
        .map(|problem| (problem.location.clone(), problem.key.as_str()))
        .collect();
    let at = |line, column| ConfigLocation::File { line, column };
    let variable = |name: &str| ConfigLocation::Environment(name.to_owned());
    assert_eq!(
        lines,
        [
            (at(2, 9), "cache.idle"),
            (at(3, 13), "cache.max_size"),
            (at(4, 19), "node.advertise"),
            (at(4, 28), "node.nmae"),
            (at(5, 14), "secret_file"),
            (at(6, 17), "rules[0].regex"),
            (at(7, 19), "peer.transport"),
            (at(7, 32), "peer.listen"),
            (at(8, 9), "verify"),
            (at(9, 1), "verify"),
            (variable("DARTER_PROXI_LISTEN"), ""),
            (variable("DARTER_PROXY_LISTEN"), "proxy.listen"),
            (variable("DARTER_RULES"), "rules"),
        ]
    );
    assert_eq!(problems.to_string().lines().count(), lines.len());
    assert!(
        problems
            .to_string()
            .contains("DARTER_PROXI_LISTEN: no such setting, did you mean DARTER_PROXY_LISTEN?")
    );
}

#[test]
fn unreadable_files_are_reported() {
    let files = TestFiles::new();
    let load = |path: &Path| {
        Config::load(path, std::iter::empty())
            .unwrap_err()
            .to_string()
    };
    let gone = files.path("gone.yaml");
    assert_eq!(
        load(&gone),
        format!(
            "{0}: {0} cannot be read: No such file or directory (os error 2)",
            gone.display()
        )
    );
    let path = files.write("f.yaml", b"node: {name: \xff}", 0o644);
    assert!(
        load(Path::new(&path)).contains("line 1 is not UTF-8, but probably in an older code page")
    );
    let path = files.write("f.yaml", "#".repeat(2 << 20), 0o644);
    assert!(load(Path::new(&path)).contains("larger than"));
}

#[test]
fn all_addresses_in_use_are_reported() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let also = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().map(|addr| (addr, taken)).unwrap();
    let also = (also.local_addr().unwrap(), also);
    let text = format!(
        "proxy: {{listen: \"{}\"}}\nadmin:\n  listen: \"{}\"",
        taken.0, also.0
    );
    let config = parse(&text).unwrap();
    let told = config.check_ports_bindable(&[]).unwrap_err().to_string();
    let lines: Vec<_> = told.lines().collect();
    assert_eq!(lines.len(), 2, "{told}");
    assert!(
        lines[0].starts_with("f.yaml:1:17: proxy.listen: ") && lines[0].contains("in use"),
        "{told}"
    );
    assert!(
        lines[1].starts_with("f.yaml:3:11: admin.listen: "),
        "{told}"
    );
    let open = [taken.0, also.0];
    config.check_ports_bindable(&open).unwrap();
    drop((taken, also));
    config.check_ports_bindable(&[]).unwrap();
}

#[test]
fn the_peer_port_needs_tcp_unless_quic_only() {
    let files = TestFiles::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let secret = files.write("secret", format!("{}\n", "A".repeat(44)), 0o600);
    for (transport, free) in [("auto", false), ("tcp", false), ("quic", true)] {
        let text = format!(
            "secret_file: {secret}\nproxy: {{listen: \"127.0.0.1:0\"}}\nadmin: {{listen: \
             \"127.0.0.1:0\"}}\ngossip: {{listen: \"127.0.0.1:0\"}}\npeer: {{transport: \
             {transport}, listen: \"127.0.0.1:{port}\"}}"
        );
        let tried = parse(&text).unwrap().check_ports_bindable(&[]);
        assert_eq!(tried.is_ok(), free, "{transport}: {tried:?}");
    }
}

// Security rule S16: secrets are not printed.
#[test]
fn a_secret_in_place_of_its_path_is_refused_without_being_quoted() {
    for text in [
        "admin: {token_file: s3cret}",
        "secret_file: s3cret",
        "registries: {a.example: {via: 'https://b.example', credentials_file: 'user:s3cret'}}",
        "hold: {a: {source: 'hf://org/model', login_file: hf_s3cret}}",
    ] {
        let problems = wrong(text).join("\n");
        assert!(
            problems.contains("not its content") && !problems.contains("s3cret"),
            "{problems}"
        );
    }
}
