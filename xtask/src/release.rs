//! All files that a release page needs, for both kinds of processor: programs, Debian packages, the image, the chart, what is inside
//! of them, and checksums.
//!
//! Not here: whether they work, which the lab's case `shipped` tries.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};

use crate::package::{self, VERSION};
use crate::step::{cargo, output, root, succeed, target, tool};

/// The processors, as images and as rustc call them.
const PLATFORMS: [(&str, &str); 2] = [
    ("amd64", "x86_64-unknown-linux-musl"),
    ("arm64", "aarch64-unknown-linux-musl"),
];

/// What the image takes from the machine that builds it.
const AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";

/// The user of the image, as `deploy/image/Dockerfile` has it.
const USER: u32 = 65532;

/// Makes the files, in `dist` of the target directory.
pub(crate) fn make() -> Result<()> {
    let dist = target()?.join("dist");
    if dist.exists() {
        fs::remove_dir_all(&dist)?;
    }
    fs::create_dir_all(&dist)?;
    let image = Image::begin()?;
    for (platform, triple) in PLATFORMS {
        println!("{platform} ...");
        package::build(triple)?;
        for deb in package::debs(triple)? {
            // Line numbers are for who looks into a crash, and are made again from the same commit.
            let name = deb.file_name().context("a package without a name")?;
            if !name.to_string_lossy().contains("-dbgsym") {
                fs::copy(&deb, dist.join(name))?;
            }
        }
        // Backtraces of hosts have the names of functions; images are as small as they can be.
        archive(&dist, triple, &strip(triple, "--strip-debug")?)?;
        image.add(platform, &strip(triple, "--strip-all")?)?;
    }
    image.save(&dist.join(format!("darter-{VERSION}-image.tar")))?;
    succeed(
        Command::new(tool("helm")?)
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

/// The program without what `option` takes away.
fn strip(triple: &str, option: &str) -> Result<PathBuf> {
    let whole = target()?.join(triple).join("shipped/darter");
    let stripped = whole.with_file_name("darter-stripped");
    // Binutils of the program's own processor have its name before theirs.
    let native = triple.starts_with(std::env::consts::ARCH);
    let program = if native {
        "strip".to_owned()
    } else {
        triple.replace("-unknown-linux-musl", "-linux-gnu-strip")
    };
    succeed(
        Command::new(program)
            .args([option, "-o"])
            .arg(&stripped)
            .arg(&whole),
    )?;
    Ok(stripped)
}

/// The program with its units, for distributions without Debian's packages.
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

/// One image for all processors. Its last stage is that of `deploy/image/Dockerfile`; what is in it was built here.
struct Image {
    name: String,
}

impl Image {
    fn begin() -> Result<Self> {
        let name = format!("localhost/darter-release:{VERSION}-{}", std::process::id());
        succeed(Command::new("buildah").args(["manifest", "create", &name]))?;
        Ok(Self { name })
    }

    fn add(&self, platform: &str, program: &Path) -> Result<()> {
        // In place of the stage `build`, which leaves its files in `/image`.
        let built = target()?.join("release-image");
        if built.exists() {
            fs::remove_dir_all(&built)?;
        }
        let files = built.join("image");
        let (bin, authorities, cache) = (
            files.join("usr/bin"),
            files.join(&AUTHORITIES[1..]),
            files.join("var/lib/darter"),
        );
        for folder in [
            &bin,
            &authorities.with_file_name(""),
            &cache,
            &files.join("tmp"),
        ] {
            fs::create_dir_all(folder)?;
        }
        fs::copy(program, bin.join("darter"))?;
        symlink("darter", bin.join("install"))?;
        fs::copy(AUTHORITIES, authorities)
            .context("the system's certificate authorities (ca-certificates)")?;
        fs::set_permissions(files.join("tmp"), Permissions::from_mode(0o1777))?;
        fs::set_permissions(&cache, Permissions::from_mode(0o700))?;
        chown(&cache, Some(USER), Some(USER))
            .context("only root can make an image with files of its user")?;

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

/// The crates in the program, as CycloneDX has it.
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
            // The workspace's own crates are followed by their place.
            if package.contains('/') {
                continue;
            }
            let mut words = package.split(' ');
            let (Some(name), Some(version)) = (words.next(), words.next()) else {
                bail!("{package:?} is no crate")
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
                "type": "library", "name": name, "version": version, "purl": format!("pkg:cargo/{name}@{version}"),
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

/// Checksums in the form that `sha256sum --check` reads, and the list of all files.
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
