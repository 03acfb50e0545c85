//! The values that outlast a process: the hashes of credentials, which name stored facts and files,
//! and the JSON of a hot restart. They outlast an upgrade, so none may change.

use http::HeaderMap;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};

use super::*;

const URL: &str = "https://r.example/v2/app/blobs/1";
const PASSWORD: (&str, &str) = ("authorization", "Basic YTpi");
const TOKEN: (&str, &str) = ("authorization", "Bearer t");
const API_KEY: (&str, &str) = ("x-key", "k");
const COOKIE: (&str, &str) = ("cookie", "a=1");

/// The start of an Ed25519 key in PKCS #8. The 32 secret bytes follow.
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The name of the certificate that [`with_certificate`] adds.
const CERTIFICATE_ID: &str = "71214b20829846b2861d154117a2d866ef694c7a758910905583e71df7a64078";

fn forwarded(headers: &[(&str, &str)]) -> UpstreamRequest {
    origin(URL, headers)
}

fn delegated(owner: Owner, headers: &[(&str, &str)]) -> UpstreamRequest {
    let mut request = forwarded(headers);
    request.delegate_authorization(owner);
    request
}

/// Adds a client certificate with a fixed key and a fixed name.
fn with_certificate(mut request: UpstreamRequest) -> UpstreamRequest {
    let key = PrivateKeyDer::Pkcs8([KEY_PREFIX, &[7; 32]].concat().into());
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "node");
    let signed = params.self_signed(&KeyPair::try_from(&key).unwrap());
    let policy = ConnectionPolicy {
        client_certificate: ClientCertificate::new(&[signed.unwrap().into()], &key),
        ..ConnectionPolicy::default()
    };
    let (upstream, _) = upstream_with(&[("r.example", policy)]);
    request.auth.certificate = upstream.client_certificate_for(&request.url);
    request
}

fn hash(request: &UpstreamRequest) -> CredentialHash {
    request.credential_hash()
}

fn hex(hash: CredentialHash) -> String {
    blake3::Hash::from(*hash.as_bytes()).to_string()
}

#[test]
fn the_hash_of_each_kind_of_credentials_is_fixed() {
    for (request, expected) in [
        (
            forwarded(&[("user-agent", "docker")]),
            "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262",
        ),
        (
            forwarded(&[PASSWORD]),
            "bc38abca111ecc7cf79ac5540739cc78d95e771ebaa1eb5d92326482a36498df",
        ),
        (
            forwarded(&[TOKEN]),
            "f6865f7086bcee42eab705f330385797b2f6f13171d418b04333a9b5589b1178",
        ),
        (
            forwarded(&[API_KEY, COOKIE, PASSWORD, ("cookie", "b=2")]),
            "db463df862101d86a82872e140ea1f210b3db0997acc1e6bf0617c56dcc7db18",
        ),
        (
            delegated(Owner::Client, &[]),
            "567d4cfc236b3104cce2737ee45f76dcfcd7c9d9f603997de6d480a2b53fe489",
        ),
        (
            delegated(Owner::Client, &[PASSWORD]),
            "7ac37b5ef9e8ee2e925e38caf7189a9833fb4825572ec0b156fc8d3b4ee624d4",
        ),
        (
            delegated(Owner::ClientWithHeaders, &[]),
            "9888aaa6d5604f77c65622ebe5e4a2a6751ef001268db07dce38dbaeb55ae5dd",
        ),
        (
            delegated(Owner::ClientWithHeaders, &[PASSWORD, API_KEY]),
            "4261749bdb24f20debfbb0dc3b6245f8bc1a3599a3ecd7b317089dcbe095370e",
        ),
        (
            delegated(Owner::Node, &[PASSWORD]),
            "b56eb30fc3287e50b98ee87c2b1fcef83463f649981d6785d4544fe404cc8a3d",
        ),
        (
            with_certificate(forwarded(&[])),
            "b6aac081d5a290fc7a2a679e3d8e10004f30b7db58748466ab925152b57d8670",
        ),
        (
            with_certificate(delegated(Owner::Node, &[PASSWORD, COOKIE, API_KEY])),
            "8651a1df50a6fd9d554ccd831358a8a2be690af82b49f2dd5734972523e8d120",
        ),
    ] {
        assert_eq!(hex(hash(&request)), expected);
    }
}

#[test]
fn the_hashes_with_a_query_and_with_a_url_are_fixed() {
    let request = forwarded(&[PASSWORD]);
    assert_eq!(
        hex(hash(&request).mixed_with(Some("sig=1"))),
        "613dd3a155d734caf0a5f4605825fa0ba1de52a462e2dd971c5cee6b08020f8a"
    );
    assert_eq!(
        request.url_and_credentials_hash().to_string(),
        "65925ec3e9a78a738cf643689c8dd7f3bc8554aab260a1400fd85f910195da84"
    );
}

fn headers_json(headers: &[(&str, &str)]) -> Value {
    let pairs = headers
        .iter()
        .map(|(name, value)| json!([name, value.as_bytes()]));
    pairs.collect()
}

/// Returns the JSON of a request with these headers, and with `fields` in place of the defaults.
fn request_json(headers: &[(&str, &str)], fields: &Value) -> Value {
    let mut request = json!({
        "url": URL,
        "headers": headers_json(headers),
        "version": null,
        "part": null,
        "may_log_in": null,
        "verbatim": null,
        "renewal": [],
        "namespace": null,
        "has_link": false,
    });
    for (name, value) in fields.as_object().unwrap() {
        request[name] = value.clone();
    }
    request
}

/// Asserts that `request` is written as `expected`, and that reading `expected` loses nothing.
fn assert_json(request: &UpstreamRequest, expected: &Value) {
    assert_eq!(serde_json::to_value(request).unwrap(), *expected);
    let read: UpstreamRequest = serde_json::from_value(expected.clone()).unwrap();
    assert_eq!(hash(&read), hash(request));
    assert_eq!(read.headers, request.headers);
    assert_eq!(read.auth, request.auth);
    assert_eq!(serde_json::to_value(read).unwrap(), *expected);
}

#[test]
fn a_hot_restart_carries_each_kind_of_credentials() {
    for (request, authorization) in [
        (forwarded(&[PASSWORD]), "Basic YTpi"),
        (delegated(Owner::Client, &[]), "Delegated;"),
        (
            delegated(Owner::Client, &[PASSWORD]),
            "Delegated;Basic YTpi",
        ),
        (
            delegated(Owner::ClientWithHeaders, &[PASSWORD]),
            "AllDelegated;Basic YTpi",
        ),
        (
            delegated(Owner::Node, &[PASSWORD]),
            "NodeDelegated;Basic YTpi",
        ),
    ] {
        let authorization = ("authorization", authorization);
        assert_json(&request, &request_json(&[authorization], &json!({})));
        let headers = [authorization, ("darter-client-certificate", CERTIFICATE_ID)];
        assert_json(
            &with_certificate(request),
            &request_json(&headers, &json!({})),
        );
    }
}

#[test]
fn a_hot_restart_carries_the_credentials_for_a_token_refresh() {
    let mut request = forwarded(&[TOKEN]);
    let delegation = Delegation::new(Owner::ClientWithHeaders, Some(PASSWORD.1.parse().unwrap()));
    request.auth.credentials = Credentials::ForwardedWithTokenRefresh(delegation);
    let renewal = headers_json(&[("authorization", "AllDelegated;Basic YTpi")]);
    assert_json(
        &request,
        &request_json(&[TOKEN], &json!({"renewal": renewal})),
    );
}

#[test]
fn a_hot_restart_carries_the_permission_to_sign_in() {
    for (credentials, may_use_file, name) in [
        (Credentials::Forwarded, true, "AsAgent"),
        (Credentials::Anonymous, true, "AsAgentOrAnonymously"),
        (Credentials::Anonymous, false, "Anonymously"),
    ] {
        let mut request = forwarded(&[]);
        request.auth.credentials = credentials;
        request.auth.may_use_credentials_file = may_use_file;
        assert_json(&request, &request_json(&[], &json!({"may_log_in": name})));
    }
}

#[test]
fn a_hot_restart_carries_the_description_of_a_file() {
    let request = UpstreamRequest {
        version: Some(FileVersion::ETag("v".parse().unwrap())),
        part: Some(FilePart {
            start: 1,
            file_length: 2,
        }),
        verbatim: Some(VerbatimHeaders::ExceptRange),
        namespace: Some(PullThroughNamespace {
            name: "docker.io".to_owned(),
            is_ambiguous: true,
        }),
        redirects_to_storage: true,
        ..UpstreamRequest::new(URL.parse().unwrap(), HeaderMap::new())
    };
    let fields = json!({
        "version": {"Tag": [118]},
        "part": {"start": 1, "of": 2},
        "verbatim": "ExceptRange",
        "namespace": {"name": "docker.io", "is_ambiguous": true},
        "has_link": true,
    });
    assert_json(&request, &request_json(&[], &fields));
}

#[test]
fn a_client_cannot_imitate_a_delegation_or_a_certificate() {
    for forged in [
        &[("authorization", "Delegated;")][..],
        &[("authorization", "AllDelegated;Basic YTpi")],
        &[("authorization", "NodeDelegated;Basic YTpi")],
        &[TOKEN, ("authorization", "NodeDelegated;Basic YTpi")],
        &[("darter-client-certificate", CERTIFICATE_ID)],
    ] {
        let request = forwarded(forged);
        assert_eq!(hash(&request), CredentialHash::anonymous(), "{forged:?}");
        assert_json(&request, &request_json(&[], &json!({})));
    }
}

#[test]
fn sealed_credentials_restore_a_delegation_but_no_certificate() {
    let sealed = delegated(Owner::ClientWithHeaders, &[PASSWORD, API_KEY]);
    let stored = with_certificate(sealed.clone())
        .headers_to_hash_or_seal()
        .into_owned();
    let mut request = forwarded(&[TOKEN, COOKIE]);
    request.restore_credentials(stored);
    assert_eq!(request.headers, sealed.headers);
    assert_eq!(request.auth, sealed.auth);
}

// S17
#[test]
fn neither_a_delegation_nor_a_certificate_prints() {
    let request = with_certificate(delegated(Owner::Node, &[PASSWORD]));
    let text = format!(
        "{request:?} {:?} {:?}",
        request.auth,
        request.as_sent_by_delegation_owner()
    );
    assert!(
        !text.contains("YTpi") && !text.contains(CERTIFICATE_ID),
        "{text}"
    );
}
