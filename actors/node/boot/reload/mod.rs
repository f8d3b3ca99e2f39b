//! Reloads the configuration of a running node.
//!
//! Most settings are read from [`NodeContext::config`] whenever they are needed. This module updates the few parts that keep their own state.

pub mod routes;
pub mod service;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use millpond_api::config::{ConfigProblem, ProblemEffect, ProblemSubject, ReloadReport};
use millpond_core::config::{Config, ConfigChanges};
use tokio::sync::Semaphore;

use crate::alerts::AlertsHandle;
use crate::boot::preflight;
use crate::context::NodeContext;
use crate::runtime::host::telemetry;
use crate::runtime::metrics::{CounterFamily, MetricSet, Metrics, OptionalGauge};
use crate::security::issuers::TrustedJwtIssuers;

/// Reads the configuration from where the node got it at its start.
type ConfigSource = Box<dyn Fn() -> Result<Config, String> + Send>;

/// Reloads a node's configuration. Cheap to clone.
#[derive(Clone)]
pub struct ConfigReloader {
    context: NodeContext,
    issuers: TrustedJwtIssuers,
    alerts: AlertsHandle,
    /// Locked during a reload, so that the last one to read the files is the last one to apply them.
    source: Arc<Mutex<Option<ConfigSource>>>,
    /// Keeps checks from taking a thread each while a file system hangs.
    checking: Arc<Semaphore>,
}

impl fmt::Debug for ConfigReloader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigReloader").finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct ReloadMetrics {
    reloads: CounterFamily<1>,
    needs_restart: OptionalGauge,
}

impl MetricSet for ReloadMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            reloads: metrics.add("config_reloads", "Reloads of the configuration, by outcome"),
            needs_restart: metrics
                .add("config_needs_restart", "Settings that the last reload could not change without a restart"),
        }
    }
}

impl ConfigReloader {
    pub fn new(context: &NodeContext, issuers: &TrustedJwtIssuers, alerts: &AlertsHandle) -> Self {
        context.metrics.register::<ReloadMetrics>();
        Self {
            context: context.clone(),
            issuers: issuers.clone(),
            alerts: alerts.clone(),
            source: Arc::default(),
            checking: Arc::new(Semaphore::new(1)),
        }
    }

    /// Sets the function that reads the configuration. Reloads fail until it is set.
    pub fn set_source(&self, source: impl Fn() -> Result<Config, String> + Send + 'static) {
        *self.source.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(source));
    }

    /// Reads the configuration and applies what can change while the node runs. If it is invalid, nothing changes.
    pub async fn reload(&self) -> Result<ReloadReport, String> {
        let reloader = self.clone();
        let outcome = tokio::task::spawn_blocking(move || reloader.read_and_apply()).await;
        let mut outcome = outcome.unwrap_or_else(|error| Err(error.to_string()));
        if let Ok(report) = &mut outcome {
            report.problems.extend(self.context.pending_retention_warnings().await);
            report.problems.extend(self.alerts.receivers_warning().await);
        }
        let metrics = self.context.metrics.of::<ReloadMetrics>();
        metrics.reloads.get_or_create(&[("outcome", if outcome.is_ok() { "done" } else { "failed" }.into())]).inc();
        match &outcome {
            Ok(ReloadReport { applied, needs_restart, problems, .. }) => {
                preflight::log(problems);
                metrics.needs_restart.set(i64::try_from(needs_restart.len()).unwrap_or(i64::MAX));
                tracing::info!(applied = applied.join(", "), "reloaded the configuration");
                if !needs_restart.is_empty() {
                    tracing::warn!(
                        settings = needs_restart.join(", "),
                        "restart the node to apply the changed settings"
                    );
                }
            }
            Err(error) => {
                tracing::error!(error, "cannot reload the configuration; the node keeps its current settings")
            }
        }
        outcome
    }

    /// Returns what a start or a reload would find in the files now, and changes nothing.
    pub async fn check(&self) -> Result<Vec<ConfigProblem>, String> {
        let permit = Arc::clone(&self.checking).acquire_owned().await.map_err(|error| error.to_string())?;
        let reloader = self.clone();
        let checked = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            reloader.read_and_check()
        });
        let mut problems = checked.await.map_err(|error| error.to_string())?;
        problems.extend(self.context.pending_retention_warnings().await.chain(self.context.restore_warnings()));
        problems.extend(self.alerts.receivers_warning().await);
        Ok(problems)
    }

    fn read_and_check(&self) -> Vec<ConfigProblem> {
        let running = self.context.config();
        let read = self.source.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(|read| read());
        match read.map(|read| read.and_then(|wanted| running.reloaded(&wanted).map(|_| wanted))).transpose() {
            Ok(wanted) => preflight::check(wanted.as_ref().unwrap_or(&running), self.context.env.clock.now()),
            // The error may quote a secret, and more credentials may check than reload.
            Err(_) => vec![ConfigProblem {
                effect: ProblemEffect::PreventsStart,
                subject: ProblemSubject::Settings,
                problem: "its configuration files are no longer valid".to_owned(),
                action: "Run `millpond config reload`, which names the mistake and then changes nothing.".to_owned(),
            }],
        }
    }

    fn read_and_apply(&self) -> Result<ReloadReport, String> {
        let source = self.source.lock().unwrap_or_else(PoisonError::into_inner);
        let read = source.as_ref().ok_or("the node is still starting; try again")?;
        let old = self.context.config();
        let wanted = read()?;
        let (new, ConfigChanges { applied, needs_restart }) = old.reloaded(&wanted)?;
        let problems = preflight::check(&wanted, self.context.env.clock.now());
        if let Some(found) = problems.iter().find(|found| found.effect == ProblemEffect::PreventsReload) {
            return Err(found.problem.clone());
        }
        if new.node.log_level != old.node.log_level {
            telemetry::set_level(new.node.log_level).map_err(|error| error.to_string())?;
        }
        if new.node.limits != old.node.limits {
            self.context.transfers.set_rates(&new.node.limits);
        }
        // This also loads the keys again, which may have changed although the settings have not.
        self.issuers.replace(&new.cluster.issuers);
        self.context.config.send_replace(Arc::new(new));
        // Peers compare their retention settings with these.
        self.context.state.shards().announce();
        Ok(ReloadReport { node: self.context.env.node, applied, needs_restart, problems })
    }
}
