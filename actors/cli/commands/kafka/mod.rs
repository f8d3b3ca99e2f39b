//! The commands for Kafka's feeds and consumer groups.

pub(crate) mod feed;
pub(crate) mod group;
