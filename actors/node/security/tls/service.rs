//! The service that reloads TLS certificates and tracks their expiry.

use std::sync::Arc;

use super::NodeTlsContext;
use super::metrics::TlsMetrics;
use super::watch::{CertificateWatcher, CertificatesArguments};
use crate::context::NodeContext;
use crate::runtime::supervision::{ChildSpec, ROOT};
use crate::service::NodeService;

/// Creates the service that reloads TLS certificates. Without TLS, it has no actor.
pub fn service(context: &NodeContext, tls: Option<NodeTlsContext>) -> NodeService {
    let (service, env, metrics) =
        (NodeService::new("certificates"), context.env.clone(), context.metrics.of::<TlsMetrics>());
    let Some(tls) = tls else { return service };
    let config = context.config.subscribe();
    service.child(ChildSpec::new(
        &context.tree.register("certificates", Some(ROOT)),
        context.env.knobs.isolated,
        move || {
            (
                CertificateWatcher,
                CertificatesArguments {
                    tls: tls.clone(),
                    config: config.clone(),
                    env: env.clone(),
                    metrics: Arc::clone(&metrics),
                },
            )
        },
    ))
}
