//! The host and port to which a browser sent a request, which a proxy may have changed.
//!
//! nginx's common `proxy_set_header Host $host` removes the port. Ignoring the port of the `Origin` header in that case would let every
//! page on another port of the same host use the node, so the proxy must report the port in `X-Forwarded-Host` or `X-Forwarded-Port`.
//!
//! A foreign page cannot forge these headers: it cannot set any on a WebSocket, and elsewhere they require a CORS preflight. They never
//! replace the host name, because the DNS rebinding check applies only to `Host`.

use axum::http::{HeaderMap, header};
use millpond_core::config::{HostHeader, WebOrigin};

/// A TLS-terminating load balancer in front of the proxy turns one of these ports into the other, so neither identifies the public port.
const DEFAULT_PORTS: [u16; 2] = [80, 443];

/// Returns the address that the client used: the `Host` header, with the forwarded port if it has none.
pub(super) fn public_address(headers: &HeaderMap) -> Option<HostHeader> {
    let mut address = host_header(headers)?;
    address.port = address.port.or_else(|| forwarded_port(headers, &address));
    Some(address)
}

fn host_header(headers: &HeaderMap) -> Option<HostHeader> {
    HostHeader::parse(headers.get(header::HOST)?.to_str().ok()?)
}

fn forwarded_port(headers: &HeaderMap, address: &HostHeader) -> Option<u16> {
    // In a chain of proxies, the first entry is from the one that the client connected to.
    let first = |name: &str| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let forwarded_host = first("x-forwarded-host").and_then(HostHeader::parse).filter(|it| it.host == address.host);
    let port = forwarded_host.and_then(|it| it.port).or_else(|| first("x-forwarded-port")?.parse().ok());
    port.filter(|port| !DEFAULT_PORTS.contains(port))
}

/// Explains why `origin` is not the address of a request, and how to configure a proxy that causes the difference.
pub(super) fn explain_mismatch(origin: &WebOrigin, headers: &HeaderMap) -> String {
    let Some(HostHeader { host, port }) = host_header(headers) else {
        return "the request has no `Host` header".to_owned();
    };
    let origin_text = origin.to_string();
    let origin_address = origin_text.split_once("://").and_then(|(_, address)| HostHeader::parse(address));
    let is_same_host = origin_address.is_some_and(|address| address.host == host);
    let forwarded = public_address(headers).and_then(|address| address.port);
    let cause = match (port, forwarded) {
        (Some(port), _) => format!("the `Host` header is `{host}:{port}`"),
        (None, Some(port)) if is_same_host => {
            return format!(
                "the `Host` header `{host}` has no port, and the proxy reports port {port}. If the page is this node's own, \
                 set `X-Forwarded-Port` and `X-Forwarded-Host` to what the browser uses, or remove them"
            );
        }
        (None, None) if is_same_host => format!("the `Host` header `{host}` has no port"),
        (None, _) => format!("the `Host` header is `{host}`"),
    };
    format!(
        "{cause}. If the page is this node's own, the proxy must forward the `Host` header with its port: \
         in nginx, use `proxy_set_header Host $http_host;`"
    )
}
