//! Reads the files that a configuration refers to: secrets, certificates and keys.
//!
//! Messages name the file and line, but never quote the contents.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use darter_swarm::identity::SECRET_BYTES_MIN;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::text;
use super::types::{Redacted, TlsIdentity};

/// The size limit for a file with the cluster's secrets or the admin token. It is enough for all
/// the secrets that the file has during a rotation.
const SECRET_FILE_BYTES_MAX: u64 = 64 * 1024;

/// The minimum length of the admin token, long enough to resist guessing.
const TOKEN_BYTES_MIN: usize = 16;

/// The size limit for a PEM file, several times the size of an operating system's CA bundle.
const PEM_FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The world read and write bits.
const WORLD_READ_WRITE: u32 = 0o006;

/// The group write bit, which is forbidden for private keys. Group read is allowed, because the
/// files of a Kubernetes Secret belong to root and to the agent's group, through which the agent
/// reads them.
const GROUP_WRITE: u32 = 0o020;

/// Reads a file's secrets, one per line in base64, or returns all of its problems.
pub(super) fn read_secrets_file(path: &Path) -> Result<Vec<Redacted<Vec<u8>>>, Vec<String>> {
    let (bytes, mode) =
        read_with_mode(path, SECRET_FILE_BYTES_MAX).map_err(|message| vec![message])?;
    let mut problems: Vec<String> = permission_problem(path, mode, WORLD_READ_WRITE)
        .into_iter()
        .collect();
    let mut secrets = Vec::new();
    let text = match text::decode(&bytes) {
        Ok(text) => text,
        Err(why) => {
            problems.push(format!("{}: {why}", path.display()));
            return Err(problems);
        }
    };
    for (line, text) in (1..)
        .zip(text.lines())
        .filter(|(_, text)| !text.trim().is_empty())
    {
        match STANDARD.decode(text.trim()) {
            Ok(secret) if secret.len() < SECRET_BYTES_MIN => problems.push(format!(
                "line {line} of {} holds {} bytes, a secret has at least {SECRET_BYTES_MIN} \
                 (darter secret prints one)",
                path.display(),
                secret.len()
            )),
            Ok(secret) => secrets.push(Redacted::new(secret)),
            Err(_) => problems.push(format!("line {line} of {} is not base64", path.display())),
        }
    }
    if secrets.is_empty() && problems.is_empty() {
        problems.push(format!(
            "{} is empty: it holds no secret (darter secret prints one)",
            path.display()
        ));
    }
    if problems.is_empty() {
        Ok(secrets)
    } else {
        Err(problems)
    }
}

/// Reads the admin token from a file. The token must not contain whitespace.
pub(super) fn read_token_file(path: &Path) -> Result<Redacted<String>, String> {
    let (bytes, mode) = read_with_mode(path, SECRET_FILE_BYTES_MAX)?;
    if let Some(problem) = permission_problem(path, mode, WORLD_READ_WRITE) {
        return Err(problem);
    }
    let text = text::decode(&bytes).map_err(|why| format!("{}: {why}", path.display()))?;
    let token = text.trim();
    if token.len() < TOKEN_BYTES_MIN
        || token.contains(|c: char| c.is_whitespace() || c.is_control())
    {
        let advice = "does not hold one word of 16 characters or more (darter secret prints one)";
        return Err(format!("{} {advice}", path.display()));
    }
    Ok(Redacted::new(token.to_owned()))
}

/// Checks that a file has credentials for the pull-through cache at `via`, and that the file is not
/// world-readable or world-writable.
pub(super) fn check_credentials(path: &Path, via: &http::Uri) -> Result<(), String> {
    let (bytes, mode) = read_with_mode(path, darter_upstream::CREDENTIALS_BYTES_MAX)?;
    if let Some(problem) = permission_problem(path, mode, WORLD_READ_WRITE) {
        return Err(problem);
    }
    let with_path = |why: &str| format!("{}: {why}", path.display());
    let text = str::from_utf8(&bytes).map_err(|_| with_path("the file is not UTF-8"))?;
    darter_upstream::basic_credentials(text, via)
        .map(drop)
        .map_err(|why| with_path(docker_config_problem(text).as_deref().unwrap_or(why)))
}

/// Returns a more specific message for a credentials file that has yielded no password, if the file
/// looks like docker's `config.json` and either is not valid JSON or names a credential helper.
/// Returns `None` in all other cases.
fn docker_config_problem(text: &str) -> Option<String> {
    let byte_order_mark = '\u{feff}';
    let text = text.trim_start_matches(byte_order_mark);
    if !text.trim_start().starts_with('{') {
        return None;
    }
    match serde_json::from_str::<serde_json::Value>(text) {
        // serde_json's message has a position, and quotes none of the file's secrets.
        Err(error) => Some(format!("the file is not valid JSON: {error}")),
        Ok(config) => {
            config.get("credsStore").or(config.get("credHelpers"))?;
            let message = "the file has no password for the host of `via`, and the agent does \
                not run the credential helper that it names: write USER:PASSWORD instead";
            Some(message.to_owned())
        }
    }
}

/// Reads the certificates of a PEM file. There must be at least one, and each must be a valid trust
/// anchor.
pub fn read_ca_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates = read_pem_certificates(path)?;
    for (at, certificate) in (1..).zip(&certificates) {
        let added = rustls::RootCertStore::empty().add(certificate.clone());
        added.map_err(|error| {
            format!(
                "certificate {at} of {} cannot be used: {error}",
                path.display()
            )
        })?;
    }
    Ok(certificates)
}

/// Reads a certificate chain and its key, or returns each problem with the name of the setting at
/// fault: `cert` or `key`.
pub fn read_tls_identity(
    cert_file: &Path,
    key_file: &Path,
) -> Result<TlsIdentity, Vec<(&'static str, String)>> {
    let (chain, key) = match (read_pem_certificates(cert_file), read_private_key(key_file)) {
        (Ok(chain), Ok(key)) => (chain, key),
        (chain, key) => {
            let mut problems = Vec::new();
            if let Err(message) = chain {
                problems.push(("cert", message));
            }
            if let Err(message) = key {
                problems.push(("key", message));
            }
            return Err(problems);
        }
    };
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    // Building the pair checks that the key matches the certificate.
    CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider).map_err(|error| {
        let cert = cert_file.display();
        let key = key_file.display();
        vec![match error {
            rustls::Error::InconsistentKeys(_) => (
                "key",
                format!("{key} does not match the certificate in {cert}"),
            ),
            rustls::Error::InvalidCertificate(why) => (
                "cert",
                format!("the first certificate of {cert} cannot be used: {why:?}"),
            ),
            error => ("key", format!("the key in {key} cannot be used: {error}")),
        }]
    })?;
    let cert_file = cert_file.to_owned();
    let key_file = key_file.to_owned();
    Ok(TlsIdentity {
        cert_file,
        key_file,
        chain,
        key: Redacted::new(key),
    })
}

/// Reads the certificates of a PEM file, of which there must be at least one.
fn read_pem_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let (bytes, _) = read_with_mode(path, PEM_FILE_BYTES_MAX)?;
    let found: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(text::decode_lossy(&bytes).as_bytes()).collect();
    // The parser's error is left out, because it quotes a line. In a file that has lost its line
    // breaks, that line may include a private key.
    let found = found.map_err(|_| {
        format!(
            "{} is not PEM: check its line breaks, and its BEGIN and END lines",
            path.display()
        )
    })?;
    if found.is_empty() {
        Err(missing_pem_message(path, "certificate", &bytes))
    } else {
        Ok(found)
    }
}

/// Reads the private key of a PEM file. It fails if anyone but the file's owner can write it, or
/// anyone but its owner and group can read it.
fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let (bytes, mode) = read_with_mode(path, PEM_FILE_BYTES_MAX)?;
    if let Some(problem) = permission_problem(path, mode, WORLD_READ_WRITE | GROUP_WRITE) {
        return Err(problem);
    }
    let key = PrivateKeyDer::from_pem_slice(text::decode_lossy(&bytes).as_bytes());
    key.map_err(|_| missing_pem_message(path, "private key", &bytes))
}

/// Returns the message for a file without the wanted PEM block.
fn missing_pem_message(path: &Path, wanted: &str, bytes: &[u8]) -> String {
    let advice = match text::decode(bytes) {
        Ok(_) => "",
        Err(_) => "; if it is DER, convert it to PEM with openssl and -inform der",
    };
    format!("{} holds no PEM {wanted}{advice}", path.display())
}

/// Returns a message if the permission bits `mode` include any of the `forbidden` bits.
fn permission_problem(path: &Path, mode: u32, forbidden: u32) -> Option<String> {
    let who = match mode & forbidden {
        bits if bits & WORLD_READ_WRITE != 0 => "read or written by everybody",
        bits if bits & GROUP_WRITE != 0 => "written by its group",
        _ => return None,
    };
    let shown = path.display();
    Some(format!(
        "{shown} can be {who} (mode {mode:04o}): chmod 0600 {shown}, or defaultMode: 0440 for a \
         Kubernetes Secret"
    ))
}

/// Reads a file of at most `max` bytes, and returns its bytes and its permission bits.
fn read_with_mode(path: &Path, max: u64) -> Result<(Vec<u8>, u32), String> {
    let to_message = |error: io::Error| describe_read_error(path, &error);
    // Check before opening, because opening a pipe blocks until there is a writer.
    if !std::fs::metadata(path).map_err(to_message)?.is_file() {
        return Err(format!("{} is not a file", path.display()));
    }
    let file = File::open(path).map_err(to_message)?;
    let mode = file.metadata().map_err(to_message)?.mode() & 0o7777;
    let mut bytes = Vec::new();
    // One byte beyond the limit shows that the file is too large.
    file.take(max + 1)
        .read_to_end(&mut bytes)
        .map_err(to_message)?;
    if bytes.len() as u64 > max {
        return Err(format!("{} is larger than {max} bytes", path.display()));
    }
    Ok((bytes, mode))
}

/// Describes a read error. A permission error names the user ID of this process, because an
/// operator often checks the configuration as a different user than the agent's.
pub(super) fn describe_read_error(path: &Path, error: &io::Error) -> String {
    let who = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            format!(" by user {}", rustix::process::geteuid().as_raw())
        }
        _ => String::new(),
    };
    format!("{} cannot be read{who}: {error}", path.display())
}

/// Reads a configuration file of at most `max` bytes as text.
pub(super) fn read_bounded_text(path: &Path, max: u64) -> Result<String, String> {
    let (bytes, _) = read_with_mode(path, max)?;
    text::decode(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_pem_file_is_not_quoted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let one_line = "-----BEGIN PRIVATE KEY----- c2VjcmV0 -----END PRIVATE KEY-----";
        std::fs::write(&file, one_line).unwrap();
        let message = read_pem_certificates(file.path()).unwrap_err();
        assert_eq!(
            message.replace(&file.path().display().to_string(), "FILE"),
            "FILE is not PEM: check its line breaks, and its BEGIN and END lines"
        );
    }
}
