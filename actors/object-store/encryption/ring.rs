//! The key ring: a store's data keys, each wrapped by a master key. A store is encrypted if its ring is not empty.
//!
//! Each wrapped key is an object `keyring/GENERATION-DATAKEY-NUMBER-MASTERKEY`: the data key's generation and id, then the master key's
//! number and id. It holds the data key's 32 bytes as an [encrypted object](crate::encryption::cipher) under the master key. New objects use the data
//! key with the greatest generation and id.
//!
//! No lock or conditional write is needed, and no data key is ever lost:
//!
//! - A name determines the key in it, so concurrent writers never replace each other's keys. Nodes that race to create the first data key
//!   create one each, and all of them stay.
//! - A data key is stored before anything is encrypted with it.
//! - A wrapped key is deleted only after the same data key was read back under a greater master key. All processes order master
//!   keys alike, so the copy under the greatest one is never deleted.

use std::collections::BTreeMap;
use std::time::SystemTime;

use futures_util::TryStreamExt;

use crate::backend::Backend;
use crate::encryption::cipher::{Encoding, HEADER_BYTES, ObjectCipher, encrypt};
use crate::encryption::key::{KeyId, SecretKey, from_hex};
use crate::encryption::key_file::{KeyFile, MasterKey, MasterKeyName};
use crate::error::{StoreError, StoreErrorKind};
use crate::limits;

pub(crate) const RING_DIR: &str = "keyring";

/// The name of a wrapped data key. The greatest is that of the current data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WrappedKey {
    generation: u32,
    data_key: KeyId,
    master: MasterKeyName,
}

impl WrappedKey {
    fn parse(name: &str) -> Option<Self> {
        let [generation, data_key, number, id] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let master = MasterKeyName { number: number.parse().ok()?, id: KeyId(from_hex(id)?) };
        Some(Self { generation: generation.parse().ok()?, data_key: KeyId(from_hex(data_key)?), master })
    }

    fn object(&self) -> String {
        format!("{RING_DIR}/{}-{}-{}-{}", self.generation, self.data_key, self.master.number, self.master.id)
    }

    async fn write(
        backend: &Backend,
        generation: u32,
        key: &SecretKey,
        master: &MasterKey,
    ) -> Result<Self, StoreError> {
        let wrapped = Self { generation, data_key: key.id(), master: master.name() };
        let name = wrapped.object();
        backend.write(&name, encrypt(&master.secret, &name, key.expose()), true).await?;
        wrapped.read(backend, master).await?;
        Ok(wrapped)
    }

    /// Damage is a key error, because the objects that the key encrypts are intact.
    async fn read(&self, backend: &Backend, master: &MasterKey) -> Result<SecretKey, StoreError> {
        let name = self.object();
        let body = backend.read(&name, None).await?.body;
        let unwrap = || {
            let Ok(Encoding::Encrypted(header)) = Encoding::of(&body.peek(HEADER_BYTES)) else { return None };
            let bytes = ObjectCipher::for_header(&master.secret, &header, &name).ok()?.decrypt_all(body).ok()?;
            Some(SecretKey::new(bytes[..].try_into().ok()?)).filter(|key| key.id() == self.data_key)
        };
        unwrap().ok_or_else(|| {
            StoreError::key(format!(
                "the data key {name} in {} is damaged: restore that object from a copy",
                backend.url
            ))
        })
    }
}

/// The result of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The master key that now wraps all data keys.
    pub master: MasterKeyName,
    /// The number of data keys, including the new one.
    pub data_keys: usize,
}

/// A listing of a store's key ring, with the time at which each key was written.
#[derive(Debug)]
pub(crate) struct Ring(BTreeMap<WrappedKey, SystemTime>);

impl Ring {
    pub(crate) async fn list(backend: &Backend) -> Result<Self, StoreError> {
        let (mut listing, mut keys) = (backend.list(RING_DIR), BTreeMap::new());
        while let Some(object) = listing.try_next().await? {
            keys.extend(WrappedKey::parse(&object.name).map(|key| (key, object.modified)));
            if keys.len() > limits::KEY_RING_OBJECTS_MAX {
                return Err(backend.unavailable("list", RING_DIR, &"it has too many objects"));
            }
        }
        Ok(Self(keys))
    }

    /// Stores the first data key, which makes the store encrypted.
    pub(crate) async fn create(backend: &Backend, file: &KeyFile) -> Result<(), StoreError> {
        WrappedKey::write(backend, 1, &SecretKey::generate(), file.newest()).await.map(drop)
    }

    /// Returns the id of the data key for new objects, or `None` if the store is not encrypted.
    pub(crate) fn current(&self) -> Option<KeyId> {
        self.0.keys().next_back().map(|wrapped| wrapped.data_key)
    }

    /// Returns the greatest wrapped copy of each data key.
    fn data_keys(&self) -> BTreeMap<KeyId, WrappedKey> {
        self.0.keys().map(|wrapped| (wrapped.data_key, *wrapped)).collect()
    }

    /// Returns the master keys that are needed, each with the number of data keys that it wraps.
    pub(crate) fn master_keys(&self) -> BTreeMap<MasterKeyName, usize> {
        let mut counts = BTreeMap::new();
        for wrapped in self.data_keys().values() {
            *counts.entry(wrapped.master).or_default() += 1;
        }
        counts
    }

    /// Returns a data key that no master key in `file` wraps, if there is one.
    pub(crate) fn locked_key(&self, file: &KeyFile) -> Option<KeyId> {
        let opens = |id: &KeyId| self.0.keys().any(|it| it.data_key == *id && file.find(it.master.id).is_some());
        self.data_keys().into_keys().find(|id| !opens(id))
    }

    /// Unwraps a data key. Fails with `Missing` if this listing lacks it or is out of date.
    pub(crate) async fn unwrap(&self, backend: &Backend, file: &KeyFile, id: KeyId) -> Result<SecretKey, StoreError> {
        let copies = || self.0.keys().rev().filter(|wrapped| wrapped.data_key == id);
        let (url, path) = (&backend.url, file.path().display());
        let mut error = match copies().next() {
            Some(wrapped) => StoreError::key(format!(
                "the key file {path} lacks master key {}, which {url} needs: use the key file that has it",
                wrapped.master
            )),
            None => StoreError::new(
                StoreErrorKind::Missing,
                format!(
                    "data key {id} is not in {RING_DIR}/ of {url}, so the key file {path} cannot unlock it: restore \
                     {RING_DIR}/ from a copy of the store"
                ),
            ),
        };
        for (wrapped, master) in copies().filter_map(|wrapped| Some((wrapped, file.find(wrapped.master.id)?))) {
            match wrapped.read(backend, master).await {
                Err(damaged) if damaged.kind() == StoreErrorKind::Key => error = damaged,
                read => return read,
            }
        }
        Err(error)
    }

    /// Wraps all data keys with the file's newest master key, and adds a data key. Changes nothing unless the file unwraps every data key.
    pub(crate) async fn rotate(&self, backend: &Backend, file: &KeyFile) -> Result<Rotation, StoreError> {
        let (master, url) = (file.newest(), &backend.url);
        let Some(current) = self.0.keys().next_back() else {
            return Err(StoreError::key(format!(
                "{url} has no key to rotate: check the URL; a store gets its first key when a node with a key file writes to it"
            )));
        };
        let mut keys = Vec::new();
        for (id, wrapped) in self.data_keys() {
            keys.push((wrapped.generation, self.unwrap(backend, file, id).await?));
        }
        if let Some(newer) = self.master_keys().into_keys().find(|used| *used > master.name()) {
            let path = file.path().display();
            return Err(StoreError::key(format!(
                "{url} uses master key {newer}, which is newer than the first key in {path}: use the latest key file"
            )));
        }
        let generation = current.generation.checked_add(1).filter(|_| keys.len() < limits::DATA_KEYS_MAX);
        let generation = generation
            .ok_or_else(|| StoreError::key(format!("{url} has the maximum number of data keys: use a new store")))?;
        keys.push((generation, SecretKey::generate()));
        if self.0.len() + keys.len() > limits::KEY_RING_OBJECTS_MAX {
            return Err(StoreError::key(format!(
                "{url} has too many keys of earlier rotations: run `millpond key retire` first"
            )));
        }
        for (generation, key) in &keys {
            WrappedKey::write(backend, *generation, key, master).await?;
        }
        Ok(Rotation { master: master.name(), data_keys: keys.len() })
    }

    /// Returns the time of the last rotation, if older master keys still wrap copies of data keys.
    pub(crate) fn unretired_since(&self) -> Option<SystemTime> {
        self.0.values().copied().max().filter(|_| self.data_keys().len() < self.0.len())
    }

    /// Fails unless the file unwraps the greatest copy of every data key. Reads would hide damage to it while an older copy exists.
    pub(crate) async fn verify(&self, backend: &Backend, file: &KeyFile) -> Result<usize, StoreError> {
        for (id, wrapped) in self.data_keys() {
            Self([(wrapped, self.0[&wrapped])].into()).unwrap(backend, file, id).await?;
        }
        Ok(self.data_keys().len())
    }

    /// Deletes the copies under older master keys.
    pub(crate) async fn retire(&self, backend: &Backend, file: &KeyFile) -> Result<(), StoreError> {
        self.verify(backend, file).await?;
        let kept = self.data_keys();
        for old in self.0.keys().filter(|wrapped| kept[&wrapped.data_key] != **wrapped) {
            backend.delete(&old.object()).await?;
        }
        Ok(())
    }
}
