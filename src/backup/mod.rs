//! The layout and formats of backups in an object store, and the rules for reusing and deleting objects. This module does no I/O and has no
//! access to nodes or clocks: the caller passes in bytes, names and times.
//!
//! The objects below the prefix of a backup URL:
//!
//! ```text
//! segments/<xxh3-128, 32 hexadecimal digits>-<length in bytes>   a sealed segment, identical to a replica's file
//! lists/<xxh3-128, 32 hexadecimal digits>-<length in bytes>      a list of consecutive segments of one shard
//! backups/<id>.json                                              a manifest; a backup exists once its manifest does
//! backups/encrypted.json                                         in an encrypted store, a notice that stops older builds
//! damaged/<name of a segment>                                    says that `backup verify` found this segment damaged
//! deletes/<cluster, 32 hexadecimal digits>-<request>.json        a delete request whose records a backup may hold
//! keyring/                                                       in an encrypted store, its wrapped data keys
//! origins/<source cluster>-<target cluster>                      says that a cluster was restored from a backup of another
//! owners/<cluster>-<location>/<sequence>-<nonce>[-<interval>]    the markers of a cluster's claim on the store
//! recoveries/<old cluster>-<new cluster>-<nanoseconds>           says by its name that a cluster was recovered from another
//! retired/<id>.json                                              the manifest of a retired backup
//! running/<id>.json                                              a manifest without shards, while its backup runs
//! restores/<id>-<cluster, 32 hexadecimal digits>.json            the progress of a restore below cluster version 11
//! ```
//!
//! Segments and lists are content-addressed, so backups share those that they have in common. The manifest is written last.
//!
//! Backups and cleanup may run concurrently on several nodes without a lock, because their time limits are far apart:
//! - A backup is abandoned if it takes longer than `BACKUP_RUN_MAX`.
//! - A backup reuses an object only if the cluster's newest manifest references it or it is younger than `BACKUP_REUSE_AGE`.
//! - An object is deleted only if no live or retired manifest references it and it is older than `BACKUP_SAFETY`. A retired manifest is
//!   also kept for `BACKUP_SAFETY`.
//!
//! [`plan()`] and [`StoredObject::is_reusable_as`] implement the reuse rule, and [`is_garbage`] the deletion rule.

mod access;
mod deletes;
mod error;
mod expire;
mod image;
mod list;
mod manifest;
mod pass;
mod plan;
mod progress;
pub mod replay;
mod succession;
#[cfg(test)]
mod tests;
pub mod wire;

pub use access::{BackupAccess, BackupRuleGroup, BackupToken, TenantLimitsRestorePlan};
pub use deletes::{BackupHorizon, DeletesAtBackup, Lineage, SavedDelete, SavedDeleteChange, held_advice, reconcile};
pub use error::BackupError;
pub use expire::{backups_to_retire, is_garbage, is_retired_manifest_held};
pub use image::{DownloadedSegment, describe_tier_object};
pub use list::BackupListEntry;
pub use manifest::{
    BackupHistory, BackupManifest, BackupRetention, BackupRetentionRule, BackupSegmentEntry, BackupShardEntry,
    SegmentPage, backup_id, is_backup_id, manifest_id,
};
pub use pass::ReferencePass;
pub use plan::{LostSegments, ReuseRule, SegmentBackupAction, StoredObject, chain, plan};
pub use progress::{
    RestoreHistory, RestoreOrigin, RestoreProgress, SourceTier, UnsearchedDeletes, ancestors, inherited_delete_ids,
    inherited_ends, mixed_until, unsearched_restores,
};
pub use succession::Succession;
