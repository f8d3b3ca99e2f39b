//! The commands that back up, restore, tier and delete records.

pub(crate) mod backup;
pub(crate) mod delete;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod store;
pub(crate) mod tier;
