//! Idempotency keys for the batches of one input.
//!
//! A key hashes the batch and everything before it in the input. So identical batches at different positions are all stored, but a file
//! that is sent again is deduplicated. A record without a timestamp gets the current time, so its batch has a new key on every run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// The input files of one `send` command, indexed by the hash of their first batch. Gives different idempotency keys to files that start
/// identically.
#[derive(Clone, Debug, Default)]
pub(super) struct SendInputFiles(Arc<Mutex<BTreeMap<u128, Vec<PathBuf>>>>);

impl SendInputFiles {
    /// Returns how many other files in this run started with the same batch before this one.
    fn rank(&self, path: &Path, first: u128) -> usize {
        let mut inputs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let alike = inputs.entry(first).or_default();
        alike.iter().position(|known| known == path).unwrap_or_else(|| {
            alike.push(path.to_owned());
            alike.len() - 1
        })
    }
}

#[derive(Debug)]
pub(super) struct IdempotencyKeys {
    path: PathBuf,
    /// The command's input files, used to make the first idempotency key unique. `None` after that key.
    inputs: Option<SendInputFiles>,
    /// A running hash of all input before the next batch.
    position: u128,
}

impl IdempotencyKeys {
    pub(super) fn new(path: &Path, inputs: SendInputFiles) -> Self {
        Self { path: path.canonicalize().unwrap_or_else(|_| path.to_owned()), inputs: Some(inputs), position: 0 }
    }

    /// Returns the idempotency key for the next batch.
    pub(super) fn next(&mut self, body: &[u8]) -> String {
        if let Some(inputs) = self.inputs.take() {
            self.position = inputs.rank(&self.path, xxh3_128(body)) as u128;
        }
        let mut hash = Xxh3::new();
        hash.update(&self.position.to_le_bytes());
        hash.update(body);
        self.position = hash.digest128();
        format!("send-{:032x}", self.position)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn identical_batches_have_distinct_keys_that_are_stable_across_runs() {
        let run = |names: [&str; 2]| {
            let inputs = SendInputFiles::default();
            let of = |name| {
                let mut keys = IdempotencyKeys::new(Path::new(name), inputs.clone());
                [keys.next(b"same"), keys.next(b"same")]
            };
            names.map(of).concat()
        };
        let keys = run(["a/app.log", "b/app.log"]);
        assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), 4);
        assert_eq!(run(["a/app.log.1", "b/app.log.1"]), keys);
        let twice = run(["app.log", "app.log"]);
        assert_eq!(twice[..2], twice[2..]);
    }
}
