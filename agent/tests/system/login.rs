//! Who may use the agent's own logins.

mod strangers;

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use crate::stage::{KIB, Stage, StagePlan, private};
use crate::wire;

#[tokio::test(start_paused = true)]
async fn the_endpoints_never_use_the_login() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![256 * KIB],
        registry: private(),
        ..StagePlan::default()
    })
    .await;
    let file = stage.cluster.directory().join("login");
    std::fs::write(&file, "puller:right\n").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let host = stage.registry.address();
    let url = format!("https://{host}");
    stage
        .restart_all(|config| {
            let via = json!({"via": format!("{url}/v2/demo"), "credentials_file": file});
            config["registries"]["front.example"] = via;
            config["endpoints"] = json!({"hf": url, "pypi": url});
        })
        .await;
    // Docker signs in for the cache's own images only if the root asks it to.
    for (name, status) in [("front.example".to_owned(), 200), (host.to_string(), 401)] {
        let root = wire::get(&stage.mirror(0), &format!("/v2/?ns={name}"), &[]).await;
        assert_eq!(root.status, status, "{name}");
    }
    let layer = stage.blob_path(&stage.image.layers()[0].digest());
    for path in [stage.manifest_path(), layer] {
        let mirrored = format!("{}?ns=front.example", path.replace("/demo", ""));
        assert_eq!(
            wire::get(&stage.mirror(0), &mirrored, &[]).await.status,
            200
        );
        for prefix in ["/hf", "/pypi", &format!("/pypi/files/{host}")] {
            let response = wire::get(&stage.mirror(0), &format!("{prefix}{path}"), &[]).await;
            assert_eq!(response.status, 401, "{prefix}{path}");
        }
    }
}
