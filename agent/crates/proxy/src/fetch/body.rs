//! The body of an item that the agent downloads itself.
//!
//! A gateway may answer expired credentials with its sign-in page and status 200. Such a page must
//! not be taken for the file. If a model hub has listed the file's length, the page's wrong length
//! reveals it. If no length is listed, a body that is HTML is refused, unless the file's name
//! suggests that the file itself may be HTML.

use bytes::Bytes;
use darter_common::headers::list_elements;
use darter_common::url::redact;
use darter_hub::revision::RevisionFile;
use darter_upstream::FileVersion;
use futures_util::TryStreamExt as _;
use futures_util::stream::{self, BoxStream};
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode, Uri};
use http_body_util::{BodyDataStream, BodyExt as _};
use hyper::body::Body as _;

use super::error::FetchError;
use crate::body::ResponseBody;
use crate::outcome::{Reply, ServedFrom};

/// The extensions of files that may be HTML.
const HTML_EXTENSIONS: [&str; 3] = ["htm", "html", "xhtml"];

/// A successful response for a file, whose bytes have not been read.
pub struct ItemBody {
    /// The file's length, if the response states it.
    pub length: Option<u64>,
    /// Whether the swarm serves the body, and otherwise why it does not.
    pub served_from: ServedFrom,
    /// Whether the response has an entity tag or a date that identifies the file's version.
    pub has_validator: bool,
    url: Uri,
    chunks: BodyDataStream<ResponseBody>,
    /// Whether the headers suggest a sign-in page, and the body's first byte other than white space
    /// is still to come.
    may_be_sign_in_page: bool,
}

impl ItemBody {
    pub(super) fn new(item: &RevisionFile, reply: Reply) -> Self {
        let response = reply.response;
        Self {
            length: response.size_hint().exact(),
            served_from: reply.served_from,
            has_validator: FileVersion::from_response(response.headers()).is_some(),
            url: item.url.clone(),
            may_be_sign_in_page: item.size.is_none()
                && is_html_page(&response)
                && !name_allows_html(&item.url),
            chunks: response.into_body().into_data_stream(),
        }
    }

    /// Returns the results of [`Self::next_chunk`].
    pub fn into_chunks(self) -> BoxStream<'static, Result<Bytes, FetchError>> {
        let next = async |mut body: Self| Ok(body.next_chunk().await?.map(|chunk| (chunk, body)));
        Box::pin(stream::try_unfold(self, next))
    }

    /// Returns the next chunk, or `None` at the end.
    ///
    /// # Errors
    /// If the response ends early, or is a sign-in page.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, FetchError> {
        let redacted_url = || redact(&self.url);
        let chunk = self.chunks.try_next().await;
        let Some(chunk) = chunk.map_err(|_| FetchError::ResponseEndedEarly {
            path: redacted_url(),
        })?
        else {
            return Ok(None);
        };
        // Some servers label every unknown file as HTML, so the content type alone proves nothing.
        // The body counts as a sign-in page only if it also begins with `<`, after any byte order
        // mark and white space.
        let text = chunk.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&chunk);
        if let Some(first) = text.trim_ascii_start().first()
            && std::mem::take(&mut self.may_be_sign_in_page)
            && *first == b'<'
        {
            return Err(FetchError::NotTheRequestedFile {
                path: redacted_url(),
                status: StatusCode::OK,
            });
        }
        Ok(Some(chunk))
    }
}

/// Returns whether a response has a successful status and the content type of HTML.
pub(super) fn is_html_page(response: &Response<ResponseBody>) -> bool {
    response.status().is_success()
        && list_elements(response.headers(), &CONTENT_TYPE).any(|value| value.contains("html"))
}

/// Returns whether the URL's file name has no extension, or one of `HTML_EXTENSIONS`.
fn name_allows_html(url: &Uri) -> bool {
    let name = url.path().rsplit('/').next().unwrap_or_default();
    name.rsplit_once('.').is_none_or(|(_, extension)| {
        HTML_EXTENSIONS.contains(&extension.to_ascii_lowercase().as_str())
    })
}
