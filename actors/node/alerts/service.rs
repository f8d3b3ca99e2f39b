//! The service that evaluates rules and sends their notifications.

use super::status::GetRuleStatuses;
use super::{AlertsHandle, SUPERVISOR, metrics};
use crate::peers::call::serve;
use crate::peers::links::RpcMethod;
use crate::service::NodeService;

pub fn service(alerts: &AlertsHandle) -> NodeService {
    metrics::register(alerts);
    let for_child = alerts.clone();
    NodeService::new(SUPERVISOR)
        .supervisor(&alerts.context, move || vec![super::evaluator::spec(&for_child)])
        .routes(super::routes::routes(alerts))
        .peer_method(RpcMethod::Alerts, alerts, serve::<GetRuleStatuses>)
}
