//! `certificates`: reads the files of certificates again when they change, and says when one expires soon.
//!
//! Parent: `node`. It looks every few seconds on a worker thread, and sends nothing: who makes connections uses what is read.
//! Files that cannot be used leave those in use that were read before. A restart loses nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond::limits;
use tokio::time::Instant;

use super::{Expiry, Tls, TlsError, Trusted};
use crate::env::{Env, Lane};
use crate::metrics::Metrics;
use crate::supervision::{Actor, ActorError, Own};

const DAY: i64 = 86_400;

/// What the watch is told.
#[derive(Debug)]
pub enum CertificatesMessage {
    /// Look again.
    Look,
    /// How many connections were ended if the files have changed, or why the files cannot be used.
    Read(Result<Option<usize>, TlsError>),
}

/// Watches the files.
#[derive(Debug)]
pub struct Certificates;

/// What a watch starts with.
#[derive(Debug)]
pub struct CertificatesArguments {
    /// What it keeps up to date.
    pub tls: Tls,
    /// Clock and threads.
    pub env: Env,
    /// Where it shows when the first one expires.
    pub metrics: Arc<Metrics>,
}

/// The state of a watch.
#[derive(Debug)]
pub struct CertificatesState {
    arguments: CertificatesArguments,
    /// A worker thread reads.
    reading: bool,
    /// What was wrong with the files last.
    wrong: Option<String>,
    /// When the log last said of a file that it expires soon.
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
                    // A life that ended does not want to know.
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
                    tracing::info!(connections_ended, "certificates have changed: the new files are in use");
                    self.announced.clear();
                }
                None
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = wrong.as_ref().filter(|_| wrong != self.wrong) {
            tracing::warn!(error, "certificates cannot be read again: those that were read before stay in use");
        }
        self.wrong = wrong;
    }

    /// Shows the certificate that expires first, and says it in the log once a day where it is soon.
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
                "`millpond certs rotate` replaces the authority"
            } else {
                "`millpond certs renew` makes new ones, which nodes read by themselves"
            };
            if left < 0 {
                tracing::error!(file, "a certificate has expired, and others refuse it; {next}");
            } else {
                tracing::warn!(file, days = left / DAY, "a certificate expires soon; {next}");
            }
            self.announced.insert(file, Instant::now());
        }
    }
}
