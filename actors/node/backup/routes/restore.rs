//! `POST /api/v1/restore/steps`: the steps of a restore other than storing records. Each step is idempotent and audited.
//!
//! `/api/v1/restore/progress` keeps the progress of restores, so that they need not write to the backup store.
//!
//! A restore sets the limits and tokens of any tenant, so it needs an unrestricted admin.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::restore::{
    RESTORE_PROGRESS_PATH, RESTORE_STEPS_PATH, RestoreStep, RestoreStepReport, RestoreStepRequest, RestoredToken,
};
use millpond_core::access::TenantLimits;
use millpond_core::backup::wire::ExtendedRequest;
use millpond_core::backup::{RestoreHistory, RestoreOrigin, RestoreProgress, SavedDelete, ancestors, is_backup_id};
use millpond_core::cluster::{ClusterCommand, ClusterState};
use millpond_core::config::BackupStoreUrl;
use millpond_core::consumer::SavedGroup;
use millpond_core::id::{ClusterId, ClusterVersion, NodeId, ShardId};
use millpond_core::kafka::groups::GroupOffsets;
use millpond_core::kafka::offset_base::RepeatedOffsets;
use millpond_core::limits;
use tokio::time::timeout;

use crate::backup::claims;
use crate::backup::{locations, peer, source_tier};
use crate::context::NodeContext;
use crate::http::common::body::read_json_limited;
use crate::http::common::params::RequestParams;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::kafka::{GroupChange, KafkaHandle};
use crate::metadata::catalogue::{change_catalogue, record_settings, settle_rules};
use crate::metadata::routes::catalogue::{audited, unavailable, upgraded_cluster};
use crate::metadata::routes::cluster::forward_command;
use crate::status::remote::lagging_nodes;
use crate::tier::{FormerTier, directory_url};

pub fn routes(context: NodeContext, kafka: KafkaHandle) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, context)
        .post(RESTORE_STEPS_PATH, RequiredAccess::ADMIN, move |context, request| step(context, kafka.clone(), request))
        .get(RESTORE_PROGRESS_PATH, RequiredAccess::ADMIN, history)
        .post(RESTORE_PROGRESS_PATH, RequiredAccess::ADMIN, save_progress)
        .build()
}

async fn history(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let params = RequestParams::from_query(request.uri().query())?;
    let ids = params.get("source").into_iter().flat_map(|ids| ids.split(','));
    let family: Result<Vec<_>, _> = ids.map(|id| u128::from_str_radix(id, 16).map(ClusterId)).collect();
    let family = family.map_err(|_| RequestError::bad_request("`source` is not a list of cluster ids"))?;
    let source_tier = source_tier::find(&context, &family).await;
    let cluster = upgraded_cluster(&context, ClusterVersion::RECOVERY, "records of restores").await?;
    let restores = cluster.catalogue().all::<RestoreProgress>().map_err(unavailable)?;
    let ancestors = ancestors(cluster.catalogue()).map_err(unavailable)?.iter().map(ToString::to_string).collect();
    let restores = restores.into_iter().map(|restore| restore.value).collect();
    let requests = cluster.catalogue().all().map_err(unavailable)?.into_iter();
    let deletes = requests.filter_map(|request| Some(SavedDelete::new(cluster.id()?, request))).collect();
    Ok(json(StatusCode::OK, &RestoreHistory { restores, ancestors, deletes, source_tier }))
}

async fn save_progress(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let mut progress: RestoreProgress = read_json_limited(request, limits::CATALOGUE_OBJECT_BYTES_RAISED_MAX).await?;
    if !is_backup_id(&progress.backup) {
        return Err(RequestError::bad_request("`backup` is not a backup id"));
    }
    let cluster = upgraded_cluster(&context, ClusterVersion::RECOVERY, "records of restores").await?;
    let (name, catalogue) = (progress.backup.clone(), cluster.catalogue());
    let routing = context.config().cluster.routing;
    let began_with = catalogue.get::<RestoreProgress>(&name).map_err(unavailable)?.map(|known| known.value);
    // Offsets rise only once the settings are in place, which include the consumer groups.
    let inherits = progress.limits && began_with.as_ref().is_none_or(|known| !known.limits);
    if let Some(old) = began_with.filter(|it| !it.finished).and_then(|it| it.routing).filter(|old| *old != routing) {
        let why = format!(
            "this restore began with `routing = \"{}\"`, and would store records twice with another. Set it back until the restore is done",
            old.name()
        );
        return Err(RequestError::new(StatusCode::CONFLICT, why));
    }
    progress.routing = Some(routing);
    // Records are spread anew, and senders may add theirs, so only the end shows whether every shard keeps to its share.
    if !progress.finished {
        record_settings(&context, |settings| settings.size_limit_change(true)).await.map_err(unavailable)?;
    }
    let mut commands = Vec::new();
    if let Some(origin) = progress.origin.as_ref().filter(|_| inherits) {
        commands = inherit(&context, &cluster, origin, &name).await?;
    }
    for command in commands.into_iter().chain([catalogue.put(&name, &progress)]) {
        change_catalogue(&context, command).await.map_err(unavailable)?;
    }
    // Only now may a former tier be removed without a loss.
    if let Some(origin) = progress.origin.as_ref().filter(|_| progress.finished && progress.lost == 0) {
        let formers = catalogue.all::<FormerTier>().map_err(unavailable)?;
        for former in formers.iter().filter(|former| former.value.ends.is_empty() && origin.covers(&former.value.url)) {
            let covered = former.replace(&FormerTier { ends: origin.ends.clone(), ..former.value.clone() });
            change_catalogue(&context, covered).await.map_err(unavailable)?;
        }
    }
    Ok(audited(&serde_json::json!({ "done": true }), format!("restore of backup {name}: saved its progress")))
}

/// Returns the commands that record where else the records of a restore are, and that put Kafka's offsets above the old ones.
async fn inherit(
    context: &NodeContext,
    cluster: &ClusterState,
    origin: &RestoreOrigin,
    backup: &str,
) -> Result<Vec<ClusterCommand>, RequestError> {
    let (catalogue, history) = (cluster.catalogue(), origin.history.clone().unwrap_or_default());
    // An older backup does not name its tier, which is likely this cluster's.
    let guess = context.tier.url().map(|url| directory_url(&url, ClusterId(origin.cluster)));
    let mut tiers: BTreeSet<String> =
        history.tiers.into_iter().chain(origin.later_tiers.clone()).chain(guess).collect();
    tiers.retain(|url| Some(url) != context.tier.directory_url().as_ref());
    let mut commands: Vec<_> = tiers.into_iter().filter_map(|url| FormerTier::at(url).record(catalogue)).collect();
    let stores = history.backup_stores.into_iter().chain(origin.later_stores.clone()).chain([origin.store.clone()]);
    for store in stores.collect::<BTreeSet<_>>() {
        let store = BackupStoreUrl::try_from(store).map_err(RequestError::bad_request)?;
        claims::expect_backup(context, &store, backup, store.is(&origin.store)).await.map_err(unavailable)?;
        commands.extend(locations::record_origin(context, cluster, store).map_err(unavailable)?);
    }
    commands.push(RepeatedOffsets(None).store(catalogue));
    commands.extend(origin.offset_base(context.now()).raise(catalogue).map_err(unavailable)?);
    Ok(commands)
}

async fn step(context: NodeContext, kafka: KafkaHandle, request: Request) -> Result<Response, RequestError> {
    let RestoreStepRequest { backup, step } = read_json_limited(request, limits::RESTORE_ACCESS_BYTES_MAX).await?;
    if !is_backup_id(&backup) {
        return Err(RequestError::bad_request("`backup` is not a backup id"));
    }
    let mut report = RestoreStepReport::default();
    let action = match step {
        RestoreStep::Begin => "started".to_owned(),
        RestoreStep::Resume { since } => check_keys(&context, since).await.map(|()| "resumed".to_owned())?,
        RestoreStep::Limits(tenants) => {
            set_limits(&context, &tenants).await?;
            format!("set limits for {}", tenants.into_keys().collect::<Vec<_>>().join(", "))
        }
        RestoreStep::Groups(groups) => {
            add_groups(&context, &kafka, &groups, &mut report).await?;
            format!("restored {} consumer groups", groups.len() - report.refused.len())
        }
        RestoreStep::Waits(waits) => {
            upgraded_cluster(&context, ClusterVersion::RECOVERY, "waits of retention rules").await?;
            match waits {
                Some(waits) => record_settings(&context, |settings| Ok(settings.continue_waits(&waits))).await?,
                None => settle_rules(&context).await?,
            }
            "took over the waits of its retention rules".to_owned()
        }
        RestoreStep::Seal => {
            upgraded_cluster(&context, ClusterVersion::RECOVERY, "seals by a restore").await?;
            for shard in (0..context.state.shards().count()).map(ShardId) {
                peer::ask_leader::<()>(&context, shard, ExtendedRequest::Seal).await.map_err(unavailable)?;
            }
            "sealed a day of records".to_owned()
        }
        RestoreStep::End { records } => {
            if context.state.cluster().version() >= ClusterVersion::RECOVERY {
                report.warnings = end(&context, records).await?;
            }
            format!("stored all {records} records")
        }
        RestoreStep::Tokens(tokens) => {
            format!("restored tokens: {}", add_tokens(&context, tokens, &mut report).await?.join(", "))
        }
    };
    Ok(audited(&report, format!("restore of backup {backup}: {action}")))
}

/// Fails if a shard may have evicted an idempotency key that it got at or after `since`.
async fn check_keys(context: &NodeContext, since: i64) -> Result<(), RequestError> {
    upgraded_cluster(context, ClusterVersion::RECOVERY, "checks of a resumed restore").await?;
    for shard in (0..context.state.shards().count()).map(ShardId) {
        let complete = peer::ask_leader::<Option<u64>>(context, shard, ExtendedRequest::KeysCompleteSince);
        if complete.await.map_err(unavailable)? > Some(since.unsigned_abs() / 1_000_000) {
            let why = format!(
                "{shard} has got so many other requests that it may no longer deduplicate what this restore already stored. Restore \
                 into a new cluster, or pass --accept-duplicates"
            );
            return Err(RequestError::new(StatusCode::CONFLICT, why));
        }
    }
    Ok(())
}

/// Records how far consumers repeat messages. Ends the wait of `retention.bytes` if it would drop nothing; otherwise it waits like a
/// stricter limit. Returns the warnings.
async fn end(context: &NodeContext, restored: u64) -> Result<Vec<String>, RequestError> {
    let (initial, mut families) = (context.state.shards().initial_count(), BTreeMap::<_, u64>::new());
    let (mut dropped, mut ends, mut warnings) = (0, Vec::new(), Vec::new());
    for shard in (0..context.state.shards().count()).map(ShardId) {
        let size = peer::ask_leader::<(u64, u64, u64)>(context, shard, ExtendedRequest::Size);
        let (bytes, first, next) = size.await.map_err(unavailable)?;
        *families.entry(shard.0 % initial).or_default() += bytes;
        dropped += first;
        ends.push(next);
    }
    let (stored, cluster) = (ends.iter().sum::<u64>(), context.current_cluster().await.map_err(unavailable)?);
    change_catalogue(context, RepeatedOffsets(Some(ends)).store(cluster.catalogue())).await.map_err(unavailable)?;
    let Some(limit) = context.strictest_retention().bytes else { return Ok(warnings) };
    let needed = families.into_values().max().unwrap_or(0).saturating_mul(initial.into());
    record_settings(context, |settings| settings.size_limit_change(needed > limit.0)).await.map_err(unavailable)?;
    if dropped > 0 {
        warnings.push(format!(
            "retention has already dropped {dropped} of this cluster's {stored} records. If the backup's are among them and are needed, \
             restore into a new cluster with higher limits"
        ));
    }
    if needed > limit.0 {
        warnings.push(format!(
            "a shard has more than its share of `retention.bytes`, {limit}, and drops what it stored first from {}, or sooner if full \
             disks stop writes. To keep what it has, raise the limit to more than {} MiB before then",
            context.end_of_wait(context.settings().restart_time()),
            needed.div_ceil(1 << 20)
        ));
    }
    if stored > restored {
        warnings.push(format!(
            "senders or the audit log have stored {} other records, which `retention.bytes` will drop before the older ones that were \
             restored after them. Back up soon if they are needed",
            stored - restored
        ));
    }
    Ok(warnings)
}

fn check_batch(items: usize) -> Result<(), RequestError> {
    let most = limits::RESTORE_ACCESS_BATCH;
    if items <= most {
        Ok(())
    } else {
        Err(RequestError::bad_request(format!("a step may have at most {most} tenants, tokens or groups")))
    }
}

/// Adds tokens and returns the names of those that were added. A rejected token, such as one with a duplicate name, does not stop the
/// others.
async fn add_tokens(
    context: &NodeContext,
    tokens: Vec<RestoredToken>,
    report: &mut RestoreStepReport,
) -> Result<Vec<String>, RequestError> {
    check_batch(tokens.len())?;
    let mut added = Vec::new();
    for RestoredToken { sha256: hash, token } in tokens {
        let name = token.name.clone();
        match forward_command(context, ClusterCommand::CreateToken { hash, token }, &[]).await {
            Ok(_) => added.push(name),
            Err(refused) if refused.status == StatusCode::CONFLICT => {
                drop(report.refused.insert(name, refused.message))
            }
            Err(refused) => return Err(refused),
        }
    }
    Ok(added)
}

async fn add_groups(
    context: &NodeContext,
    kafka: &KafkaHandle,
    groups: &[SavedGroup],
    report: &mut RestoreStepReport,
) -> Result<(), RequestError> {
    check_batch(groups.len())?;
    let cluster = upgraded_cluster(context, ClusterVersion::RECOVERY, "restored consumer groups").await?;
    for saved in groups {
        let offsets = GroupOffsets::at_start(saved, cluster.total_shards(), context.now());
        if kafka.restore_group(offsets).await.map_err(unavailable)? == GroupChange::NoRoom {
            let why = "its offsets exceed the limits, so free room with `millpond group delete`, and start it with `auto.offset.reset=earliest`";
            report.refused.insert(format!("{}/{}", saved.tenant, saved.name), why.to_owned());
        }
    }
    Ok(())
}

async fn set_limits(context: &NodeContext, tenants: &BTreeMap<String, TenantLimits>) -> Result<(), RequestError> {
    check_batch(tenants.len())?;
    for (tenant, limits) in tenants {
        forward_command(context, ClusterCommand::SetTenant { tenant: tenant.clone(), limits: Some(*limits) }, &[])
            .await?;
    }
    if tenants.values().all(|limits| limits.retention_seconds.is_none()) {
        return Ok(());
    }
    // Each node hides expired records using its own copy of the tenants' retention settings, so all nodes must apply the restored settings
    // before any record is restored.
    let lag_error = |node: NodeId| {
        let why = format!("node {node} has not applied the retention of the restored tenants: start it, or remove it");
        RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why)
    };
    let mut known = context.state.cluster().subscribe();
    let applied = known.wait_for(|cluster| {
        tenants.iter().all(|(tenant, limits)| cluster.access().tenants().get(tenant) == Some(limits))
    });
    let cluster = match timeout(limits::ACCESS_APPLIED_WITHIN, applied).await {
        Ok(Ok(cluster)) => cluster.clone(),
        Ok(Err(_)) | Err(_) => return Err(lag_error(context.env.node)),
    };
    lagging_nodes(context, &cluster).await.first().map_or(Ok(()), |node| Err(lag_error(*node)))
}
