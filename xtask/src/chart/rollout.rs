//! Checks that no operation of the chart harms the cluster: how it replaces pods, and what
//! `kubectl apply` does with its rendered objects.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::render::{OLDEST, POLICIES_SINCE, items, objects, render};
use super::{OWN, SURGE};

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
    follow_hold(helm, chart)?;
    apply_safely(helm, chart)
}

/// Checks which values start the new pod beside the old one. Such pods reserve no port, and
/// monitors and the models' Service reach the agent either way.
fn replace_pods(rendered: impl Fn(&[&str]) -> Result<Value>) -> Result<()> {
    let beside = |pace| json!({"maxSurge": pace, "maxUnavailable": 0});
    let after = |pace| json!({"maxSurge": 0, "maxUnavailable": pace});
    let docker = "models=false,docker.ca=ca,config.hijack.hosts={a}";
    let own_surge = "updateStrategy.rollingUpdate.maxSurge=5%";
    let own_pace = "updateStrategy.rollingUpdate.maxUnavailable=10%";
    for (value, pace, drain) in [
        ("models=false,containerd=true", after("20%"), "600s"),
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
        let surges = pace["maxUnavailable"] == 0;
        let has_models = !value.contains("models=false");
        let ports = |kind: &str| {
            let ports = items(&pod[kind]).flat_map(|it| items(&it["ports"]));
            Vec::from_iter(ports.filter_map(|it| it["name"].as_str()))
        };
        let are_ports_right = if surges {
            ports("containers").is_empty() && ports("initContainers") == ["admin"]
        } else {
            ports("containers").len() == 3 + usize::from(has_models)
                && ports("initContainers").is_empty()
        };
        ensure!(
            set["updateStrategy"]["rollingUpdate"] == pace && are_ports_right,
            "{value} gives {set}"
        );

        let trial = if surges {
            &pod["containers"][0]["startupProbe"]["initialDelaySeconds"]
        } else {
            &set["minReadySeconds"]
        };
        ensure!(
            trial.as_u64() > Some(CRASH_SECONDS_MAX),
            "with {value}, a release that crashes reaches all nodes"
        );
        ensure!(
            !surges || set["minReadySeconds"].is_null(),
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
    for (values, agents_class) in [
        (&[][..], "darter"),
        (&["models=true"], "darter"),
        (&[critical, "models=true"], "darter"),
        (&["priorityClassName=own", "models=true"], "darter"),
        (&["priorityClassName=own"], "own"),
        (&["priorityClassName=", "models=true"], "darter"),
        (&[critical, SURGE], "darter"),
        (&[critical], "system-node-critical"),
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
