//! Stores records.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use crate::client::Client;
use crate::dispatch::{AttemptError, Dispatcher, RetryPolicy, Served, Traffic};
use crate::encoder::{PushStreamEncoder, encode};
use crate::error::Error;
use crate::http;
use crate::limits::PUSH_BYTES_MAX;
use crate::random;
use crate::record::{Record, label_text, to_nanos};

const KEY_HEADER: &str = "idempotency-key";
/// Asks the node to replace unusable timestamps instead of rejecting their records.
const LENIENT_HEADER: &str = "x-millpond-lenient";

/// A push body without streams.
const EMPTY_BODY: Bytes = Bytes::from_static(&[0]);
/// The key is known with another body. No retry can change that.
const KEY_REUSED: u16 = 422;

/// The acknowledgement of a push whose records are all on the disks of a majority of their replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PushReport {
    /// The number of attempts, including the successful one.
    pub attempts: u32,
    /// The shards that were written, if the node reported them.
    pub shards: Vec<u32>,
}

impl Client {
    /// Stores records in one request, of at most 16 MiB after compression. About 1 MiB of records per push is the most efficient.
    ///
    /// All attempts have the same random idempotency key, so the records are stored once. A second call stores them again; to be able to
    /// repeat a push after [`Error::Unavailable`] or a cancellation, use [`Client::push_with_key`].
    ///
    /// # Errors
    /// [`Error::Rejected`] if any record was not stored, for example because it is older than the retention period or breaks a limit of
    /// [`Record`]. The others are stored.
    pub async fn push(&self, records: &[Record]) -> Result<PushReport, Error> {
        self.push_with_key(&random::key(), records).await
    }

    /// Like [`Client::push`], with your own idempotency key of up to 256 bytes. The cluster remembers it for up to 24 hours, and stores a
    /// repeated push once, whichever process sends it.
    ///
    /// # Errors
    /// Also [`Error::Refused`] with status 422 if the key was used for other records. Records with other times are other records.
    pub async fn push_with_key(&self, key: &str, records: &[Record]) -> Result<PushReport, Error> {
        if key.trim().is_empty() {
            return Err(Error::Invalid("an idempotency key must not be empty".to_owned()));
        }
        if records.is_empty() {
            return Ok(PushReport::default());
        }
        self.push_body(key, false, body(records)?).await
    }

    /// Sends a finished body, and has unusable timestamps replaced.
    #[doc(hidden)]
    pub async fn push_encoded(&self, key: &str, body: Bytes) -> Result<PushReport, Error> {
        self.push_body(key, true, body).await
    }

    /// If an error of [`Self::push_encoded`] is the cluster's decision on the records, returns how many it stored and its reason.
    ///
    /// A 400 may be the response to every request, as with an invalid tenant or plain HTTP to a proxy's TLS port. That must not discard
    /// all logs, so an empty request tells the two apart.
    #[doc(hidden)]
    pub async fn final_rejection(&self, key: &str, error: &Error) -> Option<(usize, String)> {
        if let Error::Refused { status: KEY_REUSED, message } = error {
            return Some((0, message.clone()));
        }
        let Error::Rejected(rejection) = error else { return None };
        let is_final = rejection.stored > 0 || self.push_encoded(&format!("{key}-empty"), EMPTY_BODY).await.is_ok();
        is_final.then(|| (rejection.stored, rejection.message.clone()))
    }

    async fn push_body(&self, key: &str, is_lenient: bool, body: Bytes) -> Result<PushReport, Error> {
        let served = send(&self.dispatcher, &self.retry, Some(key), is_lenient, &body).await?;
        Ok(PushReport { attempts: served.attempts, shards: served.value })
    }
}

/// Sends the same bytes until a node acknowledges or refuses them. Returns the shards that were written.
pub(crate) async fn send(
    dispatcher: &Dispatcher,
    policy: &RetryPolicy,
    key: Option<&str>,
    is_lenient: bool,
    body: &Bytes,
) -> Result<Served<Vec<u32>>, Error> {
    let headers = [key.map(|key| (KEY_HEADER, key)), is_lenient.then_some((LENIENT_HEADER, "true"))];
    let headers = &headers.into_iter().flatten().collect::<Vec<_>>();
    let attempt = |transport: http::Client, node: String| async move {
        let response = AttemptError::check(transport.post_push(&node, headers, body.clone()).await)?;
        if response.acknowledges_push() { Ok(response.shards()) } else { Err(AttemptError::Status(Box::new(response))) }
    };
    dispatcher.run(Traffic::Push, policy, attempt).await
}

/// Groups records by stream. The same records always give the same bytes, which a repeated key requires.
fn body(records: &[Record]) -> Result<Bytes, Error> {
    let mut streams = BTreeMap::new();
    for record in records {
        let stream = match streams.entry(&record.labels) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(PushStreamEncoder::new(label_text(&record.labels)?)),
        };
        let fields = record.fields.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        stream.push(to_nanos(record.time), &record.line, fields);
    }
    let bytes: usize = streams.values().map(PushStreamEncoder::encoded_bytes).sum();
    if bytes > PUSH_BYTES_MAX {
        return Err(Error::Invalid(format!("a push of {bytes} bytes exceeds the limit of {PUSH_BYTES_MAX}: split it")));
    }
    Ok(encode(streams.values()))
}
