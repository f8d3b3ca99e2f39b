//! Converts the configuration into the settings of `cluster::ClusterFormation`.

use millpond_core::cluster::{FormationSettings, SettingsFingerprint};
use millpond_core::config::ClusterSettingHash;

use crate::context::NodeContext;

pub fn settings(context: &NodeContext) -> FormationSettings {
    let cluster = &context.config().cluster;
    FormationSettings {
        node: context.env.node,
        initial: cluster.nodes.iter().map(|member| member.id).collect(),
        fingerprint: fingerprint(&cluster.setting_hashes()),
    }
}

/// Returns the hashes of the settings that nodes compare during the handshake.
fn fingerprint(prints: &[ClusterSettingHash]) -> SettingsFingerprint {
    let of = |lasting: bool| {
        let prints = prints.iter().filter(|print| print.lasting == lasting);
        prints.map(|print| (print.key.to_owned(), print.hash)).collect()
    };
    SettingsFingerprint { lasting: of(true), founding: of(false) }
}
