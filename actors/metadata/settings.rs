//! Converts the configuration into the settings of `cluster::Formation`.

use millpond::cluster::{Fingerprint, Settings};
use millpond::config::KeyPrint;

use crate::site::Site;

pub fn settings(site: &Site) -> Settings {
    let cluster = &site.config.cluster;
    Settings {
        node: site.env.node,
        initial: cluster.nodes.iter().map(|member| member.id).collect(),
        fingerprint: fingerprint(&cluster.key_prints()),
    }
}

/// Returns the hashes of the settings that nodes compare during the handshake.
fn fingerprint(prints: &[KeyPrint]) -> Fingerprint {
    let of = |lasting: bool| {
        let prints = prints.iter().filter(|print| print.lasting == lasting);
        prints.map(|print| (print.key.to_owned(), print.hash)).collect()
    };
    Fingerprint { lasting: of(true), founding: of(false) }
}
