//! A client for the admin port of a running agent. `local_agent` finds the admin address and token
//! of the agent on this host.

mod local_agent;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Once;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use darter_common::http::send;
use darter_common::readable::sanitized;
use darter_common::terminal::print_to_stderr;
use darter_config::host;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, WWW_AUTHENTICATE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use serde_json::Value;
use tokio::net::TcpStream;

use crate::advice;

/// The response size limit, large enough to list the blobs that thousands of members have.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The agent to contact.
#[derive(Clone, Debug, clap::Args)]
pub struct AdminArgs {
    /// The address of the agent's admin port, as IP:PORT or localhost:PORT.
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "DARTER_ADMIN",
        default_value = "127.0.0.1:15003",
        value_parser = parse_address
    )]
    pub admin: SocketAddr,
    /// The file with the admin token (`admin.token_file`). For the local agent, the default comes
    /// from its configuration.
    #[arg(long, value_name = "FILE", env = TOKEN_FILE_VARIABLE, hide_env_values = may_variable_hold_token())]
    pub token_file: Option<PathBuf>,
}

/// Parses `IP:PORT` or `localhost:PORT`. The agent listens on IPv4 loopback by default, so
/// `localhost` stands for that address.
fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address = match text.strip_prefix("localhost:") {
        Some(port) => format!("{}:{port}", Ipv4Addr::LOCALHOST).parse(),
        None => text.parse(),
    };
    address.map_err(|_| "give an IP address or localhost, and a port, such as 127.0.0.1:15003")
}

const TOKEN_FILE_VARIABLE: &str = "DARTER_ADMIN_TOKEN_FILE";

/// Returns whether `TOKEN_FILE_VARIABLE` may have been set to the token itself instead of a path.
/// `--help` shows the values of environment variables, and must not show a token.
fn may_variable_hold_token() -> bool {
    std::env::var_os(TOKEN_FILE_VARIABLE)
        .is_some_and(|value| darter_config::may_be_secret_not_path(value.as_ref()))
}

impl AdminArgs {
    /// Fetches a path of the admin port as JSON.
    pub async fn get(&self, path: &str) -> anyhow::Result<Value> {
        let (status, response) = self
            .send_with_token(Method::GET, path, &Value::Null)
            .await?;
        if status == StatusCode::FORBIDDEN {
            return Err(self.refusal(&response));
        }
        if !status.is_success() {
            bail!("{path} returned {status}");
        }
        self.parse_json(&response)
    }

    /// Returns the error for a 403, whose body is the agent's reason as plain text.
    fn refusal(&self, response: &[u8]) -> anyhow::Error {
        anyhow!(
            "the agent at {} refused the request: {}",
            self.admin,
            sanitized(String::from_utf8_lossy(response).trim())
        )
    }

    fn parse_json(&self, response: &[u8]) -> anyhow::Result<Value> {
        serde_json::from_slice(response)
            .with_context(|| format!("{} is not the admin port of an agent", self.admin))
    }

    /// Sends a request with `body`, or without a body if `body` is null. Returns the status and the
    /// JSON of the response. A 404 without JSON, as for a path that the agent does not know, gives
    /// null.
    ///
    /// # Errors
    /// Fails if the agent is unreachable, if the token that it requires is missing or wrong, or if
    /// any response other than a 404 is not JSON.
    pub async fn request_json(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<(StatusCode, Value)> {
        let (status, response) = self.send_with_token(method, path, body).await?;
        let response = match (self.parse_json(&response), status) {
            (Err(_), StatusCode::NOT_FOUND) => Value::Null,
            (Err(_), StatusCode::FORBIDDEN) => return Err(self.refusal(&response)),
            (parsed, _) => parsed?,
        };
        Ok((status, response))
    }

    /// Fetches a path of the admin port as text. A 401 is an error, and for any other status the
    /// body is returned.
    pub async fn get_text(&self, path: &str) -> anyhow::Result<String> {
        let (_, response) = self
            .send_with_token(Method::GET, path, &Value::Null)
            .await?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }

    /// Sends a request with the token from `--token-file`. Without that option, the request is
    /// first sent without a token. If the response demands one with `WWW-Authenticate`, the request
    /// is repeated with the token from the local agent's configuration. `local_agent::token`
    /// returns that token only if `self.admin` is the local agent's address.
    async fn send_with_token(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let read_token = |file: &PathBuf| {
            std::fs::read_to_string(file).with_context(|| {
                let path_or_placeholder = darter_config::path_unless_secret(file);
                format!("{path_or_placeholder} cannot be read")
            })
        };
        let token = self.token_file.as_ref().map(read_token).transpose()?;
        let is_on_this_host = || host::has_address(self.admin.ip().to_canonical());
        if token.is_some() && !is_on_this_host() {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                print_to_stderr(&format!(
                    "sending the admin token to {} unencrypted",
                    self.admin.ip()
                ))
            });
        }
        let mut response = self
            .send_with_retry(&method, path, body, token.as_deref())
            .await?;
        if response.headers().contains_key(WWW_AUTHENTICATE)
            && token.is_none()
            && let Some(local_agent_token) = local_agent::token(self.admin)
        {
            response = self
                .send_with_retry(&method, path, body, Some(&local_agent_token))
                .await?;
        }
        let status = response.status();
        let response_body = response.into_body();
        if status == StatusCode::UNAUTHORIZED {
            bail!(
                "the agent at {} requires the token from its admin.token_file; pass that file with \
                 --token-file",
                self.admin
            );
        }
        Ok((status, response_body))
    }

    /// Sends a request, and retries once if that fails, because an agent closes open connections in
    /// a hot restart. Every request to the admin port is safe to repeat.
    async fn send_with_retry(
        &self,
        method: &Method,
        path: &str,
        body: &Value,
        token: Option<&str>,
    ) -> anyhow::Result<Response<Bytes>> {
        match self.send_once(method, path, body, token).await {
            Err(_) => self.send_once(method, path, body, token).await,
            response => response,
        }
    }

    /// Returns the error for a failed connection, with advice if the agent is the local one.
    fn connect_error(&self, error: &io::Error) -> anyhow::Error {
        let cause = format!("no agent answers at {} (--admin): {error}", self.admin);
        if !self.admin.ip().is_loopback() {
            return anyhow!(cause);
        }
        match local_agent::admin_address() {
            Some(configured) if configured.port() != self.admin.port() => anyhow!(
                "{cause}. If you mean this host's agent, pass --admin {configured} (the \
                 configured port), or set DARTER_ADMIN"
            ),
            _ => anyhow!("{cause}. {}", advice::start_the_agent()),
        }
    }

    async fn send_once(
        &self,
        method: &Method,
        path: &str,
        body: &Value,
        token: Option<&str>,
    ) -> anyhow::Result<Response<Bytes>> {
        let stream = TcpStream::connect(self.admin).await;
        let stream = stream.map_err(|error| self.connect_error(&error))?;
        let body = if body.is_null() {
            Bytes::new()
        } else {
            body.to_string().into()
        };
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method.clone();
        *request.uri_mut() = path.parse()?;
        request
            .headers_mut()
            .insert(HOST, self.admin.to_string().parse()?);
        request
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(token) = token {
            request
                .headers_mut()
                .insert(AUTHORIZATION, format!("Bearer {}", token.trim()).parse()?);
        }
        let (head, body) = send(stream, request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(|error| anyhow::anyhow!(error))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_testing::{ScriptedReply, ScriptedServer, reply};

    use super::*;

    #[test]
    fn an_address_has_a_port_and_an_ip_address_or_localhost() {
        let parse = |text| parse_address(text).ok().map(|address| address.to_string());
        assert_eq!(parse("localhost:16003").unwrap(), "127.0.0.1:16003");
        assert_eq!(parse("[::1]:16003").unwrap(), "[::1]:16003");
        for invalid in ["localhost", "localhost:x", "127.0.0.1", "node-1:15003"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[tokio::test]
    async fn a_refusal_shows_the_agents_reason() {
        let reason = "remote clients need a token";
        let agent =
            ScriptedServer::start(|_| ScriptedReply::Say(reply(403, &[], reason.as_bytes()))).await;
        let args = AdminArgs {
            admin: agent.address,
            token_file: None,
        };
        let sent = args.request_json(Method::POST, "/", &Value::Null).await;
        let error = sent.unwrap_err().to_string();
        assert!(error.ends_with(reason), "{error}");
    }
}
