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

/// Returns the reasons for which clients would reject `identity` for `hosts`, and the *uncovered*
/// hosts: those that the CA's name constraints exclude. The agent tunnels uncovered hosts without
/// interception. A pattern `*.suffix` never counts as uncovered.
pub(super) fn warnings_and_excluded_hosts(
    identity: &TlsIdentity,
    hosts: &[HostPattern],
) -> (Vec<String>, Vec<HostPattern>) {
    let file = identity.cert_file.display();
    let mut warnings = Vec::new();
    let mut uncovered = Vec::new();
    let Some(first) = identity.chain.first() else {
        return (warnings, uncovered);
    };
    let Ok((_, certificate)) = X509Certificate::from_der(first) else {
        return (warnings, uncovered);
    };
    let has_constraints = matches!(certificate.name_constraints(), Ok(Some(_)));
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
        let Err(error) = verified else { continue };
        // An error from rustls counts as a rejection of the name. Any other error, such as a
        // failure to sign the leaf, says nothing about the name constraints.
        let is_excluded = has_constraints && error.is::<rustls::Error>();
        // A pattern `*.suffix` stays intercepted, because the CA may cover names other than the
        // sample. So does a host that a static certificate (one that is no CA) does not name,
        // because that certificate still serves clients that do not verify it.
        let outcome = if is_excluded && !host.matches_subdomains {
            uncovered.push(host.clone());
            "the agent tunnels it"
        } else {
            "clients will refuse it"
        };
        warnings.push(format!(
            "hijack.hosts: {host} is not among the names that {file} covers; {outcome}"
        ));
    }
    (warnings, uncovered)
}

/// Checks that a certificate is valid for a name.
fn verify_name(certificate: &CertificateDer<'_>, name: String) -> Result<(), Box<dyn Error>> {
    Ok(verify_server_name(
        &ParsedCertificate::try_from(certificate)?,
        &ServerName::try_from(name)?,
    )?)
}

/// Signs a leaf for `name` with the CA, and checks that a client that trusts the CA accepts it.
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
