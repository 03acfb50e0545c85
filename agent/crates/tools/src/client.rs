//! Simulates a container runtime: pulls an image, directly or through an agent, and verifies every
//! digest. The demo, the tests and `darter node configure` use it.
//!
//! It fetches the manifest by tag, the image's configuration, and then three layers at a time.
//! Bodies are hashed and discarded. Unlike a runtime it never retries, so that the first failure is
//! visible. It does not support multi-platform images, redirects or Bearer challenges.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use bytes::{Bytes, BytesMut};
use darter_common::hash::{DigestHasher, sha256};
use darter_common::http::send;
use darter_common::image::{Manifest, ManifestEntry, OCI_MANIFEST};
use darter_tracker::Digest;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http::header::{ACCEPT, AUTHORIZATION, HOST};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use tokio::time::timeout;

mod connect;
#[cfg(test)]
mod tests;

pub(crate) use connect::send_to_proxy;

/// The number of concurrent layer downloads, the default of docker and containerd.
pub const LAYERS_AT_ONCE: usize = 3;

/// The timeout for response headers. An agent streams blobs piece by piece, so only a hang takes
/// this long.
const RESPONSE_HEADERS_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout between two chunks of a body. As with [`RESPONSE_HEADERS_TIMEOUT`], only a hang
/// takes this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The size limit for manifests and other small responses. The OCI distribution specification asks
/// clients to accept 4 MiB.
const SMALL_BODY_BYTES_MAX: usize = 4 << 20;

/// Media type of an image manifest.
pub const MANIFEST_TYPE: &str = OCI_MANIFEST;

/// Credentials for HTTP basic authentication.
#[derive(Clone, PartialEq, Eq)]
pub struct BasicCredentials {
    /// The user name.
    pub user: String,
    /// The password.
    pub password: String,
}

impl BasicCredentials {
    /// Returns the value for an `Authorization` header.
    #[must_use]
    pub fn authorization(&self) -> String {
        let pair = format!("{}:{}", self.user, self.password);
        format!(
            "Basic {}",
            base64::engine::general_purpose::STANDARD.encode(pair)
        )
    }
}

impl std::fmt::Debug for BasicCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BasicCredentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// A client for one registry, which it reaches directly or through a proxy. Its method `request`
/// also serves as a plain HTTP client, for example for an agent's admin port.
#[derive(Clone, Debug)]
pub struct RegistryClient {
    /// The registry's name or address, as in an image reference.
    pub host: String,
    /// The registry's port.
    pub port: u16,
    /// The TLS configuration, or `None` for plain HTTP.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The proxy to use, as with `HTTPS_PROXY`, or `None` to connect directly.
    pub proxy: Option<SocketAddr>,
    /// The credentials for the registry, not for the proxy. They are sent with every request,
    /// without waiting for a challenge.
    pub credentials: Option<BasicCredentials>,
}

/// The progress of an image pull, shared with the code that displays it.
#[derive(Debug, Default)]
pub struct TransferProgress {
    expected_bytes: AtomicU64,
    done_bytes: AtomicU64,
}

impl TransferProgress {
    /// Returns the total blob size from the manifest, or 0 before the manifest arrives.
    #[must_use]
    pub fn expected_bytes(&self) -> u64 {
        self.expected_bytes.load(Ordering::Relaxed)
    }

    /// Returns the blob bytes received so far.
    #[must_use]
    pub fn done_bytes(&self) -> u64 {
        self.done_bytes.load(Ordering::Relaxed)
    }

    pub fn set_expected_bytes(&self, bytes: u64) {
        self.expected_bytes.store(bytes, Ordering::Relaxed);
    }

    pub fn add_done_bytes(&self, bytes: u64) {
        self.done_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// A successful pull, in which every blob matched its digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PulledImage {
    /// The number of verified blobs, including the configuration.
    pub digests_checked: usize,
    /// The total size of those blobs.
    pub blob_bytes: u64,
    /// The time from the first connection to the last byte.
    pub elapsed: Duration,
}

/// A failed pull or request. The error is opaque, because no caller acts on the cause.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ImagePullError(#[from] anyhow::Error);

/// A blob that the manifest lists.
struct ListedBlob {
    digest: Digest,
    bytes: u64,
}

impl RegistryClient {
    /// Creates a client that connects directly to the registry at `address`.
    #[must_use]
    pub fn direct(address: SocketAddr, tls: Option<Arc<rustls::ClientConfig>>) -> Self {
        Self {
            host: address.ip().to_string(),
            port: address.port(),
            tls,
            proxy: None,
            credentials: None,
        }
    }

    /// Returns a copy of this client that uses a proxy.
    #[must_use]
    pub fn with_proxy(&self, proxy: SocketAddr) -> Self {
        Self {
            proxy: Some(proxy),
            ..self.clone()
        }
    }

    /// Pulls `repository:tag` and updates `progress` as bytes arrive.
    ///
    /// # Errors
    /// Returns the first error and drops the other downloads.
    pub async fn pull(
        &self,
        repository: &str,
        tag: &str,
        progress: &TransferProgress,
    ) -> Result<PulledImage, ImagePullError> {
        let started = Instant::now();
        let (config, layers) = self.fetch_manifest(repository, tag).await?;
        let blob_bytes = config.bytes + layers.iter().map(|layer| layer.bytes).sum::<u64>();
        progress.set_expected_bytes(blob_bytes);
        self.fetch_blob(repository, &config, progress).await?;
        let fetches: Vec<_> = layers
            .iter()
            .map(|layer| self.fetch_blob(repository, layer, progress))
            .collect();
        stream::iter(fetches)
            .buffer_unordered(LAYERS_AT_ONCE)
            .try_collect::<()>()
            .await?;
        Ok(PulledImage {
            digests_checked: 1 + layers.len(),
            blob_bytes,
            elapsed: started.elapsed(),
        })
    }

    /// Sends one request on a new connection and collects the response, whatever its status.
    ///
    /// # Errors
    /// Fails if there is no response, or if the body stalls, breaks off or exceeds 4 MiB.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
    ) -> Result<Response<Bytes>, ImagePullError> {
        let mut response = self.send_request(method, path, headers).await?;
        let mut body = BytesMut::new();
        while let Some(bytes) = next_chunk(&mut response, path).await? {
            if body.len() + bytes.len() > SMALL_BODY_BYTES_MAX {
                return Err(
                    anyhow::anyhow!("{path} is larger than {SMALL_BODY_BYTES_MAX} bytes").into(),
                );
            }
            body.extend_from_slice(&bytes);
        }
        Ok(response.map(|_| body.freeze()))
    }

    /// Fetches and verifies a manifest. Returns the image's configuration and its layers.
    async fn fetch_manifest(
        &self,
        repository: &str,
        tag: &str,
    ) -> anyhow::Result<(ListedBlob, Vec<ListedBlob>)> {
        let path = format!("/v2/{repository}/manifests/{tag}");
        let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MANIFEST_TYPE))]);
        let response = self.request(Method::GET, &path, headers).await?;
        if response.status() != StatusCode::OK {
            bail!("the request for {path} got status {}", response.status());
        }
        let digest = sha256(response.body());
        let declared_digest = response
            .headers()
            .get("docker-content-digest")
            .and_then(|value| value.to_str().ok());
        if declared_digest != Some(digest.to_string().as_str()) {
            bail!(
                "the manifest hashes to {digest}, but its Docker-Content-Digest header is {}",
                declared_digest.unwrap_or("missing")
            );
        }
        let manifest = Manifest::parse(response.body()).context("cannot parse the manifest")?;
        let listed_blob = |blob: &ManifestEntry| {
            let digest = blob
                .digest
                .parse::<Digest>()
                .context("the manifest lists an invalid digest")?;
            anyhow::Ok(ListedBlob {
                digest,
                bytes: blob.size,
            })
        };
        let layers: anyhow::Result<Vec<ListedBlob>> =
            manifest.layers.iter().map(listed_blob).collect();
        let config = manifest
            .config
            .context("the manifest does not describe an image")?;
        Ok((listed_blob(&config)?, layers?))
    }

    /// Downloads a blob, verifies its digest and length, and discards it.
    async fn fetch_blob(
        &self,
        repository: &str,
        blob: &ListedBlob,
        progress: &TransferProgress,
    ) -> anyhow::Result<()> {
        let path = format!("/v2/{repository}/blobs/{}", blob.digest);
        let mut response = self
            .send_request(Method::GET, &path, HeaderMap::new())
            .await?;
        if response.status() != StatusCode::OK {
            bail!("the request for {path} got status {}", response.status());
        }
        let mut hasher = DigestHasher::for_digest(&blob.digest);
        let mut received_bytes = 0;
        while let Some(bytes) = next_chunk(&mut response, &path).await? {
            hasher.update(&bytes);
            received_bytes += bytes.len() as u64;
            progress.add_done_bytes(bytes.len() as u64);
        }
        let actual_digest = hasher.finish();
        if actual_digest != blob.digest || received_bytes != blob.bytes {
            let digest = blob.digest;
            bail!("{digest} came with {received_bytes} bytes that hash to {actual_digest}");
        }
        Ok(())
    }

    /// Sends one request on a new connection, and returns when the response's head has arrived.
    async fn send_request(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
    ) -> anyhow::Result<Response<Incoming>> {
        let authority = match self.host.parse::<Ipv6Addr>() {
            Ok(address) => format!("[{address}]:{}", self.port),
            Err(_) => format!("{}:{}", self.host, self.port),
        };
        // A plain HTTP request through a proxy has the absolute URL as its target.
        let needs_absolute_url = self.proxy.is_some() && self.tls.is_none();
        let uri = if needs_absolute_url {
            format!("http://{authority}{path}")
        } else {
            path.to_owned()
        };
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header(HOST, &authority);
        if let Some(credentials) = &self.credentials {
            request = request.header(AUTHORIZATION, credentials.authorization());
        }
        let mut request = request
            .body(Empty::<Bytes>::new())
            .context("cannot build the request")?;
        request.headers_mut().extend(headers);
        let stream = connect::open(self, &authority).await?;
        match timeout(RESPONSE_HEADERS_TIMEOUT, send(stream, request)).await {
            Ok(response) => response
                .with_context(|| format!("the connection broke during the request for {path}")),
            Err(_) => {
                bail!("the request for {path} got no response in {RESPONSE_HEADERS_TIMEOUT:?}")
            }
        }
    }
}

/// Returns the next chunk of a body, or `None` at its end.
async fn next_chunk(
    response: &mut Response<Incoming>,
    path: &str,
) -> anyhow::Result<Option<Bytes>> {
    loop {
        let Ok(frame) = timeout(STALL_TIMEOUT, response.body_mut().frame()).await else {
            bail!("the response for {path} has stalled for {STALL_TIMEOUT:?}");
        };
        let Some(frame) = frame
            .transpose()
            .with_context(|| format!("the connection broke during the request for {path}"))?
        else {
            return Ok(None);
        };
        // Trailers are not part of the blob.
        if let Ok(bytes) = frame.into_data() {
            return Ok(Some(bytes));
        }
    }
}
