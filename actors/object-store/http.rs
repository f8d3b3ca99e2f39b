//! The HTTP client of a bucket. It sits below the retries of `object_store`, so it sees and counts every request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};

use crate::limits;
use crate::options::Profile;

pub(crate) fn retry_config(profile: Profile) -> RetryConfig {
    match profile {
        Profile::Backup => RetryConfig {
            max_retries: limits::BACKUP_RETRIES,
            retry_timeout: limits::BACKUP_RETRY_TIMEOUT,
            backoff: BackoffConfig::default(),
        },
        Profile::Tier => {
            let (init_backoff, max_backoff) = limits::TIER_BACKOFF;
            RetryConfig {
                max_retries: limits::TIER_RETRIES,
                retry_timeout: limits::TIER_RETRY_TIMEOUT,
                backoff: BackoffConfig { init_backoff, max_backoff, ..BackoffConfig::default() },
            }
        }
    }
}

/// Returns the longest time that the tier may take to transfer this many bytes.
pub(crate) fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs(bytes / limits::TIER_BYTES_PER_SECOND_MIN)
}

#[derive(Debug)]
pub(crate) struct CountingConnector {
    pub(crate) profile: Profile,
    pub(crate) requests: Arc<AtomicU64>,
}

impl HttpConnector for CountingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connect = |options: ClientOptions| ReqwestConnector::default().connect(&options);
        let (client, tier_writes) = match self.profile {
            Profile::Backup => (connect(options.clone())?, None),
            Profile::Tier => {
                let options = options.clone().with_connect_timeout(limits::TIER_CONNECT_TIMEOUT);
                let reads = connect(options.clone().with_read_timeout(limits::TIER_READ_TIMEOUT))?;
                (reads, Some(connect(options.with_timeout(limits::TIER_WRITE_TIME_MAX))?))
            }
        };
        Ok(HttpClient::new(CountingClient { client, tier_writes, requests: self.requests.clone() }))
    }
}

#[derive(Debug)]
struct CountingClient {
    client: HttpClient,
    /// A client without the short read timeout, which would also run while a large request body is being sent or a listing is made.
    tier_writes: Option<HttpClient>,
    requests: Arc<AtomicU64>,
}

#[async_trait::async_trait]
impl HttpService for CountingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        let is_listing = parameters.any(|parameter| ["list-type=2", "comp=list"].contains(&parameter));
        let Some(writes) = self.tier_writes.as_ref().filter(|_| is_listing || !request.method().is_safe()) else {
            return self.client.execute(request).await.map_err(|error| {
                if !is_listing || error.kind() != HttpErrorKind::Timeout {
                    return error;
                }
                let why = "the listing timed out; if the store is only slow, allow more time, as with AWS_TIMEOUT=120s";
                HttpError::new(HttpErrorKind::Timeout, io::Error::other(why))
            });
        };
        let patience = if is_listing { limits::TIER_LIST_TIMEOUT } else { limits::TIER_WRITE_TIMEOUT };
        let limit = patience + transfer_time(request.body().content_length() as u64);
        tokio::time::timeout(limit, writes.execute(request)).await.unwrap_or_else(|_| {
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(format!("no response within {limit:?}"))))
        })
    }
}
