//! Single requests: those of curl, which sends whatever it is told to, and those of a web page.

use std::ops::Range;

use bytes::Buf as _;
use darter_common::headers::FILE_REQUEST_HEADER;
use http::header::RANGE;
use http::{HeaderMap, HeaderName, Method, StatusCode};

use super::habits::Errand;
use super::{ModelClient, Outcome, insert, lacks, range_header, secret};
use crate::layout::{Layout, SignIn, Site, SiteKind};
use crate::letdown::Letdown;
use crate::script::{Ranges, TwinConversation, Way, Wish};
use crate::settings::AgentPort;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

impl ModelClient<'_, '_> {
    pub(super) async fn curl(&mut self) -> Outcome {
        let url = self.single_url();
        let twists = &self.talk.twists;
        let mut headers = HeaderMap::new();
        if let Some(claimed) = &twists.claim {
            insert(
                &mut headers,
                FILE_REQUEST_HEADER,
                format!("digest={}", claimed.digest),
            );
        }
        match &twists.range {
            Some(Ranges::Listed(ranges)) if ranges.len() > 1 => {
                return self.read_ranges(&url, headers, ranges).await;
            }
            Some(Ranges::Listed(ranges)) => headers.extend(range_header(&ranges[0])),
            Some(Ranges::Suffix(count)) => insert(&mut headers, RANGE, format!("bytes=-{count}")),
            Some(Ranges::From(start)) => insert(&mut headers, RANGE, format!("bytes={start}-")),
            None => {}
        }
        if headers.is_empty() {
            return Ok(vec![self.download(&url).await?]);
        }
        let arrival = self.fetch(Method::GET, &url, Errand::Content, &headers);
        Ok(vec![arrival.await?.whole()?])
    }

    /// Reads several ranges as podman and stargz do. They accept the whole content, and after a 400
    /// request fewer ranges at a time.
    async fn read_ranges(
        &mut self,
        url: &str,
        mut headers: HeaderMap,
        ranges: &[Range<usize>],
    ) -> Outcome {
        let list: Vec<_> = ranges
            .iter()
            .map(|it| format!("{}-{}", it.start, it.end - 1))
            .collect();
        insert(&mut headers, RANGE, format!("bytes={}", list.join(",")));
        let arrival = self
            .fetch(Method::GET, url, Errand::Content, &headers)
            .await?;
        let mut saved = Vec::new();
        if arrival.status == StatusCode::BAD_REQUEST {
            for range in ranges {
                headers.extend(range_header(range));
                saved.push(
                    self.fetch(Method::GET, url, Errand::Content, &headers)
                        .await?
                        .whole()?,
                );
            }
            return Ok(saved);
        }
        let is_whole = arrival.status == StatusCode::OK;
        let mut body = arrival.whole()?;
        for range in ranges {
            let start = if is_whole {
                range.start
            } else {
                let head = format!("bytes {}-{}/", range.start, range.end - 1);
                let find = |body: &[u8], text: &[u8]| {
                    body.windows(text.len())
                        .position(|it| it == text)
                        .ok_or_else(|| lacks("a range"))
                };
                body.advance(find(&body, head.as_bytes())?);
                find(&body, b"\r\n\r\n")? + 4
            };
            let part = body
                .get(start..start + range.len())
                .ok_or_else(|| lacks("a range"))?;
            saved.push(body.slice_ref(part));
        }
        Ok(saved)
    }

    /// A stranger's site redirects the browser to its own page behind the agent. If that page gets
    /// the agent's origin, its script reads a blob.
    pub(super) async fn browse(&mut self) -> Outcome {
        let other_origin = Letdown::Other("the page has another origin".into());
        if self.wire.is_direct() {
            return Err(other_origin);
        }
        let agent = AgentPort::Proxy.address(self.layout, self.talk.node);
        let stranger = self.layout.address(Site::Stranger);
        let page = match self.talk.way {
            Way::Mirror => format!("http://{agent}/page.html?ns={stranger}"),
            _ => format!("http://{agent}/pypi/files/{stranger}/page.html"),
        };
        let mut headers = HeaderMap::new();
        insert(&mut headers, FETCH_SITE, "cross-site");
        insert(&mut headers, FETCH_MODE, "navigate");
        let page = self.fetch(Method::GET, &page, Errand::Content, &headers);
        let page = page.await?.success()?;
        let policy = page.header("content-security-policy");
        if policy.is_some_and(|policy| policy.contains("sandbox")) {
            return Err(other_origin);
        }
        insert(&mut headers, FETCH_SITE, "same-origin");
        insert(&mut headers, FETCH_MODE, "cors");
        let url = self.single_url();
        let arrival = self.fetch(Method::GET, &url, Errand::Content, &headers);
        Ok(vec![arrival.await?.whole()?])
    }

    fn single_url(&self) -> String {
        let TwinConversation { project, wish, .. } = self.talk;
        let name = project.name;
        let decoy = self.talk.twists.decoy;
        let detour = |inside: &str| {
            let up = "/..".repeat(2 + inside.split('/').count());
            decoy.map_or_else(String::new, |decoy| format!("/{}/{inside}{up}", decoy.name))
        };
        match (wish, project.site.kind()) {
            (Wish::Blob(blob) | Wish::Pinned(blob), _) => {
                let path = format!("{}/{name}/blobs/{}", detour("blobs"), blob.digest);
                self.entrance.api_url(&path)
            }
            (Wish::Named(tag) | Wish::OneFile(tag), SiteKind::Hub) => {
                let path = format!("{}/{name}/resolve/{tag}/0.bin", detour("resolve/main"));
                self.entrance.url(&path)
            }
            _ => self.entrance.url(&file_path(self.talk, self.layout)),
        }
    }
}

/// Returns the path of a file at the file server, with any secret that belongs there.
pub(super) fn file_path(talk: &TwinConversation, layout: &Layout) -> String {
    let path = format!("/{}/{}.tgz", talk.project.name, talk.tag().unwrap());
    match (layout.style(Site::Files).sign_in, secret(talk, layout)) {
        (SignIn::PathToken, Some(secret)) => format!("/t/{}{path}", secret.text()),
        (SignIn::QueryToken, Some(secret)) => format!("{path}?token={}", secret.text()),
        _ => path,
    }
}
