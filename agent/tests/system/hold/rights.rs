//! Who gets an entry's files, and what an entry says without a valid login.

use super::hub::{EXPIRED, STRANGER};
use super::*;

/// Starts an agent that holds the model for the namespace `old`.
async fn holding() -> (Stage, ModelHub) {
    let (mut stage, hub) = start(1).await;
    let mut entry = model(&stage);
    entry["namespaces"] = json!(["old"]);
    stage
        .restart_all(|it| it["hold"] = json!({"model": entry}))
        .await;
    ready_on(&stage, "model", 1).await;
    (stage, hub)
}

#[tokio::test(start_paused = true)]
async fn an_entry_without_a_valid_login_is_not_ready() {
    let (stage, hub) = holding().await;
    for token in ["", EXPIRED] {
        fs::write(login(&stage, "token"), token).unwrap();
        says(&stage, "model", "it keeps its last revision").await;
        assert_eq!(view(&stage, "model").await["is_ready"], false);
        assert!(read(&folder(&stage, 0, "model")) == hub.files);
        fs::write(login(&stage, "token"), TOKEN).unwrap();
        ready_on(&stage, "model", 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_sign_in_page_opens_no_file_of_another_entry() {
    let (mut stage, _hub) = holding().await;
    fs::write(login(&stage, "stranger"), STRANGER).unwrap();
    let mut entry = model(&stage);
    entry["source"] = json!(format!("{SOURCE}/{WEIGHTS}"));
    entry["login_file"] = json!(login(&stage, "stranger"));
    stage
        .restart_all(|it| it["hold"]["other"] = entry.clone())
        .await;
    says(&stage, "other", "does not have the size or the digest").await;
    assert!(!folder(&stage, 0, "other").exists());
}

#[tokio::test(start_paused = true)]
async fn a_namespace_gets_only_the_source_that_it_was_named_with() {
    let (mut stage, hub) = holding().await;
    let [old, new] =
        ["old", "new"].map(|it| folder(&stage, 0, &format!(".darter/volumes/model.{it}")));
    assert!(read(&old) == hub.files && !new.exists());
    for (source, state, files) in [
        ("hf://org/other", "the name is wrong", &Files::new()),
        (SOURCE, "ready at", &hub.files),
    ] {
        let change = |config: &mut Value| {
            config["hold"]["model"]["source"] = json!(source);
            config["hold"]["model"]["namespaces"] = json!(["new"]);
        };
        stage.restart_all(change).await;
        says(&stage, "model", state).await;
        assert!(read(&new) == *files && !old.exists());
    }
    fs::remove_file(&new).unwrap();
    wait::until("the volume's path is back", async || new.exists()).await;
}

#[tokio::test(start_paused = true)]
async fn a_redirect_leads_to_the_file_without_the_login() {
    let (mut stage, _hub) = start(1).await;
    let storage = stage
        .origin(|seen| match &*seen.path {
            "/small" => serve(seen, b"data", &[]),
            "/page" => serve(seen, b"Sign in", &[("content-type", "text/html")]),
            _ => ScriptedReply::Say(reply(403, &[], b"")),
        })
        .await;
    let target = storage.url("");
    let site = stage
        .origin(move |seen| {
            let location = format!("{target}{}", seen.path);
            ScriptedReply::Say(reply(302, &[("location", &location)], b""))
        })
        .await;
    let entries = Value::from_iter(["small", "page", "blocked"].map(|name| {
        let mut entry = model(&stage);
        entry["source"] = json!(site.url(&format!("/{name}")));
        (name, entry)
    }));
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    ready_on(&stage, "small", 1).await;
    assert_eq!(fs::read(folder(&stage, 0, "small/small")).unwrap(), b"data");
    says(&stage, "page", "but not the file").await;
    says(&stage, "blocked", &storage.url("/blocked returned 403")).await;
    assert!(
        storage
            .seen()
            .iter()
            .all(|it| it.header("authorization").is_none())
    );
}

#[tokio::test(start_paused = true)]
async fn an_entry_names_the_storage_that_refuses_it() {
    let (mut stage, hub) = start(1).await;
    hub.block_storage();
    let entries = json!({"model": model(&stage)});
    stage.restart_all(|it| it["hold"] = entries.clone()).await;
    says(&stage, "model", &hub.storage.url("/")).await;
    says(&stage, "model", "returned 403").await;
}
