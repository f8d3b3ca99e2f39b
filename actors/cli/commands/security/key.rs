//! `millpond key`: manages the master keys that encrypt backups and tiered data. It accesses files and stores directly, not through a node.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args as ClapArgs, Subcommand};
use millpond_core::config::BackupStoreUrl;
use millpond_store::{KeyFile, MasterKeyName, Store, StoreOptions};

use crate::cluster::admin::confirm;
use crate::commands::pluralize;
use crate::commands::storage::backup::store_argument;

/// Manage the keys that encrypt backups and tiered data
#[derive(Subcommand, Debug)]
#[command(after_help = r#"Examples:
  millpond key generate master.key          create a key file
  millpond key add master.key               add a new master key; then copy the file to every node
  millpond key rotate --key-file master.key --store s3://bucket/backups --store s3://bucket/tier
  millpond key status --key-file master.key --store s3://bucket/backups --store s3://bucket/tier

To encrypt, give every node the same key file, and add this to its node file:

  [encryption]
  key_file = "master.key"

Keep a copy of the key file outside the cluster. Without it, nothing in an encrypted store can be read.

Exit codes: 0 success, 1 failure or a master key that the key file lacks, 2 usage error."#)]
pub(crate) enum Command {
    /// Create a key file with one master key, readable only by its owner
    Generate {
        /// File to create; it must not exist
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Add a new master key to a key file, and keep the older ones
    Add {
        /// Key file to change
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Wrap a store's data keys with the newest master key, and add a data key for new objects
    Rotate {
        /// Key file with the newest master key and those that the stores use; every node must already have it
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        #[command(flatten)]
        stores: StoresArgs,
    },
    /// Undo a rotation whose key file no node has, with the spare keys in a node's data directory
    ///
    /// If that key file still exists, copy it to every node instead. Without it, what another cluster has written to these stores since
    /// the rotation counts as damaged. The nodes may keep running.
    Undo {
        /// Key file of the nodes
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// Data directory of a node that has used the stores
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Undo several rotations, although another node may have written with one of their keys
        #[arg(long)]
        accept_data_loss: bool,
        #[command(flatten)]
        stores: StoresArgs,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Show which master keys a store needs
    Status {
        /// Key file to compare with the stores
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        #[command(flatten)]
        stores: StoresArgs,
    },
}

#[derive(ClapArgs, Debug)]
pub(crate) struct StoresArgs {
    /// Path or URL of a backup store or of the tier; repeat it for several stores
    #[arg(long = "store", value_name = "URL", required = true, value_parser = store_argument)]
    urls: Vec<BackupStoreUrl>,
}

pub(crate) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Generate { file } => {
            let key = KeyFile::generate(&file)?;
            say!("wrote master key {key} to {}; keep a copy outside the cluster", file.display())?;
        }
        Command::Add { file } => {
            let key = KeyFile::add(&file)?;
            say!(
                "added master key {key} to {}; copy it to every node, then run `millpond key rotate`",
                file.display()
            )?;
        }
        Command::Rotate { key_file, stores } => {
            for url in stores.urls {
                let rotation = open(&url, &key_file)?.rotate().await?;
                say!("{url}: master key {} now wraps {}", rotation.master, data_keys(rotation.data_keys))?;
            }
        }
        Command::Undo { key_file, data, accept_data_loss, stores, yes } => {
            confirm(yes, "What was written to these stores since the rotation will count as damaged.")?;
            let options = StoreOptions { key_file: Some(key_file), data_dir: Some(data), ..StoreOptions::default() };
            for url in stores.urls {
                let restored = Store::open(url.as_str(), options.clone())?.undo_rotation(accept_data_loss).await?;
                say!("{url}: put back {}; the key file opens the store", data_keys(restored))?;
            }
        }
        Command::Status { key_file, stores } => return status(key_file.as_deref(), &stores.urls).await,
    }
    Ok(ExitCode::SUCCESS)
}

fn open(url: &BackupStoreUrl, key_file: &Path) -> Result<Store> {
    Ok(Store::open(url.as_str(), StoreOptions { key_file: Some(key_file.to_owned()), ..StoreOptions::default() })?)
}

async fn status(key_file: Option<&Path>, urls: &[BackupStoreUrl]) -> Result<ExitCode> {
    let held: Option<Vec<MasterKeyName>> = key_file.map(KeyFile::read).transpose()?.map(|file| file.names().collect());
    let (mut needed, mut is_complete, mut is_known) = (Vec::new(), true, true);
    for url in urls {
        let store = Store::open(url.as_str(), StoreOptions::default())?;
        let keys = store.master_keys().await?;
        if keys.is_empty() {
            say!("{url}: not encrypted")?;
            eprintln!(
                "note: {url} has no key ring; an encrypted store looks the same if it is not mounted or has lost `keyring`"
            );
            // It may be an empty mount point, and the real store may need any key.
            is_known = false;
        }
        for (key, count) in keys.into_iter().rev() {
            let is_lacking = held.as_ref().is_some_and(|held| held.iter().all(|held| held.id != key.id));
            let warning = if is_lacking { ", which the key file lacks" } else { "" };
            say!("{url}: needs master key {key} for {}{warning}", data_keys(count))?;
            needed.push(key.id);
            is_complete &= !is_lacking;
        }
        if let Err(error) = store.check_ring_complete().await {
            eprintln!("error: {error}");
            is_complete = false;
        }
        if let Some(key_file) = key_file.filter(|_| is_complete) {
            open(url, key_file)?.verify_keys().await?;
        }
    }
    // The first key is the one for the next rotation and for new stores.
    for key in held.iter().flatten().skip(1).filter(|key| is_known && is_complete && !needed.contains(&key.id)) {
        say!("master key {key} is not needed by these stores")?;
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn data_keys(count: usize) -> String {
    pluralize(count as u64, "data keys")
}
