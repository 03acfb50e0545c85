//! Rate limits between agents.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use crate::stage::{MIB, Stage, StagePlan, metric};

const LAYER: u64 = 16 * MIB;
const RATE: u64 = 4 * MIB;

/// Allowance for pieces that are in transit beyond the limit.
const IN_FLIGHT: u64 = 2 * MIB;

fn most(took: Duration) -> f64 {
    RATE as f64 * took.as_secs_f64() * 1.05 + IN_FLIGHT as f64
}

#[tokio::test(start_paused = true)]
async fn download_and_upload_limits_are_enforced() {
    let overrides = json!({"limits": {"download": "4M", "upload": "4M"}});
    let stage = Stage::start(StagePlan {
        layers: vec![LAYER],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let begin = Instant::now();
    stage.pull([0]).await;
    let took = begin.elapsed();
    assert!(
        LAYER as f64 <= most(took) && took < Duration::from_secs(8),
        "from the registry in {took:?}"
    );

    let begin = Instant::now();
    stage.pull([1]).await;
    let took = begin.elapsed();
    let sent = metric(stage.agent(0), "darter_peer_sent_bytes_total").await;
    assert!(
        sent > LAYER / 2 && sent as f64 <= most(took),
        "{sent} bytes to a peer in {took:?}\n{}",
        stage.logs()
    );
    assert!(took < Duration::from_secs(8), "{took:?}\n{}", stage.logs());
}
