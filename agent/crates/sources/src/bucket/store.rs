//! Configures `object_store` for one bucket.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darter_common::bucket::{Cloud, parse_endpoint};
use darter_upstream::Upstream;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Method, Uri};
use object_store::aws::AmazonS3Builder;
use object_store::azure::{AzureCredential, AzureCredentialProvider, MicrosoftAzureBuilder};
use object_store::gcp::{GcpCredentialProvider, GoogleCloudStorageBuilder};
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{ObjectStore, RetryConfig};
use url::Url;

use super::azure::{self, AccountKey};
use super::connector::Connector;
use super::login::{AZURE_ACCOUNT, AZURE_KEY, AZURE_SAS, S3_REGION};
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
    AzureKey(Box<AccountKey>),
    /// An identity's token goes in a header, because signing a URL with it needs further rights.
    AzureToken(AzureCredentialProvider),
    GoogleToken(GcpCredentialProvider),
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
            ($builder:expr, $with_bucket:ident, $with_endpoint:ident, $endpoint:expr) => {{
                let mut builder = $builder;
                for (key, value) in login.options() {
                    builder = builder.with_config(key.parse()?, value);
                }
                let builder = builder
                    .$with_bucket(&name.bucket)
                    .$with_endpoint($endpoint)
                    .with_skip_signature(is_anonymous)
                    .with_retry(retry)
                    .with_http_connector(connector);
                Arc::new(builder.build().map_err(|_| malformed_login(name.cloud))?)
            }};
        }
        let (objects, signing): (Arc<dyn ObjectStore>, _) = match name.cloud {
            Cloud::S3 => {
                let store = build!(
                    AmazonS3Builder::new(),
                    with_bucket_name,
                    with_endpoint,
                    endpoint
                );
                (store.clone(), Signing::Presigned(store))
            }
            Cloud::Google => {
                let mut builder = GoogleCloudStorageBuilder::new();
                // Without any credentials, the library would read those of gcloud.
                if is_anonymous {
                    builder = builder.with_bearer_token("");
                }
                let store = build!(builder, with_bucket_name, with_base_url, &endpoint);
                let signing = if login.has_credentials() {
                    Signing::Presigned(store.clone())
                } else {
                    Signing::GoogleToken(store.credentials().clone())
                };
                (store, signing)
            }
            Cloud::Azure => {
                let account = azure_account(login)?;
                let builder = MicrosoftAzureBuilder::new();
                let store = build!(builder, with_container_name, with_endpoint, endpoint);
                let signing = match (login.get(AZURE_KEY), login.get(AZURE_SAS)) {
                    (Some(key), _) => {
                        let key = AccountKey::new(account, &name.bucket, key);
                        Signing::AzureKey(Box::new(key.ok_or_else(|| malformed_login(name.cloud))?))
                    }
                    (None, Some(query)) => Signing::Query(query.trim_start_matches('?').to_owned()),
                    (None, None) => Signing::AzureToken(store.credentials().clone()),
                };
                (store, signing)
            }
        };
        let signing = if is_anonymous {
            Signing::Anonymous
        } else {
            signing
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

    /// Returns the URL and the headers with which a result of [`Self::url_of`] can be read.
    pub(super) async fn sign(&self, url: &Uri) -> Result<(Uri, HeaderMap), BucketError> {
        let key = url.path().strip_prefix(self.bucket_url.path());
        let key =
            Path::from_url_path(key.unwrap_or_default()).map_err(object_store::Error::from)?;
        let mut headers = HeaderMap::new();
        let signed = match &self.signing {
            Signing::Anonymous => url.to_string(),
            Signing::Query(query) => format!("{url}?{query}"),
            Signing::Presigned(signer) => signer
                .signed_url(Method::GET, &key, SIGNATURE_LIFETIME)
                .await?
                .into(),
            Signing::AzureKey(account_key) => {
                let expiry = SystemTime::now() + SIGNATURE_LIFETIME;
                format!("{url}?{}", account_key.sign(key.as_ref(), expiry))
            }
            Signing::AzureToken(provider) => {
                if let AzureCredential::BearerToken(token) = &*provider.get_credential().await? {
                    headers.insert(AUTHORIZATION, bearer(token)?);
                }
                headers.insert("x-ms-version", HeaderValue::from_static(azure::API_VERSION));
                url.to_string()
            }
            Signing::GoogleToken(provider) => {
                headers.insert(
                    AUTHORIZATION,
                    bearer(&provider.get_credential().await?.bearer)?,
                );
                url.to_string()
            }
        };
        Ok((signed.parse().map_err(unusable_credentials)?, headers))
    }
}

fn bearer(token: &str) -> Result<HeaderValue, BucketError> {
    let mut value =
        HeaderValue::try_from(format!("Bearer {token}")).map_err(unusable_credentials)?;
    value.set_sensitive(true);
    Ok(value)
}

fn unusable_credentials<E>(_: E) -> BucketError {
    BucketError::Unusable("the credentials have characters that no request can carry".to_owned())
}

fn malformed_login(cloud: Cloud) -> BucketError {
    let usual = BucketLogin::usual_variables(cloud);
    BucketError::Unusable(format!(
        "the credentials are incomplete or malformed: expected {usual}"
    ))
}
