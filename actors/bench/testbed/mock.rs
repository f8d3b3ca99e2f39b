//! An HTTP server on loopback that stands in for another system, such as a webhook or the source of an import.

use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Passes each complete request to `handler`. Returns the server's URL, and its task. Dropping that closes all connections.
pub async fn serve<F>(handler: impl Fn(Parts, Bytes) -> F + Clone + Send + 'static) -> io::Result<(String, JoinSet<()>)>
where
    F: Future<Output = Response<Bytes>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (url, mut server) = (format!("http://{}", listener.local_addr()?), JoinSet::new());
    server.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((socket, _)) = listener.accept().await {
            let handler = handler.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                let (handler, (parts, body)) = (handler.clone(), request.into_parts());
                async move {
                    let body = body.collect().await?.to_bytes();
                    let response = handler(parts, body).await;
                    Ok::<_, hyper::Error>(response.map(Full::new))
                }
            });
            connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            while connections.try_join_next().is_some() {}
        }
    });
    Ok((url, server))
}
