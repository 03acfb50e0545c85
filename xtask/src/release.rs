//! Builds all release files for both architectures: binaries, Debian packages, the image, the
//! chart, a bill of materials and checksums.
//!
//! The lab case `shipped` tests them.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};

use crate::package::{self, VERSION};
use crate::step::{cargo, output, require, root, succeed, target, tool};

/// Each architecture's name in images and its rustc target.
const PLATFORMS: [(&str, &str); 2] = [
    ("amd64", "x86_64-unknown-linux-musl"),
    ("arm64", "aarch64-unknown-linux-musl"),
];

/// The CA bundle that the image copies from the build machine.
const AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";

/// The image's user ID, as in `deploy/image/Dockerfile`.
const USER: u32 = 65532;

/// Builds the files into `dist` in the target directory.
pub(crate) fn make() -> Result<()> {
    let [one, other] = PLATFORMS.map(|(_, triple)| stripper(triple));
    let helm = tool("helm")?;
    require(&["dh", "musl-gcc", "buildah", "python3", &helm, &one, &other])?;
    let dist = target()?.join("dist");
    if dist.exists() {
        fs::remove_dir_all(&dist)?;
    }
    fs::create_dir_all(&dist)?;
    let image = ReleaseImage::begin()?;
    for (platform, triple) in PLATFORMS {
        println!("{platform} ...");
        package::build(triple)?;
        for deb in package::debs(triple)? {
            // Skip debug symbols, which can be rebuilt from the same commit to investigate a crash.
            let name = deb.file_name().context("a package without a name")?;
            if !name.to_string_lossy().contains("-dbgsym") {
                fs::copy(&deb, dist.join(name))?;
            }
        }
        // Archives keep function names for backtraces. Images are as small as possible.
        archive(&dist, triple, &strip(triple, "--strip-debug")?)?;
        image.add(platform, &strip(triple, "--strip-all")?)?;
    }
    image.save(&image_archive()?)?;
    succeed(
        Command::new(helm)
            .arg("package")
            .arg(root()?.join("deploy/chart"))
            .arg("--destination")
            .arg(&dist),
    )?;
    fs::rename(
        dist.join(format!("darter-{VERSION}.tgz")),
        dist.join(format!("darter-chart-{VERSION}.tgz")),
    )?;
    let inside = serde_json::to_string_pretty(&contents()?)?;
    fs::write(
        dist.join(format!("darter-{VERSION}.cdx.json")),
        inside + "\n",
    )?;
    sums(&dist)
}

/// Returns the file that holds the image.
pub(crate) fn image_archive() -> Result<PathBuf> {
    Ok(target()?.join(format!("dist/darter-{VERSION}-image.tar")))
}

/// Returns a copy of the binary, stripped with `option`.
fn strip(triple: &str, option: &str) -> Result<PathBuf> {
    let whole = target()?.join(triple).join("shipped/darter");
    let stripped = whole.with_file_name("darter-stripped");
    succeed(
        Command::new(stripper(triple))
            .args([option, "-o"])
            .arg(&stripped)
            .arg(&whole),
    )?;
    Ok(stripped)
}

/// Returns the `strip` for a target. Cross binutils have the target as a prefix.
fn stripper(triple: &str) -> String {
    if triple.starts_with(std::env::consts::ARCH) {
        "strip".to_owned()
    } else {
        triple.replace("-unknown-linux-musl", "-linux-gnu-strip")
    }
}

/// Archives the binary with its units, for distributions without Debian packages.
fn archive(dist: &Path, triple: &str, program: &Path) -> Result<()> {
    let name = format!("darter-{VERSION}-{triple}");
    let folder = target()?.join("release-archive").join(&name);
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    fs::create_dir_all(folder.join("systemd"))?;
    fs::copy(program, folder.join("darter"))?;
    let root = root()?;
    fs::copy(root.join("LICENSE"), folder.join("LICENSE"))?;
    for unit in [
        "darter.service",
        "darter-proxy.socket",
        "darter-extractor.service",
        "darter.sysusers.conf",
    ] {
        fs::copy(
            root.join("deploy/systemd").join(unit),
            folder.join("systemd").join(unit),
        )?;
    }
    let mut tar = Command::new("tar");
    tar.args([
        "--create",
        "--gzip",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--sort=name",
    ]);
    tar.arg("--file").arg(dist.join(format!("{name}.tar.gz")));
    succeed(
        tar.arg("--directory")
            .arg(target()?.join("release-archive"))
            .arg(name),
    )
}

/// A multi-architecture image, built from the last stage of `deploy/image/Dockerfile` and the
/// binaries built here.
struct ReleaseImage {
    name: String,
}

impl ReleaseImage {
    fn begin() -> Result<Self> {
        let name = format!("localhost/darter-release:{VERSION}-{}", std::process::id());
        succeed(Command::new("buildah").args(["manifest", "create", &name]))?;
        Ok(Self { name })
    }

    fn add(&self, platform: &str, program: &Path) -> Result<()> {
        // This replaces the `build` stage, which leaves its files in `/image`.
        let built = target()?.join("release-image");
        if built.exists() {
            fs::remove_dir_all(&built)?;
        }
        let files = built.join("image");
        let bin = files.join("usr/bin");
        let authorities = files.join(&AUTHORITIES[1..]);
        let cache = files.join("var/lib/darter");
        for folder in [
            &bin,
            &authorities.with_file_name(""),
            &cache,
            &files.join("tmp"),
        ] {
            fs::create_dir_all(folder)?;
        }
        fs::copy(program, bin.join("darter"))?;
        fs::copy(AUTHORITIES, authorities)
            .context("the system's certificate authorities (ca-certificates)")?;
        fs::set_permissions(files.join("tmp"), Permissions::from_mode(0o1777))?;
        fs::set_permissions(&cache, Permissions::from_mode(0o700))?;
        chown(&cache, Some(USER), Some(USER))
            .context("only root can give files to the image's user")?;

        let (commit, _) = package::built_from(&root()?)?;
        let mut build = Command::new("buildah");
        build.args([
            "build",
            "--file",
            "deploy/image/Dockerfile",
            "--platform",
            &format!("linux/{platform}"),
        ]);
        build.args([
            "--manifest",
            &self.name,
            "--build-arg",
            &format!("DARTER_COMMIT={commit}"),
        ]);
        build
            .arg("--build-context")
            .arg(format!("build={}", built.display()))
            .arg(&built);
        succeed(build.current_dir(root()?))
    }

    fn save(&self, file: &Path) -> Result<()> {
        let to = format!("oci-archive:{}:{VERSION}", file.display());
        succeed(Command::new("buildah").args(["manifest", "push", "--all", &self.name, &to]))?;
        succeed(Command::new("buildah").args(["manifest", "rm", &self.name]))
    }
}

/// Lists the crates in the binary as a CycloneDX document.
fn contents() -> Result<Value> {
    let mut crates = BTreeMap::new();
    for (_, triple) in PLATFORMS {
        let mut tree = cargo()?;
        tree.args([
            "tree",
            "--locked",
            "--package",
            "darter-agent",
            "--edges",
            "normal",
            "--prefix",
            "none",
        ]);
        let tree = output(tree.args(["--no-dedupe", "--target", triple, "--format", "{p}|{l}"]))?;
        for line in tree.lines() {
            let (package, license) = line
                .split_once('|')
                .context("a crate without a license field")?;
            // Workspace crates are followed by their path.
            if package.contains('/') {
                continue;
            }
            let mut words = package.split(' ');
            let (Some(name), Some(version)) = (words.next(), words.next()) else {
                bail!("{package:?} is not a crate")
            };
            crates.insert(
                (name.to_owned(), version.trim_start_matches('v').to_owned()),
                license.replace('/', " OR "),
            );
        }
    }
    let crates: Vec<_> = crates
        .iter()
        .map(|((name, version), license)| {
            json!({
                "type": "library",
                "name": name,
                "version": version,
                "purl": format!("pkg:cargo/{name}@{version}"),
                "licenses": [{"expression": license}],
            })
        })
        .collect();
    Ok(json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"component": {"type": "application", "name": "darter", "version": VERSION}},
        "components": crates,
    }))
}

/// Writes checksums for `sha256sum --check` and lists all files.
fn sums(dist: &Path) -> Result<()> {
    let mut files: Vec<_> = fs::read_dir(dist)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<Result<_>>()?;
    files.sort();
    let sums = output(Command::new("sha256sum").args(&files).current_dir(dist))?;
    fs::write(dist.join("SHA256SUMS"), &sums)?;
    for name in files {
        let file = dist.join(name);
        println!(
            "{} {:.1} MiB",
            file.display(),
            fs::metadata(&file)?.len() as f64 / f64::from(1 << 20)
        );
    }
    Ok(())
}
