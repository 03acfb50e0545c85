//! The JSON format in which a request passes from an old agent to the new one that replaces it in a
//! hot restart.
//!
//! The two agents may be of different releases, so the format must stay compatible.
//! `tests/registry/stored.rs` checks it.

use http::{HeaderMap, Uri};
use serde::{Deserialize, Serialize};

use super::{FilePart, PullThroughNamespace, UpstreamRequest, VerbatimHeaders};
use crate::auth::{Auth, Credentials};
use crate::version::FileVersion;
use crate::{serialized, stored_form};

/// The JSON form of an `UpstreamRequest`.
#[derive(Serialize, Deserialize)]
pub(super) struct RequestJson {
    #[serde(with = "serialized::url")]
    url: Uri,
    /// The client's headers, plus those in which the module `stored_form` encodes the ID of the
    /// client certificate and the delegation. A *delegation* is the credentials with which the
    /// agent signs in on somebody's behalf.
    #[serde(with = "serialized::headers")]
    headers: HeaderMap,
    /// The version of the file that a response must have.
    version: Option<FileVersion>,
    /// The URL to which the file's redirects must lead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    destination: Option<String>,
    /// The slice of the file to fetch, or `None` for the whole file.
    part: Option<FilePart>,
    /// The ways in which the agent may sign in without a delegation, or `None` if there are none.
    may_log_in: Option<MayLogIn>,
    /// The headers that must reach the upstream unchanged, because the client's signature covers
    /// them.
    verbatim: Option<VerbatimHeaders>,
    /// The delegation with which the agent signs in once the client's token has expired, as a
    /// header that `stored_form` encodes. The map is empty if there is no such delegation.
    #[serde(rename = "renewal", with = "serialized::headers")]
    token_refresh: HeaderMap,
    /// The registry behind a pull-through cache, as the `ns` parameter names it.
    namespace: Option<PullThroughNamespace>,
    /// Whether the server is known to redirect downloads to a storage server, such as S3 or a CDN.
    #[serde(rename = "has_link")]
    redirects_to_storage: bool,
}

/// Whether the agent may sign in with its own password for a pull-through cache (`AsAgent`),
/// anonymously, or in either way. That password comes from the setting `credentials_file`. The
/// names of the variants are part of the JSON format, so they must not change.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum MayLogIn {
    AsAgent,
    AsAgentOrAnonymously,
    Anonymously,
}

impl From<UpstreamRequest> for RequestJson {
    fn from(request: UpstreamRequest) -> Self {
        let auth = &request.auth;
        let may_log_in = match (&auth.credentials, auth.may_use_credentials_file) {
            (Credentials::Anonymous, true) => Some(MayLogIn::AsAgentOrAnonymously),
            (Credentials::Anonymous, false) => Some(MayLogIn::Anonymously),
            (_, true) => Some(MayLogIn::AsAgent),
            (_, false) => None,
        };
        let mut token_refresh = HeaderMap::new();
        if let Some(delegation) = auth.delegation_for_token_refresh() {
            stored_form::embed_delegation(&mut token_refresh, delegation);
        }
        Self {
            headers: request.headers_to_hash_or_seal().into_owned(),
            url: request.url,
            version: request.version,
            destination: request.destination,
            part: request.part,
            may_log_in,
            verbatim: request.verbatim,
            token_refresh,
            namespace: request.namespace,
            redirects_to_storage: request.redirects_to_storage,
        }
    }
}

impl From<RequestJson> for UpstreamRequest {
    fn from(mut json: RequestJson) -> Self {
        let (may_use_credentials_file, is_anonymous) = match json.may_log_in {
            None => (false, false),
            Some(MayLogIn::AsAgent) => (true, false),
            Some(MayLogIn::AsAgentOrAnonymously) => (true, true),
            Some(MayLogIn::Anonymously) => (false, true),
        };
        let credentials = if let Some(delegation) = stored_form::take_delegation(&mut json.headers)
        {
            Credentials::Delegated(delegation)
        } else if let Some(delegation) = stored_form::take_delegation(&mut json.token_refresh) {
            Credentials::ForwardedWithTokenRefresh(delegation)
        } else if is_anonymous {
            Credentials::Anonymous
        } else {
            // `Credentials::Withheld`, which says that the agent has removed the client's
            // credentials, is decoded as `Forwarded` too. A download treats the two alike.
            Credentials::Forwarded
        };
        let auth = Auth {
            credentials,
            may_use_credentials_file,
            certificate: stored_form::take_certificate(&mut json.headers),
        };
        Self {
            url: json.url,
            headers: json.headers,
            auth,
            version: json.version,
            destination: json.destination,
            part: json.part,
            verbatim: json.verbatim,
            namespace: json.namespace,
            redirects_to_storage: json.redirects_to_storage,
            is_listed_object: false,
        }
    }
}
