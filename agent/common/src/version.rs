//! What the program says that it is.

use std::sync::OnceLock;

/// What [`built_from`] was told.
static COMMIT: OnceLock<&str> = OnceLock::new();

/// Tells the library which commit the program was built from. Only `main.rs` is compiled again for each commit, so nobody else
/// knows.
pub fn built_from(commit: Option<&'static str>) {
    if let Some(commit) = commit {
        // Told once, by `main`.
        let _ = COMMIT.set(commit);
    }
}

/// The first digits of the commit that the program was built from, if it is known.
pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied()
}

/// The version, with the architecture that it was built for and the commit that it was built from.
#[must_use]
pub fn version() -> String {
    format!("darter {}", build())
}

/// [`version`] without the program's name.
#[must_use]
pub fn build() -> String {
    let (version, arch, os) = (
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
        std::env::consts::OS,
    );
    format!(
        "{version} ({arch}-{os}) commit {}",
        commit().unwrap_or("unknown")
    )
}
