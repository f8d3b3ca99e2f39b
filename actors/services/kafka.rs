//! The service that coordinates Kafka's consumer groups.

use super::NodeService;
use crate::kafka::{KafkaHandle, SUPERVISOR};

pub fn service(kafka: &KafkaHandle) -> NodeService {
    let coordinator = kafka.clone();
    NodeService::new(SUPERVISOR).supervisor(&kafka.context, move || coordinator.children())
}
