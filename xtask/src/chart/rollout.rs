//! Checks that no operation of the chart harms the cluster: how it replaces pods, and what
//! `kubectl apply` does with its rendered objects.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::OWN;
use super::render::{OLDEST, POLICIES_SINCE, items, objects, render};

const AGENTS: &str = r#"DaemonSet "darter""#;
const SEEDS: &str = r#"StatefulSet "darter-seed""#;

/// A new agent must run for longer than this before the rollout goes on.
const CRASH_SECONDS_MAX: u64 = 60;

/// The kinds of the chart's objects that have no namespace.
const CLUSTER_WIDE: [&str; 6] = [
    "ClusterRole",
    "ClusterRoleBinding",
    "PersistentVolume",
    "PriorityClass",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionPolicyBinding",
];

pub(super) fn check(helm: &str, chart: &Path) -> Result<()> {
    let rendered = |values: &[&str]| objects(&render(helm, chart, OLDEST, values)?);
    replace_pods(rendered)?;
    evict_nothing(rendered)?;
    skip_nodes_without_daemonsets(rendered)?;
    follow_hold(helm, chart)?;
    apply_safely(helm, chart)
}

/// Checks that the new pod starts beside the old one, unless the user says otherwise. It reserves no
/// port, and monitors and the models' Service reach the agent all the same.
fn replace_pods(rendered: impl Fn(&[&str]) -> Result<Value>) -> Result<()> {
    let beside = |pace| json!({"maxSurge": pace, "maxUnavailable": 0});
    let after = |pace| json!({"maxSurge": 0, "maxUnavailable": pace});
    let docker = "models=false,docker.ca=ca,config.hijack.hosts={a}";
    let own_surge = "updateStrategy.rollingUpdate.maxSurge=5%";
    let own_pace = "updateStrategy.rollingUpdate.maxUnavailable=10%";
    for (value, pace, drain) in [
        ("models=false,containerd=true", beside("10%"), "600s"),
        (docker, beside("10%"), "600s"),
        ("gracePeriodSeconds=75", beside("10%"), "60s"),
        ("updateStrategy=null", beside("10%"), "600s"),
        ("updateStrategy.type=OnDelete", after("20%"), "600s"),
        (own_surge, beside("5%"), "600s"),
        (own_pace, after("10%"), "600s"),
    ] {
        let objects = rendered(&["models=true", "podMonitor=true", value])?;
        let set = &objects[AGENTS]["spec"];
        let pod = &set["template"]["spec"];
        let has_models = !value.contains("models=false");
        let ports = |kind: &str| {
            let ports = items(&pod[kind]).flat_map(|it| items(&it["ports"]));
            Vec::from_iter(ports.filter_map(|it| it["name"].as_str()))
        };
        let are_ports_right =
            ports("containers").is_empty() && ports("initContainers") == ["admin"];
        ensure!(
            set["updateStrategy"]["rollingUpdate"] == pace && are_ports_right,
            "{value} gives {set}"
        );

        let trial = &pod["containers"][0]["startupProbe"]["initialDelaySeconds"];
        ensure!(
            trial.as_u64() > Some(CRASH_SECONDS_MAX),
            "with {value}, a release that crashes reaches all nodes"
        );
        ensure!(
            set["minReadySeconds"].is_null(),
            "minReadySeconds can stall a rollout with maxSurge"
        );

        let config = &objects[r#"ConfigMap "darter""#]["data"]["agent.yaml"];
        ensure!(config["drain"] == drain, "{value} gives {config}");
        let models = &objects[r#"Service "darter-models""#]["spec"];
        let reaches_either_pod = models["ports"][0]["targetPort"].is_number()
            && models["publishNotReadyAddresses"] == true;
        ensure!(reaches_either_pod == has_models, "{value} gives {models}");
    }
    Ok(())
}

/// Checks that a pod preempts only if the user has asked for it, and needs no room of its own.
fn evict_nothing(rendered: impl Fn(&[&str]) -> Result<Value>) -> Result<()> {
    let critical = "priorityClassName=system-node-critical";
    let stop_first = "updateStrategy.rollingUpdate.maxUnavailable=10%";
    for (values, agents_class) in [
        (&[][..], "darter"),
        (&[critical], "darter"),
        (&["priorityClassName="], "darter"),
        (&["priorityClassName=own"], "darter"),
        (&["priorityClassName=own", stop_first], "own"),
        (&[critical, stop_first], "system-node-critical"),
    ] {
        let objects = rendered(&[values, &["seeds=1"]].concat())?;
        let class = |of: &str| &objects[of]["spec"]["template"]["spec"]["priorityClassName"];
        ensure!(
            class(AGENTS) == agents_class
                && class(SEEDS) == "darter"
                && objects[r#"PriorityClass "darter""#]["preemptionPolicy"] == "Never",
            "with {values:?}, agents have the class {} and seeds {}",
            class(AGENTS),
            class(SEEDS)
        );
    }
    Ok(())
}

/// Checks that no DaemonSet waits for a Fargate or virtual node, whatever the user's affinity.
fn skip_nodes_without_daemonsets(rendered: impl Fn(&[&str]) -> Result<Value>) -> Result<()> {
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let term = |index: usize| {
        let path = format!("affinity.nodeAffinity.{required}.nodeSelectorTerms[{index}]");
        format!("{path}.matchExpressions[0].key=pool,{path}.matchExpressions[0].operator=Exists")
    };
    let two_terms = [term(0), term(1)].join(",");
    for (value, own_keys) in [
        ("zones=true", &["darter-agent"][..]),
        ("affinity=null", &[""]),
        (&two_terms, &["pool", "pool"]),
    ] {
        let objects = rendered(&["unpack=true,containerd=true,cleanup=true", value])?;
        for name in ["darter", "darter-extractor", "darter-cleanup"] {
            let pod = &objects[format!("DaemonSet {name:?}")]["spec"]["template"]["spec"];
            let terms = items(&pod["affinity"]["nodeAffinity"][required]["nodeSelectorTerms"]);
            let terms = Vec::from_iter(terms.map(Value::to_string));
            let is_complete = |(term, own_key): (&String, &&str)| {
                let words = [own_key, "fargate", "virtual-kubelet"];
                words.iter().all(|word| term.contains(word))
            };
            ensure!(
                terms.len() == own_keys.len() && terms.iter().zip(own_keys).all(is_complete),
                "with {value}, {name} selects {terms:?}"
            );
        }
    }
    Ok(())
}

/// Checks that `hold` is no part of any pod.
fn follow_hold(helm: &str, chart: &Path) -> Result<()> {
    let entries = "hold.a.source=hf://org/a,hold.a.secret=hub,hold.a.nodes=gpu=a100,\
        hold.a.namespaces={serving},config.hold.b.source=alpine";
    let pods = |values: &[&str]| -> Result<Value> {
        let objects = serde_saphyr::from_multiple::<Value>(&render(helm, chart, OLDEST, values)?)?;
        let templates = objects.iter().map(|it| it["spec"]["template"].clone());
        Ok(templates.filter(Value::is_object).collect())
    };
    for value in ["zones=true", "zones=false"] {
        let before = pods(&["seeds=1", value])?;
        let after = pods(&["seeds=1", value, entries])?;
        ensure!(before == after, "with {value}, hold gives the pods {after}");
    }
    Ok(())
}

/// Checks that a chart that is rendered without a cluster has no hook, and that each object names
/// its namespace.
fn apply_safely(helm: &str, chart: &Path) -> Result<()> {
    // Argo CD would run a hook for `containerd=false` after each sync.
    for extra in [
        "cleanup=auto",
        "cleanup=auto,discovery=nodes",
        "cleanup=true,containerd=false,crio=false",
    ] {
        let values = [OWN, &[extra]].concat();
        let text = render(helm, chart, POLICIES_SINCE, &values)?;
        ensure!(!text.contains("helm.sh/hook"), "kubectl would run a hook");
        let objects = serde_saphyr::from_multiple::<Value>(&text)?;
        for object in objects.iter().filter(|it| it.is_object()) {
            let is_cluster_wide = CLUSTER_WIDE.iter().any(|kind| object["kind"] == *kind);
            ensure!(
                object["metadata"]["namespace"].is_null() == is_cluster_wide,
                "the namespace is wrong in {object}"
            );
        }
    }
    Ok(())
}
