//! Turns a store's URL into a client. `object_store` reads a bucket's endpoint and credentials from the environment variables that start
//! with `AWS_`, `GOOGLE_` or `AZURE_`.

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use object_store::ObjectStore;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;

use crate::http::{CountingConnector, retry_config};
use crate::mounts::check_mounted;
use crate::options::{Profile, StoreOptions};

const EXPECTED: &str = "expected file:///DIRECTORY, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX";

/// Without credentials, the client tries the host's instance role, which fails with an obscure error.
const NO_S3_CREDENTIALS: &str =
    "; the node has no credentials for S3: start it with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

/// The credentials that can also be read from files. Google's always are.
const SECRET_VARIABLES: [&str; 6] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AZURE_STORAGE_ACCOUNT_KEY",
    "AZURE_STORAGE_SAS_KEY",
    "AZURE_CLIENT_SECRET",
];

type Variables = Vec<(String, String)>;

struct Bucket {
    scheme: String,
    name: String,
    variables: Variables,
    http: CountingConnector,
}

impl Bucket {
    fn connect(&self, secrets: &[(String, String)]) -> Result<Arc<dyn ObjectStore>, Box<dyn Error>> {
        let variables = &[secrets, &self.variables].concat();
        // The crypto provider is process-wide and may already be installed.
        drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
        let (retry, http) = (retry_config(self.http.profile), self.http.clone());
        Ok(match self.scheme.as_str() {
            "s3" => {
                let builder = settings(variables, "AWS_")
                    .fold(AmazonS3Builder::from_env(), |builder, (key, value)| builder.with_config(key, value));
                Arc::new(builder.with_bucket_name(&self.name).with_retry(retry).with_http_connector(http).build()?)
            }
            "gs" => {
                let builder = settings(variables, "GOOGLE_")
                    .fold(GoogleCloudStorageBuilder::from_env(), |builder, (key, value)| {
                        builder.with_config(key, value)
                    });
                Arc::new(builder.with_bucket_name(&self.name).with_retry(retry).with_http_connector(http).build()?)
            }
            "az" => {
                let builder = settings(variables, "AZURE_")
                    .fold(MicrosoftAzureBuilder::from_env(), |builder, (key, value)| builder.with_config(key, value));
                Arc::new(builder.with_container_name(&self.name).with_retry(retry).with_http_connector(http).build()?)
            }
            _ => return Err(EXPECTED.into()),
        })
    }
}

pub(crate) struct Location {
    /// The client, and the secrets from files that it has.
    client: Mutex<(Arc<dyn ObjectStore>, Variables)>,
    bucket: Option<Bucket>,
    pub(crate) prefix: Path,
    /// The root of a `file://` store.
    pub(crate) directory: Option<PathBuf>,
    /// Appended to the errors of requests. May be empty.
    pub(crate) advice: &'static str,
}

/// Leaves out the credentials.
impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Location").field(&self.prefix).finish()
    }
}

impl Location {
    pub(crate) fn open(
        url: &str,
        options: &StoreOptions,
        variables: &[(String, String)],
        requests: Arc<AtomicU64>,
    ) -> Result<Self, Box<dyn Error>> {
        let (scheme, rest) = url.split_once("://").ok_or(EXPECTED)?;
        if scheme == "file" {
            return Self::directory(rest.into(), options);
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(EXPECTED.into());
        }
        let secrets = secrets_from_files(variables)?;
        let has_credentials = has_s3_credentials(variables) || has_s3_credentials(&secrets);
        let advice = if scheme == "s3" && !has_credentials { NO_S3_CREDENTIALS } else { "" };
        let http = CountingConnector { profile: options.profile, requests };
        let bucket = Bucket { scheme: scheme.to_owned(), name: bucket.to_owned(), variables: variables.to_vec(), http };
        let client = Mutex::new((bucket.connect(&secrets)?, secrets));
        Ok(Self { client, bucket: Some(bucket), prefix: Path::parse(prefix)?, directory: None, advice })
    }

    /// Returns the client for a request, with the secrets that their files have now. While one is being rewritten, the old ones stay in use.
    pub(crate) fn objects(&self) -> Arc<dyn ObjectStore> {
        let mut client = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bucket) = &self.bucket
            && let Ok(secrets) = secrets_from_files(&bucket.variables)
            && secrets != client.1
            && let Ok(renewed) = bucket.connect(&secrets)
        {
            *client = (renewed, secrets);
        }
        Arc::clone(&client.0)
    }

    fn directory(root: PathBuf, options: &StoreOptions) -> Result<Self, Box<dyn Error>> {
        if !root.is_absolute() {
            return Err(EXPECTED.into());
        }
        if options.create_dir {
            check_mounted(&root)?;
            std::fs::create_dir_all(&root)?;
        }
        if options.profile == Profile::Backup && !root.is_dir() {
            return Err("no such directory".into());
        }
        // `LocalFileSystem::new_with_prefix` would need the directory to exist now.
        let client = Mutex::new((Arc::new(LocalFileSystem::new().with_fsync(true)) as _, Vec::new()));
        Ok(Self { client, bucket: None, prefix: Path::from_absolute_path(&root)?, directory: Some(root), advice: "" })
    }
}

/// Reads the secrets whose variable, with the suffix `_FILE`, names a file.
fn secrets_from_files(variables: &[(String, String)]) -> Result<Variables, String> {
    let read = |name: &&str| {
        let variable = format!("{name}_FILE");
        let given = variables.iter().find(|(set, _)| *set == variable).map(|(_, path)| path.into());
        let path = PathBuf::from(given.or_else(|| std::env::var_os(variable)).filter(|path| !path.is_empty())?);
        Some(match std::fs::read_to_string(&path) {
            Ok(text) => match text.trim_start_matches('\u{feff}').trim() {
                // The client panics on a value that does not fit in a header.
                secret if secret.is_empty() || secret.contains(char::is_control) => {
                    Err(format!("{name}_FILE: {} must contain one line with the secret", path.display()))
                }
                secret => Ok(((*name).to_owned(), secret.to_owned())),
            },
            Err(error) => Err(format!("{name}_FILE: cannot read {}: {error}", path.display())),
        })
    };
    SECRET_VARIABLES.iter().filter_map(read).collect()
}

/// Returns the variables that are settings of a provider.
fn settings<K: FromStr>(variables: &[(String, String)], prefix: &str) -> impl Iterator<Item = (K, String)> {
    let own = variables.iter().filter(move |(name, _)| name.starts_with(prefix));
    own.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.clone())))
}

fn has_s3_credentials(variables: &[(String, String)]) -> bool {
    let sources = [
        "AWS_ACCESS_KEY_ID",
        "AWS_WEB_IDENTITY_TOKEN_FILE",
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    ];
    sources.into_iter().any(|name| std::env::var_os(name).is_some() || variables.iter().any(|(set, _)| set == name))
}
