//! Object stores for everything that leaves the cluster: S3, Google Cloud Storage, Azure Blob Storage or a directory.
//!
//! With a [`KeyFile`], a [`Store`] encrypts every object that it writes, with a data key from the store's own key ring.
//! Callers see only plaintext and plaintext offsets. Objects that were written without a key stay readable.

mod backend;
mod body;
mod encryption;
mod error;
mod failure;
mod header_cache;
mod http;
mod limits;
mod location;
mod mounts;
mod options;
mod read;
mod store;
#[cfg(test)]
mod tests;
mod upload;

pub use backend::ListedObject;
pub use encryption::key::KeyId;
pub use encryption::key_file::{KeyFile, MasterKeyName};
pub use encryption::ring::Rotation;
pub use error::{StoreError, StoreErrorKind};
pub use options::{Profile, StoreOptions};
pub use store::Store;
pub use upload::Upload;
