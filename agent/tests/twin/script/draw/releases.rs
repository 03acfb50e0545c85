//! Draws the releases that users push, honest or not.

use std::sync::Arc;

use rand::seq::{IteratorRandom as _, SliceRandom as _};

use super::{Author, Episode, Feature};
use crate::content::{Content, Release, USUAL_BYTES};
use crate::layout::{Site, SiteKind};
use crate::script::Step;
use crate::settings::SMALL_CACHE_BYTES;
use crate::world::{Change, ProjectId, TAGS, Tag};

const SMALL_BYTES: usize = 2_000;

/// About ten of these fill a small cache.
pub(super) const LARGE_BYTES: usize = 1_500_000;

impl Author<'_> {
    pub(super) fn push_both(&mut self, episode: &Episode) -> Vec<Step> {
        let mut projects = episode.projects;
        projects.shuffle(&mut self.rng);
        let push = |project| {
            let release = Arc::new(self.release(episode, project));
            self.record_push(project, TAGS[0], release)
        };
        projects.map(push).into()
    }

    /// Pushes a new release, or rolls back to an old one.
    pub(super) fn push(&mut self, episode: &Episode, project: ProjectId, tag: Tag) -> Step {
        let earlier = self.pushed.get(&project).into_iter().flatten();
        let earlier = earlier.rev().skip(1).take(2).choose(&mut self.rng).cloned();
        let release = match earlier.filter(|_| self.chance(35)) {
            Some(earlier) => earlier,
            None => Arc::new(self.release(episode, project)),
        };
        self.record_push(project, tag, release)
    }

    pub(super) fn record_push(
        &mut self,
        project: ProjectId,
        tag: Tag,
        release: Arc<Release>,
    ) -> Step {
        self.pushed
            .entry(project)
            .or_default()
            .push(release.clone());
        Step::Change(Change::Push(project, tag, release))
    }

    fn release(&mut self, episode: &Episode, project: ProjectId) -> Release {
        let is_registry = project.site.kind() == SiteKind::Registry;
        // A slow source would take minutes for so many parts.
        let may_be_large = is_registry || !self.settings.has_small_sizes();
        let large_chance = if self.settings.has_small_cache { 12 } else { 1 };
        let first = self
            .pick_if(large_chance, LARGE_BYTES)
            .filter(|_| may_be_large)
            .unwrap_or(USUAL_BYTES);
        let mut files = vec![self.data(first)];
        if self.chance(40) {
            let length = self.pick(&[SMALL_BYTES, USUAL_BYTES]);
            files.push(self.data(length));
        }
        let config = self.data(SMALL_BYTES);
        let mut claimed_size = None;
        let theirs = self.latest(episode.other(project));
        let theirs = theirs.map(|release| release.files[0].clone());
        if let Some(theirs) = theirs.filter(|theirs| theirs.poses_as.is_none()) {
            if episode.allows(Feature::Mischief) && self.chance(60) {
                // Named registries check the blobs of a manifest, but not its sizes or the content
                // of a blob. Other sites believe any digest.
                match project.site {
                    Site::Stranger | Site::Hub | Site::Index => {
                        files[0] = theirs.impostor(self.id())
                    }
                    _ if !is_registry => {}
                    _ if self.chance(25) => claimed_size = Some(SMALL_CACHE_BYTES - USUAL_BYTES),
                    _ => files.push(Content::manifest(self.id(), &config, &[theirs], None)),
                }
            } else if is_registry && self.chance(50) {
                // A common base layer.
                files[0] = theirs;
            }
        }
        let manifest = Content::manifest(self.id(), &config, &files, claimed_size);
        let has_index = is_registry && self.chance(20);
        Release {
            index: has_index.then(|| Content::index(self.id(), &manifest)),
            files,
            absent: None,
            config,
            manifest,
            claimed_size,
        }
    }

    /// Draws an image with a new layer on top of these, of which the repository lacks `absent`.
    pub(super) fn release_of(
        &mut self,
        mut files: Vec<Content>,
        absent: Option<Content>,
    ) -> Release {
        files.push(self.data(USUAL_BYTES));
        let config = self.data(SMALL_BYTES);
        let layers: Vec<_> = absent.iter().chain(&files).cloned().collect();
        let manifest = Content::manifest(self.id(), &config, &layers, None);
        Release {
            index: self
                .chance(20)
                .then(|| Content::index(self.id(), &manifest)),
            files,
            absent,
            config,
            manifest,
            claimed_size: None,
        }
    }

    pub(super) fn latest(&self, project: ProjectId) -> Option<Arc<Release>> {
        self.pushed.get(&project)?.last().cloned()
    }

    pub(super) fn data(&mut self, length: usize) -> Content {
        Content::data(self.id(), length)
    }

    pub(super) fn id(&mut self) -> u32 {
        self.next_id += 1;
        self.next_id
    }
}
