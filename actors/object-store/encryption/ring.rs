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
//! - A rotation deletes a wrapped key only after it has read the same data key back under a greater master key. All processes order master
//!   keys alike, so the copy under the greatest one is never deleted.
//!
//! A rotation with a key file that the store's owner lacks would lock it out. So each node keeps *spare keys*: a ring in its data directory
//! with the wrapped keys of all its stores. It reads with those, and [`Ring::undo`] puts them back.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::TryStreamExt;

use crate::backend::Backend;
use crate::encryption::cipher::{Encoding, HEADER_BYTES, ObjectCipher, encrypt};
use crate::encryption::key::{KeyId, SecretKey, from_hex};
use crate::encryption::key_file::{KeyFile, MasterKey, MasterKeyName};
use crate::error::{StoreError, StoreErrorKind};
use crate::limits;

pub(crate) const RING_DIR: &str = "keyring";
/// The suffix of a data key that an undone rotation has added. It is kept in case its master key is found.
const UNDONE: &str = ".undone";

/// The name of a wrapped data key. The greatest is that of the current data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WrappedKey {
    generation: u32,
    data_key: KeyId,
    master: MasterKeyName,
    is_undone: bool,
}

impl WrappedKey {
    fn parse(name: &str) -> Option<Self> {
        let (name, is_undone) = name.strip_suffix(UNDONE).map_or((name, false), |name| (name, true));
        let [generation, data_key, number, id] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let master = MasterKeyName { number: number.parse().ok()?, id: KeyId(from_hex(id)?) };
        Some(Self { generation: generation.parse().ok()?, data_key: KeyId(from_hex(data_key)?), master, is_undone })
    }

    fn object(&self) -> String {
        let suffix = if self.is_undone { UNDONE } else { "" };
        format!("{RING_DIR}/{}-{}-{}-{}{suffix}", self.generation, self.data_key, self.master.number, self.master.id)
    }

    async fn write(
        backend: &Backend,
        generation: u32,
        key: &SecretKey,
        master: &MasterKey,
    ) -> Result<Self, StoreError> {
        let wrapped = Self { generation, data_key: key.id(), master: master.name(), is_undone: false };
        let name = wrapped.object();
        backend.write(&name, encrypt(&master.secret, &name, key.expose()), true).await?;
        wrapped.read(backend, master).await?;
        Ok(wrapped)
    }

    /// Damage is a key error, because the objects that the key encrypts are intact.
    async fn read(&self, backend: &Backend, master: &MasterKey) -> Result<SecretKey, StoreError> {
        let name = Self { is_undone: false, ..*self }.object();
        let body = backend.read(&self.object(), None).await?.body;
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

/// A listing of a store's key ring.
#[derive(Debug)]
pub(crate) struct Ring(BTreeSet<WrappedKey>);

impl Ring {
    pub(crate) async fn list(backend: &Backend) -> Result<Self, StoreError> {
        let (mut listing, mut keys) = (backend.list(RING_DIR), BTreeSet::new());
        while let Some(object) = listing.try_next().await? {
            keys.extend(WrappedKey::parse(&object.name));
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

    fn in_use(&self) -> impl DoubleEndedIterator<Item = &WrappedKey> {
        self.0.iter().filter(|wrapped| !wrapped.is_undone)
    }

    /// Returns the id of the data key for new objects, or `None` if the store is not encrypted.
    pub(crate) fn current(&self) -> Option<KeyId> {
        self.in_use().next_back().map(|wrapped| wrapped.data_key)
    }

    /// Returns the greatest wrapped copy of each data key.
    fn data_keys(&self) -> BTreeMap<KeyId, WrappedKey> {
        self.in_use().map(|wrapped| (wrapped.data_key, *wrapped)).collect()
    }

    /// Returns the master keys in use, each with the number of data keys that it wraps.
    pub(crate) fn master_keys(&self) -> BTreeMap<MasterKeyName, usize> {
        let mut counts = BTreeMap::new();
        for wrapped in self.in_use() {
            *counts.entry(wrapped.master).or_default() += 1;
        }
        counts
    }

    /// Fails if a generation has no key. Nothing removes one, and the objects that need it do not show in a listing.
    pub(crate) fn check_complete(&self, backend: &Backend) -> Result<(), StoreError> {
        let generations: BTreeSet<_> = self.0.iter().map(|wrapped| wrapped.generation).collect();
        let Some((lost, _)) = (1..).zip(generations).find(|(expected, found)| expected != found) else { return Ok(()) };
        Err(StoreError::key(format!(
            "a data key {lost}-* is not in {RING_DIR}/ of {}, so older objects are unreadable: restore it from a copy of the store or \
             from a node's data directory",
            backend.url
        )))
    }

    /// Returns the master keys of the data keys that were given up.
    pub(crate) fn undone_keys(&self) -> BTreeSet<MasterKeyName> {
        let used = self.data_keys();
        self.0.iter().filter(|wrapped| !used.contains_key(&wrapped.data_key)).map(|wrapped| wrapped.master).collect()
    }

    /// Returns the greatest copy of each data key that a master key in `file` wraps, with that master key.
    fn unlocked<'a>(&self, file: &'a KeyFile) -> BTreeMap<KeyId, (WrappedKey, &'a MasterKey)> {
        self.0
            .iter()
            .filter_map(|wrapped| Some((wrapped.data_key, (*wrapped, file.find(wrapped.master.id)?))))
            .collect()
    }

    /// Returns the data keys that no master key in `file` wraps.
    pub(crate) fn locked_keys(&self, file: &KeyFile) -> BTreeSet<KeyId> {
        let unlocked = self.unlocked(file);
        self.data_keys().into_keys().filter(|id| !unlocked.contains_key(id)).collect()
    }

    /// Unwraps a data key. Fails with `Missing` if this listing lacks it or is out of date.
    pub(crate) async fn unwrap(&self, backend: &Backend, file: &KeyFile, id: KeyId) -> Result<SecretKey, StoreError> {
        let copies = || self.0.iter().rev().filter(|wrapped| wrapped.data_key == id);
        let (url, path) = (&backend.url, file.path().display());
        let mut error = match copies().next() {
            Some(wrapped) if copies().all(|copy| copy.is_undone) => StoreError::new(
                StoreErrorKind::Corrupt,
                format!(
                    "an object in {url} needs master key {}, which `millpond key undo` has given up",
                    wrapped.master
                ),
            ),
            Some(wrapped) => StoreError::key(format!(
                "the key file {path} lacks master key {}, which {url} needs: use the key file that has it. After a rotation \
                 with the wrong file, see `millpond key undo --help`",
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

    /// Wraps all data keys with the file's newest master key, adds a data key, and deletes the copies under older master keys. Changes
    /// nothing unless the file unwraps every data key.
    pub(crate) async fn rotate(&self, backend: &Backend, file: &KeyFile) -> Result<Rotation, StoreError> {
        let (master, url) = (file.newest(), &backend.url);
        let Some(current) = self.0.last().filter(|_| self.current().is_some()) else {
            return Err(StoreError::key(format!(
                "{url} has no key to rotate: check the URL; a store gets its first key when a node with a key file writes to it"
            )));
        };
        let (mut keys, mut rotated) = (Vec::new(), self.data_keys());
        rotated.extend(self.unlocked(file).into_iter().map(|(id, (wrapped, _))| (id, wrapped)));
        for (&id, wrapped) in &rotated {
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
        for (generation, key) in &keys {
            WrappedKey::write(backend, *generation, key, master).await?;
        }
        for wrapped in self.0.iter().filter(|it| it.master < master.name() && rotated.contains_key(&it.data_key)) {
            backend.delete(&wrapped.object()).await?;
        }
        Ok(Rotation { master: master.name(), data_keys: keys.len() })
    }

    /// Fails unless the file unwraps every data key, and returns their number.
    pub(crate) async fn verify(&self, backend: &Backend, file: &KeyFile) -> Result<usize, StoreError> {
        let keys = self.data_keys();
        if let Some(undone) = self.undone_keys().into_iter().find(|master| file.find(master.id).is_some()) {
            return Err(StoreError::key(format!(
                "{} may still need master key {}, which `millpond key undo` has given up: give every node this key file, and run \
                 `millpond key rotate`",
                backend.url, undone
            )));
        }
        for id in keys.keys() {
            self.unwrap(backend, file, *id).await?;
        }
        Ok(keys.len())
    }

    /// Adds the data keys that the file unwraps to the spare keys. All of those are kept under the file's newest master keys, so that
    /// they outlast both the removal of the older ones and the return of the previous file.
    pub(crate) async fn save(&self, backend: &Backend, file: &KeyFile, spare: &Backend) -> Result<(), StoreError> {
        let spares = Self::list(spare).await?;
        let masters: Vec<_> =
            file.names().take(limits::SPARE_MASTER_KEYS).filter_map(|name| file.find(name.id)).collect();
        let (own, mut others) = (self.unlocked(file), spares.unlocked(file));
        others.retain(|id, _| !own.contains_key(id));
        for (source, keys) in [(backend, &own), (spare, &others)] {
            for (wrapped, opener) in keys.values() {
                for master in &masters {
                    if !spares.0.contains(&WrappedKey { master: master.name(), is_undone: false, ..*wrapped }) {
                        WrappedKey::write(spare, wrapped.generation, &wrapped.read(source, opener).await?, master)
                            .await?;
                    }
                }
            }
        }
        for old in &spares.0 {
            let is_saved = own.contains_key(&old.data_key) || others.contains_key(&old.data_key);
            if is_saved && masters.iter().all(|master| old.master < master.name()) {
                spare.delete(&old.object()).await?;
            }
        }
        Ok(())
    }

    /// Deletes the damaged spare keys, so that they are saved again.
    pub(crate) async fn drop_damaged(spare: &Backend, file: &KeyFile) -> Result<(), StoreError> {
        for wrapped in Self::list(spare).await?.0 {
            if let Some(master) = file.find(wrapped.master.id)
                && wrapped.read(spare, master).await.is_err_and(|error| error.kind() == StoreErrorKind::Key)
            {
                spare.delete(&wrapped.object()).await?;
            }
        }
        Ok(())
    }

    /// See [`Store::undo_rotation`](crate::Store::undo_rotation). Each step leaves a state from which it can be repeated.
    pub(crate) async fn undo(
        &self,
        backend: &Backend,
        file: &KeyFile,
        spare: &Backend,
        accepts_loss: bool,
    ) -> Result<usize, StoreError> {
        let saved = Self::list(spare).await?.unlocked(file);
        let (found, lost): (BTreeSet<_>, _) = self.locked_keys(file).into_iter().partition(|id| saved.contains_key(id));
        let (url, node) = (&backend.url, &spare.url);
        if lost.len() == self.data_keys().len() {
            return Err(StoreError::key(format!(
                "{node} has no key of {url} that the key file opens: check the store, and use the data directory and the key file of a \
                 node that used it before the rotation"
            )));
        }
        // A rotation adds one data key.
        if lost.len() > 1 && !accepts_loss {
            return Err(StoreError::key(format!(
                "{node} lacks {0} data keys of {url}: use the data directory of another node. If all of the last {0} rotations were \
                 wrong, pass --accept-data-loss",
                lost.len()
            )));
        }
        for (wrapped, master) in found.iter().map(|id| saved[id]) {
            WrappedKey::write(backend, wrapped.generation, &wrapped.read(spare, master).await?, master).await?;
        }
        let restored = Self::list(backend).await?;
        for id in self.data_keys().into_keys().filter(|id| !lost.contains(id)) {
            restored.unwrap(backend, file, id).await?;
        }
        for foreign in self.in_use().filter(|wrapped| file.find(wrapped.master.id).is_none()) {
            if lost.contains(&foreign.data_key) {
                let mut body = backend.read(&foreign.object(), None).await?.body;
                backend
                    .write(&WrappedKey { is_undone: true, ..*foreign }.object(), body.take(body.len()), true)
                    .await?;
            }
            backend.delete(&foreign.object()).await?;
        }
        self.check_complete(backend).map(|()| found.len())
    }
}
