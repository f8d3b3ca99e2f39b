//! Object stores for everything that leaves the cluster: S3, Google Cloud Storage, Azure Blob Storage or a directory.
//!
//! With a [`KeyFile`], a [`Store`] encrypts every object that it writes (`cipher.rs`), with a data key from the store's own key ring
//! (`ring.rs`). Callers see only plaintext and plaintext offsets. Objects that were written without a key stay readable.

mod backend;
mod body;
mod cipher;
mod error;
mod failure;
mod header_cache;
mod http;
mod key;
mod key_file;
mod keys;
mod limits;
mod location;
mod options;
mod read;
mod ring;
mod store;
#[cfg(test)]
mod tests;
mod upload;

pub use backend::ListedObject;
pub use error::{StoreError, StoreErrorKind};
pub use key::KeyId;
pub use key_file::{KeyFile, MasterKeyName};
pub use options::{Profile, StoreOptions};
pub use ring::Rotation;
pub use store::Store;
pub use upload::Upload;
