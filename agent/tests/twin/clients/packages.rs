//! The download of a wheel by pip or uv.

use std::sync::LazyLock;

use http::{HeaderMap, Method};
use regex::Regex;
use serde_json::Value;

use super::habits::Errand;
use super::{ModelClient, Outcome, json, lacks, range_header, resolve};
use crate::layout::Site;
use crate::letdown::Letdown;
use crate::script::Way;
use crate::settings::AgentPort;

/// The part of a wheel that uv reads at once while it looks for the metadata.
const ZIP_READ_BYTES: usize = 4096;

static ANCHOR: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r##"href="([^"#]*)#sha256=(\w*)" data-core-metadata="(\w*)""##).unwrap()
});

struct WheelLink {
    url: String,
    sha256: String,
    has_metadata: bool,
}

impl ModelClient<'_, '_> {
    pub(super) async fn install_package(&mut self) -> Outcome {
        let name = self.talk.project.name.replace('/', "-");
        let page_url = self.entrance.url(&format!("/simple/{name}/"));
        let page = self.read(&page_url, Errand::Description).await?;
        self.ask_extra_index(&name).await;
        let wheel = format!("-{}.whl", self.talk.tag().unwrap());
        let link = links(&page).into_iter().find(|it| it.url.ends_with(&wheel));
        let link = link.ok_or_else(|| lacks("the version"))?;
        let url = resolve(&page_url, &link.url).ok_or_else(|| lacks("a valid link"))?;
        let mut saved = Vec::new();
        if link.has_metadata {
            saved.push(
                self.read(&format!("{url}.metadata"), Errand::Content)
                    .await?,
            );
        } else if self.habits.sends(&Method::HEAD, Errand::Content) {
            self.peek_into_wheel(&url).await?;
        }
        let bytes = self.download(&url).await?;
        saved.push(self.verify(bytes, &format!("sha256:{}", link.sha256))?);
        Ok(saved)
    }

    /// Asks a second source at the agent's host, which the cookie jar takes for the first.
    async fn ask_extra_index(&mut self, name: &str) {
        if self.cookie.is_some() && self.talk.way == Way::Endpoint && !self.wire.is_direct() {
            let port = AgentPort::Mirror(Site::Second).address(self.layout, self.talk.node);
            let url = format!("http://{port}/simple/{name}/");
            let none = HeaderMap::new();
            let _ = self
                .send(Method::GET, &url, Errand::Description, &none)
                .await;
        }
    }

    /// Reads the archive's directory at its end, and then an entry.
    async fn peek_into_wheel(&mut self, url: &str) -> Result<(), Letdown> {
        let none = HeaderMap::new();
        let head = self
            .fetch(Method::HEAD, url, Errand::Content, &none)
            .await?;
        let length = head.header("content-length").and_then(|it| it.parse().ok());
        let Some(length) = length.filter(|length: &usize| *length > ZIP_READ_BYTES) else {
            return Ok(());
        };
        for end in [length, length / 2] {
            let range = range_header(&(end - ZIP_READ_BYTES..end));
            self.fetch(Method::GET, url, Errand::Content, &range)
                .await?;
        }
        Ok(())
    }
}

/// Returns the links of a JSON or HTML page.
fn links(page: &[u8]) -> Vec<WheelLink> {
    let Ok(page) = json(page) else {
        let page = String::from_utf8_lossy(page);
        let links = ANCHOR.captures_iter(&page).map(|anchor| WheelLink {
            url: anchor[1].into(),
            sha256: anchor[2].into(),
            has_metadata: &anchor[3] == "true",
        });
        return links.collect();
    };
    let link = |file: &Value| {
        Some(WheelLink {
            url: file["url"].as_str()?.into(),
            sha256: file["hashes"]["sha256"].as_str()?.into(),
            has_metadata: file["core-metadata"] == true,
        })
    };
    let files = page["files"].as_array().into_iter().flatten();
    files.filter_map(link).collect()
}
