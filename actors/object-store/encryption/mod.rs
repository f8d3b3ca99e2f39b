//! The format of encrypted objects, and the master keys and data keys that protect them.

pub(crate) mod cipher;
pub(crate) mod key;
pub(crate) mod key_file;
pub(crate) mod keys;
pub(crate) mod ring;
