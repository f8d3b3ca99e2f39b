//! The commands that back up, restore, tier and delete records.

pub(crate) mod backup;
pub(crate) mod delete;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod store;
pub(crate) mod tier;

use std::time::Duration;

/// The timeout of a request for which the node may list every object of two stores.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1_800);
