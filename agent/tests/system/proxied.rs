//! Agents that reach registries through a proxy named in their environment.

use http::StatusCode;
use serde_json::json;

use crate::stage::{MIB, Stage, StagePlan, log};
use crate::wire;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_environment_proxy_is_used_for_registries_but_not_members() {
    let overrides = json!({"registry_mirror": {"remote": "http://registry.example.org"}});
    let plan = StagePlan {
        layers: vec![4 * MIB],
        tls: false,
        overrides,
        ..StagePlan::default()
    };
    let mut stage = Stage::start_unready(plan).await;
    // The registry ignores the host name, so it doubles as the proxy. The name is never resolved.
    let proxy = format!("http://{}", stage.registry.address());
    for at in 0..2 {
        // The setting for clients, mistakenly applied to the agent itself.
        let itself = format!("http://{}", stage.agent(at).addresses().proxy);
        stage
            .restart(
                at,
                &[
                    ("http_proxy", &proxy),
                    ("https_proxy", &itself),
                    ("no_proxy", ""),
                ],
                |_| {},
            )
            .await;
    }
    stage.ready().await;
    let blob = stage.image.layers()[0].clone();
    for (at, agent) in stage.agents().iter().enumerate() {
        let reply = wire::get(&stage.mirror(at), &stage.blob_path(&blob.digest()), &[]).await;
        assert_eq!(reply.status, StatusCode::OK, "{}", agent.log_tail());
        assert!(
            reply.whole().await == blob.read(0..blob.length()),
            "{}",
            agent.name()
        );
        assert!(
            log(agent).contains("it is this agent itself"),
            "{}",
            agent.log_tail()
        );
    }
    let sent = stage.settled().await.blob_bytes();
    assert!(
        sent < 2 * blob.length(),
        "the second agent had something from the first: {sent}"
    );
}
