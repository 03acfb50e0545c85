//! Leaf certificates, one per intercepted host, signed by the operator's CA.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use darter_common::table::LruTable;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::tls::{CertificatePair, ServerIdentity, TlsError};

/// Lifetime of a leaf. Each start of the agent generates a new key for the leaves, so after a
/// restart a stolen key remains usable for at most this long.
const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// How far a leaf is backdated, for clients (containers, virtual machines) whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(60 * 60);

/// A leaf is replaced this long before it expires, so that a leaf which a client has just got
/// outlasts the handshake or the TLS session.
const REPLACEMENT_MARGIN: Duration = Duration::from_secs(60 * 60);

/// A handshake may reuse a leaf that was minted up to this long after the handshake read the clock.
/// Concurrent handshakes may take the lock of the cached leaves in another order than they have
/// read the clock, and should still share a leaf.
const CLOCK_SLACK: Duration = Duration::from_secs(60);

/// Number of cached leaves. The least recently used is evicted; minting takes well under a
/// millisecond.
const LEAVES_MAX: usize = 100;

/// An unusable CA or leaf. The variants about the CA's certificate and key are configuration
/// errors.
#[derive(Debug, thiserror::Error)]
pub enum LeafError {
    /// The CA's certificate cannot be parsed.
    #[error("the CA certificate cannot be read")]
    Certificate,
    /// The CA's key cannot be parsed.
    #[error("the CA key cannot be read")]
    Key(#[source] rcgen::Error),
    /// The CA's key belongs to another certificate.
    #[error("the CA key does not belong to the CA certificate")]
    OtherKey,
    /// A leaf could not be signed, for example because the host is not a valid certificate name.
    #[error("cannot mint a certificate")]
    Mint(#[source] rcgen::Error),
    /// The TLS library rejected a minted leaf. This is a bug.
    #[error("a minted certificate cannot be used")]
    Unusable(#[source] TlsError),
}

/// A CA that mints leaves.
pub(super) struct LeafIssuer {
    issuer: Issuer<'static, KeyPair>,
    ca_chain: Vec<CertificateDer<'static>>,
    /// The key of all leaves, generated at startup and never stored. It is used in every handshake,
    /// whereas the CA's key only signs certificates.
    leaf_key: KeyPair,
    leaves: LruTable<String, Leaf, LEAVES_MAX>,
}

struct Leaf {
    identity: ServerIdentity,
    /// The period in which handshakes reuse this leaf. It has a start so that, after the clock is
    /// set back, a leaf that now seems to be from the future is replaced.
    reuse_period: Range<SystemTime>,
}

impl LeafIssuer {
    /// Returns the CA, or `None` if the certificate may not issue others.
    pub(super) fn new(pair: &CertificatePair) -> Result<Option<Self>, LeafError> {
        let ca_der = pair.chain.first().ok_or(LeafError::Certificate)?;
        let (_, certificate) =
            X509Certificate::from_der(ca_der).map_err(|_| LeafError::Certificate)?;
        if !certificate.is_ca() {
            return Ok(None);
        }
        let key = KeyPair::try_from(&pair.key).map_err(LeafError::Key)?;
        if key.subject_public_key_info() != certificate.public_key().raw {
            return Err(LeafError::OtherKey);
        }
        let issuer = Issuer::from_ca_cert_der(ca_der, key).map_err(|_| LeafError::Certificate)?;
        let leaf_key =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(LeafError::Mint)?;
        Ok(Some(Self {
            issuer,
            ca_chain: pair.chain.clone(),
            leaf_key,
            leaves: LruTable::default(),
        }))
    }

    /// Returns a cached or newly minted leaf for `host`, which is a name or an address without
    /// brackets.
    pub(super) fn get_or_mint_leaf(
        &self,
        host: &str,
        now: SystemTime,
    ) -> Result<ServerIdentity, LeafError> {
        // Minting is quick and synchronous. Holding the lock lets concurrent handshakes share one
        // leaf.
        let mut leaves = self.leaves.lock();
        if let Some(leaf) = leaves
            .get(host)
            .filter(|leaf| leaf.reuse_period.contains(&now))
        {
            return Ok(leaf.identity.clone());
        }
        let identity = self.mint(host, now)?;
        leaves.put(
            host.to_owned(),
            Leaf {
                identity: identity.clone(),
                reuse_period: now - CLOCK_SLACK..now + LIFETIME - REPLACEMENT_MARGIN,
            },
        );
        Ok(identity)
    }

    fn mint(&self, host: &str, now: SystemTime) -> Result<ServerIdentity, LeafError> {
        let leaf = leaf_params(host, now)?
            .signed_by(&self.leaf_key, &self.issuer)
            .map_err(LeafError::Mint)?;
        let mut chain = vec![leaf.der().clone()];
        chain.extend(self.ca_chain.iter().cloned());
        let key = PrivatePkcs8KeyDer::from(self.leaf_key.serialize_der()).into();
        ServerIdentity::for_tunnel(CertificatePair { chain, key }).map_err(LeafError::Unusable)
    }
}

/// Returns the contents of a new leaf for `host`.
fn leaf_params(host: &str, now: SystemTime) -> Result<CertificateParams, LeafError> {
    // The host becomes the subject alternative name, as an IP address or else as a DNS name.
    let mut params = CertificateParams::new([host.to_owned()]).map_err(LeafError::Mint)?;
    // Clients use only the alternative name. The common name is omitted, because GnuTLS treats
    // it as a host name, for which the CA's name constraints might not allow a certificate.
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "darter");
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + LIFETIME).into();
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    // RFC 5280 requires a unique serial number. By default, rcgen derives it from the key,
    // which all leaves share.
    params.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());
    Ok(params)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use rcgen::BasicConstraints;

    fn ca_pair(key: &KeyPair) -> CertificatePair {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertificatePair {
            chain: vec![params.self_signed(key).unwrap().into()],
            key: key.serialize_der().try_into().unwrap(),
        }
    }

    #[test]
    fn a_leaf_is_reused_until_it_nearly_expires() {
        let issuer = LeafIssuer::new(&ca_pair(&KeyPair::generate().unwrap()))
            .unwrap()
            .unwrap();
        let now = SystemTime::now();
        let first = issuer.get_or_mint_leaf("a.example", now).unwrap();
        // A leaf is reused for `LIFETIME - REPLACEMENT_MARGIN`, which is 23 hours.
        assert!(
            first.ptr_eq(
                &issuer
                    .get_or_mint_leaf("a.example", now + Duration::from_secs(22 * 3600))
                    .unwrap()
            )
        );
        assert!(!first.ptr_eq(&issuer.get_or_mint_leaf("b.example", now).unwrap()));
        assert!(
            !first.ptr_eq(
                &issuer
                    .get_or_mint_leaf("a.example", now + Duration::from_secs(23 * 3600))
                    .unwrap()
            )
        );
    }

    #[test]
    fn each_leaf_has_a_serial_number_of_its_own() {
        let now = SystemTime::now();
        let serial = || {
            leaf_params("a.example", now)
                .unwrap()
                .serial_number
                .unwrap()
        };
        assert_ne!(serial(), serial());
    }

    #[test]
    fn a_leaf_from_the_future_is_replaced() {
        let pair = ca_pair(&KeyPair::generate().unwrap());
        let issuer = LeafIssuer::new(&pair).unwrap().unwrap();
        let now = SystemTime::now();
        let from_future = issuer
            .get_or_mint_leaf("a.example", now + 2 * BACKDATE)
            .unwrap();
        assert!(!from_future.ptr_eq(&issuer.get_or_mint_leaf("a.example", now).unwrap()));
    }

    /// Checks the median, so that a busy machine does not fail the test.
    #[test]
    fn a_leaf_is_minted_within_five_milliseconds() {
        let issuer = LeafIssuer::new(&ca_pair(&KeyPair::generate().unwrap()))
            .unwrap()
            .unwrap();
        let now = SystemTime::now();
        let mut mint_times: Vec<Duration> = (0..99)
            .map(|host| {
                let start = std::time::Instant::now();
                issuer
                    .get_or_mint_leaf(&format!("h{host}.example"), now)
                    .unwrap();
                start.elapsed()
            })
            .collect();
        mint_times.sort_unstable();
        // Of the 99 sorted times, index 49 is the median and index 98 the maximum.
        println!(
            "a leaf is minted in {:?}, at the most in {:?}",
            mint_times[49], mint_times[98]
        );
        assert!(
            mint_times[49] <= Duration::from_millis(5),
            "{:?}",
            mint_times[49]
        );
    }

    #[test]
    fn the_cache_of_leaves_is_bounded() {
        let issuer = LeafIssuer::new(&ca_pair(&KeyPair::generate().unwrap()))
            .unwrap()
            .unwrap();
        let now = SystemTime::now();
        let first = issuer.get_or_mint_leaf("h.example", now).unwrap();
        for host in 0..LEAVES_MAX {
            issuer
                .get_or_mint_leaf(&format!("h{host}.example"), now)
                .unwrap();
        }
        assert_eq!(issuer.leaves.lock().len(), LEAVES_MAX);
        assert!(!first.ptr_eq(&issuer.get_or_mint_leaf("h.example", now).unwrap()));
    }

    #[test]
    fn a_non_ca_is_distinguished_from_an_invalid_pair() {
        let key = KeyPair::generate().unwrap();
        let non_ca = CertificateParams::new(["a.example".to_owned()])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        let non_ca = CertificatePair {
            chain: vec![non_ca.into()],
            key: key.serialize_der().try_into().unwrap(),
        };
        assert!(LeafIssuer::new(&non_ca).unwrap().is_none());
        let mut invalid = ca_pair(&key);
        invalid.key = KeyPair::generate()
            .unwrap()
            .serialize_der()
            .try_into()
            .unwrap();
        assert!(matches!(
            LeafIssuer::new(&invalid),
            Err(LeafError::OtherKey)
        ));
        invalid.key = PrivatePkcs8KeyDer::from(b"nonsense".to_vec()).into();
        assert!(matches!(LeafIssuer::new(&invalid), Err(LeafError::Key(_))));
        invalid.chain = vec![b"nonsense".to_vec().into()];
        assert!(matches!(
            LeafIssuer::new(&invalid),
            Err(LeafError::Certificate)
        ));
    }
}
