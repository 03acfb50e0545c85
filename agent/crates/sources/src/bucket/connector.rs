//! Sends the requests of `object_store`, so that they use the agent's proxies, CAs and address filter.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use darter_common::bucket::BucketName;
use darter_common::http::BoxError;
use darter_common::readable::error_chain;
use darter_upstream::dial::DialError;
use darter_upstream::{Upstream, UpstreamError, UpstreamRequestBody};
use http::header::HOST;
use http::{Response, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::Url;

use super::{BucketError, BucketLogin};

/// The limit on a page of a listing. Azure's 5,000 objects take about 4 MiB.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The timeout for a whole response. A store that takes longer counts as down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub(super) struct Connector {
    pub(super) upstream: Arc<Upstream>,
    pub(super) name: BucketName,
    pub(super) bucket_url: Url,
    pub(super) is_anonymous: bool,
    pub(super) may_ask_metadata_service: bool,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connector({})", self.name)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Connector {
    /// An error status becomes a [`BucketError`] here, because the library hides it in a private type.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.exchange(request).await.map_err(|error| {
            // The library retries the first kind.
            let kind = if error.is_outage() && error.status().is_some() {
                HttpErrorKind::Request
            } else {
                HttpErrorKind::Unknown
            };
            HttpError::new(kind, error)
        })?;
        Ok(response.map(Into::into))
    }
}

impl Connector {
    async fn exchange(&self, request: HttpRequest) -> Result<Response<Bytes>, BucketError> {
        let url = request.uri().clone();
        let origin = Url::parse(&url.to_string()).map(|url| url.origin());
        let is_store = origin == Ok(self.bucket_url.origin());
        // Of the services that issue credentials, only those for metadata have no TLS.
        let is_metadata_service = !is_store && url.scheme_str() == Some("http");
        if is_metadata_service && !self.may_ask_metadata_service {
            let usual = BucketLogin::usual_variables(self.name.cloud);
            return Err(BucketError::Unusable(format!(
                "the credentials are incomplete: expected {usual}, or the option metadata_service"
            )));
        }
        let what = if is_store {
            self.name.to_string()
        } else {
            format!("the credentials service {}", url.host().unwrap_or_default())
        };
        let exchange = async {
            let response = if is_metadata_service {
                send_to_metadata_service(request).await?
            } else {
                self.upstream
                    .send(request.map(UpstreamRequestBody::new))
                    .await?
            };
            let (head, body) = response.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?;
            Ok::<_, BoxError>(Response::from_parts(head, body.to_bytes()))
        };
        let response = match timeout(RESPONSE_TIMEOUT, exchange).await {
            Ok(response) => response.map_err(|error| describe(&error)),
            Err(_) => Err(format!("no response in {} s", RESPONSE_TIMEOUT.as_secs())),
        };
        let response = response.map_err(|reason| {
            BucketError::Unreachable(format!("{what} cannot be reached: {reason}"))
        })?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err(BucketError::Status {
            what,
            status: response.status(),
            explanation: self.explain(&response),
        })
    }

    /// Returns the store's error code, with advice. The rest of its text may quote the request.
    fn explain(&self, response: &Response<Bytes>) -> String {
        let word = |text: &str| {
            let is_in_word = |letter: &char| letter.is_ascii_alphanumeric() || *letter == '-';
            String::from_iter(text.chars().take_while(is_in_word).take(64))
        };
        let body = String::from_utf8_lossy(response.body());
        let code = body.split_once("<Code>").map(|(_, rest)| word(rest));
        let code = code.map(|code| format!(" ({code})")).unwrap_or_default();
        let region = response.headers().get("x-amz-bucket-region");
        let region = region.and_then(|region| region.to_str().ok()).map(word);
        match (response.status().as_u16(), region) {
            (301 | 400, Some(region)) => format!("{code}. Set AWS_REGION to {region}"),
            (401 | 403 | 404, _) if self.is_anonymous => {
                let usual = BucketLogin::usual_variables(self.name.cloud);
                format!("{code}. No credentials were sent; a private bucket needs {usual}")
            }
            _ => code,
        }
    }
}

fn describe(error: &BoxError) -> String {
    match error.downcast_ref() {
        Some(UpstreamError::Dial(DialError::ServerLacksTls { .. })) => {
            "it speaks HTTP, not HTTPS: begin the endpoint with http://".to_owned()
        }
        _ => error_chain(&**error),
    }
}

/// Connects directly, because `Upstream` refuses a metadata service whatever its caller says.
async fn send_to_metadata_service(
    mut request: HttpRequest,
) -> Result<Response<Incoming>, BoxError> {
    let url = std::mem::take(request.uri_mut());
    let authority = url.authority().ok_or("its URL has no host")?;
    let address = format!(
        "{}:{}",
        authority.host(),
        authority.port_u16().unwrap_or(80)
    );
    request
        .headers_mut()
        .insert(HOST, authority.as_str().parse()?);
    *request.uri_mut() = url
        .path_and_query()
        .cloned()
        .map(Uri::from)
        .unwrap_or_default();
    let stream = TcpStream::connect(address).await?;
    Ok(darter_common::http::send(stream, request).await?)
}
