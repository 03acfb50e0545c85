//! Throwaway CAs for `darter demo` and for tests: one for the registry that they run, and one per
//! agent for TLS interception, which the configuration calls `hijack`.
//!
//! A real node's CA comes from `darter gen-ca`.

use std::fmt;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

/// The CIDR prefix lengths with which a name constraint permits a single address.
const IPV4_BITS: u8 = 32;
const IPV6_BITS: u8 = 128;

/// A certificate could not be created, because of a bug or an invalid host name.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// rcgen has rejected a host name or a key.
    #[error("cannot make a certificate")]
    Certificate(#[from] rcgen::Error),
    /// The TLS library rejected the certificate.
    #[error("cannot use the certificate")]
    Tls(#[from] rustls::Error),
}

/// A certificate authority for a few hosts.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    key_pem: String,
}

impl CertificateAuthority {
    /// Creates an authority with the common name `name`. Its critical name constraint lists
    /// `hosts`, which are host names or IP addresses without ports. The constraint admits
    /// subdomains, and applies only to the types of name that it lists.
    ///
    /// # Errors
    /// Fails if a host is not ASCII.
    pub fn new(name: &str, hosts: &[&str]) -> Result<Self, AuthorityError> {
        // This call only validates `hosts`. rcgen returns an error for an invalid name in a
        // certificate, but would panic on one in a constraint.
        CertificateParams::new(Vec::from_iter(hosts.iter().copied().map(str::to_owned)))?;
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name.push(DnType::CommonName, name);
        let intermediate_cas_max = 0;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(intermediate_cas_max));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: hosts.iter().map(|host| permitted_subtree(host)).collect(),
            excluded_subtrees: Vec::new(),
        });
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?;
        let certificate_pem = certificate.pem();
        let key_pem = key.serialize_pem();
        Ok(Self {
            certificate: certificate.der().clone(),
            certificate_pem,
            key_pem,
            issuer: Issuer::new(params, key),
        })
    }

    /// Returns the certificate as PEM, for a registry's `ca_file` in the configuration, for
    /// `hijack.cert`, or for a client's trust store.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the private key as PEM. Write it with mode 0600.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Returns a TLS server configuration with a new certificate for `host`.
    ///
    /// # Errors
    /// Fails if `host` is not ASCII.
    pub fn server_config(&self, host: &str) -> Result<Arc<rustls::ServerConfig>, AuthorityError> {
        let mut params = CertificateParams::new(vec![host.to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, host);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let leaf = params.signed_by(&key, &self.issuer)?;
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let mut config = rustls::ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![leaf.der().clone()], key)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }

    /// Returns a TLS client configuration that trusts only this authority.
    ///
    /// # Errors
    /// Fails if the TLS library rejects the certificate.
    pub fn client_config(&self) -> Result<Arc<rustls::ClientConfig>, AuthorityError> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.certificate.clone())?;
        let mut config = rustls::ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateAuthority")
    }
}

/// Returns the name constraint that permits `host`.
fn permitted_subtree(host: &str) -> GeneralSubtree {
    match host.parse() {
        Ok(std::net::IpAddr::V4(address)) => {
            GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(address.into(), IPV4_BITS))
        }
        Ok(std::net::IpAddr::V6(address)) => {
            GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(address.into(), IPV6_BITS))
        }
        Err(_) => GeneralSubtree::DnsName(host.to_owned()),
    }
}

fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}
