//! Makes a [service SAS](https://learn.microsoft.com/rest/api/storageservices/create-service-sas) of
//! an account's key. That of `object_store` 0.14 signs the percent-encoded name, which Azure refuses
//! for a name with a space, and starts at the node's own time, which may be ahead.

use std::time::SystemTime;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use url::form_urlencoded::Serializer;

/// The version of the API, which also fixes the fields that are signed.
pub(super) const API_VERSION: &str = "2023-11-03";

pub(super) struct AccountKey {
    key: hmac::Key,
    /// The canonical name of the container.
    container: String,
}

impl AccountKey {
    /// Returns `None` if `key` is not Base64.
    pub(super) fn new(account: &str, container: &str, key: &str) -> Option<Self> {
        Some(Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode(key).ok()?),
            container: format!("/blob/{account}/{container}"),
        })
    }

    /// Returns the query with which `blob` can be read until `expiry`.
    pub(super) fn sign(&self, blob: &str, expiry: SystemTime) -> String {
        let expiry = humantime::format_rfc3339_seconds(expiry).to_string();
        let container = &self.container;
        // The empty lines are optional fields, such as the start.
        let text =
            format!("r\n\n{expiry}\n{container}/{blob}\n\n\n\n{API_VERSION}\nb\n\n\n\n\n\n\n");
        let signature = STANDARD.encode(hmac::sign(&self.key, text.as_bytes()));
        let fields = [
            ("sv", API_VERSION),
            ("sr", "b"),
            ("sp", "r"),
            ("se", &expiry),
            ("sig", &signature),
        ];
        Serializer::new(String::new()).extend_pairs(fields).finish()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_signed_as_azures_own_library_does() {
        let key = AccountKey::new("team", "models", "a2V5").unwrap();
        let expiry = humantime::parse_rfc3339("2030-01-01T00:00:00Z").unwrap();
        assert!(
            key.sign("a b/é", expiry)
                .ends_with("&sig=VcaEFrpdUgyALJcrVwoyJsDt5eL2ipZYfkUEQp0c32U%3D")
        );
    }
}
