//! The pull of an image by containerd, docker, podman or ollama.

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method};
use serde_json::Value;

use super::habits::Errand;
use super::{ModelClient, Outcome, json, lacks, location, range_header, text};
use crate::letdown::Letdown;
use crate::script::{Program, Wish};

impl ModelClient<'_, '_> {
    pub(super) async fn pull_image(&mut self) -> Outcome {
        if self.habits.sends(&Method::GET, Errand::Ping) {
            let url = self.entrance.api_url("/");
            let none = HeaderMap::new();
            let arrival = self.send(Method::GET, &url, Errand::Ping, &none).await?;
            if !self.sign_in(&arrival).await? && arrival.status != 401 {
                arrival.success()?;
            }
        }
        let mut saved = vec![self.resolve_image().await?];
        if let Some(digest) = json(&saved[0])?["manifests"][0]["digest"].as_str() {
            saved.push(self.manifest(digest).await?);
        }
        let manifest = json(saved.last().unwrap())?;
        let layers = manifest["layers"].as_array().ok_or_else(|| lacks("layers"));
        let mut blobs: Vec<_> = [&manifest["config"]].into_iter().chain(layers?).collect();
        if self.talk.program == Program::Ollama {
            blobs.rotate_left(1);
        }
        let mut checked = Vec::new();
        for descriptor in blobs {
            let present = &self.talk.twists.belongings.layers;
            if let Some(id) = present.get(text(&descriptor["digest"])?) {
                self.wire.note_skipped(*id);
                continue;
            }
            let bytes = self.blob(descriptor).await?;
            let blob = self.verify(bytes, text(&descriptor["digest"])?);
            let is_failure = blob.is_err();
            checked.push(blob);
            // ollama checks nothing before it has everything.
            if is_failure && self.talk.program != Program::Ollama {
                break;
            }
        }
        if self.talk.program == Program::Ollama {
            checked.rotate_right(1);
        }
        saved.extend(checked.into_iter().collect::<Outcome>()?);
        Ok(saved)
    }

    /// Returns the manifest or index that the client's reference names.
    async fn resolve_image(&mut self) -> Result<Bytes, Letdown> {
        let reference = match &self.talk.wish {
            Wish::Named(tag) | Wish::OneFile(tag) => *tag,
            Wish::Pinned(content) | Wish::Blob(content) => &content.digest,
        };
        if !self.habits.sends(&Method::HEAD, Errand::Description) {
            return self.manifest(reference).await;
        }
        let url = self.image_url("manifests", reference);
        let none = HeaderMap::new();
        let arrival = self.fetch(Method::HEAD, &url, Errand::Description, &none);
        let mut arrival = arrival.await?;
        if self.habits.falls_back_to_get && !arrival.status.is_success() {
            arrival = self
                .fetch(Method::GET, &url, Errand::Description, &none)
                .await?;
        }
        let arrival = arrival.success()?;
        if self.habits.signs_in_twice {
            self.credentials.remove(AUTHORIZATION);
        }
        let digest = arrival.header("docker-content-digest");
        self.manifest(digest.unwrap_or(reference)).await
    }

    async fn manifest(&mut self, reference: &str) -> Result<Bytes, Letdown> {
        let url = self.image_url("manifests", reference);
        let bytes = self.read(&url, Errand::Description).await?;
        if reference.contains(':') {
            self.verify(bytes, reference)
        } else {
            Ok(bytes)
        }
    }

    async fn blob(&mut self, descriptor: &Value) -> Result<Bytes, Letdown> {
        let digest = text(&descriptor["digest"])?;
        let size = descriptor["size"].as_u64().ok_or_else(|| lacks("a size"))? as usize;
        let url = self.image_url("blobs", digest);
        let bytes = if self.talk.program == Program::Ollama {
            let url = self.locate_blob(&url).await?;
            self.download_with(&url, range_header(&(0..size))).await?
        } else {
            self.download(&url).await?
        };
        (bytes.len() == size)
            .then_some(bytes)
            .ok_or(Letdown::Mismatch)
    }

    /// Finds the URL from which ollama downloads a blob. It insists on a `Location`.
    async fn locate_blob(&mut self, url: &str) -> Result<String, Letdown> {
        let none = HeaderMap::new();
        let arrival = self.fetch(Method::HEAD, url, Errand::Content, &none);
        arrival.await?.success()?;
        let arrival = self.ask(Method::GET, url, Errand::Content, &none).await?;
        match location(url, &arrival) {
            Some(location) => Ok(location),
            None => arrival.success().and(Err(lacks("a location"))),
        }
    }

    fn image_url(&self, kind: &str, reference: &str) -> String {
        let name = self.talk.project.name;
        self.entrance
            .api_url(&format!("/{name}/{kind}/{reference}"))
    }
}
