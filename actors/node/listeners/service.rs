//! The service that accepts client connections, for HTTP and on the ports of other ingest protocols.

use millpond_core::limits;
use tokio::sync::watch;

use super::metrics::ListenerMetrics;
use super::port_listener::PortListener;
use crate::context::NodeContext;
use crate::http::server::listener::{HttpArguments, HttpListener, ListenerSockets};
use crate::http::server::service::HttpService;
use crate::http::server::slots::ConnectionSlots;
use crate::kafka::KafkaHandle;
use crate::runtime::host::descriptors;
use crate::runtime::supervision::{ChildSpec, RestartPolicy};
use crate::service::NodeService;

const SUPERVISOR: &str = "listeners";

/// Creates the service that accepts clients. Without `listening`, it opens no listeners. `closing` becomes true when the node shuts down.
pub fn service(
    context: &NodeContext,
    listening: Option<ListenerSockets>,
    http: HttpService,
    kafka: &KafkaHandle,
    closing: watch::Receiver<bool>,
) -> NodeService {
    context.metrics.register::<ListenerMetrics>();
    let insecure = context.config().node.insecure.into();
    context.metrics.gauge("insecure", "1 if a listener accepts remote connections without TLS", move || Some(insecure));
    let arguments = listening.map(|listening| {
        let slots = connection_slots(context.config().node.limits.connections_max);
        HttpArguments { listening, service: http, slots, closing }
    });
    let kafka = kafka.clone();
    NodeService::new(SUPERVISOR)
        .supervisor(context, move || arguments.iter().flat_map(|http| listeners(&kafka, http)).collect())
}

fn listeners(kafka: &KafkaHandle, http: &HttpArguments) -> Vec<ChildSpec> {
    let context = &kafka.context;
    // The HTTP listener starts first so that it stops last: it waits for the connections of all listeners to close.
    let (address, arguments) = (context.tree.register("listeners/http", Some(SUPERVISOR)), http.clone());
    let mut specs = vec![ChildSpec::new::<HttpListener>(&address, RestartPolicy::VITAL, move || arguments.clone())];
    for (number, port) in (1..).zip(&http.listening.ports).filter(|(_, port)| port.http().is_none()) {
        let address = context.tree.register(&format!("listeners/{}-{number}", port.protocol()), Some(SUPERVISOR));
        let arguments = (port.clone(), http.clone(), kafka.clone());
        specs.push(ChildSpec::new::<PortListener>(&address, context.env.knobs.isolated, move || arguments.clone()));
    }
    specs
}

/// Creates the configured number of connection slots, or fewer if the limit on open files is too low.
fn connection_slots(configured: u64) -> ConnectionSlots {
    let (configured, allowed) = (usize::try_from(configured).unwrap_or(usize::MAX), descriptors::raise());
    let waiting = limits::CONNECTIONS_WAITING_MAX.min(allowed / limits::CONNECTIONS_WAITING_SHARE);
    let served = configured.min((allowed / 4 * limits::CONNECTIONS_QUARTERS).saturating_sub(waiting).max(1));
    if served < configured {
        tracing::warn!(
            configured,
            served,
            "the limit of {allowed} open files is too low for limits.connections_max: raise `ulimit -n`"
        );
    }
    ConnectionSlots::new(served, waiting)
}
