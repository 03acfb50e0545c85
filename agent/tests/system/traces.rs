//! The traces that an OpenTelemetry collector receives for a pull.

use std::collections::{BTreeMap, BTreeSet};

use darter_testing::{ScriptedReply, ScriptedServer, reply};
use serde_json::{Value, json};

use crate::stage::{MIB, Stage, StagePlan};
use crate::wait;

const PORT: u16 = 4318;

/// Returns all spans so far, each with the name of its node.
fn spans(collector: &ScriptedServer) -> Vec<(String, Value)> {
    let mut spans = Vec::new();
    for seen in collector.seen() {
        assert_eq!(
            (seen.path.as_str(), seen.header("content-type")),
            ("/v1/traces", Some("application/json"))
        );
        let export: Value = serde_json::from_slice(&seen.body).unwrap();
        let resource = &export["resourceSpans"][0];
        let attributes = resource["resource"]["attributes"].as_array().unwrap();
        let host = attributes
            .iter()
            .find(|fact| fact["key"] == "host.name")
            .unwrap();
        let host = host["value"]["stringValue"].as_str().unwrap().to_owned();
        let sent = resource["scopeSpans"][0]["spans"].as_array().unwrap();
        spans.extend(sent.iter().map(|span| (host.clone(), span.clone())));
    }
    spans
}

#[tokio::test(start_paused = true)]
async fn one_trace_follows_a_pull_across_agents() {
    let overrides = json!({"traces": format!("http://{{host}}:{PORT}")});
    let stage = Stage::start(StagePlan {
        layers: vec![4 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    // Spans from before the collector starts are lost, and the pull does not wait for them.
    stage.pull([0]).await;
    let address = format!("{}:{PORT}", stage.subnet.registry_ip());
    let collector = ScriptedServer::start_at(&address, None, |_| {
        ScriptedReply::Say(reply(200, &[], b"{}"))
    })
    .await;
    stage.pull([1]).await;
    let mut found = BTreeMap::new();
    wait::until(
        "both agents have told of the pull of the layer",
        async || {
            let spans = spans(&collector);
            let all = (4 * MIB).to_string();
            let pull = spans.iter().find(|(_, span)| {
                span["name"] == "pull"
                    && span["attributes"].as_array().unwrap().iter().any(|fact| {
                        fact["key"] == "darter.bytes_from_peers"
                            && fact["value"] == json!({"intValue": all})
                    })
            });
            let Some((_, pull)) = pull else { return false };
            found.clear();
            for (host, span) in spans
                .iter()
                .filter(|(_, span)| span["traceId"] == pull["traceId"])
            {
                let parent = if span["name"] == "pull" {
                    &Value::Null
                } else {
                    &pull["spanId"]
                };
                assert_eq!(span["parentSpanId"], *parent, "{span}");
                found
                    .entry(span["name"].as_str().unwrap().to_owned())
                    .or_insert_with(BTreeSet::new)
                    .insert(host.clone());
            }
            found.contains_key("give a piece")
        },
    )
    .await;
    let [first, second] = [0, 1].map(|at| BTreeSet::from([stage.agent(at).name().to_owned()]));
    let expected = [
        ("get a piece", &second),
        ("give a piece", &first),
        ("pull", &second),
    ];
    assert!(
        found
            .iter()
            .map(|(name, hosts)| (name.as_str(), hosts))
            .eq(expected),
        "{found:?}"
    );
}
