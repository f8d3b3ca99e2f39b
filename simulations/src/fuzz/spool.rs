//! Fuzzes the files of the agent's spool. A damaged spool must open, return only batches that were written and in their order, and accept
//! and return a new batch.

use std::sync::Arc;

use anyhow::{Result, ensure};
use millpond_agent::spool::{DIR, NewBatch, Spool, SpoolOptions};
use millpond_core::storage::disk::{Disk as _, OpenMode};
use millpond_core::storage::lossy::LossyDisk;

use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult};

const BATCHES: u8 = 12;

pub(super) fn run(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    check(mutator, current_input).map_err(|error| format!("{error:#}"))
}

fn body(number: u8) -> Vec<u8> {
    vec![number; 1 + usize::from(number) * 20]
}

fn append(spool: &mut Spool, number: u8) -> Result<()> {
    let positions = [(format!("file-{}", number % 3), (number % 5 != 4).then(|| vec![number; 8]))];
    Ok(spool.append(NewBatch { body: &body(number), records: 1, line_bytes: 1, positions: &positions }, 0)?)
}

/// Returns whether all unconfirmed batches survived.
fn check(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> Result<bool> {
    let disk = LossyDisk::new(0);
    let options = SpoolOptions { file_bytes: 1_000, ..SpoolOptions::with_limit(1 << 20) };
    let (mut spool, _) = Spool::open(Arc::new(disk.clone()), options, 1)?;
    (0..BATCHES).try_for_each(|number| append(&mut spool, number))?;
    let confirmed = mutator.below(BATCHES.into());
    for _ in 0..confirmed {
        spool.oldest()?.map(|batch| spool.confirm(&batch, 0)).transpose()?;
    }

    let paths = disk.paths(DIR);
    let file = disk.open(&paths[mutator.below(paths.len())], OpenMode::ReadWrite)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(0, &mut bytes)?;
    let original = bytes.clone();
    mutator.mutate(&mut bytes, &[b"MPSP\x01\x01"], &[&original]);
    current_input.input("spool file", &bytes);
    file.set_len(0)?;
    file.write_at(0, &[&bytes])?;

    let (mut spool, _) = Spool::open(Arc::new(disk), options, 2)?;
    append(&mut spool, BATCHES)?;
    let mut numbers = Vec::new();
    while let Some(batch) = spool.oldest()? {
        let number = batch.body[0];
        ensure!(batch.body == body(number) && numbers.last() < Some(&number), "batch {number} follows {numbers:?}");
        numbers.push(number);
        spool.confirm(&batch, 0)?;
    }
    spool.purge()?;
    ensure!(numbers.last() == Some(&BATCHES), "the new batch is missing from {numbers:?}");
    ensure!(spool.usage().records == 0, "records are still counted as pending");
    Ok(numbers.into_iter().eq(confirmed as u8..=BATCHES))
}
