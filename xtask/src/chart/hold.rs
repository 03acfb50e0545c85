//! Checks what the chart makes of the value `hold`: the agents' entries, the claims and their
//! policies. The lab's case `cluster-models` shows what those policies admit.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::render::{OLDEST, POLICIES_SINCE, items, objects, render, template};
use crate::step::output;

/// An entry with a claim.
const ENTRY: [&str; 2] = [
    "hold.llama.source=hf://org/model",
    "hold.llama.namespaces={serving}",
];

/// The first minor version that has MutatingAdmissionPolicies by default.
const MUTATIONS_SINCE: u8 = 36;

/// Runs the checks. Returns a rendering with all policies, and the Kubernetes version that it is
/// for.
pub(super) fn check(helm: &str, chart: &Path) -> Result<(u8, String)> {
    pass_patterns(helm, chart)?;
    mount_table(helm, chart)?;
    let mut command = template(helm, chart, MUTATIONS_SINCE, &ENTRY);
    keep_claims(&mut command, &["Validating"])?;
    command.arg("--api-versions=admissionregistration.k8s.io/v1/MutatingAdmissionPolicy");
    let text = keep_claims(&mut command, &["Validating", "Mutating"])?;
    Ok((MUTATIONS_SINCE, text))
}

/// Checks that the agents get patterns as they are written, and no key for absent ones.
fn pass_patterns(helm: &str, chart: &Path) -> Result<()> {
    let entry = |lists: &str| -> Result<Value> {
        let mut command = template(helm, chart, OLDEST, &ENTRY[..1]);
        let objects = objects(&output(command.args(["--set-json", lists]))?)?;
        Ok(objects[r#"ConfigMap "darter""#]["data"]["agent.yaml"]["hold"]["llama"].clone())
    };
    let given = entry(r#"hold.llama.include=["*.json","[ab]: #?"],hold.llama.exclude=["1"]"#)?;
    let expected =
        json!({"source": "hf://org/model", "include": ["*.json", "[ab]: #?"], "exclude": ["1"]});
    ensure!(given == expected, "patterns give the entry {given}");
    let empty = entry("hold.llama.include=[],hold.llama.exclude=[]")?;
    ensure!(
        empty == json!({"source": "hf://org/model"}),
        "empty lists give the entry {empty}"
    );
    let too_many = format!("hold.llama.include={{{}}}", ["a"; 256].join(","));
    for wrong in [
        too_many.as_str(),
        "hold.llama.source=registry.example.org/app:1",
        "hold.llama.include=*.json",
    ] {
        let values = [ENTRY[0], "hold.llama.exclude={*.bin}", wrong];
        let rendered = render(helm, chart, OLDEST, &values);
        ensure!(rendered.is_err(), "patterns are accepted with {wrong}");
    }
    Ok(())
}

/// Checks that the agent alone gets the node's mount table, read-only, whether it has entries or
/// not.
fn mount_table(helm: &str, chart: &Path) -> Result<()> {
    let pod = |values: &[&str]| -> Result<Value> {
        let objects = objects(&render(helm, chart, OLDEST, values)?)?;
        Ok(objects[r#"DaemonSet "darter""#]["spec"]["template"]["spec"].clone())
    };
    let plain = pod(&[])?;
    let agent = &plain["containers"][0];
    let path = "/etc/darter/mount-table";
    let source = json!({"path": "/proc/1/mountinfo", "type": "File"});
    let mount = json!({"name": "mount-table", "mountPath": path, "readOnly": true});
    let variable = json!({"name": "POD_DARTER_MOUNT_TABLE", "value": path});
    ensure!(
        items(&plain["volumes"]).any(|volume| volume["hostPath"] == source)
            && items(&agent["volumeMounts"]).any(|given| *given == mount)
            && items(&agent["env"]).any(|given| *given == variable)
            && !plain["initContainers"].to_string().contains("mount-table")
            && plain["hostPID"].is_null(),
        "the mount table is not as expected in the pod {plain}"
    );
    ensure!(pod(&ENTRY)? == plain, "an entry changes the agents' pod");
    let without = pod(&["nodeMountTable="])?.to_string();
    ensure!(
        !without.contains("mount-table"),
        "an empty nodeMountTable gives the pod {without}"
    );
    Ok(())
}

/// Checks that a claim has these kinds of `policies`, and that all its objects outlive the release
/// and have the label by which users delete them. Returns the rendering.
fn keep_claims(command: &mut Command, policies: &[&str]) -> Result<String> {
    let text = output(command)?;
    let objects = objects(&text)?;
    let mut names = vec![
        r#"PersistentVolume "darter.llama.serving""#.to_owned(),
        r#"PersistentVolumeClaim "darter-llama""#.to_owned(),
    ];
    for kind in policies {
        names.push(format!(r#"{kind}AdmissionPolicy "darter.llama.serving""#));
        names.push(format!(
            r#"{kind}AdmissionPolicyBinding "darter.llama.serving""#
        ));
    }
    for name in &names {
        let metadata = &objects[name]["metadata"];
        let annotations = &metadata["annotations"];
        ensure!(
            metadata["labels"]["darter-hold"] == "llama"
                && annotations["helm.sh/resource-policy"] == "keep"
                && annotations["argocd.argoproj.io/sync-options"] == "Prune=false,Delete=false",
            "{name} has the metadata {metadata}"
        );
    }
    let labelled = text.matches("darter-hold: llama").count();
    ensure!(
        labelled == names.len(),
        "a claim has {labelled} objects instead of {names:?}"
    );
    Ok(text)
}

/// Checks that each entry of `hold` gets its own login, and that its folder is bound to one claim.
pub(super) fn offer_folders(objects: &Value, minor: u8) -> Result<()> {
    let entries = &objects[r#"ConfigMap "darter""#]["data"]["agent.yaml"]["hold"];
    for (name, path) in [("app", "pull/.dockerconfigjson"), ("llama", "hub/token")] {
        ensure!(
            entries[name]["login_file"] == format!("/etc/darter/logins/{name}/{path}"),
            "the entry {name} is {}",
            entries[name]
        );
    }
    let rules = items(&objects[r#"Role "darter-agent""#]["rules"]);
    let secrets = Vec::from_iter(rules.filter(|it| it["resources"][0] == "secrets"));
    let named = json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"],
        "resourceNames": ["hub", "pull"]});
    ensure!(secrets == [&named], "the agents may read {secrets:?}");
    let volume = &objects[r#"PersistentVolume "darter.llama.serving""#]["spec"];
    let policy = objects[r#"ValidatingAdmissionPolicy "darter.llama.serving""#].to_string();
    ensure!(
        entries["llama"]["folder"] == true
            && volume["local"]["path"] == "/var/lib/darter/folders/.darter/volumes/llama.serving"
            && entries["llama"]["namespaces"] == json!(["serving"])
            && volume["claimRef"] == json!({"namespace": "serving", "name": "darter-llama"})
            && policy.contains("darter-llama") == (minor >= POLICIES_SINCE),
        "for Kubernetes 1.{minor}, a folder has the volume {volume} and the policy {policy}"
    );
    Ok(())
}
