//! Checks that the Helm chart matches the kustomizations, by rendering both and comparing the
//! objects, and that neither grants more rights to nodes than it needs.

mod extractor;
mod hold;
mod provider;
mod render;
mod rollout;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

pub(crate) use self::render::OLDEST;
use self::render::{POLICIES_SINCE, items, objects, render, template};
use crate::package::VERSION;
use crate::publish::Registry;
use crate::step::{copy_folder, output, root, target};

/// The records of the releases.
const RECORDS: &str = "agent/tests/system/released";

/// Each kustomization with the equivalent chart values.
const ALIKE: [(&str, &[&str]); 5] = [
    (".", &[]),
    (
        "overlays/hijack",
        &[
            "docker.ca=darter-ca",
            "config.hijack.hosts={registry.example.org}",
        ],
    ),
    ("overlays/nodes", &["discovery=nodes"]),
    ("overlays/seed", &["seeds=2"]),
    ("overlays/selinux", &["selinux=true"]),
];

/// Words of the lines that only the chart has. A kustomization's `images` does not reach into
/// variables, and its ConfigMap gets a new name with each change. It has no claims, whose mounts
/// the agent would look up.
const ONLY_IN_CHART: [&str; 5] = [
    "mount-table",
    "POD_DARTER_CHECKSUM",
    "POD_DARTER_IMAGE",
    "POD_DARTER_CONFIG_MAP",
    "[configmaps]",
];

/// Chart values that have no kustomization.
const OWN: &[&str] = &[
    "alerts.enabled=true",
    "cleanup=true",
    "containerd=k3s",
    "credentialProvider=aks",
    "crio=true",
    "dashboard.enabled=true",
    "enabled=true",
    "extraSecrets={admin.token}",
    "hold.spare.source=hf://org/model",
    "hold.spare.nodes=2",
    "hold.app.nodes=zone!=b\\,gpu in (a100\\,h100)",
    "hold.app.secret=pull",
    "hold.app.source=registry.example.org/app:1",
    "hold.llama.namespaces={serving}",
    "hold.llama.secret=hub",
    "hold.llama.source=hf://org/model",
    "image.digest=sha256:0000000000000000000000000000000000000000000000000000000000000000",
    "labels.team=a",
    "models=true",
    "monitor.labels.release=prometheus",
    "nodeCAs=/etc/ssl/certs/ca-certificates.crt",
    "podAnnotations.owner=a",
    "podMonitor=true",
    "pullSecrets={registry}",
    "seedStorage.className=fast",
    "seeds=2",
    "startupTaint=example.org/agent-not-ready",
    "runtimeSocket=/run/containerd/containerd.sock",
    "runtimeSocketGroup=412",
    "unpack=true",
    "runtimeBlobs=/var/lib/containerd/io.containerd.content.v1.content/blobs",
    "config.registries.registry\\.example\\.org.ca_file=/etc/darter/config/a.crt",
];

/// Compares the chart with the `rendered` kustomizations. Returns all renderings of the chart, each
/// with the Kubernetes version that it is for.
pub(crate) fn check(helm: &str, rendered: &BTreeMap<&str, String>) -> Result<Vec<(u8, String)>> {
    let chart = root()?.join("deploy/chart");
    refuse_without_secret(helm, &chart)?;
    follow_ports(helm, &chart)?;
    follow_places(helm, &chart)?;
    reuse_released_values(helm, &chart)?;
    refuse_older_values(helm, &chart)?;
    give_crio_ports(helm, &chart)?;
    extractor::check(helm, &chart)?;
    provider::check(helm, &chart)?;
    rollout::check(helm, &chart)?;
    let mut all = vec![(OLDEST, published(helm)?), hold::check(helm, &chart)?];
    for minor in [OLDEST, POLICIES_SINCE - 1, POLICIES_SINCE] {
        let text = render(helm, &chart, minor, OWN)?;
        limit_node_rights(&objects(&text)?, minor)?;
        hold::offer_folders(&objects(&text)?, minor)?;
        all.push((minor, text));
    }
    for (overlay, values) in ALIKE {
        let text = render(helm, &chart, OLDEST, values)?;
        let kustomized = rendered
            .get(overlay)
            .with_context(|| format!("{overlay} was not rendered"))?;
        let is_shared = |line: &&str| ONLY_IN_CHART.iter().all(|it| !line.contains(it));
        let lines = text.lines().filter(is_shared);
        let ours = objects(&Vec::from_iter(lines).join("\n"))?;
        let theirs = objects(kustomized)?;
        if let Some(difference) = difference("", &ours, &theirs) {
            bail!(
                "deploy/chart with {values:?} and deploy/kustomize/{overlay} differ at {difference}"
            );
        }
        if let Some(account) = node_writers(&theirs).first() {
            bail!("deploy/kustomize/{overlay} lets {account} change nodes");
        }
        all.push((OLDEST, text));
    }
    println!("chart: matches {} kustomizations", ALIKE.len());
    Ok(all)
}

/// Checks that with a startup taint only agents may change nodes, and only under a policy if the
/// version has policies. Seeds keep their other rights.
fn limit_node_rights(objects: &Value, minor: u8) -> Result<()> {
    let account = |workload: &str| {
        let account = &objects[workload]["spec"]["template"]["spec"]["serviceAccountName"];
        account.as_str().unwrap_or_default()
    };
    let agents = account(r#"DaemonSet "darter""#);
    let seeds = account(r#"StatefulSet "darter-seed""#);
    let writers = node_writers(objects);
    ensure!(
        writers == [agents] && seeds != agents,
        "{writers:?} may change nodes; agents run as {agents} and seeds as {seeds}"
    );
    for binding in [
        r#"RoleBinding "darter""#,
        r#"ClusterRoleBinding "darter-zones""#,
    ] {
        ensure!(
            subjects(&objects[binding]).contains(&seeds),
            "{binding} omits the seeds"
        );
    }
    let binding = &objects[r#"ValidatingAdmissionPolicyBinding "darter-startup-taint""#]["spec"];
    let policy = &objects[format!("ValidatingAdmissionPolicy {}", binding["policyName"])]["spec"];
    let user = format!("\"system:serviceaccount:kube-system:{agents}\"");
    let condition = policy["matchConditions"][0]["expression"].as_str();
    let is_enforced = binding["validationActions"][0] == "Deny"
        && policy["failurePolicy"] == "Fail"
        && condition.is_some_and(|condition| condition.ends_with(&user))
        && ["node-name", "example.org/agent-not-ready"]
            .iter()
            .all(|part| policy["validations"].to_string().contains(part));
    ensure!(
        is_enforced == (minor >= POLICIES_SINCE),
        "for Kubernetes 1.{minor}, the startup taint has the policy {policy}"
    );
    Ok(())
}

/// Returns the accounts that may do more to nodes than read them.
fn node_writers(objects: &Value) -> Vec<&str> {
    let is_write = |rule: &Value| {
        let is_read = |verb| ["get", "list", "watch"].contains(&verb);
        let is_node = |resource: &str| resource == "*" || resource.starts_with("nodes");
        let words = |key| items(&rule[key]).filter_map(Value::as_str);
        words("resources").any(is_node) && !words("verbs").all(is_read)
    };
    let grants_write = |binding: &&Value| {
        let role = &objects[format!("ClusterRole {}", binding["roleRef"]["name"])];
        items(&role["rules"]).any(is_write)
    };
    let all = objects.as_object().into_iter().flat_map(|all| all.values());
    all.filter(grants_write).flat_map(subjects).collect()
}

fn subjects(binding: &Value) -> Vec<&str> {
    let names = items(&binding["subjects"]).filter_map(|subject| subject["name"].as_str());
    names.collect()
}

/// Checks that the probes, Service and NetworkPolicy follow the configured ports.
fn follow_ports(helm: &str, chart: &Path) -> Result<()> {
    let ports = [
        ("peer", "15001", "7001"),
        ("gossip", "8002", "7002"),
        ("admin", "15003", "7003"),
    ];
    let values = ports.map(|(of, _, port)| format!("config.{of}.listen=0.0.0.0:{port}"));
    let values: Vec<_> = values
        .iter()
        .map(String::as_str)
        .chain(["seeds=1", "podMonitor=true"])
        .collect();
    let text = render(helm, chart, OLDEST, &values)?;
    if let Some((of, port, _)) = ports
        .iter()
        .find(|(_, default, port)| text.contains(default) || !text.contains(port))
    {
        bail!("deploy/chart names {port} where config.{of}.listen has another port");
    }
    Ok(())
}

/// Checks that the agents get the configured directory and Secrets, and that the cleanup runs on
/// their nodes only and does not stay.
fn follow_places(helm: &str, chart: &Path) -> Result<()> {
    let values = [
        "cleanup=true",
        "config.cache.dir=/mnt/fast",
        "extraSecrets={logins}",
        "nodeSelector.pool=a",
    ];
    let values = [&UPGRADED[..], &values].concat();
    let objects = objects(&render(helm, chart, OLDEST, &values)?)?;
    let cleanup = &objects[r#"DaemonSet "darter-cleanup""#];
    let [pod, cleaner] =
        [&objects[r#"DaemonSet "darter""#], cleanup].map(|it| &it["spec"]["template"]["spec"]);
    let source = |path: &str| {
        let mount = items(&pod["containers"][0]["volumeMounts"]).find(|it| it["mountPath"] == path);
        items(&pod["volumes"]).find(|it| mount.is_some_and(|mount| mount["name"] == it["name"]))
    };
    ensure!(
        source("/mnt/fast").is_some_and(|it| it["hostPath"]["path"] == "/mnt/fast")
            && source("/etc/darter/secrets/logins")
                .is_some_and(|it| it["secret"]["secretName"] == "logins"),
        "the agents' pod lacks its cache or a Secret: {pod}"
    );
    let policy = &cleanup["metadata"]["annotations"]["helm.sh/hook-delete-policy"];
    ensure!(
        ["nodeSelector", "affinity"]
            .iter()
            .all(|it| pod[it] == cleaner[it])
            && policy.to_string().contains("hook-succeeded"),
        "the cleanup runs on other nodes than the agents, or stays: {cleanup}"
    );
    Ok(())
}

/// Checks that each registry gets a port for CRI-O, beside the operator's own.
fn give_crio_ports(helm: &str, chart: &Path) -> Result<()> {
    let values = [
        "crio=true",
        "config.registries.a.insecure_http=true",
        "config.registries.b.tag_ttl=1m",
        "config.repositories.c/team/*.shared=true",
        "config.registry_mirror.listeners[0].listen=127.0.0.1:65010",
        "config.registry_mirror.listeners[0].remote=https://b",
    ];
    let objects = objects(&render(helm, chart, OLDEST, &values)?)?;
    let config = &objects[r#"ConfigMap "darter""#]["data"]["agent.yaml"];
    let listeners = &config["registry_mirror"]["listeners"];
    let expected = json!([
        {"listen": "127.0.0.1:61913", "remote": "http://a"},
        {"listen": "127.0.0.1:64200", "remote": "https://c"},
        {"listen": "127.0.0.1:65010", "remote": "https://b"},
    ]);
    ensure!(*listeners == expected, "crio=true gives {listeners}");
    ensure!(
        objects[r#"DaemonSet "darter""#]
            .to_string()
            .contains("CRIO_ONLY"),
        "crio=true alone configures containerd too"
    );
    let alone = render(helm, chart, OLDEST, &[values[0], values[3]])?;
    ensure!(
        alone.contains("127.0.0.1:64200"),
        "a port depends on other registries"
    );
    for taken in [
        "config.admin.listen=127.0.0.1:64200",
        "config.registries.r9921.tag_ttl=1m",
    ] {
        let rendered = render(helm, chart, OLDEST, &[values[0], values[3], taken]);
        ensure!(rendered.is_err(), "a port is given twice with {taken}");
    }
    Ok(())
}

/// Renders the published chart. Checks that it needs no value to configure containerd for all
/// registries, and that only the init container sees the runtime's socket.
fn published(helm: &str) -> Result<String> {
    let chart = Registry::new("registry.example.org/team")?.chart()?;
    let mut command = Command::new(helm);
    command.args(["template", "darter"]).arg(chart);
    command.args(["--kube-version", &format!("1.{OLDEST}.0")]);
    // Only a chart that is rendered without a cluster needs this.
    let text = output(command.args(["--set", "secret.existing=darter"]))?;
    let objects = objects(&text)?;
    let pod = &objects[r#"DaemonSet "darter""#]["spec"]["template"]["spec"];
    let agent = &pod["containers"][0];
    let all = json!({"name": "ALL_REGISTRIES", "value": "true"});
    let is_run = |path: &str| path.starts_with("/run") || path.starts_with("/host");
    ensure!(
        agent["image"] == format!("registry.example.org/team/darter-agent:{VERSION}")
            && items(&pod["initContainers"]).any(|it| items(&it["env"]).any(|it| *it == all))
            && !items(&agent["volumeMounts"]).any(|it| it["mountPath"].as_str().is_none_or(is_run)),
        "the published chart gives the pod {pod}"
    );
    Ok(text)
}

/// The values that the checks of upgrades set.
const UPGRADED: [&str; 4] = [
    "containerd=true",
    "config.registries.a.insecure_http=true",
    "podMonitor=true",
    "seeds=1",
];

/// Checks `helm upgrade --reuse-values`, which puts a release's values in the place of today's.
fn reuse_released_values(helm: &str, chart: &Path) -> Result<()> {
    let copy = target()?.join("deploy/chart");
    if copy.exists() {
        fs::remove_dir_all(&copy)?;
    }
    copy_folder(chart, &copy)?;
    let added = [
        "alerts.enabled=true",
        "dashboard.enabled=true",
        "seedStorage.size=1Gi",
    ];
    for record in fs::read_dir(root()?.join(RECORDS))? {
        let released = record?.path().join("values.yaml");
        if !released.exists() {
            continue;
        }
        fs::copy(&released, copy.join("values.yaml"))?;
        let all = [&UPGRADED[..], &added].concat();
        let empty = ["models=true", "config.endpoints=null"];
        let provider = ["credentialProvider=eks"];
        let unpack = ["runtimeSocket=/run/a/containerd.sock", "unpack=true"];
        for values in [&[][..], &UPGRADED, &all, &empty, &provider, &unpack] {
            let [today, reused] =
                [chart, &copy].map(|it| objects(&render(helm, it, OLDEST, values)?));
            if let Some(difference) = difference("", &today?, &reused?) {
                bail!(
                    "{} with {values:?} differs at {difference}",
                    released.display()
                );
            }
        }
    }
    Ok(())
}

/// Checks that the chart refuses the defaults that `--reuse-values` carries over from older charts.
fn refuse_older_values(helm: &str, chart: &Path) -> Result<()> {
    let refused = template(helm, chart, OLDEST, &["minReadySeconds=null"]).output()?;
    let told = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success() && told.contains("--reset-then-reuse-values"),
        "the chart without minReadySeconds: {}, {told}",
        refused.status
    );
    Ok(())
}

/// Checks that the chart generates no secret without a cluster to look it up in, since it would
/// change on every render.
fn refuse_without_secret(helm: &str, chart: &Path) -> Result<()> {
    let refused = Command::new(helm)
        .args(["template", "darter"])
        .arg(chart)
        .args(["--set", "image.repository=a"])
        .output()?;
    let told = String::from_utf8_lossy(&refused.stderr);
    if refused.status.success() || !told.contains("secret.existing") {
        bail!(
            "the chart without secret.existing: {}, {told}",
            refused.status
        );
    }
    Ok(())
}

/// Returns the first difference between two values.
fn difference(at: &str, one: &Value, other: &Value) -> Option<String> {
    if let (Value::Object(one), Value::Object(other)) = (one, other) {
        let keys = one
            .keys()
            .chain(other.keys().filter(|key| !one.contains_key(*key)));
        let of = |fields: &serde_json::Map<String, Value>, key| {
            fields.get(key).cloned().unwrap_or_default()
        };
        return keys
            .into_iter()
            .find_map(|key| difference(&format!("{at}/{key}"), &of(one, key), &of(other, key)));
    }
    (one != other).then(|| format!("{at}:\n  {one}\n  {other}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_differs_is_found_and_what_may_differ_is_not() {
        let map =
            "kind: ConfigMap\nmetadata: {name: darter-7hb}\ndata: {agent.yaml: \"a: 1\"}\n---\n";
        let pod = "kind: DaemonSet\nmetadata: {name: darter, namespace: a}\n\
            spec: {uses: darter-7hb, list: [1, 2]}\n";
        let one = objects(&format!("{map}{pod}")).unwrap();
        let same = format!("{map}{pod}")
            .replace("darter-7hb", "darter")
            .replace("1, 2", "2, 1")
            .replace("namespace: a", "");
        assert_eq!(difference("", &one, &objects(&same).unwrap()), None);
        let other = objects(&same.replace("a: 1", "a: 2")).unwrap();
        assert!(
            difference("", &one, &other)
                .unwrap()
                .starts_with("/ConfigMap \"darter\"/data/agent.yaml/a:")
        );
    }
}
