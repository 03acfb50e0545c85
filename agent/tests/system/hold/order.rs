//! A node works through its entries in the order of its list.

use tokio::time::Instant;

use super::*;

#[tokio::test(start_paused = true)]
async fn the_first_entry_has_the_link_to_itself() {
    let (mut stage, hub) = start(1).await;
    let entries = json!({"a-model": model(&stage), "b-app": image(&stage, "login")});
    stage
        .restart_all(|config| {
            config["hold"] = entries.clone();
            config["limits"] = json!({"download": "256KiB"});
        })
        .await;
    let began = Instant::now();
    says(&stage, "b-app", "waiting for an earlier entry").await;
    ready_on(&stage, "a-model", 1).await;
    let alone_seconds = length(&hub.files) / (256 << 10);
    assert!(
        began.elapsed().as_secs() <= alone_seconds + 2,
        "{:?}",
        began.elapsed()
    );
    ready_on(&stage, "b-app", 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_fails_holds_up_no_other() {
    let (mut stage, _hub) = start(1).await;
    let entries = json!({"a-app": image(&stage, "wrong"), "b-model": model(&stage)});
    stage
        .restart_all(|config| config["hold"] = entries.clone())
        .await;
    let began = Instant::now();
    ready_on(&stage, "b-model", 1).await;
    assert!(
        began.elapsed() < Duration::from_secs(5),
        "{:?}",
        began.elapsed()
    );
}
