//! `millpond health`: a probe for containers, which have neither a shell nor an HTTP client.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::Args as ClapArgs;
use millpond_actors::runtime::host::settings;
use millpond_client::credentials::Credentials;
use millpond_client::http::Client;
use millpond_core::config::TlsMode;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};

use crate::commands::{NodeFileArgs, describe_no_response};

/// Below the timeouts of the probes in `cluster-config`, so that they show this command's error.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Check that the node on this host is ready or alive
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond health                        is the node ready for writes and queries?
  millpond health --live                 is it running? Use this to decide on a restart
  millpond health --config node-1.toml

The address and the use of TLS come from the same file and environment as for `serve`. The command sends no credentials, and does
not verify the node's certificate, so an expired one does not restart the node.

Exit codes: 0 healthy, 1 not healthy, with the reason."#)]
pub(crate) struct Args {
    #[command(flatten)]
    file: NodeFileArgs,
    /// Address of the node, if it was started with --http
    #[arg(long, value_name = "ADDRESS:PORT")]
    http: Option<SocketAddr>,
    /// Only check that the node responds, even if it is not ready
    #[arg(long)]
    live: bool,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let config = settings::load(args.file.path().as_deref(), |node| {
        node.http = args.http.or(node.http);
        // The node may have been started with --insecure.
        node.insecure = Some(true);
    })?;
    let mut address = config.node.http;
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let (node, credentials) = if config.node.tls.is_some_and(|tls| tls.clients == TlsMode::Only) {
        (format!("https://{address}"), Credentials::new(unverified_tls()?))
    } else {
        (format!("http://{address}"), Credentials::default())
    };
    let url = format!("{node}/{}", if args.live { "livez" } else { "ready" });
    let response = Client::with_credentials(TIMEOUT, credentials).get(&url).await;
    let response = response.map_err(|error| anyhow!(describe_no_response(&node, &error)))?;
    ensure!(response.status.is_success(), "the node is not ready: {}", response.text());
    say!("{}", if args.live { "alive" } else { "ready" })?;
    Ok(())
}

fn unverified_tls() -> Result<ClientConfig> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = Arc::new(AnyCertificate(provider.signature_verification_algorithms));
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Accepts every certificate. One for clients rarely names the loopback address.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
