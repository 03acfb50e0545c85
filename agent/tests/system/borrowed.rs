//! Images that a node's container runtime has, and that did not come through its agent.

use crate::stage::{MIB, Stage, StagePlan, metric};
use crate::wait;

#[tokio::test(start_paused = true)]
async fn runtime_blobs_are_served_without_the_registry() {
    let mut stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![6 * MIB + 5, 3 * MIB],
        ..StagePlan::default()
    })
    .await;
    let runtime = stage.cluster.directory().join("runtime");
    std::fs::create_dir_all(runtime.join("sha256")).unwrap();
    stage
        .restart(0, &[], |config| {
            config["cache"]["runtime_blobs"] = runtime.to_str().into()
        })
        .await;
    stage.ready().await;
    // The agent has not read these yet, and would look for them only in a few seconds.
    for blob in stage.image.blobs() {
        std::fs::write(
            runtime.join("sha256").join(blob.digest().hex()),
            blob.read(0..blob.length()),
        )
        .unwrap();
    }
    stage.pull([1, 2]).await;
    let blobs = stage.image.blobs().count();
    let offered = async || metric(stage.agent(0), "darter_runtime_blobs").await as usize;
    wait::until("the blobs of the runtime are offered", async || {
        offered().await == blobs
    })
    .await;
    let stats = stage.settled().await;
    assert_eq!(stats.blob_bytes(), 0, "{}", stage.logs());
    // The runtime deletes an image.
    std::fs::remove_dir_all(&runtime).unwrap();
    wait::until("they are not offered any more", async || {
        offered().await == 0
    })
    .await;
}
