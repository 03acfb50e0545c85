//! Encodes an [`Auth`] as headers of its request, and decodes it. These headers are not sent to any
//! upstream. They go into two kinds of data that outlast the agent's process:
//!
//! - the hashes that name stored facts and files;
//! - the requests and sealed credentials that pass to the successor in a hot restart.
//!
//! That data outlasts an upgrade, so the encoding must not change.
//!
//! | what the `Auth` has | header |
//! |---|---|
//! | a delegation | `Authorization`: the owner's prefix, followed by the password if there is one |
//! | a client certificate | `darter-client-certificate`: its ID in hexadecimal |
//!
//! The *owner* of a delegation is the party on whose behalf the agent signs in. A delegation's
//! *password* is the whole value of a Basic `Authorization` header, and so includes the user name.

use std::borrow::Cow;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::auth::{Auth, Delegation, Owner};
use crate::certificate::CertificateId;

const CERTIFICATE_HEADER: HeaderName = HeaderName::from_static("darter-client-certificate");

/// Every owner that has a [`prefix`].
const OWNERS: [Owner; 4] = [
    Owner::Client,
    Owner::ClientWithHeaders,
    Owner::Node,
    Owner::CredentialProvider,
];

/// Returns the text that precedes the password in the `Authorization` header. A new owner belongs
/// in [`OWNERS`] too.
fn prefix(owner: Owner) -> &'static [u8] {
    match owner {
        Owner::Client => b"Delegated;",
        // This owner is a client whose other credentials, such as a gateway's API key, go to the
        // token service along with its password.
        Owner::ClientWithHeaders => b"AllDelegated;",
        // The password is the one that the operator has configured for the runtime.
        Owner::Node => b"NodeDelegated;",
        Owner::CredentialProvider => b"ProviderDelegated;",
    }
}

/// Returns `headers` with the encoded delegation and certificate of `auth` added. A delegation that
/// serves only for a token refresh is left out.
pub(crate) fn embed<'a>(headers: &'a HeaderMap, auth: &Auth) -> Cow<'a, HeaderMap> {
    let mut headers = Cow::Borrowed(headers);
    if let Some(delegation) = auth.delegation() {
        embed_delegation(headers.to_mut(), delegation);
    }
    if let Some(certificate) = auth.certificate {
        insert_secret(
            headers.to_mut(),
            CERTIFICATE_HEADER,
            certificate.to_hex().as_bytes(),
        );
    }
    headers
}

pub(crate) fn embed_delegation(headers: &mut HeaderMap, delegation: &Delegation) {
    let mut value = prefix(delegation.owner).to_vec();
    if let Some(password) = &delegation.password {
        value.extend_from_slice(password.expose().as_bytes());
    }
    insert_secret(headers, AUTHORIZATION, &value);
}

/// Removes the delegation from headers that an agent has written, and returns it.
pub(crate) fn take_delegation(headers: &mut HeaderMap) -> Option<Delegation> {
    let delegation = parse_delegation(headers.get(AUTHORIZATION)?)?;
    headers.remove(AUTHORIZATION);
    Some(delegation)
}

/// Removes the certificate's ID from headers that an agent has written, and returns it.
pub(crate) fn take_certificate(headers: &mut HeaderMap) -> Option<CertificateId> {
    CertificateId::from_hex(headers.remove(CERTIFICATE_HEADER)?.as_bytes())
}

/// Removes those of a client's headers that look like this encoding. With them, the client's
/// request would hash like one that has a delegation or a certificate, and a successor would read
/// the headers as that delegation or certificate.
pub(crate) fn remove_forged(headers: &mut HeaderMap) {
    headers.remove(CERTIFICATE_HEADER);
    let mut values = headers.get_all(AUTHORIZATION).iter();
    if values.any(|value| parse_delegation(value).is_some()) {
        headers.remove(AUTHORIZATION);
    }
}

fn parse_delegation(authorization: &HeaderValue) -> Option<Delegation> {
    OWNERS.into_iter().find_map(|owner| {
        let password = authorization.as_bytes().strip_prefix(prefix(owner))?;
        let password = HeaderValue::from_bytes(password).ok();
        Some(Delegation::new(owner, password))
    })
}

fn insert_secret(headers: &mut HeaderMap, name: HeaderName, value: &[u8]) {
    // The value consists of ASCII text and of another header's value, so it is always valid.
    if let Ok(mut value) = HeaderValue::from_bytes(value) {
        value.set_sensitive(true);
        headers.insert(name, value);
    }
}
