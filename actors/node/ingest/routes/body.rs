//! Reads the body of an ingest request within its size, time and memory limits.

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Collected, Limited};
use hyper::body::Frame;
use millpond_core::limits;
use tokio::time::{Instant, timeout};

use crate::context::memory::MemoryReservation;
use crate::http::common::body::drain;
use crate::http::error::RequestError;
use crate::ingest::REQUEST_MEMORY_FULL;

/// Reads the body of a request that stores nothing, such as a health or version check. Returns no bytes if it is large or slow, as an
/// Elasticsearch index template may be.
pub(super) async fn read_probe_body(mut body: Body) -> Bytes {
    let read = timeout(limits::HEADER_TIMEOUT, Limited::new(&mut body, limits::PROBE_BYTES_MAX).collect()).await;
    drain(body);
    read.ok().and_then(Result::ok).map(Collected::to_bytes).unwrap_or_default()
}

fn too_large() -> RequestError {
    let most = limits::REQUEST_BYTES_MAX;
    RequestError::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        format!("the request exceeds the limit of {most} bytes: split it into several requests"),
    )
}

/// Returns the declared content length, or 0 if there is none.
pub(super) fn declared_length(body: &Body) -> Result<usize, RequestError> {
    let Some(length) = body.size_hint().exact() else { return Ok(0) };
    usize::try_from(length).ok().filter(|length| *length <= limits::REQUEST_BYTES_MAX).ok_or_else(too_large)
}

/// Reads a whole body within its size and time limits, and reserves memory as the bytes arrive.
pub(super) async fn read(mut body: Body, charge: &mut MemoryReservation) -> Result<Bytes, RequestError> {
    let mut bytes = BytesMut::with_capacity(declared_length(&body)?);
    let whole = async {
        while let Some(frame) = next_frame(&mut body, charge).await? {
            let broken = |error| RequestError::bad_request(format!("the request body is incomplete: {error}"));
            // Ignore trailers.
            let Ok(data) = frame.map_err(broken)?.into_data() else { continue };
            if bytes.len() + data.len() > limits::REQUEST_BYTES_MAX {
                return Err(too_large());
            }
            if !charge.grow(data.len() as u64) {
                return Err(RequestError::new(StatusCode::SERVICE_UNAVAILABLE, REQUEST_MEMORY_FULL));
            }
            bytes.extend_from_slice(&data);
        }
        Ok(())
    };
    let outcome = timeout(limits::BODY_TIMEOUT, whole).await;
    let slow = |_| Err(RequestError::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"));
    if let Err(refused) = outcome.unwrap_or_else(slow) {
        if refused.status != StatusCode::REQUEST_TIMEOUT {
            drain(body);
        }
        return Err(refused);
    }
    Ok(bytes.freeze())
}

/// Reads the next frame. A stalled client times out, and does so sooner if it holds a lot of memory that others need.
async fn next_frame(
    body: &mut Body,
    charge: &MemoryReservation,
) -> Result<Option<Result<Frame<Bytes>, axum::Error>>, RequestError> {
    let since = Instant::now();
    loop {
        if let Ok(frame) = timeout(limits::BODY_STALL_CHECK_INTERVAL, body.frame()).await {
            return Ok(frame);
        }
        let (account, holds_much) = (charge.pool(), charge.bytes() >= limits::BODY_STALLED_BYTES_MAX);
        let is_short = account.available() < account.planned() / 2;
        if since.elapsed() >= limits::BODY_IDLE_TIMEOUT || holds_much && is_short {
            return Err(RequestError::new(StatusCode::REQUEST_TIMEOUT, "the request body has stalled"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use futures_util::{StreamExt, stream};

    use super::*;
    use crate::context::memory::MemoryPool;

    async fn read(body: Body) -> Result<Bytes, RequestError> {
        super::read(body, &mut MemoryPool::new(1 << 30).reserve(0).unwrap()).await
    }

    fn chunks(count: usize) -> Body {
        let chunk = Bytes::from(vec![0; 1 << 20]);
        Body::from_stream(stream::iter((0..count).map(move |_| Ok::<_, Infallible>(chunk.clone()))))
    }

    #[tokio::test]
    async fn the_size_limit_applies_before_and_while_a_body_is_read() {
        let announces = |length| declared_length(&Body::from(vec![0; length]));
        assert_eq!(announces(5), Ok(5));
        assert_eq!(announces(limits::REQUEST_BYTES_MAX), Ok(limits::REQUEST_BYTES_MAX));
        assert_eq!(announces(limits::REQUEST_BYTES_MAX + 1).unwrap_err().status, 413);
        assert_eq!(declared_length(&chunks(1)), Ok(0));
        assert_eq!(read(Body::from("hello")).await.unwrap(), "hello");
        assert_eq!(read(chunks(16)).await.unwrap().len(), limits::REQUEST_BYTES_MAX);
        assert_eq!(read(chunks(17)).await.unwrap_err().status, 413);
    }

    #[tokio::test]
    async fn memory_is_reserved_as_a_body_arrives() {
        let account = MemoryPool::new(3 << 20);
        let mut charge = account.reserve(0).unwrap();
        let stalls = chunks(2).into_data_stream().chain(stream::pending());
        let mut reading = std::pin::pin!(super::read(Body::from_stream(stalls), &mut charge));
        assert!(futures_util::poll!(reading.as_mut()).is_pending());
        assert_eq!(account.used(), 2 << 20);
        let refused = super::read(chunks(2), &mut account.reserve(0).unwrap()).await.unwrap_err();
        assert_eq!((refused.status, account.used()), (StatusCode::SERVICE_UNAVAILABLE, 2 << 20));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_or_trickling_body_times_out() {
        let stalls = stream::iter([Ok::<_, Infallible>(Bytes::from_static(b"a"))]).chain(stream::pending());
        assert_eq!(read(Body::from_stream(stalls)).await.unwrap_err().status, 408);
        let trickles = stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_secs(20)).await;
            Some((Ok::<_, Infallible>(Bytes::from_static(b"a")), ()))
        });
        assert_eq!(read(Body::from_stream(trickles)).await.unwrap_err().status, 408);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_stalled_body_times_out_sooner_if_memory_is_short() {
        let took = async |planned: u64| {
            let (mut charge, began) = (MemoryPool::new(planned).reserve(0).unwrap(), Instant::now());
            let stalls = chunks(1).into_data_stream().chain(stream::pending());
            assert_eq!(super::read(Body::from_stream(stalls), &mut charge).await.unwrap_err().status, 408);
            began.elapsed()
        };
        assert!(took(3 << 19).await < limits::BODY_IDLE_TIMEOUT / 4);
        assert!(took(3 << 20).await >= limits::BODY_IDLE_TIMEOUT);
    }

    #[tokio::test]
    async fn an_incomplete_body_is_rejected() {
        let broken = stream::iter([Ok(Bytes::from_static(b"a")), Err(std::io::Error::other("gone"))]);
        assert_eq!(read(Body::from_stream(broken)).await.unwrap_err().status, 400);
    }
}
