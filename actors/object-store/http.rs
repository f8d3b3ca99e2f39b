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

#[derive(Clone, Debug)]
pub(crate) struct CountingConnector {
    pub(crate) profile: Profile,
    pub(crate) requests: Arc<AtomicU64>,
}

impl HttpConnector for CountingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connect = |options: ClientOptions| ReqwestConnector::default().connect(&options);
        let (general, tier) = match self.profile {
            Profile::Backup => (connect(options.clone())?, None),
            Profile::Tier => {
                let options = options.clone().with_connect_timeout(limits::TIER_CONNECT_TIMEOUT);
                let reads = connect(options.clone().with_read_timeout(limits::TIER_READ_TIMEOUT))?;
                let writes = connect(options.clone().with_timeout(limits::TIER_WRITE_TIME_MAX))?;
                (connect(options)?, Some(TierClients { reads, writes }))
            }
        };
        Ok(HttpClient::new(CountingClient { general, tier, requests: self.requests.clone() }))
    }
}

#[derive(Debug)]
struct CountingClient {
    /// For backups and all listings. It has the timeout of the store's settings.
    general: HttpClient,
    tier: Option<TierClients>,
    requests: Arc<AtomicU64>,
}

#[derive(Debug)]
struct TierClients {
    reads: HttpClient,
    /// Lacks the short read timeout, which would also run while a large request body is being sent.
    writes: HttpClient,
}

#[async_trait::async_trait]
impl HttpService for CountingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        let is_listing = parameters.any(|parameter| ["list-type=2", "comp=list"].contains(&parameter));
        let Some(TierClients { reads, writes }) = self.tier.as_ref().filter(|_| !is_listing) else {
            return self.general.execute(request).await.map_err(|error| {
                if !is_listing || error.kind() != HttpErrorKind::Timeout {
                    return error;
                }
                let why = "the listing timed out; if the store is only slow, allow more time, as with AWS_TIMEOUT=120s";
                HttpError::new(HttpErrorKind::Timeout, io::Error::other(why))
            });
        };
        if request.method().is_safe() {
            return reads.execute(request).await;
        }
        let limit = limits::TIER_WRITE_TIMEOUT + transfer_time(request.body().content_length() as u64);
        tokio::time::timeout(limit, writes.execute(request)).await.unwrap_or_else(|_| {
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(format!("no response within {limit:?}"))))
        })
    }
}
