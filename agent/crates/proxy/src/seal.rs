//! Seals (encrypts and authenticates) credentials with AES-GCM, so that a client can carry them for
//! the agent.
//!
//! The client can neither read nor change them. The agent stores nothing, so there is no table from
//! which one client could evict another's credentials.

use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darter_common::clock::WallTime;
use http::{HeaderMap, HeaderName};

/// A key that seals headers.
pub(crate) struct SealKey(pub(crate) [u8; 32]);

impl SealKey {
    /// Returns `headers` in sealed form. They can be unsealed only with the same `audience`, and
    /// only within `lifetime`. The audience names what the headers are meant for, such as a URL or
    /// a server.
    pub(crate) fn seal(
        &self,
        headers: &HeaderMap,
        audience: &str,
        lifetime: Duration,
    ) -> Option<String> {
        // The default `WallTime` is the Unix epoch.
        let expiry_since_epoch = WallTime::now().plus(lifetime).since(WallTime::default());
        self.encrypt(
            encode_plaintext(headers, expiry_since_epoch.as_secs()),
            audience,
            rand::random(),
        )
    }

    /// Like [`Self::seal`], without an expiry. The same input gives the same sealed form.
    pub(crate) fn seal_without_expiry(
        &self,
        headers: &HeaderMap,
        audience: &str,
    ) -> Option<String> {
        let plaintext = encode_plaintext(headers, u64::MAX);
        // The nonce is a keyed hash of the input, so no two inputs share one.
        let mut hasher = blake3::Hasher::new_keyed(&blake3::derive_key("darter nonce v1", &self.0));
        hasher.update(blake3::hash(audience.as_bytes()).as_bytes());
        let nonce = *hasher
            .update(&plaintext)
            .finalize()
            .as_bytes()
            .first_chunk()?;
        self.encrypt(plaintext, audience, nonce)
    }

    /// Encrypts `text`, and returns the nonce, the ciphertext and its tag in base64.
    fn encrypt(
        &self,
        mut text: Vec<u8>,
        audience: &str,
        nonce_bytes: [u8; NONCE_LEN],
    ) -> Option<String> {
        let nonce = Nonce::assume_unique_for_key(nonce_bytes);
        let result = self
            .key()?
            .seal_in_place_append_tag(nonce, Aad::from(audience), &mut text);
        result.ok()?;
        Some(URL_SAFE_NO_PAD.encode([&nonce_bytes[..], &text].concat()))
    }

    /// Returns the headers that were sealed for `audience`, unless they have expired.
    pub(crate) fn unseal(&self, sealed: &str, audience: &str) -> Option<HeaderMap> {
        let mut sealed = URL_SAFE_NO_PAD.decode(sealed).ok()?;
        let (nonce, ciphertext) = sealed.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plaintext = self
            .key()?
            .open_in_place(nonce, Aad::from(audience), ciphertext);
        let (expiry, header_lines) = plaintext.ok()?.split_first_chunk()?;
        let mut lines = header_lines.split(|byte| *byte == b'\n');
        let mut headers = HeaderMap::new();
        while let Some((name, value)) = lines.next().zip(lines.next()) {
            headers.append(HeaderName::try_from(name).ok()?, value.try_into().ok()?);
        }
        // The default `WallTime` is the Unix epoch.
        let unix_now = WallTime::default().age().as_secs();
        (unix_now < u64::from_le_bytes(*expiry)).then_some(headers)
    }

    fn key(&self) -> Option<LessSafeKey> {
        let key = UnboundKey::new(&AES_256_GCM, &self.0);
        key.ok().map(LessSafeKey::new)
    }
}

/// Returns the expiry in Unix seconds, followed by each name and each value on a line of its own.
/// A header's name and value cannot contain a line break.
fn encode_plaintext(headers: &HeaderMap, expiry_unix_seconds: u64) -> Vec<u8> {
    let mut text = expiry_unix_seconds.to_le_bytes().to_vec();
    for (name, value) in headers {
        text.extend([name.as_str().as_bytes(), b"\n", value.as_bytes(), b"\n"].concat());
    }
    text
}
