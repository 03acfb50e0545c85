//! Measures what large model files cost on unlimited links: from the hub, from a peer, and from the
//! node's own cache.
//!
//! nginx plays the hub, and curl is the client. The contestants alternate, each run in a new world.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum, value_parser};
use darter_common::hash::DigestHasher;
use futures_util::future::try_join_all;
use rustix::process::Pid;
use serde_json::{Value, json};

use super::args::{Contestant, Opponent, Opponents, name, opponents};
use super::contestants::dragonfly;
use super::entrant::{Entrant, entrants};
use super::fast::nginx::{NGINX, Nginx};
use super::figures::{extend, medians, rounded};
use super::usage::UsageMeter;
use crate::lab::agent::LabAgent;
use crate::lab::cases::TOOLS;
use crate::lab::cluster::LabCluster;
use crate::lab::cpu::{Ticks, used_by_threads};
use crate::lab::netns::{CONGESTION, Host};
use crate::lab::ports::PROXY;
use crate::lab::runtime::RegistryRoute;
use crate::lab::world::{self, World};
use chaos_support::command::{absolute, beside, installed};
use chaos_support::memory;

const MIB: u64 = 1 << 20;

/// The path of the model's files on the hub, before their names.
const FILES_PATH: &str = "/lab/model/resolve/main";

/// A download fails if it is slower than this many MiB per second.
const RATE_MIN: u64 = 10;

/// Settings for `bench model`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ModelSettings {
    /// The length of each file
    #[arg(long, default_value_t = 2048, value_parser = value_parser!(u64).range(128..=65_536))]
    mib: u64,
    /// Files that are downloaded at once
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(1..=64))]
    files: u8,
    /// Runs per contestant
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=100))]
    runs: u32,
    /// The last stage
    #[arg(long, default_value = "cached")]
    until: ModelStage,
    /// Other contestants, separated by commas, or none: direct (curl alone), darter=FILE and
    /// dragonfly=DIR, as for rollouts
    #[arg(long, value_name = "LIST", value_parser = opponents, default_value = "direct")]
    against: Opponents,
    /// Path of the agent binary
    #[arg(long, value_name = "FILE", default_value_os_t = beside("darter"))]
    #[arg(value_parser = absolute)]
    darter: PathBuf,
}

/// The stages, ordered so that each leaves the cache state that the next needs
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum ModelStage {
    /// The first node downloads the files
    Hub,
    /// The second node downloads them
    Peer,
    /// The second node downloads them again
    Cached,
}

/// Prints a line per download, then the medians of each contestant and stage.
pub(crate) async fn model(settings: &ModelSettings) -> Result<ExitCode> {
    if let Some(tool) = TOOLS.iter().chain(&[NGINX]).find(|tool| !installed(tool)) {
        bail!("{tool} is not installed");
    }
    let serves_files = |it: &Opponent| {
        matches!(
            it.contestant,
            Contestant::Darter | Contestant::Direct | Contestant::Dragonfly
        )
    };
    ensure!(
        settings.against.iter().all(serves_files),
        "--against takes only direct, darter=FILE and dragonfly=DIR in model"
    );
    let entrants = entrants(Contestant::Darter, &settings.darter, &settings.against)?;
    let files = ModelFiles::new(settings.mib, settings.files);
    let mut lines: BTreeMap<(ModelStage, &str), Vec<Value>> = BTreeMap::new();
    for run in 1..=settings.runs {
        for Entrant {
            name: entrant,
            contestant,
            program,
            ..
        } in &entrants
        {
            let play = async |world: &mut World| {
                play(world, *contestant, program, &files, settings.until).await
            };
            for (stage, figures) in world::live(program, CONGESTION, play).await? {
                let what = name(&stage);
                let mut line = json!({"mode": "model", "what": what, "contestant": entrant});
                line["run"] = json!(run);
                extend(&mut line, figures);
                println!("{line}");
                lines.entry((stage, entrant)).or_default().push(line);
            }
        }
    }
    for ((stage, entrant), lines) in lines {
        let median = medians(&lines.iter().collect::<Vec<_>>());
        let line = json!({"what": name(&stage), "contestant": entrant, "median": median});
        println!("{line}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Sparse files that differ in their last byte. No contestant compresses or deduplicates.
struct ModelFiles {
    length: u64,
    /// The SHA-256 of each file, which is also its name.
    digests: Vec<String>,
}

impl ModelFiles {
    fn new(mib: u64, count: u8) -> Self {
        let mut zeros = DigestHasher::sha256();
        let block = vec![0; MIB as usize];
        (1..mib).for_each(|_| zeros.update(&block));
        zeros.update(&block[1..]);
        let digest = |last| zeros.clone().finish_with(&[last]).hex();
        Self {
            length: mib * MIB,
            digests: (0..count).map(digest).collect(),
        }
    }

    fn write(&self, directory: &Path) -> Result<()> {
        for (last, digest) in (0..).zip(&self.digests) {
            File::create(directory.join(digest))?.write_all_at(&[last], self.length - 1)?;
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.length * self.digests.len() as u64
    }

    /// Returns the part of nginx's configuration that serves the files as the hub does.
    fn location(&self, directory: &Path) -> String {
        let directory = directory.display();
        let length = self.length;
        let commit = "a".repeat(40);
        format!(
            "location ~ \"^/lab/model/resolve/[^/]+/(?<name>[0-9a-f]+)$\" {{\n\
             alias {directory}/$name;\ndefault_type application/octet-stream;\n\
             add_header X-Repo-Commit {commit};\nadd_header X-Linked-Etag '\"$name\"';\n\
             add_header X-Linked-Size {length};\n}}\n"
        )
    }

    /// Downloads all files at once. `base` is their URL without the name.
    async fn download(&self, host: &Host, base: &str) -> Result<()> {
        let deadline = Duration::from_secs(self.bytes() / MIB / RATE_MIN);
        let download = async |digest: &String| {
            let curl = host.run("curl").args(["-sS", "--fail", "-o", "/dev/null"]);
            let url = format!("{base}{digest}");
            let curl = curl.args(["--write-out", "%{size_download}", &url]);
            let size = curl.within(deadline).output().await?;
            ensure!(
                size.parse() == Ok(self.length),
                "{size} bytes came of {url}"
            );
            Ok(())
        };
        try_join_all(self.digests.iter().map(download)).await?;
        Ok(())
    }
}

/// Starts one contestant on two nodes, and measures the stages up to `last`.
async fn play(
    world: &mut World,
    contestant: Contestant,
    program: &Path,
    files: &ModelFiles,
    last: ModelStage,
) -> Result<Vec<(ModelStage, Value)>> {
    let directory = world.directory("model")?;
    files.write(&directory)?;
    let source = world.host("source").await?;
    let nodes = world.hosts(2).await?;
    let nginx = Nginx::serve(world, &source, &directory, &files.location(&directory)).await?;
    let direct = format!("http://{}{FILES_PATH}/", nginx.plain);
    // The first read of a sparse file allocates its pages.
    files.download(&source, &direct).await?;
    let (cluster, rival);
    let (base, pids): (String, Vec<Pid>) = match contestant {
        Contestant::Darter => {
            let route = RegistryRoute {
                name: &nginx.plain,
                ca: None,
                proxy: None,
            };
            let hub = json!({"endpoints": {"hf": format!("http://{}", nginx.plain)}});
            cluster = LabCluster::on(world, &nodes, route, &hub).await?;
            let pids = cluster.agents.iter().map(LabAgent::pid);
            (
                format!("{PROXY}/hf{FILES_PATH}/"),
                pids.collect::<Result<_>>()?,
            )
        }
        Contestant::Dragonfly => {
            let central = world.host("hub").await?;
            rival = dragonfly::start(program, world, &central, &nodes, &nginx.plain).await?;
            // Its templates share only URLs of this form.
            let port = dragonfly::PROXY_PORT;
            let base = format!("http://127.0.0.1:{port}/v2/lab/model/blobs/sha256:");
            (base, rival.nodes.iter().map(|it| it.pid).collect())
        }
        _ => (direct, Vec::new()),
    };
    memory::touch(2 * files.bytes()).await?;
    let mut lines = Vec::new();
    let stages = ModelStage::value_variants().iter();
    for stage in stages.filter(|stage| **stage <= last) {
        // One stage must not pay for the writes of the previous one.
        rustix::fs::syncfs(File::open(&directory)?)?;
        let node = usize::from(*stage != ModelStage::Hub);
        let daemons = pids.get(node).copied().zip(pids.get(1 - node).copied());
        let sent_before = source.left_bytes().await?;
        let download = files.download(&nodes[node], &base);
        let mut line = measure(download, files.bytes(), daemons).await?;
        let sent = source.left_bytes().await? - sent_before;
        line["hub_copies"] = json!(rounded(sent as f64 / files.bytes() as f64));
        lines.push((*stage, line));
    }
    Ok(lines)
}

/// Measures a download of `bytes`. `daemons` are those of the client's node and of the other one.
async fn measure(
    download: impl Future<Output = Result<()>>,
    bytes: u64,
    daemons: Option<(Pid, Pid)>,
) -> Result<Value> {
    let per_gib = |seconds: f64| rounded(seconds * (1024 * MIB) as f64 / bytes as f64);
    let (own, other): (Vec<Pid>, Vec<Pid>) = daemons.into_iter().unzip();
    let meters = [UsageMeter::start(&own)?, UsageMeter::start(&other)?];
    let threads = used_by_threads(&own)?;
    let machine = Ticks::now()?;
    let started = Instant::now();
    download.await?;
    let mut line = json!({
        "mib_per_s": rounded((bytes / MIB) as f64 / started.elapsed().as_secs_f64()),
        // All processes, including the hub and the client.
        "machine_cpu_s_per_gib": per_gib(machine.used_since()?),
    });
    let [receiver, sender] = meters.map(|meter| meter.read());
    if let Some(memory_bytes) = receiver.peak_memory_bytes {
        let used = |(id, time): (u32, Duration)| {
            time.saturating_sub(threads.get(&id).copied().unwrap_or_default())
        };
        let busiest = used_by_threads(&own)?.into_iter().map(used).max();
        let figures = json!({
            "cpu_s_per_gib": per_gib(receiver.cpu),
            "busiest_thread_s_per_gib": per_gib(busiest.unwrap_or_default().as_secs_f64()),
            "sender_cpu_s_per_gib": per_gib(sender.cpu),
            "peak_memory_mib": memory_bytes / MIB,
            "sender_peak_memory_mib": sender.peak_memory_bytes.map(|bytes| bytes / MIB),
        });
        extend(&mut line, figures);
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::lab::image::LabBlob;

    #[test]
    fn each_file_matches_its_own_name() {
        let files = ModelFiles::new(2, 2);
        let directory = tempfile::tempdir().unwrap();
        files.write(directory.path()).unwrap();
        assert_ne!(files.digests[0], files.digests[1]);
        for name in &files.digests {
            let digest = format!("sha256:{name}");
            let bytes = 2 * MIB;
            let blob = LabBlob { digest, bytes };
            blob.verify(&directory.path().join(name)).unwrap();
        }
    }
}
