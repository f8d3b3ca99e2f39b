//! The service that reloads TLS certificates and tracks their expiry.

use std::sync::Arc;

use super::Service;
use crate::site::Site;
use crate::supervision::{ChildSpec, ROOT};
use crate::tls::Tls;
use crate::tls::metrics::TlsMetrics;
use crate::tls::watch::{Certificates, CertificatesArguments};

/// Without TLS, the service has no actor.
pub fn service(site: &Site, tls: Option<Tls>) -> Service {
    let (service, env, metrics) = (Service::new("certificates"), site.env.clone(), site.metrics.of::<TlsMetrics>());
    let Some(tls) = tls else { return service };
    service.child(ChildSpec::new(&site.tree.seat("certificates", Some(ROOT)), site.env.knobs.isolated, move || {
        (Certificates, CertificatesArguments { tls: tls.clone(), env: env.clone(), metrics: Arc::clone(&metrics) })
    }))
}
