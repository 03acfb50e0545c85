//! The question and the result of an authorization check.

use std::sync::Arc;

use bytes::Bytes;
use darter_common::host::api_hosts;
use darter_common::registry::RegistryPath;
use darter_common::server::Server;
use darter_config::WhenRegistryDown;
use darter_facts::fact::{Scope, Subject};
use darter_facts::possession::repository_task_in_domain;
use darter_tracker::{Digest, TaskId};
use darter_upstream::{CredentialHash, Upstream, UpstreamError, UpstreamRequest};
use http::{HeaderMap, Response};

use super::principal::{OutageIdentity, Principal};

/// A repository of one registry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Repository {
    /// The server that the agent asks for the repository, which may be a pull-through cache.
    pub(crate) registry: Server,
    /// The name between `/v2/` and `/blobs/`, such as `library/alpine`. If a pull-through cache
    /// serves two registries under one URL, [`UpstreamRequest::repository_name_suffix`] is appended
    /// to tell them apart. If the URL's path has a prefix before `/v2/`, the name is
    /// `<prefix>/v2/<name>`. An empty name stands for the registry as a whole.
    pub(crate) name: String,
    /// The value of `when_registry_down` for this server.
    pub(crate) when_registry_down: WhenRegistryDown,
}

impl Repository {
    /// Returns the repository that a request for `path` reads.
    pub(crate) fn from_path(
        request: &UpstreamRequest,
        registry: Server,
        path: &RegistryPath,
        when_registry_down: WhenRegistryDown,
    ) -> Self {
        let name = if path.name.is_empty() {
            path.repository_with_path_prefix()
        } else {
            path.repository_with_path_prefix() + &request.repository_name_suffix()
        };
        Self {
            registry,
            name,
            when_registry_down,
        }
    }

    /// Returns the repository that a request reads, and the request's parsed path.
    pub(crate) fn from_request(
        request: &UpstreamRequest,
        when_registry_down: WhenRegistryDown,
    ) -> Option<(Self, RegistryPath)> {
        let path = RegistryPath::parse(request.url.path())?;
        let registry = Server::from_url(&request.url).ok()?;
        let repository = Self::from_path(request, registry, &path, when_registry_down);
        Some((repository, path))
    }

    /// Returns the registry as a whole.
    pub(crate) fn registry_root(&self) -> Self {
        Self {
            name: String::new(),
            ..self.clone()
        }
    }

    /// Returns this repository once for each scheme and host under which its registry is known.
    /// Docker Hub has several hosts. A registry has both schemes if the setting `insecure_http`
    /// makes the agent reach it without TLS, because the requests of mirror clients still name it
    /// with `https`.
    pub(crate) fn aliases(&self, upstream: &Upstream) -> Vec<Self> {
        let actual_server = |server: &Server| upstream.server_of(&server.url("/")?).ok();
        let parse_server = |scheme: &str, host: &str| format!("{scheme}://{host}").parse().ok();
        let authority = self.registry.authority();
        let is_same_server = |alias: Server| actual_server(&alias) == actual_server(&self.registry);
        ["https", "http"]
            .into_iter()
            .filter(|scheme| parse_server(scheme, &authority).is_some_and(is_same_server))
            .flat_map(|scheme| api_hosts(&authority).filter_map(|host| parse_server(scheme, host)))
            .map(|registry| Self {
                registry,
                ..self.clone()
            })
            .collect()
    }

    /// Returns whether the cluster may serve stale responses for this repository.
    pub(crate) fn allows_stale(&self) -> bool {
        self.when_registry_down != WhenRegistryDown::Deny
    }

    /// Returns this repository's task for a digest. No other repository shares that task, because
    /// its ID is a hash of the repository and the digest. `domain` is that hash's domain separator,
    /// a constant that keeps the caller's kind of task apart from the repository's other kinds.
    /// Returns `None` for a SHA-512 digest.
    pub(crate) fn task(&self, domain: &str, digest: Digest) -> Option<TaskId> {
        repository_task_in_domain(domain, &self.fact_scope(), digest)
    }

    /// Returns the key under which the repository's facts are stored.
    pub(crate) fn fact_scope(&self) -> Scope {
        Scope {
            server: self.registry.to_string(),
            repository: self.name.clone(),
        }
    }
}

/// A blob or manifest of a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RepositoryItem {
    pub(crate) digest: Digest,
    pub(crate) is_manifest: bool,
}

impl RepositoryItem {
    pub(crate) fn blob(digest: Digest) -> Self {
        Self {
            digest,
            is_manifest: false,
        }
    }

    pub(crate) fn manifest(digest: Digest) -> Self {
        Self {
            digest,
            is_manifest: true,
        }
    }

    /// Returns the subject of the fact that a repository has this item.
    pub(crate) fn fact_subject(self) -> Subject {
        if self.is_manifest {
            Subject::Manifest(self.digest)
        } else {
            Subject::Blob(self.digest)
        }
    }
}

/// The result of an authorization check. If a file is checked, "the registry" below means the
/// file's upstream. The type implements `Debug` only in tests, because its headers may be secret.
#[derive(Clone)]
#[cfg_attr(test, derive(Debug))]
pub(crate) enum AccessResult {
    /// The client may read the blob, manifest or file.
    Granted {
        /// The length in bytes, never zero. It may come from a manifest, and is unverified until
        /// the registry first responds to a range request.
        length: u64,
        /// The response headers that the registry would send, without `Content-Length`.
        headers: HeaderMap,
    },
    /// The client may read the file, but its upstream reports no length.
    UnknownLength {
        /// The upstream's response headers.
        headers: HeaderMap,
    },
    /// The registry refused the client with this response.
    Refused(Response<Bytes>),
    /// The client's own request must go to the registry, for example because the blob is empty or
    /// of unknown length.
    MustForward,
    /// The registry is down, overloaded or rate-limiting, so it has neither granted nor refused
    /// access.
    Unavailable(Arc<UpstreamError>),
}

impl AccessResult {
    /// Returns whether a registry has granted a blob or manifest. `UnknownLength` does not count,
    /// because it occurs only for files.
    pub(super) fn is_grant(&self) -> bool {
        matches!(self, Self::Granted { .. })
    }

    /// Returns whether the refusal concerns only this request, for example its `Range` header, and
    /// says nothing about what the credentials may read.
    pub(super) fn refuses_only_this_request(&self) -> bool {
        let Self::Refused(response) = self else {
            return false;
        };
        !matches!(response.status().as_u16(), 300..=399 | 401 | 403 | 404)
    }
}

/// The key of an authorization check: a client, a repository and a digest.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct AccessQuery {
    pub(super) repository: Repository,
    /// The hash of the request's credentials, which may be a short-lived token.
    pub(super) credential: CredentialHash,
    /// The identity under which the client's grants are recorded for outages. Unlike a token, it
    /// usually stays the same from one pull to the next.
    pub(super) identity: OutageIdentity,
    /// A manifest and a blob with the same digest are different items, because a registry need not
    /// serve its manifests as blobs.
    pub(super) item: RepositoryItem,
    /// Whether the query needs the registry's response to a GET of the manifest. A registry whose
    /// vulnerability scanner blocks an image may refuse that GET, and still answer a HEAD. For a
    /// blob, it needs the registry's response about the blob, and not a manifest that lists it.
    pub(super) needs_get: bool,
}

impl AccessQuery {
    pub(super) fn new(repository: &Repository, client: &Principal, item: RepositoryItem) -> Self {
        Self {
            repository: repository.clone(),
            credential: client.credential_hash,
            identity: client.identity,
            item,
            needs_get: false,
        }
    }
}
