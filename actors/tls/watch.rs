//! The `certificates` actor, which reloads changed certificate files and warns before a certificate expires.
//!
//! Parent: `node`. It checks the files every few seconds on a worker thread. It sends no messages, because connections use the shared
//! [`Tls`] handle. If the new files are invalid, the previous ones stay in use. A restart loses nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond::limits;
use tokio::time::Instant;

use super::{Expiry, Tls, TlsError, Trusted};
use crate::env::{Env, Lane};
use crate::supervision::{Actor, ActorError, Own};
use crate::tls::metrics::TlsMetrics;

const DAY: i64 = 86_400;

/// A message to the certificate watcher.
#[derive(Debug)]
pub enum CertificatesMessage {
    /// Checks the files for changes.
    Look,
    /// The result of [`Tls::read_again`].
    Read(Result<Option<usize>, TlsError>),
}

/// The actor that watches the certificate files.
#[derive(Debug)]
pub struct Certificates;

#[derive(Debug)]
pub struct CertificatesArguments {
    /// The configuration to reload.
    pub tls: Tls,
    pub env: Env,
    /// Receives the earliest expiry time.
    pub metrics: Arc<TlsMetrics>,
}

#[derive(Debug)]
pub struct CertificatesState {
    arguments: CertificatesArguments,
    /// Whether a reload is running on a worker thread.
    reading: bool,
    /// The last reload error, kept to avoid logging it repeatedly.
    wrong: Option<String>,
    /// When an expiry warning was last logged for each file.
    announced: BTreeMap<String, Instant>,
}

impl Actor for Certificates {
    type Message = CertificatesMessage;
    type Arguments = CertificatesArguments;
    type State = CertificatesState;

    async fn pre_start(
        &self,
        myself: &Own<CertificatesMessage>,
        arguments: CertificatesArguments,
    ) -> Result<CertificatesState, ActorError> {
        drop(myself.cast_every(limits::CERTIFICATES_LOOK, || CertificatesMessage::Look));
        let mut state = CertificatesState { arguments, reading: false, wrong: None, announced: BTreeMap::new() };
        state.announce(myself);
        Ok(state)
    }

    async fn handle(
        &self,
        myself: &Own<CertificatesMessage>,
        message: CertificatesMessage,
        state: &mut CertificatesState,
    ) -> Result<(), ActorError> {
        match message {
            CertificatesMessage::Look if state.reading => {}
            CertificatesMessage::Look => {
                state.reading = true;
                let (tls, myself) = (state.arguments.tls.clone(), myself.clone());
                let read = move || {
                    // The actor may have stopped in the meantime.
                    let _ = myself.cast(CertificatesMessage::Read(tls.read_again()));
                };
                state.arguments.env.blocking.run(Lane::Work, Box::new(read));
            }
            CertificatesMessage::Read(outcome) => {
                state.reading = false;
                state.read(outcome);
                state.announce(myself);
            }
        }
        Ok(())
    }
}

impl CertificatesState {
    fn read(&mut self, outcome: Result<Option<usize>, TlsError>) {
        let wrong = match outcome {
            Ok(changed) => {
                if let Some(connections_ended) = changed {
                    tracing::info!(connections_ended, "reloaded the certificates");
                    self.announced.clear();
                }
                None
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = wrong.as_ref().filter(|_| wrong != self.wrong) {
            tracing::warn!(error, "cannot reload the certificates; still using the previous ones");
        }
        self.wrong = wrong;
    }

    /// Publishes the earliest expiry time. Logs a warning once a day for each certificate that expires soon.
    fn announce(&mut self, myself: &Own<CertificatesMessage>) {
        let now = self.arguments.env.clock.now() / 1_000_000_000;
        let Trusted { authorities, revoked } = self.arguments.tls.trusted();
        myself.detail("authorities", authorities);
        myself.detail("revoked", revoked);
        let mut expiries = self.arguments.tls.expiries();
        expiries.sort_by_key(|expiry| expiry.at);
        if let Some(Expiry { file, at }) = expiries.first() {
            self.arguments.metrics.certificate_expires(*at);
            myself.detail("expires", format_args!("{file} in {} d", (at - now).div_euclid(DAY)));
        }
        for Expiry { file, at } in expiries {
            let left = at - now;
            let said = self.announced.get(&file).is_some_and(|said| said.elapsed() < limits::CERTIFICATE_SAID_EVERY);
            if said || left > i64::try_from(limits::CERTIFICATE_WARNING.as_secs()).unwrap_or(i64::MAX) {
                continue;
            }
            let next = if file == self.arguments.tls.settings.authority {
                "run `millpond certs rotate` to replace the CA"
            } else {
                "run `millpond certs renew` to issue new certificates, which nodes reload automatically"
            };
            if left < 0 {
                tracing::error!(file, "a certificate has expired and peers will reject it; {next}");
            } else {
                tracing::warn!(file, days = left / DAY, "a certificate expires soon; {next}");
            }
            self.announced.insert(file, Instant::now());
        }
    }
}
