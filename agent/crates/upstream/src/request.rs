//! A request that the agent sends to an upstream on behalf of a client, possibly many times.
//!
//! The module `json` has the form in which a request passes to a successor in a hot restart.

mod json;

use std::borrow::Cow;
use std::fmt;

use darter_common::registry::RegistryPath;
use darter_common::url::redact;
use http::Uri;
use http::header::{AUTHORIZATION, HeaderMap};

use crate::auth::{Auth, Credentials, Delegation, Owner};
use crate::credential_hash::CredentialHash;
use crate::headers::{RedactedHeaders, is_credential, strip_credentials};
use crate::stored_form;
use crate::version::FileVersion;

/// A client's request, with everything that the agent needs to repeat it.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
#[serde(from = "json::RequestJson", into = "json::RequestJson")]
pub struct UpstreamRequest {
    /// The absolute URL at the server that the agent asks, which may be a pull-through cache.
    pub url: Uri,
    /// The client's own headers, which may include its credentials.
    pub headers: HeaderMap,
    /// The credentials that the agent adds, and whether the agent or the client answers challenges.
    pub auth: Auth,
    /// The version of the file that a response must have. With `None`, any version will do, as for
    /// content named by digest, which never changes.
    pub version: Option<FileVersion>,
    /// The URL to which the file's redirects must lead, without its scheme and without the
    /// signature of a presigned URL. Two files may have the same validator (`ETag` or
    /// `Last-Modified`), so the validator alone does not identify a version behind a redirect. With
    /// `None`, any URL will do.
    pub destination: Option<String>,
    /// The slice of the file that is fetched as a task of its own, such as a part of a large file,
    /// or the range of an S3 request whose signature covers `Range`. The slice is as long as that
    /// task. `None` stands for the whole file.
    pub part: Option<FilePart>,
    /// Set if the client's signature covers the headers, so that the agent may not change them.
    pub verbatim: Option<VerbatimHeaders>,
    /// Set if the server is a pull-through cache in front of another registry.
    pub namespace: Option<PullThroughNamespace>,
    /// Whether the server is known to redirect downloads to a storage server, such as S3 or a CDN.
    /// `Range` is then sent only to that storage, so that the server signs a URL that is valid for
    /// all ranges.
    pub redirects_to_storage: bool,
    /// Whether the URL's whole path is the name of a bucket's object, which reports may show.
    pub is_listed_object: bool,
}

/// The registry behind a pull-through cache. A cache that serves several registries tells them
/// apart by the `ns` parameter, which containerd sends to its mirrors.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct PullThroughNamespace {
    /// The registry's name in image references, such as `docker.io`.
    pub name: String,
    /// Whether the cache also serves another registry under the same URL, so that only the `ns`
    /// parameter tells the two apart.
    pub is_ambiguous: bool,
}

/// The position of a slice (`UpstreamRequest::part`) in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FilePart {
    /// The slice's offset in the file, in bytes.
    pub start: u64,
    /// The length of the whole file.
    #[serde(rename = "of")]
    pub file_length: u64,
}

/// Says which headers of a request must reach the upstream unchanged, because the client's
/// signature covers them, as in S3. `Host` is among them, so the code that sets
/// `UpstreamRequest::verbatim` must have checked that the client's `Host` cannot select another
/// virtual host than the one that the client may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum VerbatimHeaders {
    /// All headers but `Range`.
    ExceptRange,
    /// All headers, including `Range`. The request can only fetch exactly the range that the client
    /// has asked for.
    WithRange,
}

impl UpstreamRequest {
    /// Describes a request for an absolute URL, which forwards a client's `headers`.
    ///
    /// Every client's headers pass through here. To hash or seal an [`Auth`], the agent encodes it
    /// as special headers, its *stored form* (see [`Self::headers_to_hash_or_seal`]). A client
    /// could forge an `Auth` by sending such headers, so all of them are dropped.
    #[must_use]
    pub fn new(url: Uri, mut headers: HeaderMap) -> Self {
        stored_form::remove_forged(&mut headers);
        Self {
            url,
            headers,
            auth: Auth::default(),
            version: None,
            destination: None,
            part: None,
            verbatim: None,
            namespace: None,
            redirects_to_storage: false,
            is_listed_object: false,
        }
    }

    /// Returns the hash of all credentials of the request.
    #[must_use]
    pub fn credential_hash(&self) -> CredentialHash {
        CredentialHash::new(&self.headers, &self.auth)
    }

    /// Returns a hash of the URL and the credentials.
    #[must_use]
    pub fn url_and_credentials_hash(&self) -> blake3::Hash {
        let url = self.url.to_string();
        blake3::keyed_hash(self.credential_hash().as_bytes(), url.as_bytes())
    }

    /// Returns whether a header, a delegation or a certificate could identify the client.
    #[must_use]
    pub fn has_credentials(&self) -> bool {
        self.auth.delegation().is_some()
            || self.auth.certificate.is_some()
            || self.headers.keys().any(is_credential)
    }

    /// Returns whether the client has sent an `Authorization`, or the agent provides one.
    #[must_use]
    pub fn has_authorization(&self) -> bool {
        self.auth.delegation().is_some() || self.headers.contains_key(AUTHORIZATION)
    }

    /// Makes the agent sign in with `delegation`, which replaces the client's `Authorization`.
    pub fn delegate(&mut self, delegation: Delegation) {
        self.headers.remove(AUTHORIZATION);
        self.auth.credentials = Credentials::Delegated(delegation);
    }

    /// Makes the agent sign in with the client's `Authorization`, or anonymously if there is none.
    /// `owner` is the party on whose behalf the agent signs in, such as the client. A delegation's
    /// *password* is the whole value of a Basic `Authorization`, with the user name.
    pub fn delegate_authorization(&mut self, owner: Owner) {
        let password = self.headers.remove(AUTHORIZATION);
        self.delegate(Delegation::new(owner, password));
    }

    /// Returns the request as the delegation's owner, on whose behalf the agent signs in, would
    /// send it: with the password in `Authorization`. Returns `None` if it has no delegation.
    #[must_use]
    pub fn as_sent_by_delegation_owner(&self) -> Option<Self> {
        let delegation = self.auth.delegation()?;
        let mut request = self.without_authorization();
        if let Some(password) = &delegation.password {
            request
                .headers
                .insert(AUTHORIZATION, password.expose().clone());
        }
        Some(request)
    }

    /// Returns the request without its `Authorization` or its delegation. Its other credentials,
    /// such as cookies and the certificate, stay.
    #[must_use]
    pub fn without_authorization(&self) -> Self {
        let mut request = self.clone();
        request.headers.remove(AUTHORIZATION);
        // With `Forwarded`, the agent does not sign in, and sends only what is among the headers.
        request.auth.credentials = Credentials::Forwarded;
        request
    }

    /// Returns the headers with the delegation and the certificate written among them, as input for
    /// the hashes that name stored facts and files, and for sealed credentials. *Sealed*
    /// credentials are those that the agent encrypts, so that a client can carry them and only an
    /// agent can read them. The returned headers must not be sent to a server.
    #[must_use]
    pub fn headers_to_hash_or_seal(&self) -> Cow<'_, HeaderMap> {
        stored_form::embed(&self.headers, &self.auth)
    }

    /// Replaces the credentials with those in `unsealed_headers`, which come from another request's
    /// [`Self::headers_to_hash_or_seal`]. The caller must ensure that a client has had these
    /// headers only in sealed form, and so cannot have forged them. The other request's certificate
    /// is not restored, because whether a request may use a certificate depends on the connection
    /// that it arrives on. This request keeps its own certificate. It keeps its own delegation too,
    /// unless `unsealed_headers` contain a delegation.
    pub fn restore_credentials(&mut self, mut unsealed_headers: HeaderMap) {
        stored_form::take_certificate(&mut unsealed_headers);
        let delegation = stored_form::take_delegation(&mut unsealed_headers);
        strip_credentials(&mut self.headers);
        self.headers.extend(unsealed_headers);
        if let Some(delegation) = delegation {
            self.delegate(delegation);
        }
    }

    /// Returns the URL that the server gets. For a pull-through cache, it has the `ns` parameter.
    #[must_use]
    pub fn sent_url(&self) -> Uri {
        let Some(namespace) = &self.namespace else {
            return self.url.clone();
        };
        let separator = if self.url.query().is_some() { '&' } else { '?' };
        let url = format!("{}{separator}ns={}", self.url, namespace.name);
        url.parse().unwrap_or_else(|_| self.url.clone())
    }

    /// Returns the suffix that the agent appends to the name of the request's repository, in its
    /// own grants and facts. The suffix is empty unless one pull-through cache serves two
    /// registries under the same URL, whose repositories must stay apart.
    #[must_use]
    pub fn repository_name_suffix(&self) -> String {
        match &self.namespace {
            Some(namespace) if namespace.is_ambiguous => format!("?ns={}", namespace.name),
            _ => String::new(),
        }
    }

    /// Returns whether a redirect may lead from HTTPS to HTTP. It may for a registry's content,
    /// since runtimes follow it too. The client of a file may refuse to send a signed URL in the
    /// clear.
    pub(super) fn may_redirect_to_plain_http(&self) -> bool {
        self.version.is_none()
            && RegistryPath::parse(self.url.path()).is_some_and(|path| path.is_blob_or_manifest())
    }
}

impl fmt::Debug for UpstreamRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UpstreamRequest")
            .field("url", &redact(&self.url))
            .field("headers", &RedactedHeaders(&self.headers_to_hash_or_seal()))
            .finish()
    }
}
