//! `millpond tier repair`: rebuilds the objects that the tier has lost.
//!
//! Only the cluster knows which bundles the tier must have: one that is missing may have expired or been rewritten to erase records. A
//! rebuilt file must have the hash that the cluster lists, or come from a backup made after the last erasure, so none brings records back.

mod bundle;
mod gaps;
mod index;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_actors::backup::store::BackupStore;
use millpond_actors::store_ownership::check::MARKERS_DIR;
use millpond_api::backup::{AcceptLossRequest, ShardTierReport};
use millpond_core::config::BackupStoreUrl;
use millpond_core::id::{ClusterId, ShardId};
use millpond_core::storage::tier::TieredBundle;
use millpond_core::time::to_rfc3339;
use millpond_store::{Store, StoreErrorKind, StoreOptions};

use self::bundle::{Findings, Stores};
use super::LISTING_TIMEOUT;
use super::backup::{ProgressReporter, store_argument};
use crate::cluster::Request;
use crate::cluster::admin::{ClusterChangeProgress, post_within, wait};
use crate::commands::{NodesArgs, fetch_json, pluralize};

/// How long the cluster may take to rewrite one bundle.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(1_800);
/// How long a network file system may hide a new marker from this host.
const MARK_TIMEOUT: Duration = Duration::from_secs(10);

/// Check and repair the tier, the object store that holds old segments
#[derive(ClapArgs, Debug)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Repair(RepairArgs),
}

/// Find the tier's missing and corrupt objects, and rebuild them from a backup
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond tier repair s3://bucket/tier --from s3://bucket/backups --dry-run
  millpond tier repair s3://bucket/tier --from s3://bucket/backups --missing-only

It asks the cluster which objects the tier must have, and downloads all of them with this shell's credentials. A segment is
rebuilt from a backup that has exactly the same file, and an index from its segments. The nodes need no restart.
After `millpond recover`, it also copies what the old cluster has left in the tier.

Exit codes: 0 the tier is intact or was repaired, 1 failure, unrecoverable records or damage found by --dry-run, 2 usage error."#)]
struct RepairArgs {
    /// Path or URL of the tier
    #[arg(value_name = "URL", value_parser = store_argument)]
    url: BackupStoreUrl,
    /// Path or URL of a backup store; may be repeated. Without it, only indexes and filters can be rebuilt
    #[arg(long, value_name = "URL", value_parser = store_argument)]
    from: Vec<BackupStoreUrl>,
    /// File with the master keys, if the nodes have one
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Report what would be rebuilt, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Download only the bundles that lack an object; this is quick, but does not find corruption in the others
    #[arg(long)]
    missing_only: bool,
    /// Give up the records that cannot be rebuilt, for good, so that queries, backups and deletes work again
    #[arg(long, conflicts_with = "dry_run")]
    accept_data_loss: bool,
    #[command(flatten)]
    nodes: NodesArgs,
}

pub(crate) async fn run(Args { command: Command::Repair(args) }: Args) -> Result<ExitCode> {
    let first = prepare(&args, if args.dry_run { "check" } else { "change" }).await?;
    let stores = open(&args, &first).await?;
    let mut bundles = Vec::new();
    for shard in (0..first.shards).map(ShardId) {
        bundles
            .extend(listing(&args.nodes, shard).await?.bundles.into_iter().map(|entry| TieredBundle { shard, entry }));
    }
    let mut progress = ProgressReporter::new("tier repair");
    let outcome = repair_all(&args, &stores, &bundles, &mut progress).await;
    progress.end();
    let (rebuilt, lost) = outcome?;
    let (checked, objects) = (pluralize(bundles.len() as u64, "bundles"), pluralize(rebuilt, "objects"));
    match (rebuilt, lost) {
        (0, None) if args.missing_only => say!("checked {checked}: no object is missing")?,
        (0, None) => say!("checked {checked}: the tier is intact")?,
        _ if args.dry_run => say!("checked {checked}: {objects} can be rebuilt; nothing was written")?,
        _ => say!("checked {checked}: rebuilt {objects}")?,
    }
    if let Some(lost) = lost {
        let records = pluralize(lost, "records");
        ensure!(
            args.accept_data_loss,
            "{records} cannot be recovered; try another backup store with --from{}, or give them up with --accept-data-loss",
            known_stores(&first)
        );
        say!("gave up at most {records}")?;
    }
    Ok(if args.dry_run && rebuilt > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Asks the node whether the tier may be repaired, and by which marker it is recognized. A dry run is only warned.
async fn prepare(args: &RepairArgs, usage: &str) -> Result<ShardTierReport> {
    let path = format!("/api/v1/shards/0/tier?repair={usage}");
    let report: ShardTierReport = args.nodes.connect(LISTING_TIMEOUT)?.json(&Request::get(&path)).await?;
    match report.refusal.as_ref().filter(|_| report.url.is_some()) {
        Some(why) if args.dry_run => eprintln!("warning: {why}"),
        Some(why) => bail!("{why}"),
        None => {}
    }
    Ok(report)
}

fn known_stores(report: &ShardTierReport) -> String {
    let stores = report.backup_stores.join(", ");
    if stores.is_empty() { stores } else { format!(" (the cluster knows {stores})") }
}

async fn listing(nodes: &NodesArgs, shard: ShardId) -> Result<ShardTierReport> {
    fetch_json(nodes, &format!("/api/v1/shards/{}/tier", shard.0)).await
}

/// Has the cluster replace a bundle with what is left of it.
async fn give_up(
    RepairArgs { nodes, from, .. }: &RepairArgs,
    TieredBundle { shard, entry }: &TieredBundle,
) -> Result<()> {
    let searched_backups = from.iter().map(ToString::to_string).collect();
    let request = AcceptLossRequest { shard: shard.0, bundle: entry.dir(), searched_backups };
    post_within(LISTING_TIMEOUT, nodes, "/api/v1/stores/accept-loss", &serde_json::to_value(request)?).await?;
    let replaced = async || {
        Ok(if listing(nodes, *shard).await?.bundles.contains(entry) {
            ClusterChangeProgress::Wait(format!(
                "the leader of {shard} is rewriting a bundle; `millpond status` there shows any error"
            ))
        } else {
            ClusterChangeProgress::Done(String::new())
        })
    };
    wait(Some(REWRITE_TIMEOUT), replaced).await.map(drop)
}

/// Returns true if a store has no key ring, and only markers in plaintext. One that has merely lost its key ring has encrypted ones.
async fn is_marked_without_key(store: &Store) -> Result<bool> {
    let markers = if store.master_keys().await?.is_empty() { store.list(MARKERS_DIR).await? } else { Vec::new() };
    for marker in &markers {
        match store.get(&format!("{MARKERS_DIR}/{}", marker.name)).await {
            Err(error) if error.kind() == StoreErrorKind::Key => return Ok(false),
            // A node has just replaced it.
            Err(error) if error.kind() == StoreErrorKind::Missing => {}
            outcome => drop(outcome?),
        }
    }
    Ok(!markers.is_empty())
}

async fn open(args: &RepairArgs, report: &ShardTierReport) -> Result<Stores> {
    let cluster = ClusterId(u128::from_str_radix(&report.cluster, 16).context("unexpected response")?);
    let used = report.url.as_deref().context("the cluster has no tier")?;
    let open = |key_file| Store::open(args.url.as_str(), StoreOptions { key_file, ..StoreOptions::default() });
    let mut tier = open(args.key_file.clone())?;
    // A shared directory may have another path on this host, but a mistyped URL or a mount point must not get a copy of the whole tier.
    let is_tier = used == args.url.as_str() || !tier.list(&report.cluster).await?.is_empty();
    ensure!(is_tier, "{} has no object of this cluster, whose tier is {used}", args.url);
    if args.dry_run && !args.url.is(used) {
        eprintln!("warning: the cluster's tier is {used}; if {} is a copy, only the copy is checked", args.url);
    }
    let has = async |marker: &Option<String>| {
        let Some((dir, name)) = marker.as_deref().and_then(|marker| marker.rsplit_once('/')) else { return Ok(false) };
        anyhow::Ok(tier.list(dir).await?.iter().any(|object| object.name == name))
    };
    let why = format!(
        "{} lacks the marker that the node sees in {used}. Mount the tier here, or correct the URL or --node",
        args.url
    );
    let is_same = async || {
        // The marker moves on with every change, so the node is asked again.
        let is_same = has(&report.marker).await? || has(&prepare(args, "check").await?.marker).await?;
        Ok(if is_same { ClusterChangeProgress::Done(String::new()) } else { ClusterChangeProgress::Wait(why.clone()) })
    };
    if report.marker.is_some() && !has(&report.marker).await? {
        wait(Some(MARK_TIMEOUT), is_same).await?;
    }
    for key in tier.undone_keys().await? {
        eprintln!(
            "warning: `millpond key undo` has given up master key {key}, so its objects look lost. If any node has that key, use its key \
             file before you give up records"
        );
    }
    // The nodes could not read it if a repair encrypted it.
    if is_marked_without_key(&open(None)?).await? {
        tier = open(None)?;
    }
    let backups =
        args.from.iter().map(|url| BackupStore::open(url, args.key_file.clone())).collect::<Result<_, _>>()?;
    let is_searched = |known: &String| args.from.iter().any(|url| url.is(known));
    let stores = Stores {
        cluster,
        predecessors: report.predecessors.clone(),
        tier,
        backups,
        is_dry_run: args.dry_run,
        is_giving_up: args.accept_data_loss && report.backup_stores.iter().all(is_searched),
    };
    for (url, backups) in args.from.iter().zip(&stores.backups) {
        if stores.has_backups(backups, report.backup_stores.iter().any(|known| url.is(known))).await? {
            continue;
        }
        let why = format!(
            "{url} has no backups of this cluster; check its mount and --from{}. If they are lost, leave out --from",
            known_stores(report)
        );
        ensure!(!args.accept_data_loss, "{why}");
        eprintln!("warning: {why}");
    }
    Ok(stores)
}

/// Returns the number of rebuilt objects, and that of unrecoverable records if a bundle is beyond repair.
async fn repair_all(
    args: &RepairArgs,
    stores: &Stores,
    bundles: &[TieredBundle],
    progress: &mut ProgressReporter,
) -> Result<(u64, Option<u64>)> {
    let all = bundles.iter().map(|bundle| bundle.meta().span.bytes).sum();
    let (mut bytes, mut rebuilt, mut lost) = (0, 0, None);
    for bundle in bundles {
        progress.show(bytes, all, &bundle.shard.to_string());
        bytes += bundle.meta().span.bytes;
        if args.missing_only && stores.has_all_objects(bundle).await? {
            continue;
        }
        let before = listing(&args.nodes, bundle.shard).await?;
        if !before.bundles.contains(&bundle.entry) {
            continue;
        }
        let findings = stores.repair(bundle, &before.erased).await?;
        if findings == Findings::default() {
            continue;
        }
        let after = listing(&args.nodes, bundle.shard).await?;
        // The cluster may have removed the bundle meanwhile, or erased records that were just put back.
        let is_listed = after.bundles.contains(&bundle.entry);
        if !is_listed || findings.is_beyond_repair && after.erased != before.erased {
            stores.remove(&findings.rebuilt).await?;
            ensure!(!is_listed, "a delete request has finished during the repair; run it again");
            continue;
        }
        for object in &findings.rebuilt {
            progress.println(&format!("{} {object}", if args.dry_run { "would rebuild" } else { "rebuilt" }));
            rebuilt += 1;
        }
        for (span, why) in &findings.lost {
            let (earliest, latest) = (to_rfc3339(span.min_timestamp), to_rfc3339(span.max_timestamp));
            let (shard, from, to) = (bundle.shard.0, span.from, span.to);
            progress.println(&format!(
                "cannot recover shard {shard}, offsets {from} to {to}, {earliest} to {latest}: {why}"
            ));
        }
        if !findings.is_beyond_repair {
            continue;
        }
        *lost.get_or_insert(0) += findings.lost.iter().map(|(span, _)| span.summary().rows).sum::<u64>();
        if args.accept_data_loss {
            give_up(args, bundle).await?;
        } else {
            let (shard, dir) = (bundle.shard, bundle.entry.dir());
            progress.println(&format!("{shard}: --accept-data-loss replaces {dir} with the records that were found"));
        }
    }
    Ok((rebuilt, lost))
}
