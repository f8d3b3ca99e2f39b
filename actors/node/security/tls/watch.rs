//! The `certificates` actor, which reloads changed certificate files and warns before a certificate expires.
//!
//! Parent: `node`. It checks the files every few seconds on a worker thread. It sends no messages, because connections use the shared
//! [`NodeTlsContext`] handle. If the new files are unusable, the previous ones stay in use. A restart loses nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_core::config::Config;
use millpond_core::limits;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{CaBundleSummary, CertificateFile, CertificateNeeds, NodeTlsContext, TlsError};
use crate::runtime::env::{Env, ThreadPoolKind};
use crate::runtime::supervision::{Actor, ActorError, SelfRef};
use crate::security::tls::metrics::TlsMetrics;

const DAY: i64 = 86_400;

/// A message to the certificate watcher.
#[derive(Debug)]
pub enum CertificatesMessage {
    /// Checks the certificate files for changes.
    Check,
    /// The result of [`NodeTlsContext::reload`].
    Reloaded(Result<Option<usize>, TlsError>),
}

#[derive(Clone, Debug)]
pub struct CertificatesArguments {
    /// The configuration to reload.
    pub tls: NodeTlsContext,
    pub config: watch::Receiver<Arc<Config>>,
    pub env: Env,
    /// The metrics that report when the first certificate expires.
    pub metrics: Arc<TlsMetrics>,
}

/// The actor that watches the certificate files.
#[derive(Debug)]
pub struct CertificateWatcher {
    arguments: CertificatesArguments,
    /// Whether the certificate files are being reloaded on a worker thread.
    reading: bool,
    /// The last reload error, kept to avoid logging it repeatedly.
    last_error: Option<String>,
    /// When an expiry warning was last logged for each file.
    last_warning: BTreeMap<String, Instant>,
}

impl Actor for CertificateWatcher {
    type Message = CertificatesMessage;
    type Arguments = CertificatesArguments;

    async fn pre_start(
        myself: &SelfRef<CertificatesMessage>,
        arguments: CertificatesArguments,
    ) -> Result<Self, ActorError> {
        drop(myself.cast_every(limits::CERTIFICATES_CHECK_INTERVAL, || CertificatesMessage::Check));
        let mut state = Self { arguments, reading: false, last_error: None, last_warning: BTreeMap::new() };
        state.arguments.metrics.set_refused(false);
        state.report_expiry(myself);
        Ok(state)
    }

    async fn handle(
        &mut self,
        myself: &SelfRef<CertificatesMessage>,
        message: CertificatesMessage,
    ) -> Result<(), ActorError> {
        match message {
            CertificatesMessage::Check if self.reading => {}
            CertificatesMessage::Check => {
                self.reading = true;
                let (tls, myself) = (self.arguments.tls.clone(), myself.clone());
                let now = self.arguments.env.clock.now() / 1_000_000_000;
                let needs = CertificateNeeds::of(&self.arguments.config.borrow(), now);
                let read = move || {
                    // A failed send is harmless: the certificate watcher has stopped.
                    let _ = myself.cast(CertificatesMessage::Reloaded(tls.reload(&needs)));
                };
                self.arguments.env.blocking.run(ThreadPoolKind::Work, Box::new(read));
            }
            CertificatesMessage::Reloaded(outcome) => {
                self.reading = false;
                self.handle_reload(outcome);
                self.report_expiry(myself);
            }
        }
        Ok(())
    }
}

impl CertificateWatcher {
    fn handle_reload(&mut self, outcome: Result<Option<usize>, TlsError>) {
        if let Ok(Some(connections_ended)) = outcome {
            tracing::info!(connections_ended, "reloaded the certificates");
            self.last_warning.clear();
        }
        let wrong = outcome.err().map(|error| error.to_string());
        if let Some(error) = wrong.as_ref().filter(|_| wrong != self.last_error) {
            tracing::warn!(error, "cannot reload the certificates; still using the previous ones");
        }
        self.arguments.metrics.set_refused(wrong.is_some());
        self.last_error = wrong;
    }

    /// Publishes the earliest expiry time. Logs a warning once a day for each certificate that expires soon.
    fn report_expiry(&mut self, myself: &SelfRef<CertificatesMessage>) {
        let now = self.arguments.env.clock.now() / 1_000_000_000;
        let CaBundleSummary { authorities, revoked } = self.arguments.tls.trust_summary();
        myself.detail("authorities", authorities);
        myself.detail("revoked", revoked);
        let mut expiries = self.arguments.tls.files();
        expiries.sort_by_key(|expiry| expiry.expires);
        if let Some(CertificateFile { path: file, expires: at, .. }) = expiries.first() {
            self.arguments.metrics.expires.set(*at);
            myself.detail("expires", format_args!("{file} in {} d", (at - now).div_euclid(DAY)));
        }
        for expiry in expiries {
            let next = expiry.renewal(&self.arguments.config.borrow());
            let (file, left) = (expiry.path, expiry.expires - now);
            let warned =
                self.last_warning.get(&file).is_some_and(|warned| warned.elapsed() < limits::CERTIFICATE_WARNING_EVERY);
            if warned || left > i64::try_from(limits::CERTIFICATE_WARNING.as_secs()).unwrap_or(i64::MAX) {
                continue;
            }
            if left < 0 {
                tracing::error!(file, "a certificate has expired and peers will reject it. {next}");
            } else {
                tracing::warn!(file, days = left / DAY, "a certificate expires soon. {next}");
            }
            self.last_warning.insert(file, Instant::now());
        }
    }
}
