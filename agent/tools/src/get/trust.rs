//! Whom one call believes: its way to the source, with the CAs that the caller names or, if he insists, with none.
//!
//! The agent always verifies, and nothing of it uses this module.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::sync::Arc;

use darter_common::metrics::Metrics;
use darter_config as config;
use darter_upstream::dial::proxies::Proxies;
use darter_upstream::dial::tls::RegistryTls;
use darter_upstream::{Settings, Upstream};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use url::Url;

use super::options::{Agent, Options};

/// The port of an agent that nobody has configured otherwise.
const AGENT_PORT: u16 = 65001;

/// Lets every server be. It proves only that it has the key of the certificate that it shows.
#[derive(Debug)]
struct Anybody(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for Anybody {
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
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, shown, signed, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, shown, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// The way to the source itself.
pub(super) fn upstream(options: &Options, url: &Url) -> anyhow::Result<Upstream> {
    let tls = if options.insecure {
        RegistryTls::verified_by(Arc::new(Anybody(
            default_provider().signature_verification_algorithms,
        )))?
    } else {
        let own: Result<Vec<_>, _> = options
            .cacerts
            .iter()
            .map(|file| config::authorities(file))
            .collect();
        RegistryTls::trusting(own.map_err(anyhow::Error::msg)?.concat())?
    };
    // Straight to the source does not lead through the agent, even where the environment names it as the proxy for all.
    let agent = match &options.agent {
        Agent::At(address) => address
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok()),
        Agent::None => None,
    };
    let listeners = vec![(Ipv6Addr::UNSPECIFIED, agent.unwrap_or(AGENT_PORT)).into()];
    let proxies = Proxies::from_environment(&listeners);
    let local_hosts: BTreeSet<_> = url
        .host_str()
        .and_then(|host| host.parse().ok())
        .into_iter()
        .collect();
    let settings = Settings {
        listeners,
        local_hosts,
        ..Settings::default()
    };
    Ok(Upstream::with_tls(
        proxies,
        settings,
        tls,
        Arc::new(Metrics::default()),
    ))
}
