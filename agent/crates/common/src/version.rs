//! The program's version.

use std::sync::OnceLock;

/// The commit passed to [`set_commit`].
static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit that the program was built from. Only the binary's crate embeds it, so that a
/// new commit does not recompile the libraries.
pub fn set_commit(commit: Option<&'static str>) {
    if let Some(commit) = commit {
        // The program calls this only once, so the value cannot be set already.
        let _ = COMMIT.set(commit);
    }
}

/// Returns the abbreviated commit that the program was built from, if known.
pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied()
}

/// Returns the program's name, version, target platform and commit.
#[must_use]
pub fn version() -> String {
    format!("darter {}", build_info())
}

/// Returns [`version`] without the program's name.
#[must_use]
pub fn build_info() -> String {
    let version = env!("CARGO_PKG_VERSION");
    let arch = std::env::consts::ARCH;
    let os = std::env::consts::OS;
    format!(
        "{version} ({arch}-{os}) commit {}",
        commit().unwrap_or("unknown")
    )
}
