//! The catalogue: small named objects that features keep in the metadata group, such as delete requests.
//!
//! An object's version is the index of the entry that last wrote it. Every change names the version that it expects, so a writer with an
//! outdated state changes nothing. The state machine does not interpret values, and only bounds their number and size. Clones of the
//! cluster state share the objects.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use millpond_base::deletion::DeleteRequest;
use millpond_base::id::{ClusterVersion, RaftIndex};
use millpond_base::limits;
use millpond_base::retention::AcceptedRetention;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::{ClusterCommand, ClusterCommandError, ClusterCommandOutcome, ClusterState, QuotaKind};

/// A type whose values are stored in the catalogue. They are encoded with field names, so optional fields can be added later.
pub trait CatalogueValue: Serialize + DeserializeOwned {
    /// The stored name of the type. Each kind has its own names and limits.
    const KIND: &'static str;

    fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec_named(self).expect("serializing plain data cannot fail")
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        rmp_serde::from_slice(bytes).map_err(|error| error.to_string())
    }
}

impl CatalogueValue for DeleteRequest {
    const KIND: &'static str = QuotaKind::Delete.as_str();
}

impl CatalogueValue for AcceptedRetention {
    const KIND: &'static str = "retention";
}

/// An object of the catalogue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned<T> {
    pub name: String,
    pub version: RaftIndex,
    pub value: T,
}

impl<T: CatalogueValue> Versioned<T> {
    /// Returns the command that replaces this version of the object.
    pub fn replace(&self, value: &T) -> ClusterCommand {
        put(&self.name, self.version, Some(value))
    }

    /// Returns the command that removes this version of the object.
    pub fn remove(&self) -> ClusterCommand {
        put::<T>(&self.name, self.version, None)
    }

    /// Returns the command that removes this version of the object and replaces that of `other`, both or neither.
    pub fn remove_into(&self, other: &Self, value: &T) -> ClusterCommand {
        let change = |of: &Self, value| ObjectChange { name: of.name.clone(), expects: of.version, value };
        let changes = vec![change(self, None), change(other, Some(value.encode().into()))];
        ClusterCommand::PutObjects { kind: T::KIND.to_owned(), changes }
    }
}

impl ClusterCommand {
    /// Returns the command that adds an object to the catalogue, unless the name is taken.
    pub fn create_object<T: CatalogueValue>(name: &str, value: &T) -> Self {
        put(name, RaftIndex(0), Some(value))
    }
}

/// One change of [`ClusterCommand::PutObjects`]. The fields are those of [`ClusterCommand::PutObject`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChange {
    pub name: String,
    pub expects: RaftIndex,
    pub value: Option<ByteBuf>,
}

fn put<T: CatalogueValue>(name: &str, expects: RaftIndex, value: Option<&T>) -> ClusterCommand {
    let encode = |value: &T| ByteBuf::from(value.encode());
    ClusterCommand::PutObject { kind: T::KIND.to_owned(), name: name.to_owned(), expects, value: value.map(encode) }
}

/// An object that this build cannot decode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode the {kind} `{name}` in the cluster state ({why}); upgrade this node")]
pub struct UndecodableObject {
    kind: &'static str,
    name: String,
    why: String,
}

/// The objects of one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Objects {
    /// The index of the entry that last added, changed or removed one.
    version: RaftIndex,
    by_name: BTreeMap<String, Arc<(RaftIndex, ByteBuf)>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalogue(Arc<BTreeMap<String, Arc<Objects>>>);

impl Catalogue {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn encoded_bytes_max(&self) -> usize {
        /// More than MessagePack needs for the lengths and the version of a kind or an object.
        const OVERHEAD: usize = 32;
        let of_objects =
            self.0.keys().flat_map(|kind| self.encoded(kind)).map(|(name, value)| name.len() + value.len());
        of_objects.chain(self.0.keys().map(String::len)).map(|bytes| bytes + OVERHEAD).sum()
    }

    /// Returns the name and the stored value of each object of a kind.
    pub(super) fn encoded(&self, kind: &str) -> impl Iterator<Item = (&str, &[u8])> {
        let objects = self.0.get(kind).into_iter().flat_map(|objects| &objects.by_name);
        objects.map(|(name, stored)| (name.as_str(), stored.1.as_slice()))
    }

    /// Returns the index of the last change to any object of a kind, or 0 if there never was one.
    pub fn version<T: CatalogueValue>(&self) -> RaftIndex {
        self.0.get(T::KIND).map_or(RaftIndex(0), |objects| objects.version)
    }

    pub fn get<T: CatalogueValue>(&self, name: &str) -> Result<Option<Versioned<T>>, UndecodableObject> {
        self.0.get(T::KIND).and_then(|objects| objects.by_name.get(name)).map(|stored| decode(name, stored)).transpose()
    }

    /// Returns the name, version and stored size of each object of a kind whose name starts with `prefix`, without decoding it.
    pub fn list<'a, T: CatalogueValue>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, RaftIndex, usize)> {
        let from = move |objects: &'a Arc<Objects>| {
            objects.by_name.range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        };
        let objects =
            self.0.get(T::KIND).into_iter().flat_map(from).take_while(move |(name, _)| name.starts_with(prefix));
        objects.map(|(name, stored)| (name.as_str(), stored.0, stored.1.len()))
    }

    /// Returns the version of an object, or 0 if it does not exist.
    pub fn version_of<T: CatalogueValue>(&self, name: &str) -> RaftIndex {
        self.0.get(T::KIND).and_then(|objects| objects.by_name.get(name)).map_or(RaftIndex(0), |stored| stored.0)
    }

    /// Returns the command that stores an object in place of the version, if any, that this catalogue has.
    pub fn put<T: CatalogueValue>(&self, name: &str, value: &T) -> ClusterCommand {
        put(name, self.version_of::<T>(name), Some(value))
    }

    /// Returns all objects of a kind, ordered by name.
    pub fn all<T: CatalogueValue>(&self) -> Result<Vec<Versioned<T>>, UndecodableObject> {
        let objects = self.0.get(T::KIND).into_iter().flat_map(|objects| &objects.by_name);
        objects.map(|(name, stored)| decode(name, stored)).collect()
    }
}

fn decode<T: CatalogueValue>(
    name: &str,
    (version, value): &(RaftIndex, ByteBuf),
) -> Result<Versioned<T>, UndecodableObject> {
    match T::decode(value) {
        Ok(value) => Ok(Versioned { name: name.to_owned(), version: *version, value }),
        Err(why) => Err(UndecodableObject { kind: T::KIND, name: name.to_owned(), why }),
    }
}

impl ClusterState {
    pub fn catalogue(&self) -> &Catalogue {
        &self.catalogue
    }

    pub(super) fn put_objects(
        &mut self,
        kind: String,
        changes: Vec<ObjectChange>,
    ) -> Result<ClusterCommandOutcome, ClusterCommandError> {
        if self.level < ClusterVersion::TIERING {
            return Err(ClusterCommandError::NoCatalogue);
        }
        let mut objects = self.catalogue.0.get(&kind).map_or_else(Objects::default, |objects| Objects::clone(objects));
        let max = if self.level >= ClusterVersion::ALERTS {
            limits::CATALOGUE_OBJECT_BYTES_RAISED_MAX
        } else {
            limits::CATALOGUE_OBJECT_BYTES_MAX
        };
        for ObjectChange { name, expects, value } in changes {
            let old = objects.by_name.remove(&name);
            if old.as_ref().map_or(RaftIndex(0), |old| old.0) != expects {
                return Err(ClusterCommandError::ObjectChanged { kind, name });
            }
            let Some(value) = value else { continue };
            if value.len() > max || kind.len().max(name.len()) > limits::CATALOGUE_NAME_BYTES_MAX {
                return Err(ClusterCommandError::ObjectTooLarge { bytes: value.len(), max });
            }
            // An existing object may still change, so that a full catalogue cannot keep it from finishing.
            if old.is_none() && !objects.has_room_for(name.len() + value.len()) {
                return Err(ClusterCommandError::CatalogueFull { kind });
            }
            objects.by_name.insert(name, Arc::new((self.applied, value)));
        }
        objects.version = self.applied;
        Arc::make_mut(&mut self.catalogue.0).insert(kind, Arc::new(objects));
        Ok(ClusterCommandOutcome::CatalogueChanged)
    }
}

impl Objects {
    fn has_room_for(&self, added: usize) -> bool {
        let bytes: usize = self.by_name.iter().map(|(name, stored)| name.len() + stored.1.len()).sum();
        self.by_name.len() < limits::CATALOGUE_OBJECTS_PER_KIND_MAX
            && bytes + added <= limits::CATALOGUE_BYTES_PER_KIND_MAX
    }
}
