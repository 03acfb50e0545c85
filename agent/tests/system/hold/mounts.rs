//! A revision stays for as long as the host's mount table has it.

use super::*;

fn set_mounts(table: &Path, directories: &[&Path]) {
    let line = |path: &&Path| {
        format!(
            "9 1 8:1 {} /pods/1/volumes/kubernetes.io~local-volume/m ro - ext4 /dev/a rw\n",
            path.display()
        )
    };
    let lines = String::from_iter([Path::new("/")].iter().chain(directories).map(line));
    fs::write(table, lines).unwrap();
}

async fn wait_for_revisions(stage: &Stage, count: usize) {
    let directory = folder(stage, 0, ".darter/entries/model/revisions");
    let has_count = async || (fs::read_dir(&directory).unwrap().count() == count).then_some(());
    wait::within(READY_MAX, "the unused revisions go", has_count).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_keeps_its_revision_through_updates_and_a_rollback() {
    let (mut stage, hub) = start(1).await;
    let table = stage.cluster.directory().join("mountinfo");
    set_mounts(&table, &[]);
    let mut entry = model(&stage);
    entry["namespaces"] = json!(["serving"]);
    // The age of a revision is that of a file, which the paused clock does not advance.
    entry["keep_old"] = json!("0s");
    stage
        .restart_all(|config| {
            config["hold"] = json!({"model": entry});
            config["cache"]["mount_table"] = json!(table);
        })
        .await;
    ready_on(&stage, "model", 1).await;
    let mounted = folder(&stage, 0, "model").canonicalize().unwrap();
    set_mounts(&table, &[&mounted]);

    let mut files = hub.files.clone();
    for seed in 10..13 {
        files.insert("onnx/model.onnx".to_owned(), bytes(seed, MIB));
        hub.push(&files);
        refreshed(&stage).await;
    }
    wait_for_revisions(&stage, 2).await;
    let gauges = samples(stage.agent(0)).await;
    let listing_bytes_max = 8 << 10;
    let old = gauges["darter_hold_old_revisions_bytes"];
    let documents = gauges["darter_hold_folders_bytes"] - length(&files) - old;
    assert!(
        old == MIB && documents < listing_bytes_max,
        "{old} {documents}"
    );
    let output = run(stage.agent(0), &["hold"]).await;
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        text.contains("Old revisions take 1.0 MiB. The mounted ones of model stay while"),
        "{text}"
    );

    stage.restart_all(|config| config["hold"] = json!({})).await;
    wait_for_revisions(&stage, 1).await;
    assert!(read(&mounted) == hub.files && !folder(&stage, 0, "model").exists());
    stage
        .restart_all(|config| config["hold"] = json!({"model": entry}))
        .await;
    ready_on(&stage, "model", 1).await;
    assert!(read(&mounted) == hub.files && read(&folder(&stage, 0, "model")) == files);

    set_mounts(&table, &[]);
    wait_for_revisions(&stage, 1).await;
    assert!(!mounted.exists());
}
