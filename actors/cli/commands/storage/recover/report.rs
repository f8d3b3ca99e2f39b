//! The report of `millpond recover`: what is kept, what may be missing, and what to do next.

use std::fmt::Display;
use std::io;

use anyhow::Result;
use millpond_actors::recovery::RecoveryPlan;
use millpond_core::cluster::{ClusterState, Recovery};
use millpond_core::entry::SegmentMeta;
use millpond_core::id::{ClusterVersion, ShardId};
use millpond_core::kafka::groups::GroupOffsets;
use millpond_core::rules::stored::StoredGroup;
use millpond_core::time::to_rfc3339;

use crate::commands::{TextStyle, human_bytes, pluralize};
use crate::output::table::{ColumnAlignment, Table};

pub(super) fn show(plan: &RecoveryPlan) -> Result<()> {
    say!("cluster    {}", plan.predecessor())?;
    say!("surviving  nodes: {}", listed(plan.surviving_nodes()))?;
    say!("lost       nodes: {}\n", listed(plan.lost_nodes().into_keys()))?;
    shards(plan)?.print_styled()?;
    sections([kept(plan), missing(plan), warnings(plan)])
}

pub(super) fn sections(sections: [Vec<String>; 3]) -> Result<()> {
    for (heading, lines) in ["Kept", "May be missing", "Warnings"].into_iter().zip(sections) {
        say!("\n{heading}:")?;
        for line in lines {
            say!("  - {}", TextStyle::stdout().sanitize(&line))?;
        }
    }
    Ok(())
}

pub(super) fn listed(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}

fn shards(plan: &RecoveryPlan) -> Result<Table> {
    let numbers =
        ["shard", "from node", "records", "unconfirmed", "known missing"].map(|title| (title, ColumnAlignment::Right));
    let mut table = Table::new(numbers.into_iter().chain([("last write", ColumnAlignment::Left)]));
    let earlier = plan.cluster.catalogue().recoveries()?;
    for shard in &plan.shards {
        let (state, end) = (&shard.state, shard.state.next_offset.0);
        let time = i64::try_from(state.time).ok().filter(|time| *time > 0).map(|time| time.saturating_mul(1_000_000));
        let damaged = shard.files.damaged.iter().map(|segment| segment.lost).sum();
        table.push([
            state.shard.0.to_string(),
            listed(shard.source.map(|source| plan.identities[source].node)),
            records(&earlier, state.shard, state.first_offset.0, end).saturating_sub(damaged).to_string(),
            shard.unconfirmed.to_string(),
            records(&earlier, state.shard, end, shard.reached).to_string(),
            listed(time.map(to_rfc3339)),
        ]);
    }
    Ok(table)
}

/// Counts the offsets `from..to` that no earlier recovery skipped.
fn records(earlier: &[Recovery], shard: ShardId, from: u64, to: u64) -> u64 {
    let gaps = earlier.iter().filter_map(|recovery| Some((*recovery.ends.get(shard.0 as usize)?, recovery.resumed)));
    gaps.fold(to.saturating_sub(from), |count, (start, end)| {
        count.saturating_sub(end.min(to).saturating_sub(start.max(from)))
    })
}

fn kept(plan: &RecoveryPlan) -> Vec<String> {
    let catalogue = plan.cluster.catalogue();
    let counts = [
        (plan.cluster.access().tokens.len(), "tokens"),
        (catalogue.list::<StoredGroup>("").count(), "rule groups"),
        (catalogue.list::<GroupOffsets>("").count(), "consumer groups"),
    ];
    let mut lines = vec![
        format!(
            "The records above. Unconfirmed ones may not have been acknowledged. New records begin at offset {}.",
            plan.resumed
        ),
        format!(
            "{}, and the tenant limits, pipelines and feeds.",
            listed(counts.map(|(count, what)| pluralize(count as u64, what)))
        ),
    ];
    for delete in &plan.deletes {
        let (id, tenant, stage) = (&delete.id, &delete.request.tenant, delete.request.stage.name());
        let origin = if delete.version.is_none() { ", which only a store knew" } else { "" };
        lines.push(format!("Delete request {id} of tenant {tenant} ({stage}){origin}."));
    }
    if let Some(tier) = &plan.tier {
        let (objects, bytes) = (pluralize(tier.copies.len() as u64, "objects"), human_bytes(tier.bytes()));
        lines.push(format!("The tier, of which {objects} ({bytes}) must be copied within {}.", tier.url()));
    }
    lines
}

fn period(span: &SegmentMeta) -> String {
    format!("from {} to {}", to_rfc3339(span.min_timestamp), to_rfc3339(span.max_timestamp))
}

fn missing(plan: &RecoveryPlan) -> Vec<String> {
    let mut lines = vec![
        "Records that the lost nodes acknowledged after a shard's last write above.".to_owned(),
        "Their latest changes to tokens, limits, rules, pipelines, feeds, committed offsets and delete requests."
            .to_owned(),
    ];
    for shard in &plan.shards {
        let id = shard.state.shard;
        if shard.source.is_none() {
            let but = if shard.state.tier.is_empty() {
                "so it starts empty"
            } else {
                "so it starts with its tiered records only"
            };
            lines.push(format!("All records of {id}: no replica survives, {but}."));
        }
        if shard.expired > 0 || shard.has_expired_files {
            let (first, records) = (shard.state.first_offset, pluralize(shard.expired, "sealed records"));
            lines.push(format!(
                "Everything of {id} below offset {first} ({records}): the tier has dropped it or has a gap after it, as after retention."
            ));
        }
        for node in shard.unreadable.iter().map(|number| plan.identities[*number].node) {
            lines.push(format!("What only node {node} had of {id}: its snapshot is damaged or missing."));
        }
        for damaged in &shard.files.damaged {
            let (records, name) = (pluralize(damaged.lost, "records"), damaged.meta.name());
            lines.push(format!("{records} of {id} {}: {name} is damaged.", period(&damaged.meta)));
        }
    }
    if plan.is_tier_unread {
        lines.push("Tiered records that the survivors do not list, because the tier cannot be read. No later repair finds them.".to_owned());
    }
    for (shard, span) in plan.tier.iter().flat_map(|tier| &tier.incomplete) {
        let advice = "Unless they have expired by age, queries of that time fail until `millpond tier repair URL` rebuilds them \
                      (--from) or gives them up (--accept-data-loss)";
        lines.push(format!("Records of {shard} {}: the tier lacks their objects. {advice}.", period(span)));
    }
    if let Some(tier) = plan.tier.as_ref().filter(|tier| tier.unknown > 0) {
        let objects = pluralize(tier.unknown as u64, "objects");
        lines.push(format!(
            "Records in {objects} of the tier that no survivor lists. The objects are kept, but not read."
        ));
    }
    for (url, id) in plan.backups.iter().filter_map(|found| Some((&found.url, found.newer.as_ref()?))) {
        lines.push(format!("Records that backup {id} in {url} has. Consider `millpond restore` instead."));
    }
    lines
}

fn warnings(plan: &RecoveryPlan) -> Vec<String> {
    let mut lines = vec![
        "Revoked tokens may be valid again. Check `millpond token list` before you let clients in.".to_owned(),
        "Deleted records return if neither a survivor nor a store has the request. Check `millpond delete list`."
            .to_owned(),
    ];
    if plan.highest_fence() > plan.cluster.applied() {
        lines.push(
            "A shard shows that a delete request was made or changed after the surviving cluster state.".to_owned(),
        );
    }
    let missed = plan.missed_deletes.iter().map(|saved| saved.summary().trim_start().to_owned());
    lines.extend(missed.map(|request| format!("The survivors may have the erased records of request {request}.")));
    if plan.is_tier_unread {
        lines.push("The delete requests in the tier are applied only once the node can read it.".to_owned());
    }
    lines.extend(plan.skipped_backups.iter().map(|url| format!("The delete requests in {url} are not applied.")));
    if let Some((url, old)) = plan.tier_url.as_ref().zip(plan.old_tier.as_ref()) {
        if plan.tier.is_none() {
            lines.push(format!("Queries of tiered records fail until `millpond tier repair {url}` has copied them."));
        }
        lines
            .push(format!("Deletes and retention no longer reach {old}. `millpond store adopt {old}` has it removed."));
    }
    if let Some(name) = plan.aside() {
        lines.push(format!(
            "The old files stay in {name} in the data directory. No delete finishes until you remove it."
        ));
    }
    let (old, new) = (plan.cluster.version(), ClusterVersion::RECOVERY);
    if old < new {
        lines.push(format!(
            "The cluster version rises from {old} to {new}, so older builds cannot run the new cluster."
        ));
    }
    lines
}

pub(super) fn next_steps(cluster: &ClusterState) -> io::Result<()> {
    say!(
        "\nrecovered: node {} is the only node of cluster {}, and has the only copy of its records

Next:
  1. Change `cookie` in the cluster file, so that old nodes cannot connect. Keep clients away from them.
  2. Start this node. Check `millpond token list` and `millpond delete list`.
  3. Start the other nodes with empty data directories, and add each with `millpond node add`.
  4. Make a backup.",
        listed(cluster.current_nodes()),
        listed(cluster.id()),
    )
}
