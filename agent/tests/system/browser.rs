//! A headless browser, controlled over W3C WebDriver and, where that falls short, over the Chrome
//! DevTools Protocol.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use darter_testing::frozen;
use http::{Method, StatusCode};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::stage::outside;
use crate::wire::{self, RequestPath};

/// Time limit for `chromedriver` to start.
const START_MAX: Duration = Duration::from_secs(30);

/// A browser window.
pub(crate) struct Browser {
    driver: Child,
    way: RequestPath,
    session: String,
}

impl Browser {
    /// Opens a window. Returns `None` if `chromedriver` is not installed, or panics in CI.
    pub(crate) async fn open() -> Option<Self> {
        let mut command = Command::new("chromedriver");
        // A separate process group lets `drop` kill the browser too, even if the test fails.
        command
            .arg("--port=0")
            .process_group(0)
            .kill_on_drop(true)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let Ok(mut driver) = command.spawn() else {
            assert!(
                std::env::var_os("CI").is_none(),
                "chromedriver is not installed"
            );
            // The harness would hide `eprintln!` in a test that passes.
            darter_common::terminal::print_to_stderr("skipped: chromedriver is not installed");
            return None;
        };
        let mut lines = BufReader::new(driver.stdout.take().unwrap()).lines();
        let port = async {
            while let Some(line) = lines.next_line().await.unwrap() {
                let port = line.split("started successfully on port ").nth(1);
                if let Some(port) = port {
                    return port.trim_end_matches('.').parse().unwrap();
                }
            }
            panic!("chromedriver ended");
        };
        let port = outside(tokio::time::timeout(START_MAX, port))
            .await
            .expect("chromedriver starts");
        let way = RequestPath::To(SocketAddr::from(([127, 0, 0, 1], port)), None);
        let mut browser = Self {
            driver,
            way,
            session: String::new(),
        };
        // These flags let Chromium run as root and in containers with little shared memory.
        let arguments = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--hide-scrollbars",
            // Chromium contacts its makers' services by itself.
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
        ];
        let options = json!({"args": arguments});
        let wanted = json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": options}}});
        let session = browser.call(Method::POST, "", wanted).await;
        browser.session = format!("/{}", session["sessionId"].as_str().unwrap());
        Some(browser)
    }

    async fn call(&self, method: Method, path: &str, body: Value) -> Value {
        let path = format!("/session{}{path}", self.session);
        let json = [("content-type", "application/json")];
        let body = if body.is_null() {
            Bytes::new()
        } else {
            body.to_string().into()
        };
        // On the paused clock, the browser takes no time.
        let (status, said) = frozen(async {
            let reply = wire::try_send_now(&self.way, method, &path, &json, body);
            let reply = reply.await.unwrap();
            (reply.status, reply.whole().await)
        })
        .await;
        let mut said: Value = serde_json::from_slice(&said).unwrap();
        assert_eq!(status, StatusCode::OK, "{path}: {said}");
        said["value"].take()
    }

    /// Sends a DevTools Protocol command.
    pub(crate) async fn command(&self, name: &str, parameters: Value) -> Value {
        self.call(
            Method::POST,
            "/goog/cdp/execute",
            json!({"cmd": name, "params": parameters}),
        )
        .await
    }

    pub(crate) async fn go(&self, url: &str) {
        self.call(Method::POST, "/url", json!({"url": url})).await;
    }

    /// Runs a script and returns its result.
    pub(crate) async fn run(&self, script: &str) -> Value {
        self.call(
            Method::POST,
            "/execute/sync",
            json!({"script": script, "args": []}),
        )
        .await
    }

    /// Runs an asynchronous script and returns the value that it passes to its callback.
    pub(crate) async fn wait_for(&self, script: &str) -> Value {
        self.call(
            Method::POST,
            "/execute/async",
            json!({"script": script, "args": []}),
        )
        .await
    }

    /// Sets the window size and the colour scheme.
    pub(crate) async fn become_screen(&self, width: u32, height: u32, colours: &str) {
        let screen = json!({
            "width": width,
            "height": height,
            "deviceScaleFactor": 1,
            "mobile": width < 500,
        });
        self.command("Emulation.setDeviceMetricsOverride", screen)
            .await;
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": colours}]});
        self.command("Emulation.setEmulatedMedia", features).await;
    }

    /// Takes a PNG screenshot.
    pub(crate) async fn picture(&self) -> Vec<u8> {
        let picture = self.call(Method::GET, "/screenshot", Value::Null).await;
        base64::engine::general_purpose::STANDARD
            .decode(picture.as_str().unwrap())
            .unwrap()
    }

    pub(crate) async fn close(self) {
        self.call(Method::DELETE, "", Value::Null).await;
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if let Some(group) = self.driver.id().and_then(|id| Pid::from_raw(id as i32)) {
            // The process may already have exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}
