//! Requests that no other adapter understands. They go to their source unchanged.

use async_trait::async_trait;
use darter_common::metrics::MissReason;

use crate::adapter::{Adapter, Description, Services};
use crate::outcome::Failure;
use crate::wanted::{Item, Wanted};

pub(crate) struct Others<'a>(pub(crate) &'a Services);

#[async_trait]
impl Adapter for Others<'_> {
    async fn describe(&self, wanted: &Wanted) -> Result<Description, Failure> {
        let is_content = wanted.is_get() && !matches!(wanted.item, Item::Token);
        let miss = is_content.then_some(MissReason::Unusual);
        let outcome = self.0.forwarder.pass(wanted, miss).await;
        // The answer may have shown a newer version of a file.
        self.0.authorizer.files.forget(&wanted.origin);
        Ok(outcome?.into())
    }
}
