//! Tells darter's commands which hub is behind `/hf`, so that they send it no other hub's token.

use darter_common::headers::HUB_NAME;
use darter_common::url::shown;
use http::{HeaderValue, Method, Request, Response};

use crate::Proxy;
use crate::body::{self, AnswerBody};
use crate::listener::ConnectionInfo;

impl Proxy {
    /// Responds if the request asks for the hub's name.
    pub(crate) fn name_hub<B>(
        &self,
        request: &Request<B>,
        conn: &ConnectionInfo,
    ) -> Option<Response<AnswerBody>> {
        let is_asked = request.method() == Method::OPTIONS
            && request.uri() == "*"
            && request.headers().contains_key(HUB_NAME);
        let hub = self
            .hub
            .as_ref()
            .filter(|_| is_asked && conn.may_use_endpoints())?;
        let name = HeaderValue::try_from(shown(&hub.server.url)).ok()?;
        let mut response = Response::new(body::full(""));
        response.headers_mut().insert(HUB_NAME, name);
        Some(response)
    }
}
