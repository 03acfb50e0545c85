//! Checks whether clients will accept the agent's certificates for the hosts whose TLS it
//! intercepts.
//!
//! Its findings are only warnings. A proxy that does not start fails every pull, while a wrong CA
//! only affects the intercepted hosts.

use std::error::Error;
use std::sync::Arc;

use darter_common::host::HostPattern;
use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::types::TlsIdentity;

/// Returns the reasons for which clients would reject `identity` for `hosts`.
pub(super) fn warnings(identity: &TlsIdentity, hosts: &[HostPattern]) -> Vec<String> {
    let file = identity.cert_file.display();
    let Some(first) = identity.chain.first() else {
        return Vec::new();
    };
    let Ok((_, certificate)) = X509Certificate::from_der(first) else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    for host in hosts {
        let name = &host.host.host;
        // A pattern `*.suffix` is tested with the sample name `any.suffix`.
        let name = if host.matches_subdomains {
            format!("any.{name}")
        } else {
            name.clone()
        };
        let verified = if certificate.is_ca() {
            verify_signed_leaf(identity, first, name)
        } else {
            verify_name(first, name)
        };
        if verified.is_err() {
            warnings.push(format!(
                "hijack.hosts: {host} is not among the names that {file} covers; clients will \
                 refuse it"
            ));
        }
    }
    warnings
}

/// Checks that a certificate is valid for a name.
fn verify_name(certificate: &CertificateDer<'_>, name: String) -> Result<(), Box<dyn Error>> {
    Ok(verify_server_name(
        &ParsedCertificate::try_from(certificate)?,
        &ServerName::try_from(name)?,
    )?)
}

/// Checks that a client that trusts the CA accepts a leaf that it signs for a name.
fn verify_signed_leaf(
    identity: &TlsIdentity,
    ca: &CertificateDer<'static>,
    name: String,
) -> Result<(), Box<dyn Error>> {
    let issuer = Issuer::from_ca_cert_der(ca, KeyPair::try_from(identity.key.expose())?)?;
    let leaf = CertificateParams::new([name.clone()])?.signed_by(&KeyPair::generate()?, &issuer)?;
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone())?;
    let client =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(default_provider()))
            .build()?;
    client.verify_server_cert(
        leaf.der(),
        &[],
        &ServerName::try_from(name)?,
        &[],
        UnixTime::now(),
    )?;
    Ok(())
}
