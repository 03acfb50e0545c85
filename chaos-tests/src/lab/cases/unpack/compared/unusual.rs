//! Images at the edge of what the extractor accepts, which the random ones rarely or never reach.

use tar::EntryType;

use super::entry::{Entry, acl};

pub(super) struct UnusualImage {
    pub(super) name: &'static str,
    /// A part of the extractor's reason, if it leaves the image to containerd.
    pub(super) declined_for: Option<&'static str>,
    pub(super) layers: Vec<Vec<Entry>>,
}

pub(super) fn images() -> Vec<UnusualImage> {
    let mut images = accepted();
    images.extend(declined());
    images
}

fn accepted() -> Vec<UnusualImage> {
    let image = |name, layers| UnusualImage {
        name,
        declined_for: None,
        layers,
    };
    let shared = Entry::folder("usr/lib").with_mode(0o1770);
    vec![
        image(
            "bottom-whiteouts",
            vec![vec![
                Entry::folder("./"),
                Entry::folder("a"),
                Entry::file("a/before"),
                Entry::file("a/.wh..wh..opq"),
                Entry::file("a/.wh.absent"),
                Entry::file("implicit/.wh.absent"),
            ]],
        ),
        image(
            "implicit-folders",
            vec![
                vec![
                    shared.with_attribute("user.inherited", "yes"),
                    symlink("lib", "/usr/lib"),
                    Entry::folder("hidden"),
                    Entry::folder("empty"),
                ],
                vec![Entry::file(".wh.hidden")],
                vec![
                    Entry::file("usr/lib/a"),
                    Entry::file("lib/b"),
                    Entry::file("hidden/c"),
                    Entry::file("empty/.wh..wh..opq"),
                ],
            ],
        ),
    ]
}

fn declined() -> Vec<UnusualImage> {
    let image = |name, reason, layers| UnusualImage {
        name,
        declined_for: Some(reason),
        layers,
    };
    let base = || vec![Entry::folder("a"), Entry::file("a/old")];
    let above_base = |name, reason, entries| image(name, reason, vec![base(), entries]);
    let below_implicit = |name, folder| {
        let layers = vec![vec![folder], vec![Entry::file("a/new")]];
        image(name, "setgid or a default ACL", layers)
    };
    let with_acl = Entry::folder("a").with_attribute("system.posix_acl_default", acl());
    let through_link = vec![Entry::folder("b"), symlink("c", "b"), Entry::file("c/d")];
    let replaced = vec![Entry::file("b/c"), Entry::file("b")];
    let ancient = Entry::file("b").with_record("mtime", "-5");
    let global = Entry::new(EntryType::XGlobalHeader, "global", "13 comment=a\n");
    vec![
        above_base("sparse", "a sparse file", vec![sparse_file()]),
        above_base("dots", "`..`", vec![Entry::file("a/../b")]),
        above_base("through-link", "symbolic link", through_link),
        above_base("replaced-folder", "its own folder", replaced),
        above_base("before-1970", "PAX", vec![ancient]),
        above_base("global-header", "unusual type", vec![global]),
        below_implicit("setgid", Entry::folder("a").with_mode(0o2775)),
        below_implicit("default-acl", with_acl),
        image(
            "own-whiteout",
            "its own files",
            vec![vec![Entry::file("a"), Entry::file(".wh.a")]],
        ),
        image(
            "bottom-opaque",
            "opaque",
            vec![vec![Entry::file("a/b/c"), Entry::file("a/.wh..wh..opq")]],
        ),
    ]
}

fn symlink(path: &str, target: &str) -> Entry {
    Entry::new(EntryType::Symlink, path, target)
}

/// Returns a file in version 1.0 of GNU's sparse format, with four bytes between two holes.
fn sparse_file() -> Entry {
    let mut content = b"1\n8192\n4\n".to_vec();
    content.resize(512, 0);
    content.extend(b"data");
    Entry::new(EntryType::Regular, "GNUSparseFile.0/holes", content)
        .with_record("GNU.sparse.major", "1")
        .with_record("GNU.sparse.minor", "0")
        .with_record("GNU.sparse.name", "holes")
        .with_record("GNU.sparse.realsize", "20000")
}
