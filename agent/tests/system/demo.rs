//! `darter demo --stay` lets its user watch the pulls.

use std::process::Stdio;

use darter_tools::client::RegistryClient;
use http::{HeaderMap, Method};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::stage::{command, program, signal};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_is_open_before_the_first_pull() {
    let mut demo = command(program())
        .args(["demo", "--stay", "--agents", "2", "--size", "2MiB"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(demo.stderr.take().unwrap()).lines();
    let address = loop {
        let line = lines.next_line().await.unwrap().unwrap();
        assert!(!line.starts_with("pulling"), "{line}");
        if let Some((_, url)) = line.split_once("http://") {
            break url.strip_suffix('/').unwrap().parse().unwrap();
        }
    };
    lines.next_line().await.unwrap();
    let command = lines.next_line().await.unwrap().unwrap();
    let browser = RegistryClient::direct(address, None);
    let page = browser.request(Method::GET, "/", HeaderMap::new()).await;
    signal(demo.id(), Signal::INT);
    demo.wait().await.unwrap();
    assert!(
        command.ends_with(&format!("--admin {address}")),
        "{command}"
    );
    assert!(page.unwrap().status().is_success());
}
