//! The benchmark's prefix in the user's bucket, behind a [`DelayProxy`].

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use millpond_actors::runtime::host::system::now;
use millpond_store::{ListedObject, Store, StoreOptions};
use tokio::time::Instant;

use super::proxy::{DelayProxy, Link};

/// The number of objects that are deleted at once.
const DELETES_AT_ONCE: usize = 16;

pub(super) struct BenchBucket {
    pub(super) proxy: DelayProxy,
    pub(super) url: String,
    pub(super) key_file: Option<PathBuf>,
    store: Store,
}

/// Parses `http://HOST:PORT` into `HOST:PORT`.
pub(super) fn endpoint_argument(text: &str) -> Result<String, String> {
    let is_address = |address: &&str| {
        address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    let address = text.trim_end_matches('/').strip_prefix("http://").filter(is_address);
    address.map(str::to_owned).ok_or_else(|| "expected http://HOST:PORT; the benchmark's proxy has no TLS".to_owned())
}

/// Returns the variables that send all requests to the proxy. The credentials are inherited.
fn variables(proxy: &DelayProxy) -> Vec<(String, String)> {
    let endpoint = format!("http://{}", proxy.address());
    let variables = [
        // Any of these three could take precedence if the user's shell sets it.
        ("AWS_ENDPOINT", endpoint.as_str()),
        ("AWS_ENDPOINT_URL", &endpoint),
        ("AWS_ENDPOINT_URL_S3", &endpoint),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "false"),
    ];
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

impl BenchBucket {
    /// Chooses a new prefix, and checks that the server accepts the credentials.
    pub(super) async fn open(endpoint: &str, bucket: &str, link: Link, key_file: Option<PathBuf>) -> Result<Self> {
        // Without them, the client would ask the host's metadata service for an instance role.
        for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
            let is_set = std::env::var(name).is_ok_and(|value| !value.is_empty());
            ensure!(is_set, "this benchmark needs the server's credentials: set {name}");
        }
        let proxy = DelayProxy::start(endpoint.to_owned(), link).await.context("starting the proxy")?;
        let url = format!("s3://{bucket}/millpond-bench-{}", now());
        let options = StoreOptions { key_file: key_file.clone(), ..StoreOptions::default() };
        let store = Store::open_with_variables(&url, options, &variables(&proxy))?;
        store
            .list("")
            .await
            .with_context(|| format!("listing the bucket {bucket} at {endpoint}, through the proxy"))?;
        Ok(Self { proxy, url, key_file, store })
    }

    pub(super) fn variables(&self) -> Vec<(String, String)> {
        variables(&self.proxy)
    }

    pub(super) async fn objects(&self) -> Result<Vec<ListedObject>> {
        Ok(self.store.list("").await?)
    }

    /// Downloads whole objects, and returns the rate in bytes per second.
    pub(super) async fn download(&self, objects: &[ListedObject], at_once: usize) -> Result<f64> {
        let get = |object: &ListedObject| {
            let (store, name) = (self.store.clone(), object.name.clone());
            tokio::spawn(async move { store.get(&name).await.map(|bytes| bytes.len()) })
        };
        let (began, mut bytes) = (Instant::now(), 0);
        let mut downloads = stream::iter(objects).map(get).buffer_unordered(at_once);
        while let Some(downloaded) = downloads.next().await {
            bytes += downloaded??;
        }
        Ok(bytes as f64 / began.elapsed().as_secs_f64())
    }

    /// Deletes the objects. A store never deletes its key ring.
    pub(super) async fn clear(&self) -> Result<()> {
        self.proxy.set_open(true);
        let objects = stream::iter(self.objects().await?).map(Ok);
        Ok(objects
            .try_for_each_concurrent(DELETES_AT_ONCE, async |object| self.store.delete(&object.name).await)
            .await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_needs_plain_http_a_host_and_a_port() {
        assert_eq!(endpoint_argument("http://127.0.0.1:8333/").unwrap(), "127.0.0.1:8333");
        for wrong in ["", "127.0.0.1:8333", "https://127.0.0.1:8333", "http://localhost", "http://:1", "http://a:1/b"] {
            assert!(endpoint_argument(wrong).is_err(), "{wrong}");
        }
    }
}
