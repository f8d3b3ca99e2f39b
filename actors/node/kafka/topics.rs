//! Finds the records that the name of a topic or feed stands for.

use std::sync::Arc;

use millpond_core::cluster::Catalogue;
use millpond_core::id::RaftIndex;
use millpond_core::kafka::error::{ErrorCode, Refusal};
use millpond_core::kafka::topic::{Feed, Topic, check_name};
use millpond_core::query::budget;

use super::KafkaHandle;
use crate::context::compiled::{CompileError, ObjectKey, Room};

impl KafkaHandle {
    pub(super) async fn topic(&self, catalogue: &Catalogue, tenant: &str, name: &str) -> Result<Arc<Topic>, Refusal> {
        check_name(name)?;
        let unusable = |why| ErrorCode::KafkaStorageError.because(format!("cannot use the feed {name}: {why}"));
        match self.feed(catalogue, tenant, Feed::object_name(tenant, name)).await {
            Ok(feed) => Ok(feed.unwrap_or_else(|| Arc::new(Topic::labelled(name)))),
            // The refusal is logged, and the reason may quote the query.
            Err(CompileError::Invalid(_)) => Err(unusable("this build cannot run its query; replace it".to_owned())),
            Err(error) => Err(unusable(error.to_string())),
        }
    }

    async fn feed(
        &self,
        catalogue: &Catalogue,
        tenant: &str,
        name: String,
    ) -> Result<Option<Arc<Topic>>, CompileError> {
        let compiled = Arc::clone(&self.context.memory.compiled);
        compiled.feeds.sweep(catalogue.version::<Feed>(), |name| catalogue.version_of::<Feed>(name) > RaftIndex(0));
        let key = ObjectKey { tenant: tenant.to_owned(), version: catalogue.version_of::<Feed>(&name).0, name };
        // The quota bounds a feed, because only its parsed query is kept.
        if let Some(known) = compiled.feeds.get(&key, Room::Unlimited) {
            return known.map(Some);
        }
        let stored = catalogue.get::<Feed>(&key.name).map_err(|error| CompileError::Invalid(error.to_string()))?;
        let Some(query) = stored.map(|stored| stored.value.query) else { return Ok(None) };
        let parse = move || {
            budget::spend(2 * query.len()).map_err(|error| error.to_string())?;
            Feed::parse(&query).map(|logs| Topic { logs, is_feed: true })
        };
        let load = move || compiled.feeds.get_or_compile(key, Room::Unlimited, parse);
        self.context.env.compute_for(tenant, load).await.ok_or(CompileError::Panicked)?.map(Some)
    }
}
