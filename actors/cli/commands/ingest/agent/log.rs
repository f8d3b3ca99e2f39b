//! The agent's own log. Each message is limited in rate, because an outage repeats it for as long as it lasts.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use millpond_agent::shipper::ShipperEvent;
use millpond_agent::spool::{SpoolError, SpoolRecovery};
use millpond_client::FailedAttempt;
use tracing::{error, info, warn};

/// The period to which the limits of [`AgentLog::allows`] apply.
const PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct AgentLog {
    /// For each topic, the start of its period and the messages in it. Topics are constants, or one per node and cause.
    periods: Mutex<BTreeMap<String, (Instant, u32)>>,
}

impl AgentLog {
    /// Returns whether a message is among the first `most` of its topic in this period.
    fn allows(&self, topic: &str, most: u32) -> bool {
        let mut periods = self.periods.lock().unwrap_or_else(PoisonError::into_inner);
        let period = periods.entry(topic.to_owned()).or_insert((Instant::now(), 0));
        if period.0.elapsed() >= PERIOD {
            *period = (Instant::now(), 0);
        }
        period.1 = period.1.saturating_add(1);
        period.1 <= most
    }

    pub(super) fn failed_attempt(&self, failure: &FailedAttempt) {
        let (node, status, error) = (failure.node.as_str(), failure.status, failure.reason.as_str());
        let message = advice(status, error);
        if self.allows(&format!("{node} {message}"), 1) {
            warn!(node, status, error, "{message}");
        }
    }

    pub(super) fn event(&self, event: &ShipperEvent) {
        match event {
            // The sources limit their own warnings.
            ShipperEvent::Source(warning) if warning.is_loss => error!("{}", warning.text),
            ShipperEvent::Source(warning) => warn!("{}", warning.text),
            ShipperEvent::ReadingPaused(error) => self.limited("paused", 2, || paused(error)),
            ShipperEvent::ReadingResumed => self.limited("resumed", 2, || info!("reading has resumed")),
            ShipperEvent::SpoolFailed(error) => self.limited("spool", 1, || {
                error!(%error, "cannot use the spool; check the disk of the state directory");
            }),
            ShipperEvent::Damaged { frames } => self.limited("damaged", 10, || {
                error!(frames, "skipped damaged batches in the spool, whose records are lost; check its disk");
            }),
            ShipperEvent::KeyExpired { records } => {
                warn!(
                    records,
                    "the oldest batch is over a day old; if it was in flight at the last stop, it may be stored twice"
                );
            }
            ShipperEvent::Stalled { .. } => self.limited("stalled", 2, || {
                warn!("batches are not being stored; they wait in the spool");
            }),
            ShipperEvent::Recovered => self.limited("recovered", 2, || info!("batches are being stored again")),
            ShipperEvent::StreamLimit { message } | ShipperEvent::Refused { message } => {
                self.limited("refused", 1, || {
                    error!(error = message, "requests are refused; retrying. Check --node, --tenant and any proxy");
                });
            }
            ShipperEvent::Rejected { rejected, message, .. } => self.limited("rejected", 10, || {
                error!(records = rejected, error = message, "the cluster rejected records, which are not sent again");
            }),
        }
    }

    fn limited(&self, topic: &str, most: u32, log: impl FnOnce()) {
        if self.allows(topic, most) {
            log();
        }
    }
}

/// Describes a failed attempt, with the likely remedy.
fn advice(status: Option<u16>, reason: &str) -> &'static str {
    match status {
        Some(401) => "the token is missing or invalid; retrying. Pass one with --token-file, which is read again",
        Some(403) => "access was denied; retrying. Check --tenant, the path in --node, and that the token may write",
        Some(429) => "the cluster asks to slow down; `millpond tenant list` shows its limits",
        Some(_) => "a node did not store a batch; retrying",
        None if reason.contains("UnknownIssuer") => "a node's certificate is not trusted; pass its CA with --authority",
        None if reason.contains("InvalidContentType") => "a node does not use TLS; change its URL to http://",
        None => "a node does not respond; retrying. Check --node or MILLPOND_URL if this lasts",
    }
}

fn paused(error: &SpoolError) {
    let next_step = match error {
        SpoolError::Full => "it resumes once batches are stored. Raise --spool-size for longer outages",
        SpoolError::DiskFull => "free space on the disk of the state directory",
        SpoolError::NewerFormat { .. } | SpoolError::Io(_) => "check the disk of the state directory",
    };
    warn!(%error, "reading is paused; {next_step}");
}

pub(super) fn recovery(recovery: SpoolRecovery) {
    if recovery.torn_bytes > 0 {
        info!(bytes = recovery.torn_bytes, "cut an incomplete batch from the spool; its lines are read again");
    }
    if recovery.has_damaged_positions {
        error!("read positions in the spool are damaged, so some lines may be stored twice; check its disk");
    }
}

#[cfg(test)]
mod tests {
    use rustls::{CertificateError, Error, InvalidMessage};

    use super::*;

    #[test]
    fn a_tls_failure_names_the_setting_that_fixes_it() {
        let advice = |error: Error| advice(None, &error.to_string());
        assert!(advice(CertificateError::UnknownIssuer.into()).contains("--authority"));
        assert!(advice(InvalidMessage::InvalidContentType.into()).contains("http://"));
    }

    #[test]
    fn each_topic_has_its_own_limit() {
        let log = AgentLog::default();
        assert_eq!(["a", "a", "b", "a"].map(|topic| log.allows(topic, 2)), [true, true, true, false]);
    }
}
