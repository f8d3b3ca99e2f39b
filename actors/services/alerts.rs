//! The service that evaluates rules and sends their notifications.

use super::NodeService;
use crate::alerts::{AlertsHandle, SUPERVISOR, metrics};
use crate::links::RpcMethod;
use crate::listeners::http::rules;

pub fn service(alerts: &AlertsHandle) -> NodeService {
    metrics::register(alerts);
    let evaluator = alerts.clone();
    NodeService::new(SUPERVISOR)
        .supervisor(&alerts.context, move || evaluator.children())
        .routes(rules::routes(alerts))
        .peer_method(RpcMethod::Alerts, alerts, |alerts, call| alerts.serve(&call.body, call.answer))
}
