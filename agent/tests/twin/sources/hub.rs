//! A model hub in the manner of Hugging Face. The files of a release are `0.bin`, `1.bin` and so
//! on. Most long ones are in LFS and have a SHA-256. The others have only git's SHA-1.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use bytes::Bytes;
use http::Response;
use serde_json::json;

use super::{Desk, Handled, Rejection, document, finish, head};
use crate::content::{Content, Release, SHARED_BYTES_MIN};
use crate::layout::{Offload, Site};
use crate::users::User;
use crate::world::ProjectId;

pub(super) fn answer(desk: &mut Desk<'_>, path: &str) -> Handled {
    let segments: Vec<_> = path.split('/').skip(1).collect();
    match segments[..] {
        ["api", "models", owner, name, "revision", revision] => {
            Ok(listing(release(desk, [owner, name], revision)?))
        }
        [
            "api",
            "models",
            owner,
            name,
            "tree" | "paths-info",
            revision,
        ] => Ok(tree(release(desk, [owner, name], revision)?)),
        ["api", "resolve-cache", "models", owner, name, commit, file] => {
            let release = release(desk, [owner, name], commit)?;
            let content = find(release, file)?;
            let head = head(200).header("x-repo-commit", commit);
            desk.deliver(head, &etag(content), content)
        }
        [owner, name, "resolve", revision, file] => {
            desk.visit.reference = Some(revision.to_owned());
            let release = release(desk, [owner, name], revision)?;
            let content = find(release, file)?;
            let commit = release.commit();
            let head = head(200).header("x-repo-commit", commit);
            if desk.style(Site::Hub).offload == Offload::Nothing {
                return desk.deliver(head, &etag(content), content);
            }
            let head = head.header("x-linked-etag", format!("\"{}\"", etag(content)));
            let head = if is_in_lfs(content) {
                head.status(302)
                    .header("x-linked-size", content.bytes.len())
                    .header("location", desk.stored_url(content))
            } else {
                let cached = format!("/api/resolve-cache/models/{owner}/{name}/{commit}/{file}");
                head.status(307).header("location", cached)
            };
            Ok(finish(head, ""))
        }
        ["api", "whoami-v2"] => {
            desk.admit(Site::Hub, None)?;
            match desk.visit.user {
                User::Anonymous => Err(Rejection::UNAUTHORIZED),
                user => Ok(document(&json!({"name": format!("{user:?}")}))),
            }
        }
        _ => Err(desk.unknown_path(Site::Hub)),
    }
}

/// Admits the client to a project, and resolves a branch or a commit.
fn release<'a>(
    desk: &mut Desk<'a>,
    name: [&str; 2],
    revision: &str,
) -> Result<&'a Release, Rejection> {
    let id = ProjectId::find(Site::Hub, &name.join("/")).ok_or(Rejection::NOT_FOUND)?;
    desk.admit(Site::Hub, Some(id))?;
    let project = desk.world.project(id);
    let pinned = || project.releases.iter().find(|it| it.commit() == revision);
    let release = project.tags.get(revision).or_else(pinned);
    desk.visit.manifest = release.map(|it| it.manifest.id);
    release.map(|it| &**it).ok_or(Rejection::NOT_FOUND)
}

fn listing(release: &Release) -> Response<Bytes> {
    let entry = |(number, content): (usize, &Content)| {
        let size = content.bytes.len();
        let lfs = is_in_lfs(content).then(|| json!({"sha256": content.hex(), "size": size}));
        json!({"rfilename": format!("{number}.bin"), "size": size, "lfs": lfs})
    };
    let siblings: Vec<_> = release.files.iter().enumerate().map(entry).collect();
    document(&json!({"sha": release.commit(), "siblings": siblings}))
}

fn tree(release: &Release) -> Response<Bytes> {
    let entry = |(number, content): (usize, &Content)| {
        let path = format!("{number}.bin");
        let size = content.bytes.len();
        let lfs = is_in_lfs(content).then(|| json!({"oid": content.hex()}));
        let mut entry = json!({"type": "file", "path": path, "size": size, "lfs": lfs});
        entry["oid"] = etag(content)[..40].into();
        entry["xetHash"] = content.hex().into();
        entry
    };
    document(&release.files.iter().enumerate().map(entry).collect())
}

fn find<'a>(release: &'a Release, file: &str) -> Result<&'a Content, Rejection> {
    let number = file.trim_end_matches(".bin").parse::<usize>().ok();
    let content = number.and_then(|number| release.files.get(number));
    content.ok_or(Rejection::NOT_FOUND)
}

fn is_in_lfs(content: &Content) -> bool {
    // Only a SHA-256 can be false here.
    let is_tokenizer = content.id.is_multiple_of(4) && content.poses_as.is_none();
    content.bytes.len() >= SHARED_BYTES_MIN && !is_tokenizer
}

/// Returns the SHA-256 of a file in LFS, or else git's name for it.
fn etag(content: &Content) -> String {
    if is_in_lfs(content) {
        return content.hex().to_owned();
    }
    let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("blob {}\0", content.bytes.len()).as_bytes());
    hasher.update(&content.bytes);
    let hash = hasher.finish();
    hash.as_ref().iter().map(|it| format!("{it:02x}")).collect()
}
