//! The service that tiers old segments and carries out delete requests.

use super::job::spec;
use super::report::{GetStorageReport, ProbeTier};
use super::{SUPERVISOR, StorageHandle, metrics};
use crate::deletes::coordinator::Coordinator;
use crate::deletes::eraser::Eraser;
use crate::deletes::missed::MissedDeletes;
use crate::deletes::purger::Purger;
use crate::peers::call::serve_either;
use crate::peers::links::RpcMethod;
use crate::runtime::supervision::ChildSpec;
use crate::service::NodeService;
use crate::store_ownership::spare_keys::SpareKeys;
use crate::tier::jobs::describer::Describer;
use crate::tier::jobs::tierer::Tierer;
use crate::tier::jobs::watcher::Watcher;

pub fn service(storage: &StorageHandle) -> NodeService {
    metrics::register(storage);
    let jobs = storage.clone();
    NodeService::new(SUPERVISOR)
        .supervisor(&storage.context, move || children(&jobs))
        .routes(crate::deletes::routes::routes(storage.clone()))
        .routes(crate::store_ownership::routes::routes(storage.clone()))
        .peer_method(RpcMethod::Storage, storage, serve_either::<GetStorageReport, ProbeTier>)
}

fn children(storage: &StorageHandle) -> Vec<ChildSpec> {
    let mut jobs = vec![
        spec::<Tierer>(storage, "tierer"),
        spec::<Describer>(storage, "describer"),
        spec::<Eraser>(storage, "eraser"),
        spec::<Purger>(storage, "purger"),
        spec::<Coordinator>(storage, "deletes"),
        spec::<Watcher>(storage, "watcher"),
        spec::<MissedDeletes>(storage, "missed-deletes"),
    ];
    if storage.context.config().node.encryption.key_file.is_some() {
        jobs.push(spec::<SpareKeys>(storage, "keys"));
    }
    jobs
}
