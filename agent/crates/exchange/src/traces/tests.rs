use std::time::{Duration, UNIX_EPOCH};

use darter_testing as testing;
use darter_testing::ScriptedReply;
use darter_tracker::{Digest, NodeId, TaskId};
use serde_json::json;

use super::*;

#[test]
fn trace_ids_depend_on_task_and_puller() {
    let task = TaskId::blob(Digest::Sha256([1; 32]));
    let other = TaskId::blob(Digest::Sha256([2; 32]));
    let puller = NodeId::from_bytes([3; 16]);
    let ids = TraceIds::new(&task, puller);
    assert_eq!(ids, TraceIds::new(&task, puller));
    assert!(
        ids != TraceIds::new(&other, puller)
            && ids != TraceIds::new(&task, NodeId::from_bytes([4; 16]))
    );
}

/// Follows the specification: https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding
#[test]
fn spans_are_encoded_as_otlp_json() {
    let started_at = UNIX_EPOCH + Duration::from_nanos(1_700_000_000_000_000_001);
    let span = |id_unless_root, error| Span {
        ids: TraceIds {
            trace: [0xab; 16],
            root_span: [1; 8],
        },
        id_unless_root,
        ended_at: started_at + Duration::from_secs(1),
        operation: FinishedSpan {
            name: "get a piece",
            kind: SpanKind::Client,
            duration: Duration::from_secs(1),
            attributes: vec![
                ("darter.piece", 7u32.into()),
                ("server.address", "10.0.0.1:15001".to_owned().into()),
            ],
            error,
        },
    };
    let resource = TraceResource {
        host: "worker-1".into(),
        cluster: "dc1".into(),
        instance: "02".into(),
    };
    let spans = [span(None, None), span(Some([2; 8]), Some("no".to_owned()))];
    let export = otlp::encode_export_request(&resource, &spans);
    let [pull, step] =
        [0, 1].map(|at| export["resourceSpans"][0]["scopeSpans"][0]["spans"][at].clone());
    assert_eq!(
        pull,
        json!({
            "traceId": "abababababababababababababababab",
            "spanId": "0101010101010101",
            "name": "get a piece",
            "kind": 3,
            "startTimeUnixNano": "1700000000000000001",
            "endTimeUnixNano": "1700000001000000001",
            "attributes": [
                {"key": "darter.piece", "value": {"intValue": "7"}},
                {"key": "server.address", "value": {"stringValue": "10.0.0.1:15001"}},
            ],
        })
    );
    assert_eq!(
        (&step["spanId"], &step["parentSpanId"]),
        (&json!("0202020202020202"), &pull["spanId"])
    );
    assert_eq!(step["status"], json!({"code": 2, "message": "no"}));
    let name = &export["resourceSpans"][0]["resource"]["attributes"][0];
    assert_eq!(
        name,
        &json!({"key": "service.name", "value": {"stringValue": "darter"}})
    );
}

#[tokio::test]
async fn hanging_collector_does_not_block_shutdown() {
    let hanging = testing::ScriptedServer::start(|_| ScriptedReply::Hang(Vec::new())).await;
    let (upstream, _) = testing::upstream();
    let resource = TraceResource {
        host: "worker-1".into(),
        cluster: "dc1".into(),
        instance: "02".into(),
    };
    let (traces, collector) = TraceExporter::new(
        upstream,
        hanging.url("/v1/traces").parse().unwrap(),
        resource,
    );
    let task = TaskId::blob(Digest::Sha256([1; 32]));
    let puller = NodeId::from_bytes([3; 16]);
    let operation = || FinishedSpan {
        name: "pull",
        kind: SpanKind::Internal,
        duration: Duration::ZERO,
        attributes: Vec::new(),
        error: None,
    };
    traces.record_root_span(&task, puller, operation);
    let stopping = tokio_util::sync::CancellationToken::new();
    let running = tokio::spawn(collector.run(stopping.clone()));
    while hanging.seen().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    stopping.cancel();
    tokio::time::timeout(Duration::from_secs(5), running)
        .await
        .unwrap()
        .unwrap();
}
