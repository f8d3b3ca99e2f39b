//! The service that coordinates Kafka's consumer groups, and has the routes of groups and feeds.

use super::NodeService;
use crate::kafka::{KafkaHandle, SUPERVISOR};
use crate::links::RpcMethod;
use crate::listeners::http::admin;

pub fn service(kafka: &KafkaHandle) -> NodeService {
    let coordinator = kafka.clone();
    NodeService::new(SUPERVISOR)
        .supervisor(&kafka.context, move || coordinator.children())
        .routes(admin::kafka::routes(kafka))
        .peer_method(RpcMethod::Groups, kafka, |kafka, call| kafka.serve(&call.body, call.answer))
}
