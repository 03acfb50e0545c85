//! `darter gen-ca` and `darter secret`: generate key material.
//!
//! The CA signs leaf certificates for hijacked hosts on one node. Critical name constraints
//! restrict it to those hosts. A stolen CA therefore only exposes that node's pulls from those
//! hosts.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, anyhow, bail};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use darter_config::{HostPattern, host};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, GeneralSubtree,
    IsCa, KeyPair, KeyUsagePurpose, NameConstraints, PKCS_ECDSA_P256_SHA256,
};

use super::args::GenCaArgs;
use super::file;

/// The file name of the certificate.
pub const CERT_FILE: &str = "ca.crt";

/// The file name of the key.
pub const KEY_FILE: &str = "ca.key";

/// The length of a secret, the same as an AES-256 key.
const SECRET_BYTES: usize = 32;

/// How far a CA's validity is backdated, to allow for clock skew and wrong time zones.
const BACKDATE: Duration = Duration::from_secs(24 * 60 * 60);

/// Only its owner may read a key.
const KEY_MODE: u32 = 0o600;

/// Creates `ca.crt` and `ca.key` in a directory. Only the owner can read the key.
///
/// # Errors
/// Fails if a CA exists and `--overwrite` is not set, or if a file cannot be written. An existing
/// key is then left intact.
pub fn gen_ca(args: &GenCaArgs) -> anyhow::Result<()> {
    let (cert, key) = (args.out.join(CERT_FILE), args.out.join(KEY_FILE));
    fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot write {}", args.out.display()))?;
    if !args.overwrite
        && let Some(existing) = [&cert, &key]
            .into_iter()
            .find(|path| path.symlink_metadata().is_ok())
    {
        let existing = existing.display();
        bail!(
            "{existing} exists already; --overwrite replaces it and invalidates the certificates \
             that it signed"
        );
    }
    let authority = authority(&args.hosts, args.days, &host::name(), SystemTime::now());
    let (cert_pem, key_pem) = authority.context("cannot create the certificate")?;
    let write_error = || format!("cannot write the CA in {}", args.out.display());
    let new_cert = file::stage(&cert, &cert_pem, file::PUBLIC_MODE).with_context(write_error)?;
    let new_key = file::stage(&key, &key_pem, KEY_MODE).with_context(write_error)?;
    // The key is replaced last, because the old certificate has copies in trust stores.
    file::persist(new_cert, &cert, args.overwrite).with_context(write_error)?;
    file::persist(new_key, &key, args.overwrite).with_context(write_error)
}

/// Generates a cluster secret in the format of a secret file.
///
/// # Errors
/// Fails if the system's random number generator fails.
pub fn secret() -> anyhow::Result<String> {
    let mut bytes = [0; SECRET_BYTES];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| anyhow!("the system's random number generator failed"))?;
    Ok(STANDARD.encode(bytes))
}

/// Generates a CA for `hosts` on `node`. Returns the certificate and the key as PEM.
fn authority(
    hosts: &[HostPattern],
    days: u32,
    node: &str,
    now: SystemTime,
) -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut params = CertificateParams::default();
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + now + Duration::from_secs(u64::from(days) * 24 * 60 * 60);
    params.distinguished_name = DistinguishedName::new();
    // The node name distinguishes a cluster's CAs in a trust store.
    params
        .distinguished_name
        .push(DnType::CommonName, format!("darter CA of {node}"));
    // Sign leaves only, because an intermediate CA could be passed on.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.name_constraints = Some(constraints(hosts));
    let certificate = params.self_signed(&key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Returns name constraints that permit only `hosts`. They are always critical.
///
/// A name type without a permitted subtree is unconstrained (RFC 5280 section 4.2.1.10). Any type
/// that `hosts` does not use is therefore excluded entirely.
fn constraints(hosts: &[HostPattern]) -> NameConstraints {
    let mut permitted = Vec::new();
    let (mut names, mut addresses) = (false, false);
    for pattern in hosts {
        let host = &pattern.host.host;
        let subtree = match host.parse::<IpAddr>() {
            Ok(ip) => {
                addresses = true;
                GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(
                    ip,
                    if ip.is_ipv4() { 32 } else { 128 },
                ))
            }
            Err(_) => {
                names = true;
                // A name also covers its subdomains. No narrower constraint exists.
                GeneralSubtree::DnsName(host.clone())
            }
        };
        if !permitted.contains(&subtree) {
            permitted.push(subtree);
        }
    }
    let mut excluded = Vec::new();
    if !names {
        excluded.push(GeneralSubtree::DnsName(String::new()));
    }
    if !addresses {
        for all in [
            IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::from(Ipv6Addr::UNSPECIFIED),
        ] {
            excluded.push(GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(
                all, 0,
            )));
        }
    }
    NameConstraints {
        permitted_subtrees: permitted,
        excluded_subtrees: excluded,
    }
}

#[cfg(test)]
mod tests;
