//! Metrics of the actors in the supervision tree.

use millpond_api::tree::ActorState;
use prometheus_client::metrics::MetricType::{Counter, Gauge};

use super::{ActorRecord, SupervisionTreeHandle};
use crate::runtime::metrics::Metrics;

/// Registers metrics that are read from the record of each actor.
pub fn register(metrics: &Metrics, tree: &SupervisionTreeHandle) {
    let per_actor = |name, help, kind, read: fn(&ActorRecord) -> u64| {
        let tree = tree.clone();
        metrics.sampled(name, help, kind, move || {
            tree.records().iter().map(|actor| ([("actor", actor.name().to_string())], read(actor))).collect()
        });
    };
    per_actor("actor_mailbox", "Messages queued in an actor's mailbox", Gauge, ActorRecord::depth);
    per_actor("actor_running", "1 if an actor is running", Gauge, |actor| {
        (actor.state() == ActorState::Running).into()
    });
    per_actor("actor_stalled", "1 if an actor has stopped making progress", Gauge, |actor| actor.is_stalled().into());
    per_actor("actor_restarts", "Restarts of an actor", Counter, ActorRecord::restarts);
    per_actor("actor_messages", "Messages handled by an actor", Counter, ActorRecord::handled);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;
    use crate::runtime::supervision::ActorAddress;
    use crate::runtime::supervision::tests::test_tree;

    #[test]
    fn every_registered_actor_is_exported() {
        let registry = Metrics::default();
        let tree = test_tree(false);
        let _: ActorAddress<()> = tree.register("ingest", None);
        register(&registry, &tree);
        assert_scraped(
            &registry,
            &["millpond_actor_mailbox{actor=\"ingest\"} 0", "millpond_actor_restarts_total{actor=\"ingest\"} 0"],
        );
    }
}
