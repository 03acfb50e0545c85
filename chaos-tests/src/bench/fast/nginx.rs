//! nginx, which adds almost no overhead. It serves as an unlimited registry and as the baseline for
//! the agent's cache.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::lab::certificates::RegistryCertificates;
use crate::lab::command::wait_for;
use crate::lab::daemon::Daemon;
use crate::lab::image::LabImage;
use crate::lab::netns::Host;
use crate::lab::world::World;

pub(super) const NGINX: &str = "nginx";

const TLS: u16 = 5443;
const PLAIN: u16 = 5080;
const LIMITED: u16 = 5444;

/// The rate per connection on the limited port, which imitates an object store.
pub(super) const LIMITED_MIB_PER_S: u32 = 50;

/// Time limit for nginx to start listening.
const START_DEADLINE: Duration = Duration::from_secs(10);

/// An nginx that serves an image's blobs under registry paths.
pub(super) struct Nginx {
    pub(super) daemon: Daemon,
    pub(super) ca: PathBuf,
    /// The addresses for TLS, plain HTTP, and TLS at [`LIMITED_MIB_PER_S`] per connection.
    pub(super) tls: String,
    pub(super) plain: String,
    pub(super) limited: String,
}

impl Nginx {
    /// Starts a single process, with `sendfile` and `tcp_nopush` as Debian configures them.
    pub(super) async fn start(world: &World, host: &Host, image: &LabImage) -> Result<Self> {
        let name = format!("{}-{NGINX}", host.name);
        let dir = world.directory(&name)?;
        let RegistryCertificates {
            ca,
            certificate,
            key,
        } = RegistryCertificates::generate(&dir, &[host.address])?;
        let (shown, address, blobs) = (
            dir.display(),
            host.address,
            image.layout.join("blobs/sha256"),
        );
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary: String = temporary
            .iter()
            .map(|name| format!("{name}_temp_path {shown}/{name};\n"))
            .collect();
        let (blobs, certificate, key) = (blobs.display(), certificate.display(), key.display());
        let served = format!(
            "location = /v2/ {{ return 200; }}\nlocation ~ \"^/v2/.+/blobs/sha256:([0-9a-f]+)$\" \
             {{ alias {blobs}/$1; default_type application/octet-stream; }}\n"
        );
        let config = format!(
            "daemon off;\nmaster_process off;\npid {shown}/pid;\nerror_log {shown}/error.log;\n\
             events {{}}\nhttp {{\n{temporary}access_log off;\nsendfile on;\ntcp_nopush on;\n\
             ssl_certificate {certificate};\nssl_certificate_key {key};\nssl_protocols TLSv1.3;\n\
             server {{\nlisten {address}:{TLS} ssl;\nlisten {address}:{PLAIN};\n{served}}}\n\
             server {{\nlisten {address}:{LIMITED} ssl;\nlimit_rate {LIMITED_MIB_PER_S}m;\n\
             {served}}}\n}}\n"
        );
        let file = dir.join("nginx.conf");
        fs::write(&file, config)?;
        let run = host.run(NGINX).arg("-p").arg(&dir).arg("-c").arg(&file);
        let mut daemon = Daemon::start(&name, run, &world.log(&name))?;
        let url = format!("http://{address}:{PLAIN}/v2/");
        let answers = || async {
            host.run("curl")
                .args(["-sS", "--fail", &url])
                .output()
                .await
                .is_ok()
        };
        let started = wait_for(&name, START_DEADLINE, answers).await;
        daemon.check()?;
        let [tls, plain, limited] = [TLS, PLAIN, LIMITED].map(|port| format!("{address}:{port}"));
        started.map(|()| Self {
            daemon,
            ca,
            tls,
            plain,
            limited,
        })
    }
}
