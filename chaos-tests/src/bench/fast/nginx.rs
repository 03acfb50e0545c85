//! nginx, which adds almost no overhead. It serves as an unlimited registry and as the baseline for
//! the agent's cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use crate::lab::certificates::RegistryCertificates;
use crate::lab::image::LabImage;
use crate::lab::netns::Host;
use crate::lab::world::World;
use chaos_support::command::wait_for;
use chaos_support::daemon::Daemon;

pub(crate) const NGINX: &str = "nginx";

const TLS: u16 = 5443;
const PLAIN: u16 = 5080;
const LIMITED: u16 = 5444;

/// The rate per connection on the limited port, which imitates an object store.
pub(crate) const LIMITED_MIB_PER_S: u32 = 50;

/// Time limit for nginx to start listening.
const START_DEADLINE: Duration = Duration::from_secs(10);

/// An nginx that serves an image's blobs under registry paths.
#[derive(Debug)]
pub(crate) struct Nginx {
    pub(crate) daemon: Daemon,
    pub(crate) ca: PathBuf,
    /// The addresses for TLS, plain HTTP, and TLS at [`LIMITED_MIB_PER_S`] per connection.
    pub(crate) tls: String,
    pub(crate) plain: String,
    pub(crate) limited: String,
}

impl Nginx {
    /// Serves the blobs of `image`.
    pub(crate) async fn start(world: &World, host: &Host, image: &LabImage) -> Result<Self> {
        Self::serve(world, host, &image.layout.join("blobs/sha256"), "").await
    }

    /// Serves the files in `blobs`, and the further `locations`.
    pub(crate) async fn serve(
        world: &World,
        host: &Host,
        blobs: &Path,
        locations: &str,
    ) -> Result<Self> {
        let address = host.address;
        let blobs = blobs.display();
        let served = format!(
            "location = /v2/ {{ return 200; }}\nlocation ~ \"^/v2/.+/blobs/sha256:([0-9a-f]+)$\" \
             {{ alias {blobs}/$1; default_type application/octet-stream; }}\n{locations}"
        );
        let servers = format!(
            "server {{\nlisten {address}:{TLS} ssl;\nlisten {address}:{PLAIN};\n{served}}}\n\
             server {{\nlisten {address}:{LIMITED} ssl;\nlimit_rate {LIMITED_MIB_PER_S}m;\n\
             {served}}}\n"
        );
        let (daemon, ca) = launch(world, host, &servers, LIMITED).await?;
        let [tls, plain, limited] = [TLS, PLAIN, LIMITED].map(|port| format!("{address}:{port}"));
        Ok(Self {
            daemon,
            ca,
            tls,
            plain,
            limited,
        })
    }
}

/// Starts a single process, with `sendfile` and `tcp_nopush` as Debian configures them, and waits
/// until it listens on `port`. `servers` completes the block `http`. Returns the process and the CA
/// of its certificate.
pub(crate) async fn launch(
    world: &World,
    host: &Host,
    servers: &str,
    port: u16,
) -> Result<(Daemon, PathBuf)> {
    let name = format!("{}-{NGINX}", host.name);
    let dir = world.directory(&name)?;
    let RegistryCertificates {
        ca,
        certificate,
        key,
    } = RegistryCertificates::generate(&dir, &[host.address])?;
    let shown = dir.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary: String = temporary
        .iter()
        .map(|name| format!("{name}_temp_path {shown}/{name};\n"))
        .collect();
    let certificate = certificate.display();
    let key = key.display();
    let config = format!(
        "daemon off;\nmaster_process off;\npid {shown}/pid;\nerror_log {shown}/error.log;\n\
         events {{}}\nhttp {{\n{temporary}access_log off;\nsendfile on;\ntcp_nopush on;\n\
         ssl_certificate {certificate};\nssl_certificate_key {key};\nssl_protocols TLSv1.3;\n\
         {servers}}}\n"
    );
    let file = dir.join("nginx.conf");
    fs::write(&file, config)?;
    let run = host.run(NGINX).arg("-p").arg(&dir).arg("-c").arg(&file);
    let mut daemon = Daemon::start(&name, run, &world.log(&name))?;
    let started = wait_for(&name, START_DEADLINE, || async { host.accepts(port) }).await;
    daemon.check()?;
    started.map(|()| (daemon, ca))
}
