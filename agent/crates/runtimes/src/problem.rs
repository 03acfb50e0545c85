//! The reasons why a node's pulls bypass its agent. The agent cannot see the runtime's files, so
//! this command saves the reasons in the cache directory, where the agent's health checks read
//! them.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use serde::Serialize;

use darter_tools::atomic_file;

/// The file in the cache directory. It holds a JSON list, which is empty if all is well.
pub const PROBLEMS_FILE: &str = "node-problems.json";

/// A reason why pulls bypass the agent. It contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{cause}. To fix it, {remedy}")]
pub(super) struct Problem {
    pub(super) cause: String,
    /// An instruction. It may end in lines to copy.
    #[serde(rename = "cure")]
    pub(super) remedy: String,
    /// Whether the remedy changes a file that the runtime reads only when it starts.
    #[serde(skip)]
    pub(super) needs_restart: bool,
}

impl Problem {
    pub(super) fn new(cause: String, remedy: String) -> Self {
        Self {
            cause,
            remedy,
            needs_restart: false,
        }
    }

    /// Creates a problem that remains until the runtime is restarted.
    pub(super) fn needing_restart(cause: String, remedy: String) -> Self {
        Self {
            needs_restart: true,
            ..Self::new(cause, remedy)
        }
    }

    /// Converts an error into a problem. `registries` names the registries whose pulls bypass the
    /// agent because of it.
    pub(super) fn from_error(error: &anyhow::Error, registries: &str) -> Self {
        let bypass = format!("images of {registries} bypass this node's agent");
        if let Some(problem) = error.downcast_ref::<Self>() {
            return Self {
                cause: format!("{bypass}: {}", problem.cause),
                ..problem.clone()
            };
        }
        // A parser's error quotes the file, which may hold a password. So only an I/O error is
        // shown with its causes.
        let reason = match error.downcast_ref::<io::Error>() {
            Some(_) => format!("{error:#}"),
            None => error.to_string(),
        };
        Self::new(
            format!("{bypass}, because the runtime could not be configured"),
            format!("correct this: {reason}"),
        )
    }

    /// Appends a step to the remedy. Callers append the step that runs this command again, because
    /// only that clears a saved problem.
    pub(super) fn followed_by(mut self, step: &str) -> Self {
        let separator = if self.remedy.contains('\n') {
            "\n"
        } else {
            ", "
        };
        self.remedy = format!("{}{separator}then {step}", self.remedy.trim_end());
        self
    }
}

/// Replaces the saved problems in `cache`, if that directory exists.
pub(super) fn save(cache: &Path, problems: &[Problem]) -> anyhow::Result<()> {
    if !cache.is_dir() {
        return Ok(());
    }
    let path = cache.join(PROBLEMS_FILE);
    let text = serde_json::to_string(problems)?;
    atomic_file::write(&path, &text, atomic_file::PUBLIC_MODE, true)
        .with_context(|| path.display().to_string())
}

/// Removes the saved problems from `cache`.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn forget_problems(cache: &Path) -> io::Result<()> {
    match fs::remove_file(cache.join(PROBLEMS_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
