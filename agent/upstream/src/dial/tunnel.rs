//! Asking a proxy for a tunnel (RFC 9110, 9.3.6).

use std::time::Duration;

use http::{HeaderValue, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::DialError;

/// How long a proxy may take to reach the far end: as long as the agent itself for its own tunnels.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a proxy's answer that are read. A refusal's head has a few hundred; its body is for people in browsers.
const HEAD_BYTES_MAX: usize = 8 * 1024;

const HEADERS_MAX: usize = 64;

/// Why a proxy does not lead anywhere. Its fault, or the operator's who named it; nothing was sent to the far end.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProxyError {
    /// It is this agent.
    #[error("it is this agent itself; take it out of the agent's own environment")]
    Own,
    /// There is no connection to it.
    #[error("it cannot be reached")]
    Unreachable(#[source] Box<DialError>),
    /// It wants a user name and a password, or others.
    #[error(
        "it wants other credentials; they belong into its URL, as in http://USER:PASSWORD@HOST:PORT"
    )]
    Credentials,
    /// It does not want to, or cannot, go there.
    #[error("it answered {0}")]
    Answered(StatusCode),
    /// It does not answer.
    #[error("it did not answer within {} s", ANSWER_TIMEOUT.as_secs())]
    Silent,
    /// What it says is not HTTP, or it closes the connection.
    #[error("it gave no answer that is HTTP")]
    Malformed,
}

/// Makes `link`, a connection to a proxy, one to `authority`. Nothing that the far end says first is lost.
pub(super) async fn ask(
    link: &mut (impl AsyncRead + AsyncWrite + Unpin),
    authority: &str,
    credentials: Option<&HeaderValue>,
) -> Result<(), ProxyError> {
    let mut request = format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n").into_bytes();
    if let Some(credentials) = credentials {
        request.extend([b"Proxy-Authorization: ", credentials.as_bytes(), b"\r\n"].concat());
    }
    request.extend(b"\r\n");
    let exchange = async {
        link.write_all(&request).await.ok()?;
        link.flush().await.ok()?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
            // Byte by byte, since what follows the head is not the proxy's.
            head.push(link.read_u8().await.ok()?);
        }
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut answer = httparse::Response::new(&mut headers);
        answer
            .parse(&head)
            .ok()?
            .is_complete()
            .then_some(answer.code?)
    };
    let code = timeout(ANSWER_TIMEOUT, exchange)
        .await
        .map_err(|_| ProxyError::Silent)?;
    match code
        .and_then(|code| StatusCode::from_u16(code).ok())
        .ok_or(ProxyError::Malformed)?
    {
        status if status.is_success() => Ok(()),
        StatusCode::PROXY_AUTHENTICATION_REQUIRED => Err(ProxyError::Credentials),
        status => Err(ProxyError::Answered(status)),
    }
}
