//! The state directory: a lock, and the spool.

use std::fs::{self, DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use millpond_actors::runtime::env::RandomSource as _;
use millpond_actors::runtime::host::disk::{DataDirDisk, DataDirError};
use millpond_actors::runtime::host::system::SystemRandom;
use millpond_agent::shipper::ShipperEvent;
use millpond_agent::spool::{self, Spool, SpoolError, SpoolOptions, SpoolRecovery};

/// The spool holds lines before any redaction, from files that other users may not be allowed to read.
const PRIVATE: u32 = 0o700;

/// Locks a state directory and opens its spool. The lock lasts as long as the spool.
pub(crate) fn open_spool(dir: &Path, bytes_max: u64) -> Result<(Spool, SpoolRecovery)> {
    let unusable = || format!("cannot use the state directory {}; choose another with --state", dir.display());
    let spool_dir = dir.join(spool::DIR);
    DirBuilder::new().recursive(true).mode(PRIVATE).create(&spool_dir).with_context(unusable)?;
    fs::set_permissions(&spool_dir, Permissions::from_mode(PRIVATE)).with_context(unusable)?;
    let disk = match DataDirDisk::open(dir) {
        Ok(disk) => disk,
        Err(DataDirError::InUse { holder, .. }) => bail!(
            "the state directory {} is in use by process {holder}: stop it, or choose another directory with --state",
            dir.display()
        ),
        Err(DataDirError::Unusable { source, .. }) => return Err(source).with_context(unusable),
    };
    let run = u128::from(SystemRandom.next_u64()) << 64 | u128::from(SystemRandom.next_u64());
    Spool::open(Arc::new(disk), SpoolOptions::with_limit(bytes_max), run)
        .with_context(|| format!("cannot open the spool in {}", dir.display()))
}

/// Returns an error message if the event shows that the spool's files were removed. Only a restart recovers from that.
pub(crate) fn removal_message(event: &ShipperEvent, dir: &Path) -> Option<String> {
    let (ShipperEvent::ReadingPaused(error) | ShipperEvent::SpoolFailed(error)) = event else { return None };
    matches!(error, SpoolError::Io(error) if error.kind() == ErrorKind::NotFound)
        .then(|| format!("files of the spool in {} were removed; a restart may send all lines again", dir.display()))
}

/// Returns globs for the files in a state directory, which may lie in a followed one.
pub(super) fn own_files(dir: &Path) -> Vec<String> {
    let dir = crate::files::absolute(dir);
    // `?` also matches the special character that it replaces.
    let dir = dir.to_string_lossy().trim_end_matches('/').replace(['*', '[', ']', '{', '}', '\\'], "?");
    vec![format!("{dir}/lock"), format!("{dir}/{}/*", spool::DIR)]
}
