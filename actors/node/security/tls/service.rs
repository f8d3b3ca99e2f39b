//! The service that reloads TLS certificates and tracks their expiry.

use super::NodeTlsContext;
use super::metrics::TlsMetrics;
use super::watch::{CertificateWatcher, CertificatesArguments};
use crate::context::NodeContext;
use crate::runtime::supervision::{ChildSpec, ROOT};
use crate::service::NodeService;

/// Creates the service that reloads TLS certificates. Without TLS, it has no actor.
pub fn service(context: &NodeContext, tls: Option<NodeTlsContext>) -> NodeService {
    let (service, metrics) = (NodeService::new("certificates"), context.metrics.of::<TlsMetrics>());
    let Some(tls) = tls else { return service };
    let arguments =
        CertificatesArguments { tls, config: context.config.subscribe(), env: context.env.clone(), metrics };
    let address = context.tree.register("certificates", Some(ROOT));
    service.child(ChildSpec::new::<CertificateWatcher>(&address, context.env.knobs.isolated, move || arguments.clone()))
}
