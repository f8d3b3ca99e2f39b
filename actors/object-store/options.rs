//! The settings with which a store is opened.

use std::path::PathBuf;

/// How long requests wait for a store that does not respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// Retries for up to a minute. A directory must exist when the store is opened.
    #[default]
    Backup,
    /// Fails a read within about 3 seconds. A directory may be missing when the store is opened, and requests fail until it is back.
    Tier,
}

#[derive(Clone, Debug, Default)]
pub struct StoreOptions {
    /// The master keys. With a key file, all new objects are encrypted. It is read whenever a data key must be wrapped or unwrapped.
    pub key_file: Option<PathBuf>,
    /// The directory of a node, whose `keyring/` keeps a spare copy of each wrapped data key.
    pub data_dir: Option<PathBuf>,
    /// Whether opening a `file://` store creates its directory. No later request does.
    pub create_dir: bool,
    pub profile: Profile,
}
