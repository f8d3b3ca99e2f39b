//! A minimal HTTP client: one connection, preformatted requests, and responses read to the end. On two cores, a full HTTP client would use
//! more CPU than the node being measured.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

/// Maximum size of the response headers.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// A single HTTP connection.
pub(super) struct RawHttpClient {
    stream: TcpStream,
    /// The preformatted tenant header, or empty for none.
    tenant: String,
    read: Vec<u8>,
    request: Vec<u8>,
}

/// The status and latency of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RawHttpReply {
    pub(super) status: u16,
    /// Whether the response has a `Retry-After` header.
    pub(super) retry_after: bool,
    pub(super) took: Duration,
}

impl RawHttpClient {
    pub(super) async fn connect(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (read, request) = (Vec::with_capacity(1 << 10), Vec::with_capacity(1 << 10));
        Ok(Self { stream, tenant: String::new(), read, request })
    }

    /// Sets the tenant for later pushes.
    pub(super) fn with_tenant(self, tenant: &str) -> Self {
        Self { tenant: format!("x-scope-orgid: {tenant}\r\n"), ..self }
    }

    /// Pushes a JSON body.
    pub(super) async fn push(&mut self, body: &str) -> io::Result<RawHttpReply> {
        self.request.clear();
        let headers = "POST /loki/api/v1/push HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n";
        self.request.extend_from_slice(headers.as_bytes());
        self.request.extend_from_slice(self.tenant.as_bytes());
        self.request.extend_from_slice(format!("content-length: {}\r\n\r\n{body}", body.len()).as_bytes());
        self.exchange().await
    }

    pub(super) async fn get(&mut self, path: &str) -> io::Result<RawHttpReply> {
        self.request.clear();
        self.request.extend_from_slice(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes());
        self.exchange().await
    }

    async fn exchange(&mut self) -> io::Result<RawHttpReply> {
        let began = Instant::now();
        self.stream.write_all(&self.request).await?;
        self.read.clear();
        let headers = loop {
            if self.stream.read_buf(&mut self.read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some(headers) = ResponseHeaders::parse(&self.read) {
                break headers;
            }
            if self.read.len() > HEADER_BYTES_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
        };
        while self.read.len() < headers.end + headers.body {
            if self.stream.read_buf(&mut self.read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(RawHttpReply { status: headers.status, retry_after: headers.retry_after, took: began.elapsed() })
    }
}

/// The parts of the response headers that the benchmarks need. A response without `Content-Length` is taken to have no body.
#[derive(Debug, PartialEq, Eq)]
struct ResponseHeaders {
    status: u16,
    end: usize,
    body: usize,
    retry_after: bool,
}

impl ResponseHeaders {
    fn parse(read: &[u8]) -> Option<Self> {
        let end = memchr::memmem::find(read, b"\r\n\r\n")? + 4;
        let text = std::str::from_utf8(&read[..end]).ok()?;
        let status = text.get(9..12)?.parse().ok()?;
        let header = |name: &str| {
            let mut fields = text.lines().filter_map(|line| line.split_once(':'));
            fields.find(|(given, _)| given.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
        };
        let body = header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
        Some(Self { status, end, body, retry_after: header("retry-after").is_some() })
    }
}

/// A no-op server that responds to every request at once. Measures the limit of the clients and the loopback interface.
pub(super) async fn serve_no_op(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            // Ignore errors: the client is in this process and reports them.
            let _ = stream.set_nodelay(true);
            let mut read = vec![0; 4 << 10];
            while stream.read(&mut read).await.is_ok_and(|bytes| bytes > 0) {
                if stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.is_err() {
                    return;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_headers_are_parsed_once_complete() {
        let answer = b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\ncontent-length: 5\r\n\r\nwait\n";
        let headers = ResponseHeaders { status: 503, end: answer.len() - 5, body: 5, retry_after: true };
        assert_eq!(ResponseHeaders::parse(answer), Some(headers));
        assert_eq!(ResponseHeaders::parse(&answer[..answer.len() - 6]), None);
        assert_eq!(
            ResponseHeaders::parse(b"HTTP/1.1 204 No Content\r\n\r\n").map(|headers| (headers.status, headers.body)),
            Some((204, 0))
        );
    }

    #[tokio::test]
    async fn sequential_requests_reuse_one_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let answering = tokio::spawn(serve_no_op(listener));
        let mut wire = RawHttpClient::connect(address).await.unwrap();
        for _ in 0..3 {
            assert_eq!(wire.push("{}").await.unwrap().status, 204);
        }
        answering.abort();
    }
}
