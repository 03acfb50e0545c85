//! `Proxy-Status` (RFC 9209), the header that distinguishes the agent's own errors from those that
//! it relays.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

/// The header's name.
pub const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");

/// Returns the header's value for an error that the agent generates.
#[must_use]
pub fn value_for_agent_error(status: StatusCode) -> HeaderValue {
    HeaderValue::from_static(match status {
        StatusCode::FORBIDDEN => "darter; error=http_request_denied",
        StatusCode::SERVICE_UNAVAILABLE => "darter; error=destination_unavailable",
        _ if status.is_client_error() => "darter; error=http_request_error",
        _ => "darter; error=http_protocol_error",
    })
}

/// Returns whether a response is an error that an agent has generated. Proxies in front of the
/// upstream use the header too, under their own names.
#[must_use]
pub fn is_agent_error(headers: &HeaderMap) -> bool {
    let values = headers.get_all(PROXY_STATUS).into_iter();
    let lists = values.filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|element| {
        let mut fields = element.split(';').map(str::trim);
        let proxy_name = fields.next();
        proxy_name == Some("darter") && fields.any(|parameter| parameter.starts_with("error="))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_under_the_agents_name_is_its_own() {
        let is_from_agent = |value| is_agent_error(&HeaderMap::from_iter([(PROXY_STATUS, value)]));
        for status in (400..600).filter_map(|code| StatusCode::from_u16(code).ok()) {
            assert!(is_from_agent(value_for_agent_error(status)), "{status}");
        }
        for (value, expected) in [
            ("darter;details=\"x\";error=dns_error, gateway", true),
            ("cdn; error=http_request_denied", false),
            ("cdn; error=http_request_denied, darter", false),
            ("darter; received-status=403", false),
        ] {
            assert_eq!(
                is_from_agent(HeaderValue::from_static(value)),
                expected,
                "{value}"
            );
        }
    }
}
