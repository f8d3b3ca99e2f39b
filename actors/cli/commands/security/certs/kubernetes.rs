//! Reads and writes Secrets through the Kubernetes API, with the service account of the pod that runs the command.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_actors::security::tls;
use millpond_client::credentials::Credentials;
use millpond_client::http::{Client, HttpResponse};
use serde::Deserialize;
use serde_json::json;

use crate::commands::describe_no_response;

const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Admission webhooks may take up to 30 seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The entries of a Secret of the type `kubernetes.io/tls`, in PEM. A missing one is empty.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct TlsSecret {
    /// `tls.crt`
    pub(super) certificate: String,
    /// `tls.key`
    pub(super) key: String,
    /// `ca.crt`
    pub(super) authority: String,
}

#[derive(Deserialize)]
struct SecretObject {
    #[serde(default)]
    data: BTreeMap<String, String>,
}

/// The body of an error response.
#[derive(Deserialize)]
struct Status {
    message: String,
}

/// The Secrets of the pod's namespace.
pub(super) struct Secrets {
    client: Client,
    server: String,
    namespace: String,
}

impl Secrets {
    pub(super) fn of_this_pod() -> Result<Self> {
        let (Ok(host), Ok(port)) = (env::var("KUBERNETES_SERVICE_HOST"), env::var("KUBERNETES_SERVICE_PORT")) else {
            bail!("this command runs in a Kubernetes pod: elsewhere, use `millpond certs create`");
        };
        let dir = Path::new(SERVICE_ACCOUNT_DIR);
        let read = |name: &str| {
            fs::read_to_string(dir.join(name))
                .with_context(|| format!("cannot read {SERVICE_ACCOUNT_DIR}/{name}; set automountServiceAccountToken"))
        };
        let (token, namespace) = (read("token")?, read("namespace")?.trim().to_owned());
        let credentials = Credentials::new(tls::client_config(Some(&dir.join("ca.crt")), None)?);
        let credentials = credentials.token(token.trim()).context("the service account's token is invalid")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let server = format!("https://{host}:{port}");
        Ok(Self { client: Client::with_credentials(TIMEOUT, credentials), server, namespace })
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<TlsSecret>> {
        let response = self.request(Method::GET, name, Bytes::new()).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let read = || {
            let object: SecretObject = serde_json::from_slice(&body(response)?)?;
            let entry = |key: &str| -> Result<String> {
                Ok(String::from_utf8(STANDARD.decode(object.data.get(key).map_or("", String::as_str))?)?)
            };
            anyhow::Ok(TlsSecret {
                certificate: entry("tls.crt")?,
                key: entry("tls.key")?,
                authority: entry("ca.crt")?,
            })
        };
        read().map(Some).with_context(|| format!("cannot read the Secret {name}"))
    }

    /// Creates or updates a Secret. This is a server-side apply, because a role cannot limit a POST to certain names.
    pub(super) async fn apply(&self, name: &str, secret: &TlsSecret, immutable: bool) -> Result<()> {
        let object = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": name, "labels": { "app.kubernetes.io/managed-by": "millpond" } },
            "type": "kubernetes.io/tls",
            "immutable": immutable,
            "data": {
                "tls.crt": STANDARD.encode(&secret.certificate),
                "tls.key": STANDARD.encode(&secret.key),
                "ca.crt": STANDARD.encode(&secret.authority),
            },
        });
        let target = format!("{name}?fieldManager=millpond&force=true");
        let response = self.request(Method::PATCH, &target, object.to_string().into()).await?;
        body(response).map(drop).with_context(|| format!("cannot write the Secret {name}"))
    }

    async fn request(&self, method: Method, target: &str, body: Bytes) -> Result<HttpResponse> {
        let url = format!("{}/api/v1/namespaces/{}/secrets/{target}", self.server, self.namespace);
        let headers = [("accept", "application/json"), ("content-type", "application/apply-patch+yaml")];
        let response = self.client.request(method, &url, &headers, body).await;
        response.map_err(|error| anyhow!("cannot reach Kubernetes: {}", describe_no_response(&self.server, &error)))
    }
}

fn body(response: HttpResponse) -> Result<Bytes> {
    if response.status.is_success() {
        return Ok(response.body);
    }
    let status = serde_json::from_slice::<Status>(&response.body);
    bail!("{}: {}", response.status, status.map_or_else(|_| response.text(), |status| status.message))
}
