//! The server log: `tracing` events, formatted for people on a terminal and as one JSON object per line otherwise.
//!
//! Fields have fixed names so that they are searchable: `node`, `shard`, `replica`, `term`, `index`, `actor`, `peer`, `error`. An event's
//! message is one short sentence with no interpolated values.
//!
//! The setting `log_level` is the base of the filter, with `ractor` and `ractor_cluster` at `warn` because the transport logs the same events
//! in this node's own terms. `MILLPOND_LOG` adds directives in the form `level,target=level`, which take precedence.

use std::io::IsTerminal;
use std::panic::PanicHookInfo;
use std::sync::OnceLock;

use millpond_core::config::{NodeSettings, ServerLogFormat, ServerLogLevel};
use tracing::Level;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, reload};

use super::log_output::LogOutput;

/// The environment variable that sets the log filter.
pub const FILTER_VARIABLE: &str = "MILLPOND_LOG";

/// Replaces the filter of the global subscriber.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();
static OUTPUT: OnceLock<LogOutput> = OnceLock::new();

/// The reason that logging could not be initialized.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The log filter in `MILLPOND_LOG` is malformed.
    #[error("{FILTER_VARIABLE}={text}: {source}; use for example info,millpond_actors=debug")]
    Filter { text: String, source: tracing_subscriber::filter::ParseError },
    /// A global subscriber is already installed.
    #[error("cannot initialize logging: it was already initialized")]
    Started,
    #[error("cannot start the thread of the server log: {0}")]
    Thread(#[from] std::io::Error),
}

/// Installs the global subscriber, which writes to standard error, and a hook that logs panics.
pub fn start(settings: &NodeSettings) -> Result<(), TelemetryError> {
    let (filter, handle) = reload::Layer::new(filter(settings.log_level, directives().as_deref())?);
    let output = LogOutput::start(std::io::stderr())?;
    OUTPUT.set(output.clone()).map_err(|_| TelemetryError::Started)?;
    let events = tracing_subscriber::fmt::layer().with_writer(move || output.clone());
    let pretty = match settings.log_format {
        ServerLogFormat::Auto => std::io::stderr().is_terminal(),
        ServerLogFormat::Pretty => true,
        ServerLogFormat::Json => false,
    };
    let events = if pretty {
        events.with_target(false).with_ansi(std::io::stderr().is_terminal()).boxed()
    } else {
        events.json().flatten_event(true).with_current_span(false).with_span_list(false).boxed()
    };
    Registry::default().with(filter).with(events).try_init().map_err(|_| TelemetryError::Started)?;
    FILTER.set(handle).map_err(|_| TelemetryError::Started)?;
    std::panic::set_hook(Box::new(report_panic));
    Ok(())
}

/// Prints why the process exits, after all earlier events. Unlike `eprintln!`, it returns even if standard error is blocked.
pub fn print_exit_reason(reason: &str) {
    match OUTPUT.get() {
        Some(output) => output.write_last(format!("{reason}\n").into()),
        None => eprintln!("{reason}"),
    }
}

/// Changes the level of the server log, if it was started.
pub fn set_level(level: ServerLogLevel) -> Result<(), TelemetryError> {
    let filter = filter(level, directives().as_deref())?;
    // This fails only if the subscriber is gone, and the global one never is.
    let _ = FILTER.get().map(|handle| handle.reload(filter));
    Ok(())
}

fn directives() -> Option<String> {
    std::env::var(FILTER_VARIABLE).ok()
}

/// Builds the log filter. The user's directives are appended to the default, so they only need to list what differs.
fn filter(level: ServerLogLevel, chosen: Option<&str>) -> Result<EnvFilter, TelemetryError> {
    let level = match level {
        ServerLogLevel::Error => Level::ERROR,
        ServerLogLevel::Warn => Level::WARN,
        ServerLogLevel::Info => Level::INFO,
        ServerLogLevel::Debug => Level::DEBUG,
        ServerLogLevel::Trace => Level::TRACE,
    };
    // Libraries stay at `info`: below it, they log every frame of every connection.
    let (libraries, actors) = (level.min(Level::INFO), level.min(Level::WARN));
    let mut text = format!("{libraries},ractor={actors},ractor_cluster={actors}");
    if level > libraries {
        text = format!("{text},millpond={level}");
    }
    if let Some(chosen) = chosen.map(str::trim).filter(|text| !text.is_empty()) {
        text = format!("{text},{chosen}");
    }
    EnvFilter::try_new(&text).map_err(|source| TelemetryError::Filter { text, source })
}

fn report_panic(panic: &PanicHookInfo<'_>) {
    let payload = panic.payload();
    let text = payload.downcast_ref::<&str>().copied();
    let message = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message");
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    tracing::error!(error = message, place, "a thread panicked");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ractor_stays_at_warn_unless_named_in_the_filter() {
        let shown = filter(ServerLogLevel::Info, Some("debug")).unwrap().to_string();
        assert!(shown.contains("debug") && shown.contains("ractor=warn") && shown.contains("ractor_cluster=warn"));
        assert!(filter(ServerLogLevel::Info, Some("ractor=trace")).unwrap().to_string().contains("ractor=trace"));
    }

    #[test]
    fn a_malformed_filter_is_rejected_with_an_example() {
        let refused = filter(ServerLogLevel::Info, Some("a=b=c")).unwrap_err().to_string();
        assert!(refused.contains("MILLPOND_LOG") && refused.contains("for example"), "{refused}");
    }
}
