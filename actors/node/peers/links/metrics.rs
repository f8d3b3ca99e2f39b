//! Metrics of the links to other nodes.

use millpond_core::limits;
use prometheus_client::metrics::MetricType::{Counter, Gauge};

use super::{PeerLinkReport, PeerLinks, PeerState};
use crate::runtime::metrics::Metrics;

/// Registers metrics that are read from the report of each link.
pub fn register(metrics: &Metrics, links: &PeerLinks) {
    let per_peer = |name, help, kind, read: fn(&PeerLinkReport) -> u64| {
        let links = links.clone();
        metrics.sampled(name, help, kind, move || {
            links.peers().iter().map(|peer| ([("peer", peer.node.to_string())], read(peer))).collect()
        });
    };
    per_peer("link_up", "1 if a peer is connected and not suspected to have failed", Gauge, |peer| {
        (peer.state == PeerState::Connected).into()
    });
    per_peer("link_credit_bytes", "Bulk bytes that flow control still allows to be sent to a peer", Gauge, |peer| {
        (limits::LINK_CREDIT_BYTES as u64).saturating_sub(peer.credit_outstanding)
    });
    per_peer("link_queued_bytes", "Bulk bytes queued for a peer", Gauge, |peer| peer.queued_bytes as u64);
    per_peer("link_dropped_messages", "Messages to a peer that were dropped", Counter, |peer| peer.dropped);
}

#[cfg(test)]
mod tests {
    use millpond_core::id::NodeId;

    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;
    use crate::runtime::supervision::tests::test_tree;

    #[test]
    fn a_peer_that_never_connected_is_down() {
        let registry = Metrics::default();
        register(&registry, &PeerLinks::new(NodeId(1), &test_tree(false), &[(NodeId(2), "nowhere:1".to_owned())]));
        assert_scraped(&registry, &["millpond_link_up{peer=\"2\"} 0"]);
    }
}
