//! Configures `object_store` for one bucket.

use std::sync::Arc;
use std::time::Duration;

use darter_common::bucket::{Cloud, parse_endpoint};
use darter_upstream::Upstream;
use http::{Method, Uri};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{ObjectStore, RetryConfig};
use url::Url;

use super::connector::Connector;
use super::login::{AZURE_ACCOUNT, AZURE_SAS, S3_REGION};
use super::{BucketError, BucketLogin, BucketSource};

/// How long a signed URL works. Each download signs its own.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// The library's retries of one request. The callers have their own for longer failures.
const RETRIES_MAX: usize = 2;

const DEFAULT_S3_REGION: &str = "us-east-1";

pub(super) struct Store {
    pub(super) objects: Arc<dyn ObjectStore>,
    bucket_url: Url,
    signing: Signing,
}

enum Signing {
    Anonymous,
    Presigned(Arc<dyn Signer>),
    /// Azure's shared access signature, which is the same query for each object.
    Query(String),
}

impl BucketSource {
    /// Returns the URL of the bucket's store.
    ///
    /// # Errors
    /// If the login lacks a part of that URL, or has a malformed one.
    pub fn endpoint(&self, login: &BucketLogin) -> Result<String, BucketError> {
        let named = self.access.endpoint.clone().map(Ok);
        if let Some(url) = named.or_else(|| login.endpoint().map(parse_endpoint)) {
            let url =
                url.map_err(|reason| BucketError::Unusable(format!("the endpoint: {reason}")))?;
            return Ok(url.to_string().trim_end_matches('/').to_owned());
        }
        Ok(match self.name.cloud {
            Cloud::S3 => {
                let region = host_label(login, S3_REGION)?.unwrap_or(DEFAULT_S3_REGION);
                let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
                format!("https://s3.{region}.amazonaws.com{suffix}")
            }
            Cloud::Google => "https://storage.googleapis.com".to_owned(),
            Cloud::Azure => format!("https://{}.blob.core.windows.net", azure_account(login)?),
        })
    }
}

/// Returns a variable that becomes part of a host's name, and so must not name another domain.
fn host_label<'a>(login: &'a BucketLogin, name: &str) -> Result<Option<&'a str>, BucketError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    match login.get(name) {
        Some(label) if !label.bytes().all(is_allowed) => Err(BucketError::Unusable(format!(
            "{name} may have only letters, digits and dashes"
        ))),
        label => Ok(label),
    }
}

fn azure_account(login: &BucketLogin) -> Result<&str, BucketError> {
    let missing = "az://CONTAINER/PREFIX needs the storage account in AZURE_STORAGE_ACCOUNT";
    host_label(login, AZURE_ACCOUNT)?.ok_or_else(|| BucketError::Unusable(missing.to_owned()))
}

impl Store {
    pub(super) fn new(
        source: &BucketSource,
        login: &BucketLogin,
        upstream: Arc<Upstream>,
    ) -> Result<Self, BucketError> {
        let BucketSource { name, access, .. } = source;
        let endpoint = source.endpoint(login)?;
        let bucket_url = Url::parse(&format!("{endpoint}/{}", name.bucket));
        let bucket_url =
            bucket_url.map_err(|_| BucketError::Unusable("the endpoint is invalid".to_owned()))?;
        let is_anonymous = !login.has_credentials() && !access.metadata_service;
        let connector = Connector {
            upstream,
            name: name.clone(),
            bucket_url: bucket_url.clone(),
            is_anonymous,
            may_ask_metadata_service: access.metadata_service || login.names_container_service(),
        };
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            ..RetryConfig::default()
        };
        // The three builders have these methods, but no trait.
        macro_rules! build {
            ($builder:ident, $with_bucket:ident, $with_endpoint:ident, $endpoint:expr) => {{
                let mut builder = $builder::new();
                for (key, value) in login.options() {
                    builder = builder.with_config(key.parse()?, value);
                }
                let builder = builder
                    .$with_bucket(&name.bucket)
                    .$with_endpoint($endpoint)
                    .with_skip_signature(is_anonymous)
                    .with_retry(retry)
                    .with_http_connector(connector);
                let store = Arc::new(builder.build().map_err(|_| malformed_login(name.cloud))?);
                (store.clone() as _, store as _)
            }};
        }
        let (objects, signer): (Arc<dyn ObjectStore>, Arc<dyn Signer>) = match name.cloud {
            Cloud::S3 => build!(AmazonS3Builder, with_bucket_name, with_endpoint, endpoint),
            Cloud::Google => {
                build!(
                    GoogleCloudStorageBuilder,
                    with_bucket_name,
                    with_base_url,
                    &endpoint
                )
            }
            Cloud::Azure => {
                azure_account(login)?;
                build!(
                    MicrosoftAzureBuilder,
                    with_container_name,
                    with_endpoint,
                    endpoint
                )
            }
        };
        let signing = match login.get(AZURE_SAS) {
            Some(query) => Signing::Query(query.trim_start_matches('?').to_owned()),
            None if is_anonymous => Signing::Anonymous,
            None => Signing::Presigned(signer),
        };
        Ok(Self {
            objects,
            bucket_url,
            signing,
        })
    }

    /// Returns the URL of an object, without a signature.
    pub(super) fn url_of(&self, key: &Path) -> Option<Uri> {
        let mut url = self.bucket_url.clone();
        url.path_segments_mut().ok()?.extend(key.parts());
        url.as_str().parse().ok()
    }

    /// Signs a result of [`Self::url_of`].
    pub(super) async fn sign(&self, url: &Uri) -> Result<Uri, BucketError> {
        let signed = match &self.signing {
            Signing::Anonymous => return Ok(url.clone()),
            Signing::Query(query) => format!("{url}?{query}"),
            Signing::Presigned(signer) => {
                let key = url.path().strip_prefix(self.bucket_url.path());
                let key = Path::from_url_path(key.unwrap_or_default());
                let key = key.map_err(object_store::Error::from)?;
                let signed = signer.signed_url(Method::GET, &key, SIGNATURE_LIFETIME);
                signed.await?.into()
            }
        };
        let invalid = |_| BucketError::Unusable("the credentials give no valid URL".to_owned());
        signed.parse().map_err(invalid)
    }
}

fn malformed_login(cloud: Cloud) -> BucketError {
    let usual = BucketLogin::usual_variables(cloud);
    BucketError::Unusable(format!(
        "the credentials are incomplete or malformed: expected {usual}"
    ))
}
