//! Routes for those who send: what all of them share, from the headers to the ingester and back.
//!
//! A request is let in where there is room for what it announces, charged for its bytes as they come, and handed to an ingester;
//! the answer comes when its outcome is known. What a body means is not known here; what an endpoint makes of headers and outcome
//! is in its own file.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header, request};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Collected, Limited};
use hyper::body::Frame;
use millpond::access::Identity;
use millpond::id::Key;
use millpond::limits;
use millpond::protocol::{
    BodyKind, Encoding, Framing, LENIENT_HEADER, Preset, ProtocolError, SHARDS_HEADER, TimeSettings,
    Verdict as Judgement,
};
use tokio::time::{Instant, timeout};

use super::drain::drain;
use super::endpoints::{Endpoint, Landed, Serve, journald};
use super::params::Params;
use crate::env::Random;
use crate::ingest::{Content, Gate, Landing, NO_ROOM, Retries, Verdict};
use crate::listeners::relay::Relay;
use crate::listeners::spool::Spool;
use crate::metrics::Metrics;
use crate::site::Site;
use crate::site::memory::Charge;

/// Why records are refused whose streams are beyond the tenant's bound, as it is counted and answered.
pub(super) const TOO_MANY_STREAMS: &str = "too_many_streams";
/// Says who sends.
const TENANT_HEADER: &str = "x-scope-orgid";
/// The client's own key.
const KEY_HEADER: &str = "idempotency-key";
/// Turn off the rule that an equal body is a retry.
const DEDUP_HEADER: &str = "x-millpond-dedup";
const DEDUP_PARAMETER: &str = "dedup";

/// The settings of an HTTP listener. A request carries them as an extension unless they are the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortSettings {
    /// Whether it has `dedup = false`.
    pub equal_is_new: bool,
    /// Its `timezone` and `arrival_time`.
    pub times: TimeSettings,
}

/// What every way in needs. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Intake {
    /// Admission, and the way to an ingester.
    pub gate: Gate,
    /// The node's numbers.
    pub metrics: Arc<Metrics>,
    /// For the keys of batches that have none.
    pub random: Arc<dyn Random>,
    /// Where large Fluent chunks wait.
    pub spool: Spool,
    /// The nodes of the cluster, for clients that ask for them.
    pub site: Arc<Site>,
}

/// Why a request was refused before an ingester saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The status of the answer.
    pub status: StatusCode,
    /// Why, in words.
    pub why: String,
    /// After how many seconds it may be sent again, where that is known.
    pub retry_after: Option<u64>,
}

impl Refused {
    pub(crate) fn new(status: StatusCode, why: impl ToString) -> Self {
        Self { status, why: millpond::access::redact(&why.to_string()), retry_after: None }
    }

    /// Whether the same request may be stored when it is sent again.
    pub(crate) fn may_pass(&self) -> bool {
        self.status.is_server_error()
            || matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
    }

    /// Seconds that its client is asked to wait.
    pub(super) fn wait(&self) -> Option<u64> {
        let waits = matches!(self.status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS);
        waits.then(|| self.retry_after.unwrap_or(limits::RETRY_AFTER.as_secs()))
    }

    /// Adds the headers that tell its client what to do.
    pub(super) fn advise(&self, headers: &mut HeaderMap) {
        headers.extend(self.wait().map(|seconds| (header::RETRY_AFTER, seconds.into())));
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"millpond\""));
        }
    }
}

impl From<ProtocolError> for Refused {
    fn from(error: ProtocolError) -> Self {
        let retry_after = if let ProtocolError::TooFast { seconds } = &error { Some(*seconds) } else { None };
        Self { retry_after, ..Self::new(status_of(&error), error) }
    }
}

fn status_of(error: &ProtocolError) -> StatusCode {
    match error.verdict() {
        Judgement::Malformed => StatusCode::BAD_REQUEST,
        Judgement::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Judgement::UnsupportedType => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        Judgement::TooFast => StatusCode::TOO_MANY_REQUESTS,
        Judgement::NoRoom => StatusCode::SERVICE_UNAVAILABLE,
    }
}

impl Intake {
    /// That of a node.
    pub fn new(gate: Gate, site: &Site) -> Self {
        let (metrics, random) = (Arc::clone(&site.metrics), Arc::clone(&site.env.random));
        Self { gate, metrics, random, spool: Spool::new(site.env.clone()), site: Arc::new(site.clone()) }
    }

    /// Serves a request of a sender.
    pub(super) async fn serve(&self, endpoint: &Endpoint, request: Request, identity: Arc<Identity>) -> Response {
        let (head, body) = request.into_parts();
        if !endpoint.takes(&head.method) {
            drain(body);
            return (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, endpoint.methods)]).into_response();
        }
        let content = match endpoint.serve {
            Serve::Probe(probe) => return probe(&head, &beginning(body).await, self),
            Serve::Whole(read) => read(&head, &identity),
            Serve::Upload(read) => match read(&head, &identity) {
                Ok(Content::Sent { tenant, preset, retries, encoding: Encoding::Identity, .. }) => {
                    let (relay, mut body) = (Relay::new(self.clone(), Framing::Journal, &tenant, preset), body);
                    // Boxed, or every push would carry its size. The relay counts what it stores.
                    let landed = Box::pin(journald::upload(&relay, retries, &mut body)).await;
                    drain(body);
                    return answer(endpoint, &head, landed.as_ref());
                }
                compressed => compressed,
            },
        };
        let landed = self.take_in(content, body).await;
        let response = answer(endpoint, &head, landed.as_ref());
        // gRPC answers a failure with 200.
        let status = outcome(landed.as_ref()).map_or_else(|refused| refused.status, |_| response.status());
        self.count(endpoint.protocol, status, landed.as_ref().ok());
        response
    }

    /// Reads a body and waits for its outcome.
    async fn take_in(&self, content: Result<Content, Refused>, body: Body) -> Result<Landing, Refused> {
        let admitted = content.and_then(|content| Ok((self.paced(content)?, self.admit(announced(&body)?)?)));
        let (content, mut charge) = match admitted {
            Ok(admitted) => admitted,
            Err(refused) => {
                drain(body);
                return Err(refused);
            }
        };
        let body = read(body, &mut charge).await?;
        Ok(self.gate.submit(content, body, charge).await)
    }

    /// Refuses unread what comes of a tenant that has sent too much.
    pub(crate) fn paced(&self, content: Content) -> Result<Content, Refused> {
        let waits = match &content {
            Content::Sent { tenant, .. } => self.gate.waits(tenant),
            Content::Restored { .. } => None,
        };
        let refuse = |wait: Duration| Err(ProtocolError::TooFast { seconds: wait.as_secs() + 1 }.into());
        waits.map_or(Ok(content), refuse)
    }

    pub(crate) fn admit(&self, announced: usize) -> Result<Charge, Refused> {
        self.gate.admit(announced).map_err(|why| Refused::new(StatusCode::SERVICE_UNAVAILABLE, why))
    }

    /// Counts what came of a request.
    pub(crate) fn count(&self, protocol: &'static str, status: StatusCode, landing: Option<&Landing>) {
        let Some(landing) = landing else { return self.metrics.ingested(protocol, status.as_u16(), 0, 0) };
        let stored = if matches!(landing.verdict, Verdict::Stored) { landing.accepted as u64 } else { 0 };
        self.metrics.ingested(protocol, status.as_u16(), stored, landing.raw_bytes as u64);
        let metrics = &self.metrics.ingest;
        metrics.refused(protocol, TOO_MANY_STREAMS, landing.beyond.records as u64);
        for (reason, records) in &landing.refusals.counts {
            metrics.refused(protocol, reason.metric(), *records as u64);
        }
        if landing.is_equal_body {
            metrics.equal_body(protocol);
        }
        for (repair, records) in landing.refusals.repairs.iter().filter(|_| stored > 0) {
            metrics.repaired(protocol, repair.metric(), *records as u64);
        }
    }
}

/// What came of a request, as its endpoint puts it and with the headers that all share.
pub(super) fn answer(endpoint: &Endpoint, head: &request::Parts, landed: Landed<'_>) -> Response {
    let mut response = (endpoint.answer)(head, landed);
    match outcome(landed) {
        Ok(landing) if landing.accepted > 0 && !landing.shards.is_empty() => {
            let shards: Vec<String> = landing.shards.iter().map(|shard| shard.0.to_string()).collect();
            response.headers_mut().insert(SHARDS_HEADER, shards.join(",").parse().expect("digits and commas"));
        }
        Ok(_) => {}
        Err(refused) => {
            refused.advise(response.headers_mut());
            if refused.status == StatusCode::REQUEST_TIMEOUT {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        }
    }
    response
}

/// The landing of a request whose accepted records are stored, or why they may not be.
pub(crate) fn outcome<'l>(landed: Result<&'l Landing, &Refused>) -> Result<&'l Landing, Refused> {
    let landing = landed.map_err(Refused::clone)?;
    if let Verdict::Malformed(error) = &landing.verdict {
        return Err(error.clone().into());
    }
    failure(&landing.verdict).map_or(Ok(landing), |(status, why)| Err(Refused::new(status, why)))
}

/// The same for protocols that know no partial success: a refused record is a 400, and the others are stored.
pub(super) fn all_stored(landed: Landed<'_>) -> Result<(), Refused> {
    outcome(landed)?.refused().map_or(Ok(()), |why| Err(Refused::new(StatusCode::BAD_REQUEST, why)))
}

/// The body of a probe; nothing where it is long or slow, as a template may be.
async fn beginning(mut body: Body) -> Bytes {
    let read = timeout(limits::HEADER_TIMEOUT, Limited::new(&mut body, limits::PROBE_BYTES_MAX).collect()).await;
    drain(body);
    read.ok().and_then(Result::ok).map(Collected::to_bytes).unwrap_or_default()
}

/// The status that an outcome has on every endpoint; `None` where everything accepted was stored. With it, why.
pub(super) fn failure(verdict: &Verdict) -> Option<(StatusCode, String)> {
    Some(match verdict {
        Verdict::Stored => return None,
        Verdict::Malformed(error) => (status_of(error), error.to_string()),
        Verdict::Conflict => {
            (StatusCode::UNPROCESSABLE_ENTITY, "this idempotency key was used with another body".to_owned())
        }
        Verdict::TooManyStreams => (StatusCode::BAD_REQUEST, crate::ingest::TOO_MANY_STREAMS.to_owned()),
        Verdict::Unavailable(why) => (StatusCode::SERVICE_UNAVAILABLE, (*why).to_owned()),
        Verdict::TimedOut => {
            let why = "no outcome in time: the records may be stored or not; send the request again, whole";
            (StatusCode::GATEWAY_TIMEOUT, why.to_owned())
        }
    })
}

/// What the headers say of the body of a client.
pub(super) fn sent(
    head: &request::Parts,
    identity: &Identity,
    kind: impl FnOnce(Option<&str>) -> Result<BodyKind, ProtocolError>,
    partial: bool,
) -> Result<Content, Refused> {
    let kind = kind(text(&head.headers, header::CONTENT_TYPE.as_str())?)?;
    let lenient = switch(LENIENT_HEADER, text(&head.headers, LENIENT_HEADER)?)?.unwrap_or(false);
    sent_as(head, identity, (kind, header::CONTENT_ENCODING.as_str()), partial, Preset { lenient, ..Preset::default() })
}

/// The same where the kind is known, and the header that names the encoding.
pub(super) fn sent_as(
    head: &request::Parts,
    identity: &Identity,
    (kind, encoding): (BodyKind, &str),
    partial: bool,
    preset: Preset,
) -> Result<Content, Refused> {
    let headers = &head.headers;
    let times = head.extensions.get::<PortSettings>().map(|port| port.times.clone()).unwrap_or_default();
    Ok(Content::Sent {
        tenant: identity.sends_for(named_tenant(headers)?)?.into(),
        kind,
        encoding: Encoding::from_header(text(headers, encoding)?)?,
        retries: Retries { key: idempotency_key(headers)?, equal_is_new: !dedups(head)?, ..Retries::default() },
        partial,
        preset: Preset { times, ..preset },
    })
}

/// The same of a body with records of a backup: its key is 32 hexadecimal digits, and it must have one.
pub(super) fn restored(headers: &HeaderMap) -> Result<Content, Refused> {
    let key = text(headers, KEY_HEADER)?.filter(|key| key.len() == 32);
    let key = key.and_then(|key| u128::from_str_radix(key, 16).ok());
    let why = "a request to restore has an Idempotency-Key of 32 hexadecimal digits";
    let key = key.ok_or_else(|| Refused::new(StatusCode::BAD_REQUEST, why))?;
    Ok(Content::Restored { key: Key(key) })
}

/// A header that may come once, as text.
pub(super) fn text<'h>(headers: &'h HeaderMap, name: &str) -> Result<Option<&'h str>, Refused> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Refused::new(StatusCode::BAD_REQUEST, format!("the header {name} came twice")));
    }
    let bad = |_| Refused::new(StatusCode::BAD_REQUEST, format!("the header {name} is not ASCII text"));
    value.to_str().map(Some).map_err(bad)
}

/// The tenant that a request names.
pub(super) fn named_tenant(headers: &HeaderMap) -> Result<Option<&str>, Refused> {
    text(headers, TENANT_HEADER)
}

/// Whether an equal body is a retry. The URL goes before the header, and both before the listener's setting.
fn dedups(head: &request::Parts) -> Result<bool, Refused> {
    let query = head.uri.query().filter(|query| query.contains(DEDUP_PARAMETER));
    let of_url = switch(DEDUP_PARAMETER, Params::of_url(query)?.get(DEDUP_PARAMETER))?;
    let of_header = switch(DEDUP_HEADER, text(&head.headers, DEDUP_HEADER)?)?;
    Ok(of_url.or(of_header).unwrap_or(head.extensions.get::<PortSettings>().is_none_or(|port| !port.equal_is_new)))
}

fn switch(name: &str, value: Option<&str>) -> Result<Option<bool>, Refused> {
    let read = |value: &str| match value.to_ascii_lowercase().as_str() {
        "true" | "on" | "1" => Ok(true),
        "false" | "off" | "0" => Ok(false),
        _ => Err(Refused::new(StatusCode::BAD_REQUEST, format!("`{name}` must be true or false"))),
    };
    value.map(read).transpose()
}

fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, Refused> {
    match text(headers, KEY_HEADER)? {
        Some(key) if key.is_empty() || key.len() > limits::IDEMPOTENCY_KEY_BYTES_MAX => {
            let most = limits::IDEMPOTENCY_KEY_BYTES_MAX;
            Err(Refused::new(StatusCode::BAD_REQUEST, format!("an Idempotency-Key has 1 to {most} bytes")))
        }
        key => Ok(key.map(str::to_owned)),
    }
}

fn too_large() -> Refused {
    let most = limits::REQUEST_BYTES_MAX;
    Refused::new(StatusCode::PAYLOAD_TOO_LARGE, format!("a request has at most {most} bytes; send several"))
}

/// How many bytes the client says that it sends; none where it does not say.
fn announced(body: &Body) -> Result<usize, Refused> {
    let Some(length) = body.size_hint().exact() else { return Ok(0) };
    usize::try_from(length).ok().filter(|length| *length <= limits::REQUEST_BYTES_MAX).ok_or_else(too_large)
}

/// Reads a body to its end, within its bounds of bytes and time, and charges what comes.
async fn read(mut body: Body, charge: &mut Charge) -> Result<Bytes, Refused> {
    let mut bytes = BytesMut::with_capacity(announced(&body)?);
    let whole = async {
        while let Some(frame) = next_frame(&mut body, charge).await? {
            let broken = |error| Refused::new(StatusCode::BAD_REQUEST, format!("the body broke off: {error}"));
            // Trailers say nothing to us.
            let Ok(data) = frame.map_err(broken)?.into_data() else { continue };
            if bytes.len() + data.len() > limits::REQUEST_BYTES_MAX {
                return Err(too_large());
            }
            if !charge.grow(data.len() as u64) {
                return Err(Refused::new(StatusCode::SERVICE_UNAVAILABLE, NO_ROOM));
            }
            bytes.extend_from_slice(&data);
        }
        Ok(())
    };
    let outcome = timeout(limits::BODY_TIMEOUT, whole).await;
    let slow = |_| Err(Refused::new(StatusCode::REQUEST_TIMEOUT, "the body takes too long"));
    if let Err(refused) = outcome.unwrap_or_else(slow) {
        if refused.status != StatusCode::REQUEST_TIMEOUT {
            drain(body);
        }
        return Err(refused);
    }
    Ok(bytes.freeze())
}

/// The next piece of a body. Who stalls is cut off after a while, and soon where others need the memory that it holds.
async fn next_frame(body: &mut Body, charge: &Charge) -> Result<Option<Result<Frame<Bytes>, axum::Error>>, Refused> {
    let since = Instant::now();
    loop {
        if let Ok(frame) = timeout(limits::BODY_STALL_LOOK, body.frame()).await {
            return Ok(frame);
        }
        let (account, holds_much) = (charge.account(), charge.bytes() >= limits::BODY_STALLED_BYTES_MAX);
        let is_short = account.left() < account.planned() / 2;
        if since.elapsed() >= limits::BODY_IDLE_TIMEOUT || holds_much && is_short {
            return Err(Refused::new(StatusCode::REQUEST_TIMEOUT, "the body makes no progress"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{StreamExt, stream};

    use super::*;
    use crate::site::memory::Account;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().unwrap());
        }
        headers
    }

    fn head(pairs: &[(&'static str, &str)]) -> request::Parts {
        let (mut head, ()) = Request::new(()).into_parts();
        head.headers = headers(pairs);
        head
    }

    fn status(pairs: &[(&'static str, &str)]) -> u16 {
        sent(&head(pairs), &Identity::anybody(), BodyKind::of_push, true)
            .map_or_else(|refused| refused.status.as_u16(), |_| 0)
    }

    #[test]
    fn headers_say_who_sends_what() {
        let pairs = [
            ("content-type", "application/json"),
            ("content-encoding", "gzip"),
            ("x-scope-orgid", "team-a"),
            ("idempotency-key", "k1"),
        ];
        let want = Content::Sent {
            tenant: "team-a".into(),
            kind: BodyKind::LokiJson,
            preset: Preset::default(),
            encoding: Encoding::Gzip,
            retries: Retries::by_key("k1".to_owned()),
            partial: true,
        };
        assert_eq!(sent(&head(&pairs), &Identity::anybody(), BodyKind::of_push, true), Ok(want));
        let bare = Content::Sent {
            tenant: "fake".into(),
            kind: BodyKind::Records,
            preset: Preset::default(),
            encoding: Encoding::Identity,
            retries: Retries::default(),
            partial: false,
        };
        assert_eq!(sent(&head(&[]), &Identity::anybody(), BodyKind::of_records, false), Ok(bare));
    }

    #[test]
    fn a_restored_body_needs_the_key_that_its_content_has() {
        let key = format!("{:032x}", 7);
        assert_eq!(restored(&headers(&[("idempotency-key", &key)])), Ok(Content::Restored { key: Key(7) }));
        for bad in ["7", "", &key.replace('7', "x"), &format!("{key}0")] {
            assert_eq!(restored(&headers(&[("idempotency-key", bad)])).unwrap_err().status, 400, "{bad:?}");
        }
        assert_eq!(restored(&headers(&[])).unwrap_err().status, 400);
    }

    #[test]
    fn headers_that_make_no_sense_are_refused() {
        let json = ("content-type", "application/json");
        assert_eq!(status(&[json]), 0);
        assert_eq!(status(&[]), 400);
        assert_eq!(status(&[("content-type", "nonsense")]), 415);
        assert_eq!(status(&[json, ("content-encoding", "br")]), 415);
        assert_eq!(status(&[json, json]), 400);
        assert_eq!(status(&[json, ("idempotency-key", "")]), 400);
        assert_eq!(status(&[json, ("idempotency-key", &"k".repeat(limits::IDEMPOTENCY_KEY_BYTES_MAX + 1))]), 400);
        for bad in ["", "a|b", "a/b", "..", ".", "a b", &"t".repeat(limits::TENANT_BYTES_MAX + 1)] {
            assert_eq!(status(&[json, ("x-scope-orgid", bad)]), 400, "{bad:?}");
        }
        assert_eq!(status(&[json, ("x-scope-orgid", &"t".repeat(limits::TENANT_BYTES_MAX))]), 0);
    }

    async fn read(body: Body) -> Result<Bytes, Refused> {
        super::read(body, &mut Account::new(1 << 30).charge(0).unwrap()).await
    }

    fn chunks(count: usize) -> Body {
        let chunk = Bytes::from(vec![0; 1 << 20]);
        Body::from_stream(stream::iter((0..count).map(move |_| Ok::<_, Infallible>(chunk.clone()))))
    }

    #[tokio::test]
    async fn a_body_is_bounded_before_and_while_it_is_read() {
        let announces = |length| announced(&Body::from(vec![0; length]));
        assert_eq!(announces(5), Ok(5));
        assert_eq!(announces(limits::REQUEST_BYTES_MAX), Ok(limits::REQUEST_BYTES_MAX));
        assert_eq!(announces(limits::REQUEST_BYTES_MAX + 1).unwrap_err().status, 413);
        assert_eq!(announced(&chunks(1)), Ok(0));
        assert_eq!(read(Body::from("hello")).await.unwrap(), "hello");
        assert_eq!(read(chunks(16)).await.unwrap().len(), limits::REQUEST_BYTES_MAX);
        assert_eq!(read(chunks(17)).await.unwrap_err().status, 413);
    }

    #[tokio::test]
    async fn a_body_is_charged_for_what_has_come() {
        let account = Account::new(3 << 20);
        let mut charge = account.charge(0).unwrap();
        let stalls = chunks(2).into_data_stream().chain(stream::pending());
        let mut reading = std::pin::pin!(super::read(Body::from_stream(stalls), &mut charge));
        assert!(futures_util::poll!(reading.as_mut()).is_pending());
        assert_eq!(account.used(), 2 << 20);
        let refused = super::read(chunks(2), &mut account.charge(0).unwrap()).await.unwrap_err();
        assert_eq!((refused.status, account.used()), (StatusCode::SERVICE_UNAVAILABLE, 2 << 20));
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_stalls_or_trickles_is_cut_off() {
        let stalls = stream::iter([Ok::<_, Infallible>(Bytes::from_static(b"a"))]).chain(stream::pending());
        assert_eq!(read(Body::from_stream(stalls)).await.unwrap_err().status, 408);
        let trickles = stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_secs(20)).await;
            Some((Ok::<_, Infallible>(Bytes::from_static(b"a")), ()))
        });
        assert_eq!(read(Body::from_stream(trickles)).await.unwrap_err().status, 408);
    }

    #[tokio::test(start_paused = true)]
    async fn who_stalls_with_much_is_cut_off_soon_where_others_need_the_room() {
        let took = async |planned: u64| {
            let (mut charge, began) = (Account::new(planned).charge(0).unwrap(), Instant::now());
            let stalls = chunks(1).into_data_stream().chain(stream::pending());
            assert_eq!(super::read(Body::from_stream(stalls), &mut charge).await.unwrap_err().status, 408);
            began.elapsed()
        };
        assert!(took(3 << 19).await < limits::BODY_IDLE_TIMEOUT / 4);
        assert!(took(3 << 20).await >= limits::BODY_IDLE_TIMEOUT);
    }

    #[tokio::test]
    async fn a_body_that_breaks_off_is_refused() {
        let broken = stream::iter([Ok(Bytes::from_static(b"a")), Err(std::io::Error::other("gone"))]);
        assert_eq!(read(Body::from_stream(broken)).await.unwrap_err().status, 400);
    }

    #[test]
    fn every_outcome_has_its_status() {
        let status = |verdict| failure(&verdict).map_or(0, |(status, _)| status.as_u16());
        assert_eq!(status(Verdict::Stored), 0);
        assert_eq!(status(Verdict::Malformed(ProtocolError::NoContentType)), 400);
        assert_eq!(status(Verdict::Malformed(ProtocolError::TooLarge { what: "records", bound: 1 })), 413);
        assert_eq!(status(Verdict::TooManyStreams), 400);
        assert_eq!(status(Verdict::Conflict), 422);
        assert_eq!(status(Verdict::Unavailable("why")), 503);
        assert_eq!(status(Verdict::TimedOut), 504);
    }
}
