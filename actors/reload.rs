//! Reloads the configuration of a running node.
//!
//! Most settings are read from [`NodeContext::config`] whenever they are needed. This module updates the few parts that keep their own state.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use millpond::config::{Config, ConfigChanges};

use crate::context::NodeContext;
use crate::host::receivers::HttpReceivers;
use crate::host::telemetry;
use crate::issuers::{self, TrustedJwtIssuers};
use crate::metrics::{CounterFamily, MetricSet, Metrics, OptionalGauge};

/// Reads the configuration from where the node got it at its start.
type ConfigSource = Box<dyn Fn() -> Result<Config, String> + Send>;

/// Reloads a node's configuration. Cheap to clone.
#[derive(Clone)]
pub struct ConfigReloader {
    context: NodeContext,
    issuers: TrustedJwtIssuers,
    /// Locked during a reload, so that the last one to read the files is the last one to apply them.
    source: Arc<Mutex<Option<ConfigSource>>>,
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
    pub fn new(context: &NodeContext, issuers: &TrustedJwtIssuers) -> Self {
        context.metrics.register::<ReloadMetrics>();
        Self { context: context.clone(), issuers: issuers.clone(), source: Arc::default() }
    }

    /// Sets the function that reads the configuration. Reloads fail until it is set.
    pub fn set_source(&self, source: impl Fn() -> Result<Config, String> + Send + 'static) {
        *self.source.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(source));
    }

    /// Reads the configuration and applies what can change while the node runs. If it is invalid, nothing changes.
    pub async fn reload(&self) -> Result<ConfigChanges, String> {
        let reloader = self.clone();
        let outcome = tokio::task::spawn_blocking(move || reloader.read_and_apply()).await;
        let outcome = outcome.unwrap_or_else(|error| Err(error.to_string()));
        let metrics = self.context.metrics.of::<ReloadMetrics>();
        metrics.reloads.get_or_create(&[("outcome", if outcome.is_ok() { "done" } else { "failed" }.into())]).inc();
        match &outcome {
            Ok(ConfigChanges { applied, needs_restart }) => {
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

    fn read_and_apply(&self) -> Result<ConfigChanges, String> {
        let source = self.source.lock().unwrap_or_else(PoisonError::into_inner);
        let read = source.as_ref().ok_or("the node is still starting; try again")?;
        let old = self.context.config();
        let (new, changes) = old.reloaded(&read()?)?;
        issuers::check_key_files(&new.cluster.issuers)?;
        HttpReceivers::check(&new.cluster.alerts.receivers)?;
        if new.node.log_level != old.node.log_level {
            telemetry::set_level(new.node.log_level).map_err(|error| error.to_string())?;
        }
        if new.node.limits != old.node.limits {
            self.context.transfers.set_rates(&new.node.limits);
        }
        // This also loads the keys again, which may have changed although the settings have not.
        self.issuers.replace(&new.cluster.issuers);
        self.context.config.send_replace(Arc::new(new));
        Ok(changes)
    }
}
