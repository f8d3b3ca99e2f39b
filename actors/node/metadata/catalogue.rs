//! Changes objects in the catalogue. A command names the version that it replaces, so concurrent changes never overwrite each other.

use std::sync::Arc;

use millpond_core::class::ErrorClass;
use millpond_core::cluster::{ClusterCommand, ClusterState, UndecodableObject};

use super::propose::{ProposeError, propose_command};
use crate::context::messages::append::MetadataOutcome;
use crate::context::retention_policy::settled::{Recorder, Settings};
use crate::context::{MetadataUnreachable, NodeContext};

/// How often an update is tried while others change the same object.
const ATTEMPTS: usize = 5;

#[derive(Debug, thiserror::Error)]
pub enum CatalogueError {
    #[error(transparent)]
    Unreachable(#[from] MetadataUnreachable),
    /// The change may still have been applied.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Undecodable(#[from] UndecodableObject),
    /// The object has another version by now.
    #[error("{0}; try again")]
    Conflict(String),
    #[error("{0}")]
    Refused(String),
}

/// Proposes a change once.
pub async fn change_catalogue(context: &NodeContext, command: ClusterCommand) -> Result<(), CatalogueError> {
    match propose_command(context, command).await? {
        MetadataOutcome::Done => Ok(()),
        MetadataOutcome::Refused { class: ErrorClass::Retry, why } => Err(CatalogueError::Conflict(why)),
        MetadataOutcome::Refused { why, .. } => Err(CatalogueError::Refused(why)),
    }
}

/// Commits the command, if any, that `decide` derives from `cluster`. After a conflict, it decides again from the current state.
/// Returns true if it changed something.
pub async fn update_catalogue<E: From<CatalogueError>, F: Future<Output = Result<Option<ClusterCommand>, E>>>(
    context: &NodeContext,
    mut cluster: Arc<ClusterState>,
    mut decide: impl FnMut(Arc<ClusterState>) -> F,
) -> Result<bool, E> {
    for _ in 0..ATTEMPTS {
        let Some(command) = decide(cluster).await? else { return Ok(false) };
        match change_catalogue(context, command).await {
            Ok(()) => return Ok(true),
            Err(CatalogueError::Conflict(_)) => {
                cluster = context.current_cluster().await.map_err(CatalogueError::from)?
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(CatalogueError::Conflict("other requests keep changing the same object".to_owned()).into())
}

/// Puts this node's retention rules and the tenant limits in force for Kafka's consumers without a wait.
pub(crate) async fn settle_rules(context: &NodeContext) -> Result<(), CatalogueError> {
    context.current_cluster().await?;
    record_settings(context, |settings| settings.changes(Recorder::Operator)).await?;
    context.current_cluster().await?;
    Ok(())
}

/// Records this node's settings, as the leader would in its next round.
pub(crate) async fn record_first_settings(context: &NodeContext) -> Result<(), CatalogueError> {
    context.current_cluster().await?;
    record_settings(context, |settings| settings.limits_change(Recorder::Leader)).await?;
    record_settings(context, |settings| settings.changes(Recorder::Leader)).await
}

/// Commits the commands that `decide` derives from this node's settings. After a conflict it decides again, because every node changes
/// the same records just after a reload.
pub(crate) async fn record_settings<C: IntoIterator<Item = ClusterCommand, IntoIter: Send>>(
    context: &NodeContext,
    decide: impl Fn(&Settings<'_>) -> Result<C, UndecodableObject>,
) -> Result<(), CatalogueError> {
    let mut attempts = 1..ATTEMPTS;
    let mut commands = decide(&context.settings())?.into_iter();
    while let Some(command) = commands.next() {
        match change_catalogue(context, command).await {
            Err(CatalogueError::Conflict(_)) if attempts.next().is_some() => {
                context.current_cluster().await?;
                commands = decide(&context.settings())?.into_iter();
            }
            outcome => outcome?,
        }
    }
    Ok(())
}
