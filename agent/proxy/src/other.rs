//! Requests that no other adapter understands. They go to their source unchanged.

use darter_common::metrics::MissReason;
use http::Method;

use crate::adapter::{Adapter, Description, Services};
use crate::outcome::{Basis, Failure, Reply};
use crate::wanted::{Item, Wanted};

/// Maximum size of a shared token response. A token with many scopes takes a few kilobytes.
const TOKEN_BYTES_MAX: usize = 64 * 1024;

pub(crate) struct Others<'a>(pub(crate) &'a Services);

impl Adapter for Others<'_> {
    async fn describe(&self, wanted: &Wanted) -> Result<Description, Failure> {
        let forwarder = &self.0.forwarder;
        if !matches!(wanted.item, Item::Token) {
            let miss = wanted.is_get().then_some(MissReason::Unusual);
            let outcome = forwarder.pass(wanted, miss).await;
            // The answer may have shown a newer version of a file.
            self.0.authorizer.files.forget(&wanted.origin);
            return Ok(outcome?.into());
        }
        // Only concurrent identical requests share a token. The agent never caches a client's.
        let answer = forwarder.read_small(&Method::GET, wanted, false, TOKEN_BYTES_MAX);
        let answer = answer.await?;
        let basis = match answer.bytes {
            Some(_) => Basis::Other,
            None => Basis::Missed(wanted.bypass.unwrap_or(MissReason::Unusual), String::new()),
        };
        Ok(Reply::new(answer.response, basis).into())
    }
}
