//! Builds the HTTP client with which `darter get` asks the upstream directly, without the agent.
//! That client trusts the system's CAs and those of `--cacerts`. With `--insecure`, it verifies no
//! certificate.
//!
//! The agent always verifies certificates and never uses this module.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::sync::Arc;

use darter_config as config;
use darter_metrics::Metrics;
use darter_upstream::dial::proxies::Proxies;
use darter_upstream::dial::tls::RegistryTls;
use darter_upstream::{Upstream, UpstreamSettings};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::options::{AgentChoice, GetOptions, SourceUrl};

/// The default port on which an agent serves its clients.
const DEFAULT_AGENT_PORT: u16 = 65001;

/// Accepts any certificate. The server only has to prove that it has the certificate's private key.
#[derive(Debug)]
struct InsecureVerifier(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// Builds the client for direct requests to the upstream.
pub(super) fn build_upstream_client(
    options: &GetOptions,
    source: &SourceUrl,
) -> anyhow::Result<Upstream> {
    let tls = if options.insecure {
        RegistryTls::verified_by(Arc::new(InsecureVerifier(
            default_provider().signature_verification_algorithms,
        )))?
    } else {
        let extra_cas: Result<Vec<_>, _> = options
            .cacerts
            .iter()
            .map(|file| config::read_ca_certificates(file))
            .collect();
        RegistryTls::trusting_for_all_registries(extra_cas.map_err(anyhow::Error::msg)?.concat())?
    };
    // Direct requests must not go through the agent, even if the environment names the agent as the
    // HTTP proxy.
    let agent_port = match &options.agent {
        AgentChoice::At(address) => address
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok()),
        AgentChoice::None => None,
    };
    // `Upstream` refuses to connect to its `own_listen_addresses`. Giving it the agent's addresses
    // there keeps direct requests away from the agent. There is one exception: the user may
    // download a model with the agent's endpoint `/hf` as its hub. The agent is then the upstream
    // and must be reachable, so `own_listen_addresses` stays empty, and no HTTP proxy is used.
    let (agent_addresses, proxies) = if source.is_model_at_agent_endpoint(&options.agent) {
        (Vec::new(), Proxies::none())
    } else {
        // The unspecified address stands for all addresses of this machine. With `--agent none`, an
        // agent may still listen at the default port.
        let port = agent_port.unwrap_or(DEFAULT_AGENT_PORT);
        let agent_addresses = vec![(Ipv6Addr::UNSPECIFIED, port).into()];
        let proxies = Proxies::from_environment(&agent_addresses);
        (agent_addresses, proxies)
    };
    // `Upstream` refuses loopback and link-local addresses, except for the hosts that its settings
    // allow. The URL's host is allowed, because the user has named it.
    let allowed_hosts: BTreeSet<_> = source
        .url
        .host_str()
        .and_then(|host| host.parse().ok())
        .into_iter()
        .collect();
    let settings = UpstreamSettings {
        own_listen_addresses: agent_addresses,
        hosts_allowed_local_addresses: allowed_hosts,
        ..UpstreamSettings::default()
    };
    Ok(Upstream::with_tls(
        proxies,
        settings,
        tls,
        Arc::new(Metrics::default()),
    ))
}
