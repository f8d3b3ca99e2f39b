//! The server log: `tracing` events, formatted for people on a terminal and as one JSON object per line otherwise.
//!
//! Fields have fixed names so that they are searchable: `node`, `shard`, `replica`, `term`, `index`, `actor`, `peer`, `error`. An event's
//! message is one short sentence with no interpolated values.
//!
//! `MILLPOND_LOG` sets the filter, in the form `level,target=level`. The default is `info`, with `ractor` and `ractor_cluster` at `warn`
//! because the transport logs the same events in this node's own terms.

use std::io::IsTerminal;
use std::panic::PanicHookInfo;

use millpond::config::ServerLogFormat;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

/// The environment variable that sets the log filter.
pub const FILTER_VARIABLE: &str = "MILLPOND_LOG";

const FILTER: &str = "info,ractor=warn,ractor_cluster=warn";

/// The reason that logging could not be initialized.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The log filter in `MILLPOND_LOG` is malformed.
    #[error("{FILTER_VARIABLE}={text}: {source}; use for example info,millpond_actors=debug")]
    Filter { text: String, source: tracing_subscriber::filter::ParseError },
    /// A global subscriber is already installed.
    #[error("cannot initialize logging: it was already initialized")]
    Started,
}

/// Installs the global subscriber, which writes to standard error, and a hook that logs panics.
pub fn start(format: ServerLogFormat) -> Result<(), TelemetryError> {
    let filter = filter(std::env::var(FILTER_VARIABLE).ok().as_deref())?;
    let events =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_span_events(FmtSpan::NONE);
    let pretty = match format {
        ServerLogFormat::Auto => std::io::stderr().is_terminal(),
        ServerLogFormat::Pretty => true,
        ServerLogFormat::Json => false,
    };
    let started = if pretty {
        events.with_target(false).with_ansi(std::io::stderr().is_terminal()).try_init()
    } else {
        events.json().flatten_event(true).with_current_span(false).with_span_list(false).try_init()
    };
    started.map_err(|_| TelemetryError::Started)?;
    std::panic::set_hook(Box::new(report_panic));
    Ok(())
}

/// Builds the log filter. The user's directives are appended to the default, so they only need to list what differs.
fn filter(chosen: Option<&str>) -> Result<EnvFilter, TelemetryError> {
    let text = match chosen.map(str::trim).filter(|text| !text.is_empty()) {
        Some(chosen) => format!("{FILTER},{chosen}"),
        None => FILTER.to_owned(),
    };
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
        let shown = filter(Some("debug")).unwrap().to_string();
        assert!(shown.contains("debug") && shown.contains("ractor=warn") && shown.contains("ractor_cluster=warn"));
        assert!(filter(Some("ractor=trace")).unwrap().to_string().contains("ractor=trace"));
    }

    #[test]
    fn a_malformed_filter_is_rejected_with_an_example() {
        let refused = filter(Some("a=b=c")).unwrap_err().to_string();
        assert!(refused.contains("MILLPOND_LOG") && refused.contains("for example"), "{refused}");
    }
}
