//! An entry uses a pull Secret as the kubelet does.

use super::*;

#[tokio::test(start_paused = true)]
async fn an_entry_tries_each_password_that_matches_and_stays_ready_in_an_outage() {
    let (mut stage, _hub) = start(1).await;
    let registry = stage.registry.address().to_string();
    let (_, domain) = registry.split_once('.').unwrap();
    let entry = |password| json!({"username": "puller", "password": password});
    let keys = json!({
        format!("{registry}/v2/"): entry("revoked"),
        format!("*.{domain}"): entry("right"),
    });
    fs::write(login(&stage, "new"), json!({"auths": keys}).to_string()).unwrap();
    fs::write(login(&stage, "legacy"), keys.to_string()).unwrap();
    let entries = json!({"new": image(&stage, "new"), "legacy": image(&stage, "legacy")});
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    for name in ["new", "legacy"] {
        ready_on(&stage, name, 1).await;
    }

    let unused = stage.site(&[], None).await;
    std::mem::replace(&mut stage.registry, unused).stop().await;
    refreshed(&stage).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_image_without_a_login_names_both_remedies() {
    let (mut stage, _hub) = start(1).await;
    let mut entry = image(&stage, "login");
    entry["login_file"] = Value::Null;
    stage
        .restart_all(|it| it["hold"] = json!({"app": entry}))
        .await;
    for text in ["login_file", "credential_provider", "returned 401"] {
        says(&stage, "app", text).await;
    }
}
