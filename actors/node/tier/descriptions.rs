//! Reads the descriptions that a cluster has published to a tier.

use millpond_core::id::{ClusterId, ShardId};
use millpond_core::recovery::description::{Description, DescriptionError, current_name, description_dir};

use crate::runtime::env::store::{ObjectStore, StoreError, StoreErrorKind};

/// The descriptions of one Raft group.
#[derive(Debug)]
pub struct Descriptions<'a> {
    pub store: &'a dyn ObjectStore,
    pub directory: ClusterId,
    pub group: ShardId,
}

impl Descriptions<'_> {
    fn dir(&self) -> String {
        format!("{}/{}", self.directory, description_dir(self.group))
    }

    pub fn object(&self, name: &str) -> String {
        format!("{}/{name}", self.dir())
    }

    pub async fn names(&self) -> Result<Vec<String>, StoreError> {
        self.store.list(self.dir()).await
    }

    /// Reads the one that counts among `names`. A damaged one is an error of the kind `Corrupt`.
    pub async fn read_among<T: Description>(&self, names: &[String]) -> Result<Option<T>, StoreError> {
        let Some(name) = current_name(names) else { return Ok(None) };
        T::decode(name, &self.store.get(self.object(name)).await?).map(Some).map_err(|error| {
            let kind = match error {
                DescriptionError::Damaged => StoreErrorKind::Corrupt,
                DescriptionError::Version(_) => StoreErrorKind::Denied,
            };
            StoreError::new(kind, format!("cannot use {}: {error}", self.object(name)))
        })
    }

    pub async fn read<T: Description>(&self) -> Result<Option<T>, StoreError> {
        match self.read_among(&self.names().await?).await {
            // A running cluster has replaced it since the listing.
            Err(error) if error.kind() == StoreErrorKind::Missing => self.read_among(&self.names().await?).await,
            read => read,
        }
    }
}

/// Reads a group's description, and takes a damaged one for a missing one.
pub async fn described<T: Description>(
    store: &dyn ObjectStore,
    directory: ClusterId,
    group: ShardId,
) -> Result<Option<T>, StoreError> {
    unless_damaged(Descriptions { store, directory, group }.read().await)
}

/// Takes a damaged description for a missing one.
pub fn unless_damaged<T>(read: Result<Option<T>, StoreError>) -> Result<Option<T>, StoreError> {
    read.or_else(|error| if error.kind() == StoreErrorKind::Corrupt { Ok(None) } else { Err(error) })
}
