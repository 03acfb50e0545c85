//! A Kubernetes control plane: the API server, etcd, CoreDNS and optionally the controllers. A case
//! without controllers writes their objects itself.
//!
//! Nodes that run pods are in `node`.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::certificates::RegistryCertificates;
use super::netns::Host;
use super::world::World;
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::Daemon;

/// Required programs in addition to the lab's.
pub(crate) const TOOLS: &[&str] = &["kube-apiserver", "etcd", "coredns", "kubectl"];

/// The manifests from `deploy/` for this cluster.
const MANIFESTS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../deploy/kustomize/overlays/seed"
);

/// The namespace of the agents' objects.
const NAMESPACE: &str = "kube-system";

/// The administrator's token, which is useless outside the lab's network.
const ADMIN: &str = "of-the-administrator";

/// The API server's service address. The control plane's host has it directly, for hosts without
/// kube-proxy.
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);

/// Time limit for the API server to become ready. It needs a few CPU seconds, and the machine may
/// be busy.
const READY_DEADLINE: Duration = Duration::from_secs(90);

/// The control plane, on one host.
#[derive(Debug)]
pub(crate) struct Kubernetes {
    pub(crate) host: Host,
    dir: PathBuf,
    certificates: RegistryCertificates,
    log: PathBuf,
    /// Further flags of the API server.
    api_flags: &'static [&'static str],
    api: Option<Daemon>,
    _etcd: Daemon,
}

impl Kubernetes {
    /// Starts etcd and the API server, with RBAC enforced.
    pub(crate) async fn start(world: &World, host: &Host) -> Result<Self> {
        let dir = world.directory("kubernetes")?;
        host.add_address(SERVICE).await?;
        let certificates = RegistryCertificates::generate(&dir, &[host.address, SERVICE])?;
        fs::write(
            dir.join("tokens"),
            format!("{ADMIN},admin,admin,system:masters\n"),
        )?;
        let etcd = host.run("etcd").arg("--data-dir").arg(dir.join("etcd"));
        let _etcd = Daemon::start("etcd", etcd, &world.log("etcd"))?;
        let log = world.log("kube-apiserver");
        let mut cluster = Self {
            host: host.clone(),
            dir,
            certificates,
            log,
            api_flags: &[],
            api: None,
            _etcd,
        };
        cluster.kubeconfig("admin", ADMIN)?;
        cluster.resume().await?;
        Ok(cluster)
    }

    /// Kills the API server. A graceful stop would wait a minute for open watches.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        self.api
            .take()
            .context("the API server does not run")?
            .kill()
            .await
    }

    /// Restarts the API server with MutatingAdmissionPolicies, which are optional before 1.36.
    pub(crate) async fn enable_mutating_policies(&mut self) -> Result<()> {
        self.api_flags = &[
            "--feature-gates=MutatingAdmissionPolicy=true",
            "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
        ];
        self.kill().await?;
        self.resume().await
    }

    /// Starts the API server again, and waits until it is ready.
    pub(crate) async fn resume(&mut self) -> Result<()> {
        let RegistryCertificates {
            certificate, key, ..
        } = &self.certificates;
        let file = |flag: &str, path: &Path| format!("--{flag}={}", path.display());
        let run = self.host.run("kube-apiserver").args([
            "--etcd-servers=http://127.0.0.1:2379",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.lab",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--endpoint-reconciler-type=none",
            "--secure-port=443",
            "--allow-privileged=true",
            "--kubelet-preferred-address-types=InternalIP",
            &format!("--advertise-address={}", self.host.address),
            &file("token-auth-file", &self.dir.join("tokens")),
            &file("tls-cert-file", certificate),
            &file("tls-private-key-file", key),
            &file("service-account-key-file", certificate),
            &file("service-account-signing-key-file", key),
        ]);
        let run = run.args(self.api_flags);
        self.api = Some(Daemon::start("kube-apiserver", run, &self.log)?);
        let namespace = format!("/api/v1/namespaces/{NAMESPACE}");
        let ready = || async {
            let asked = [
                self.kubectl(&["get", "--raw", "/readyz"]),
                self.kubectl(&["get", "--raw", &namespace]),
            ];
            let [ready, namespace] = asked.map(|run| run.output());
            ready.await.is_ok() && namespace.await.is_ok()
        };
        wait_for("the API server", READY_DEADLINE, ready).await
    }

    /// Starts the controllers and the scheduler, which place pods on nodes.
    pub(crate) fn control(&self, world: &World) -> Result<[Daemon; 2]> {
        let key = self.certificates.key.display();
        let ca = self.certificates.ca.display();
        let own = [
            format!("--service-account-private-key-file={key}"),
            format!("--root-ca-file={ca}"),
        ];
        let start = |name: &str, args: &[String]| {
            let run = self.host.run(name).arg("--leader-elect=false");
            let run = run
                .arg(format!("--kubeconfig={}", self.admin().display()))
                .args(args);
            Daemon::start(name, run, &world.log(name))
        };
        Ok([
            start("kube-controller-manager", &own)?,
            start("kube-scheduler", &[])?,
        ])
    }

    /// Lists the API server as the endpoint of its Service. Without one, kube-proxy rejects the
    /// Service's address.
    pub(crate) async fn publish_endpoint(&self) -> Result<()> {
        self.apply(&[json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": "kubernetes",
                "namespace": "default",
                "labels": {"kubernetes.io/service-name": "kubernetes"},
            },
            "addressType": "IPv4",
            "endpoints": [{"addresses": [self.host.address]}],
            "ports": [{"name": "https", "port": 443}],
        })])
        .await
    }

    /// Returns the administrator's kubeconfig.
    pub(crate) fn admin(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    /// `helm` as the administrator.
    pub(crate) fn helm(&self, args: &[&str]) -> Invocation {
        self.host
            .run("helm")
            .env("HOME", &self.dir)
            .env("KUBECONFIG", self.admin())
            .args(args)
    }

    /// Applies `deploy/kustomize` as an operator would. An unknown object or field is an error.
    pub(crate) async fn install(&self) -> Result<usize> {
        let applied = self.kubectl(&["apply", "-k", MANIFESTS]).finish().await?;
        let odd = applied
            .stderr
            .lines()
            .find(|line| line.contains("nknown") || line.contains("rror"));
        ensure!(
            applied.code == 0 && odd.is_none(),
            "kubectl apply: {}",
            applied.stderr
        );
        Ok(applied.stdout.lines().count())
    }

    /// Creates objects, or replaces those with the same names.
    pub(crate) async fn apply(&self, objects: &[Value]) -> Result<()> {
        let file = tempfile::NamedTempFile::new_in(&self.dir)?;
        fs::write(
            &file,
            json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string(),
        )?;
        self.kubectl(&["apply", "--server-side", "--force-conflicts", "-f"])
            .arg(file.path())
            .output()
            .await
            .map(drop)
    }

    /// Runs `kubectl delete` in the agents' namespace.
    pub(crate) async fn delete(&self, what: &[&str]) -> Result<()> {
        self.kubectl(&["-n", NAMESPACE, "delete"])
            .args(what)
            .output()
            .await
            .map(drop)
    }

    /// `kubectl` as the administrator.
    pub(crate) fn kubectl(&self, args: &[&str]) -> Invocation {
        self.host
            .run("kubectl")
            .env("HOME", &self.dir)
            .env("KUBECONFIG", self.admin())
            .args(args)
    }

    /// Returns a kubeconfig for the agents' service account with a new token, as a kubelet provides
    /// to pods. The same `name` reuses the token file, so a reader picks up the new token.
    pub(crate) async fn account(&self, name: &str) -> Result<PathBuf> {
        let request = self.dir.join("request.json");
        fs::write(
            &request,
            r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}"#,
        )?;
        let path = format!("/api/v1/namespaces/{NAMESPACE}/serviceaccounts/darter/token");
        let answer = self
            .kubectl(&["create", "--raw", &path, "-f"])
            .arg(request)
            .output()
            .await?;
        let answer: Value = serde_json::from_str(&answer)?;
        self.kubeconfig(
            name,
            answer["status"]["token"].as_str().context("no token")?,
        )
    }

    fn kubeconfig(&self, name: &str, token: &str) -> Result<PathBuf> {
        let token_file = self.dir.join(format!("{name}.token"));
        fs::write(&token_file, token)?;
        let server = format!("https://{}", self.host.address);
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": name,
            "clusters": [{
                "name": "lab",
                "cluster": {"server": server, "certificate-authority": self.certificates.ca},
            }],
            "users": [{"name": name, "user": {"tokenFile": token_file}}],
            "contexts": [{
                "name": name,
                "context": {"cluster": "lab", "user": name, "namespace": NAMESPACE},
            }],
        });
        let file = self.dir.join(format!("{name}.kubeconfig"));
        fs::write(&file, config.to_string())?;
        Ok(file)
    }

    /// Starts CoreDNS as the cluster's DNS.
    pub(crate) fn dns(&self, world: &World) -> Result<Daemon> {
        let zone = format!(
            "kubernetes cluster.local {{\n kubeconfig {}\n }}",
            self.admin().display()
        );
        let file = self.dir.join("Corefile");
        fs::write(&file, format!(".:53 {{\n errors\n {zone}\n}}\n"))?;
        Daemon::start(
            "coredns",
            self.host.run("coredns").arg("-conf").arg(file),
            &world.log("coredns"),
        )
    }
}
