//! The runtime's CAs, which the agent trusts too.

use super::platforms::{CERTS, MAIN, main_file};
use super::*;

#[tokio::test]
async fn a_runtimes_ca_is_adopted_for_its_own_server() {
    let ca = rcgen::generate_simple_self_signed([]).unwrap();
    let mirror = "[host.'https://m.example:5000']\nca = ['../own.pem']";
    for (runtime, folder, hosts, server) in [
        (
            RuntimeKind::Docker,
            "/etc/docker/certs.d/a.example",
            "",
            "a.example:443",
        ),
        (
            RuntimeKind::Crio,
            "/etc/containers/certs.d/a.example:5000",
            "",
            "a.example:5000",
        ),
        (
            RuntimeKind::Crio,
            "/etc/docker/certs.d/a.example",
            "",
            "a.example:443",
        ),
        (
            RuntimeKind::Containerd,
            "/etc/containerd/certs.d/_default",
            "",
            "a.example:443",
        ),
        (
            RuntimeKind::Containerd,
            "/etc/containerd/certs.d/b.example",
            mirror,
            "m.example:5000",
        ),
    ] {
        let node = NodeFixture::new();
        let own = format!("{CERTS}/own.pem");
        node.write(MAIN, &main_file(""));
        node.write(&own, &(ca.cert.pem() + &ca.signing_key.serialize_pem()));
        node.write(&format!("{folder}/hosts.toml"), hosts);
        let link = node.root.rooted_path(&Path::new(folder).join("ca.crt"));
        std::os::unix::fs::symlink(own, link).unwrap();
        let yaml = node.hijack("a.example") + "\nregistry_mirror: {remote: https://a.example}";
        let cache = node.root.rooted_path(Path::new("/cache"));
        node.write(
            "/config.yaml",
            &format!("{yaml}\ncache: {{dir: {}}}", cache.display()),
        );
        let args = node.args(runtime);
        let config = || Config::load(&args.config, std::iter::empty()).unwrap();
        let expected = [(server.parse().unwrap(), vec![ca.cert.der().clone()])];

        configure(&args).await.unwrap();
        assert_eq!(config().imported_cas.by_server(), expected, "{folder}");
        assert!(!node.read("/node-cas.json").contains("KEY"));
        configure(&NodeConfigureArgs {
            undo: true,
            ..args.clone()
        })
        .await
        .unwrap();
        assert_eq!(config().imported_cas.by_server(), []);

        let running = config();
        node.pod(runtime, &yaml).await;
        assert_eq!(
            running.reload_files().unwrap().imported_cas.by_server(),
            expected
        );
        let list = cache.join(darter_config::imported_cas::FILE_NAME);
        assert!(config().credential_files().contains(&list));
        fs::set_permissions(list, fs::Permissions::from_mode(0o666)).unwrap();
        assert_eq!(config().imported_cas.by_server(), []);
    }
}

#[tokio::test]
async fn with_another_root_the_list_of_this_host_stays() {
    let host = NodeFixture::new();
    let ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    host.write("/config.yaml", "cache: {dir: /cache}");
    host.write(&format!("{CERTS}/a.example/ca.crt"), &ca);
    let own = host.args(RuntimeKind::Containerd);
    configure(&own).await.unwrap();
    let before = host.everything();

    let other = NodeFixture::new();
    other.write("/cache/epoch", "");
    other.write(&format!("{CERTS}/b.example/ca.crt"), &ca);
    let list = other.root.rooted_path(Path::new("/cache/node-cas.json"));
    for undo in [false, true] {
        let args = NodeConfigureArgs {
            root: other.folder.path().to_owned(),
            undo,
            ..own.clone()
        };
        configure(&args).await.unwrap();
        assert_eq!(host.everything(), before);
        assert_eq!(list.exists(), !undo);
    }
}
