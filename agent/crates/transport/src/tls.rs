//! Mutual TLS 1.3 with the certificates from [`identity`]. Nothing weaker is accepted.
//!
//! The standard verifiers check a name and a chain to a trust anchor. Here, a certificate instead
//! carries a *membership tag*, which proves that its owner knows the cluster's secret. So each side
//! uses a custom verifier, which checks that tag. TLS sessions are never resumed, because
//! resumption would skip the certificate and the check of the member's identity.

use std::sync::{Arc, OnceLock};

use darter_swarm::identity::{ClusterKeys, NodeKey};
use darter_tracker::NodeId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConfig, Resumption};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ServerConfig};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    PeerIncompatible, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, alg_id};

use super::identity::{self, CertificateRefusal, CertifyError, TlsCredentials};

/// The protocol and its version. Incompatible agents fail at the handshake.
pub(super) const ALPN: &[u8] = b"darter/2";

/// Builds the TLS configurations of one agent. Any failure to build one is reported as a
/// `CertifyError`, like a failure to create the agent's certificate.
#[derive(Debug)]
pub(super) struct TlsConfigs {
    keys: Arc<ClusterKeys>,
    provider: Arc<CryptoProvider>,
    /// This agent's certificate and private key.
    certified_key: Arc<SingleCertAndKey>,
}

/// Receives the reason why this node has rejected the certificate of a peer that it has dialled.
/// The failed handshake itself reports only a TLS alert.
pub(super) type RefusalSlot = Arc<OnceLock<CertificateRefusal>>;

impl TlsConfigs {
    /// Creates configurations that authenticate `node` as a member of the cluster of `keys`.
    pub(super) fn new(keys: Arc<ClusterKeys>, node: &NodeKey) -> Result<Self, CertifyError> {
        Self::with_credentials(keys, identity::create_tls_credentials(node)?)
    }

    pub(super) fn with_credentials(
        keys: Arc<ClusterKeys>,
        credentials: TlsCredentials,
    ) -> Result<Self, CertifyError> {
        // Prefer AES-128-GCM. It is the cheapest cipher on a CPU with AES instructions, and QUIC
        // needs it for its first packets anyway.
        let provider = CryptoProvider {
            cipher_suites: vec![
                aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256,
                aws_lc_rs::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
            ],
            kx_groups: vec![aws_lc_rs::kx_group::X25519],
            ..aws_lc_rs::default_provider()
        };
        let key = provider
            .key_provider
            .load_private_key(credentials.key)
            .map_err(|_| CertifyError)?;
        let certified_key = CertifiedKey::new(vec![credentials.certificate], key);
        Ok(Self {
            keys,
            provider: Arc::new(provider),
            certified_key: Arc::new(certified_key.into()),
        })
    }

    /// Returns the configuration for accepted connections. Its handshake rejects any dialler
    /// without a member's certificate.
    pub(super) fn server_config(&self) -> Result<ServerConfig, CertifyError> {
        let dialled = None;
        let verifier = self.verifier(dialled);
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|_| CertifyError)?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(self.certified_key.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// Returns the configuration for dialling the member `expected`. A handshake with any other
    /// member fails. Also returns a slot that receives the reason if the peer's certificate is
    /// rejected.
    pub(super) fn client_config(
        &self,
        expected: NodeId,
    ) -> Result<(ClientConfig, RefusalSlot), CertifyError> {
        let refusal_slot = RefusalSlot::default();
        let verifier = self.verifier(Some((expected, refusal_slot.clone())));
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|_| CertifyError)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(self.certified_key.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_early_data = false;
        config.enable_sni = false;
        Ok((config, refusal_slot))
    }

    /// Returns the peer of a completed handshake, given the certificates that it presented.
    pub(super) fn peer_identity(
        &self,
        peer_certificates: &[CertificateDer<'_>],
    ) -> Result<NodeId, CertificateRefusal> {
        let (certificate, intermediates) = peer_certificates
            .split_first()
            .ok_or(CertificateRefusal::Unreadable)?;
        Ok(identity::verify_member(&self.keys, certificate, intermediates)?.node())
    }

    fn verifier(&self, dialled: Option<(NodeId, RefusalSlot)>) -> MemberVerifier {
        MemberVerifier {
            keys: self.keys.clone(),
            provider: self.provider.clone(),
            dialled,
        }
    }
}

/// Accepts any member of the cluster, or only the one that was dialled.
#[derive(Debug)]
struct MemberVerifier {
    keys: Arc<ClusterKeys>,
    provider: Arc<CryptoProvider>,
    /// On the dialling side, the expected member and the slot for the reason of a rejection.
    dialled: Option<(NodeId, RefusalSlot)>,
}

impl MemberVerifier {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let refusal = match (
            identity::verify_member(&self.keys, certificate, intermediates),
            &self.dialled,
        ) {
            (Ok(member), Some((expected, _))) if *expected != member.node() => {
                CertificateRefusal::WrongMember {
                    expected: *expected,
                    found: member.node(),
                }
            }
            (Ok(_), _) => return Ok(()),
            (Err(refusal), _) => refusal,
        };
        if let Some((_, refusal_slot)) = &self.dialled {
            // `set` cannot fail, because each dial has its own slot, and verifies one certificate.
            let _ = refusal_slot.set(refusal);
        }
        Err(Error::InvalidCertificate(CertificateError::Other(
            OtherError(Arc::new(refusal)),
        )))
    }
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates)
            .map(|()| ServerCertVerified::assertion())
    }

    /// Never runs, over QUIC or TCP, because only TLS 1.3 is enabled.
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls13RequiredForQuic.into())
    }

    /// Verifies the handshake's signature with the key whose membership tag was checked. The checks
    /// of the tag and of the signature both take the key from
    /// `identity::parse_unverified_identity`. If rustls parsed the certificate itself, a crafted
    /// one could show the two parsers different keys.
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if signature.scheme != SignatureScheme::ED25519 {
            return Err(CertificateError::BadEncoding.into());
        }
        let claimed_identity = identity::parse_unverified_identity(certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        let spki = rustls::sign::public_key_to_spki(&alg_id::ED25519, claimed_identity.public_key);
        verify_tls13_signature_with_raw_key(
            message,
            &spki,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

impl ClientCertVerifier for MemberVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls13RequiredForQuic.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
