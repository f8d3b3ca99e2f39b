//! Follows a query across connections and nodes.
//!
//! Each frame carries the position after its records, and a new connection starts at the position of the last frame. So no record is lost
//! or repeated.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use futures_util::StreamExt as _;
use hyper::header::{HeaderName, HeaderValue};
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_tungstenite::tungstenite::{Error as SocketError, Message};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

use crate::balancer::{RetryHint, retry_delay};
use crate::client::Client;
use crate::dispatch::{AttemptError, Traffic};
use crate::error::{Error, FailedAttempt};
use crate::http::{self, is_cancellation};
use crate::limits::TAIL_SILENCE_MAX;
use crate::query::{form, time_text};
use crate::random;
use crate::record::{Record, parse_time};

/// Asks for a record's fields apart from its labels.
const CATEGORIZE: (HeaderName, HeaderValue) =
    (HeaderName::from_static("x-loki-response-encoding-flags"), HeaderValue::from_static("categorize-labels"));

/// The records that match a query as they are stored, from [`Client::tail`].
///
/// If its node fails, the tail continues on another one without losing or repeating a record. The same happens if it is read too slowly.
/// Records of one stream arrive in the order in which they were stored.
#[derive(Debug)]
pub struct Tail {
    client: Client,
    query: String,
    node: String,
    socket: Option<Box<Socket>>,
    position: String,
    received: VecDeque<Record>,
    /// Kept across calls, so that a caller that keeps cancelling them still notices a frozen node.
    last_frame: Instant,
    /// When the current outage began, and how many connections have been lost in it.
    outage: Option<(Instant, u32)>,
}

type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

impl Client {
    /// Follows a LogQL log query. The tail returns every matching record that is stored after this call returns, whatever its time.
    ///
    /// # Errors
    /// [`Error::Refused`] if the query is invalid.
    pub async fn tail(&self, query: impl Into<String>) -> Result<Tail, Error> {
        let query = query.into();
        // The first frame has existing records since `start`, which are not wanted. Only its position is.
        let start = time_text(SystemTime::now());
        let parameters = [("query", &*query), ("positions", "true"), ("start", &start), ("limit", "1")];
        let (node, socket, first) = self.open_tail(&parameters).await?;
        let (client, socket, position) = (self.clone(), Some(socket), first.position);
        Ok(Tail {
            client,
            query,
            node,
            socket,
            position,
            received: VecDeque::new(),
            last_frame: Instant::now(),
            outage: None,
        })
    }

    /// Returns the node, the connection, and the first frame, which a node sends at once.
    async fn open_tail(&self, parameters: &[(&str, &str)]) -> Result<(String, Box<Socket>, Frame), Error> {
        let parameters = &form(parameters);
        let attempt = |transport: http::Client, node: String| async move {
            let url = format!("{}/loki/api/v1/tail?{parameters}", node.replacen("http", "ws", 1));
            let credentials = transport.credentials.clone().header(CATEGORIZE.0, CATEGORIZE.1);
            let open = async {
                let mut socket = Box::new(credentials.open_websocket(&url).await.map_err(handshake_error)?.0);
                let first = next_frame(&mut socket, self).await?.map_err(AttemptError::NoResponse)?;
                Ok((node, socket, first))
            };
            timeout(transport.deadline, open).await.unwrap_or(Err(AttemptError::TimedOut(transport.deadline)))
        };
        Ok(self.dispatcher.run(Traffic::Read, &self.retry, attempt).await?.value)
    }
}

impl Tail {
    /// Waits for the next record. After an error or a cancellation, another call continues at the same record.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node has served the tail for [`retry_for`](crate::ClientBuilder::retry_for), and [`Error::Refused`] if
    /// the token was revoked or an operator cancelled the tail.
    pub async fn next(&mut self) -> Result<Record, Error> {
        loop {
            if let Some(record) = self.received.pop_front() {
                return Ok(record);
            }
            let Some(socket) = &mut self.socket else {
                self.reconnect().await?;
                continue;
            };
            let frame = timeout_at(self.last_frame + TAIL_SILENCE_MAX, next_frame(socket, &self.client)).await;
            match frame.unwrap_or_else(|_| Ok(Err(format!("no heartbeat for {TAIL_SILENCE_MAX:?}")))) {
                Ok(Ok(frame)) => {
                    self.outage = None;
                    self.accept(frame);
                }
                Ok(Err(reason)) => self.lose_connection(reason)?,
                Err(error) => {
                    self.socket = None;
                    return Err(error);
                }
            }
        }
    }

    /// Returns the URL of the node that serves the tail, or that did so last.
    pub fn node(&self) -> &str {
        &self.node
    }

    fn accept(&mut self, frame: Frame) {
        self.received.extend(frame.records);
        (self.position, self.last_frame) = (frame.position, Instant::now());
    }

    /// Fails if nodes keep accepting the tail only to close it.
    fn lose_connection(&mut self, reason: String) -> Result<(), Error> {
        self.socket = None;
        let (began, losses) = self.outage.get_or_insert((Instant::now(), 0));
        *losses = losses.saturating_add(1);
        let (after, last) = (began.elapsed(), FailedAttempt { node: self.node.clone(), status: None, reason });
        if after >= self.client.retry.duration {
            self.outage = None;
            return Err(Error::Unavailable { after, last });
        }
        self.client.retry.observe(&last);
        Ok(())
    }

    async fn reconnect(&mut self) -> Result<(), Error> {
        let delay =
            |(began, losses): (Instant, u32)| retry_delay(losses, began.elapsed(), RetryHint::None, random::number());
        sleep(self.outage.map_or(Duration::ZERO, delay)).await;
        let opened = self.client.open_tail(&[("query", &self.query), ("after", &self.position)]).await;
        let (node, socket, first) = opened.inspect_err(|_| self.outage = None)?;
        (self.node, self.socket) = (node, Some(socket));
        self.accept(first);
        Ok(())
    }
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self::Final(error)
    }
}

fn handshake_error(error: SocketError) -> AttemptError {
    let SocketError::Http(response) = error else { return AttemptError::no_response(&error) };
    AttemptError::Status(Box::new((*response).into()))
}

/// Waits for the next frame, which may be an empty heartbeat. The inner error says why the connection ended, if another may do better.
async fn next_frame(socket: &mut Socket, client: &Client) -> Result<Result<Frame, String>, Error> {
    loop {
        let reason = match socket.next().await {
            Some(Ok(Message::Text(text))) => return Frame::parse(&text).map(Ok),
            Some(Ok(Message::Binary(_) | Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => continue,
            Some(Ok(Message::Close(Some(close)))) if is_cancellation(&close) => {
                // A cancelled query gets this status.
                return Err(client.retry.refusal(422, crate::ErrorCode::QueryCancelled, close.reason.to_string()));
            }
            Some(Ok(Message::Close(Some(close)))) => format!("the node closed the tail: {}", close.reason),
            Some(Ok(Message::Close(None))) | None => "the node closed the tail".to_owned(),
            Some(Err(error)) => format!("the connection was lost: {error}"),
        };
        return Ok(Err(reason));
    }
}

struct Frame {
    records: Vec<Record>,
    position: String,
}

impl Frame {
    fn parse(text: &str) -> Result<Self, Error> {
        let frame: WireFrame = serde_json::from_str(text).map_err(|error| Error::Response(error.to_string()))?;
        let too_old = || Error::Response("the node cannot resume a tail: upgrade it".to_owned());
        let (position, mut records) = (frame.position.ok_or_else(too_old)?, Vec::new());
        for WireStream { stream, values } in frame.streams {
            for (time, line, WireFields { structured_metadata: mut fields, parsed }) in values {
                fields.extend(parsed);
                records.push(Record { time: parse_time(&time)?, line, labels: stream.clone(), fields });
            }
        }
        Ok(Self { records, position })
    }
}

#[derive(Deserialize)]
struct WireFrame {
    streams: Vec<WireStream>,
    position: Option<String>,
}

#[derive(Deserialize)]
struct WireStream {
    stream: BTreeMap<String, String>,
    values: Vec<(String, String, WireFields)>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WireFields {
    structured_metadata: BTreeMap<String, String>,
    parsed: BTreeMap<String, String>,
}
