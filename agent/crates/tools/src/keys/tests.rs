//! Tests the CA with x509-parser for its contents, with the agent's configuration for client trust,
//! and with openssl if it is installed.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use darter_config::Config;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::*;

fn args(out: &Path, hosts: &str) -> GenCaArgs {
    let hosts = hosts.split(',').map(|host| host.parse().unwrap()).collect();
    GenCaArgs {
        out: out.to_owned(),
        hosts,
        days: 3650,
        overwrite: false,
    }
}

/// Returns the error from generating a CA in `out`.
fn refused(out: &Path) -> String {
    gen_ca(&args(out, "b.org")).unwrap_err().to_string()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

/// Returns whether clients accept the CA's leaf for a host. If not, the agent's configuration
/// warns.
fn believed(dir: &Path, host: &str) -> bool {
    let dir = dir.display();
    let text =
        format!("hijack: {{cert: {dir}/{CERT_FILE}, key: {dir}/{KEY_FILE}, hosts: ['{host}']}}");
    let warnings = Config::parse("f", &text, std::iter::empty())
        .unwrap()
        .warnings;
    !warnings
        .iter()
        .any(|warning| warning.contains("is not among the names"))
}

#[test]
fn the_ca_declares_its_purpose() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("new/folder");
    gen_ca(&args(
        &out,
        "registry.example.org,*.corp.example.org:5000,10.77.0.1,registry.example.org:443",
    ))
    .unwrap();
    assert_eq!(
        (mode(&out.join(KEY_FILE)), mode(&out.join(CERT_FILE))),
        (0o600, 0o644)
    );

    let der = CertificateDer::from_pem_file(out.join(CERT_FILE)).unwrap();
    let (_, ca) = X509Certificate::from_der(&der).unwrap();
    let basic = ca.basic_constraints().unwrap().unwrap();
    assert!(basic.critical && basic.value.ca);
    assert_eq!(basic.value.path_len_constraint, Some(0));
    let usage = ca.key_usage().unwrap().unwrap();
    assert!(usage.critical && usage.value.key_cert_sign() && !usage.value.digital_signature());
    let constraints = ca.name_constraints().unwrap().unwrap();
    assert!(constraints.critical);
    let shown = |list: &Option<Vec<x509_parser::extensions::GeneralSubtree<'_>>>| {
        list.iter()
            .flatten()
            .map(|subtree| subtree.base.to_string())
            .collect::<Vec<_>>()
    };
    let permitted = shown(&constraints.value.permitted_subtrees);
    assert_eq!(permitted.len(), 3, "{permitted:?}");
    assert_eq!(
        permitted[..2],
        ["DNSName(registry.example.org)", "DNSName(corp.example.org)"]
    );
    assert!(constraints.value.excluded_subtrees.is_none());
    assert_eq!(
        ca.iter_extensions()
            .filter(|ext| matches!(ext.parsed_extension(), ParsedExtension::NameConstraints(_)))
            .count(),
        1
    );
    let lifetime = ca.validity().not_after.timestamp() - ca.validity().not_before.timestamp();
    assert_eq!(lifetime, 3651 * 24 * 60 * 60);
    assert!(ca.validity().is_valid());
    // The key matches, by the same check that the agent uses.
    let key = PrivateKeyDer::from_pem_file(out.join(KEY_FILE)).unwrap();
    rustls::sign::CertifiedKey::from_der(vec![der.clone()], key, &default_provider()).unwrap();
}

#[test]
fn clients_accept_leaves_only_for_permitted_hosts() {
    for (hosts, good, bad) in [
        (
            "registry.example.org,*.corp.example.org",
            &["registry.example.org", "a.corp.example.org"][..],
            &[
                "example.org",
                "registry.example.com",
                "10.77.0.1",
                "fd00::1",
            ][..],
        ),
        (
            "10.77.0.1",
            &["10.77.0.1"][..],
            &["10.77.0.2", "registry.example.org", "fd00::1"][..],
        ),
        (
            "fd00::1,a.org",
            &["fd00::1", "a.org"][..],
            &["fd00::2", "10.77.0.1", "b.org"][..],
        ),
        (
            "a.org,*.b.org,10.0.0.1",
            &["a.org", "x.a.org", "*.b.org", "y.b.org", "10.0.0.1"][..],
            &["b.com", "10.0.0.2", "fd00::1", "xa.org"][..],
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        gen_ca(&args(dir.path(), hosts)).unwrap();
        for name in good {
            assert!(believed(dir.path(), name), "{hosts}: {name}");
        }
        for name in bad {
            assert!(!believed(dir.path(), name), "{hosts}: {name}");
        }
    }
}

#[test]
fn openssl_reads_it_too() {
    let dir = tempfile::tempdir().unwrap();
    gen_ca(&args(dir.path(), "registry.example.org,10.77.0.1")).unwrap();
    let cert = dir.path().join(CERT_FILE);
    let Ok(out) = Command::new("openssl")
        .args(["x509", "-noout", "-text", "-in"])
        .arg(&cert)
        .output()
    else {
        return; // Not installed; the tests above need nothing.
    };
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    for expected in [
        "CA:TRUE, pathlen:0",
        "Name Constraints: critical",
        "DNS:registry.example.org",
        "IP:10.77.0.1/255.255.255.255",
        "prime256v1",
    ] {
        assert!(text.contains(expected), "{expected} is missing in\n{text}");
    }
}

#[test]
fn an_existing_ca_is_only_replaced_with_overwrite() {
    let dir = tempfile::tempdir().unwrap();
    let cert = dir.path().join(CERT_FILE);
    let key = dir.path().join(KEY_FILE);
    gen_ca(&args(dir.path(), "a.org")).unwrap();
    let before = (fs::read(&cert).unwrap(), fs::read(&key).unwrap());
    assert!(refused(dir.path()).starts_with(&format!("{} exists already", cert.display())));
    assert_eq!(before, (fs::read(&cert).unwrap(), fs::read(&key).unwrap()));
    // Either file causes a refusal, and the other is not created.
    fs::remove_file(&cert).unwrap();
    assert!(refused(dir.path()).starts_with(&format!("{} exists already", key.display())));
    assert!(!cert.exists());
    // `--overwrite` replaces both, and the key is private even if the old one was not.
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    gen_ca(&GenCaArgs {
        overwrite: true,
        ..args(dir.path(), "b.org")
    })
    .unwrap();
    assert_ne!(before.1, fs::read(&key).unwrap());
    assert_eq!(mode(&key), 0o600);
    assert!(believed(dir.path(), "b.org"));
    let left: Vec<_> = fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(left.len(), 2, "{left:?}");
}

#[test]
fn the_earlier_certificate_verifies_the_leaves_of_its_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let cert = dir.path().join(CERT_FILE);
    let key = KeyPair::generate().unwrap();
    let mut args = args(dir.path(), "a.org");
    let name = "darter CA of a renamed host";
    let earlier = ca_certificate(&args.hosts, 1, name, &key, SystemTime::now()).unwrap();
    fs::write(&cert, &earlier).unwrap();
    atomic_file::write(
        &dir.path().join(KEY_FILE),
        &key.serialize_pem(),
        KEY_MODE,
        false,
    )
    .unwrap();
    args.hosts.push("b.org".parse().unwrap());
    args.overwrite = true;
    gen_ca(&args).unwrap();
    assert!(believed(dir.path(), "b.org"));
    let later = CertificateDer::from_pem_file(&cert).unwrap();
    assert_eq!(generated_ca_common_name(&later).unwrap(), name);
    fs::write(&cert, earlier).unwrap();
    assert!(believed(dir.path(), "a.org") && !believed(dir.path(), "b.org"));
}

#[test]
fn a_failed_overwrite_leaves_the_old_key() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(KEY_FILE), "old").unwrap();
    fs::create_dir(dir.path().join(CERT_FILE)).unwrap();
    let args = GenCaArgs {
        overwrite: true,
        ..args(dir.path(), "registry.example.org")
    };
    assert!(gen_ca(&args).is_err());
    assert_eq!(fs::read(dir.path().join(KEY_FILE)).unwrap(), b"old");
}

#[test]
fn an_unwritable_directory_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    assert!(refused(&file).starts_with("cannot write "));
}

#[test]
fn a_secret_is_one_line_of_32_random_bytes() {
    let one = generate_cluster_secret().unwrap();
    let other = generate_cluster_secret().unwrap();
    assert_eq!(STANDARD.decode(&one).unwrap().len(), SECRET_BYTES);
    assert!(!one.contains('\n'));
    assert_ne!(one, other);
}
