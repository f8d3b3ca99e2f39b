//! Tracks the progress through a source's manifest and decides the next action for each file. It performs no actions itself.

use std::collections::BTreeMap;

use bytes::Bytes;
use millpond_base::entry::SegmentMeta;
use millpond_base::id::NodeId;

use super::wire::{File, Manifest};
use crate::copy::{Measured, PART};

/// A local file with its final name. `hash` is set once the file has been hashed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Here {
    pub(super) bytes: u64,
    pub(super) hash: Option<u128>,
}

/// A local `.part` file.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartialFile {
    pub(super) bytes: u64,
    /// The hash of the source file that its chunks came from, or `None` if an earlier transfer left it.
    pub(super) of: Option<u128>,
    /// The verified hash, once the file is complete.
    pub(super) hash: Option<u128>,
}

/// A file in a manifest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub(super) file: File,
    pub(super) fits: Measured,
    /// The sum of a segment's record digests. `None` for the snapshot file.
    pub(super) digest: Option<u128>,
}

/// The next action for a file.
#[derive(Debug)]
pub(super) enum Need {
    Nothing,
    Measure(String),
    Copy(u64),
}

/// The progress through one source's manifest.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) source: NodeId,
    pub(super) manifest: Manifest,
    /// The index of the current file. All earlier files are complete.
    pub(super) at: usize,
    /// The total size of the earlier files, and of all files.
    pub(super) bytes: (u64, u64),
    /// The offset up to which the current file has been requested.
    pub(super) asked: u64,
    /// Received chunks of the current file that are not written yet, by offset.
    pub(super) arrived: BTreeMap<u64, Bytes>,
}

/// The way in which an existing local file satisfies a manifest entry.
#[derive(Debug)]
pub(super) enum FileFit {
    /// It is identical to the manifest's file.
    Named,
    /// It is an intact, different encoding of the same records.
    Own(SegmentMeta),
}

impl Target {
    /// Returns how an existing local file satisfies this target, if it does.
    pub(super) fn place(&self, here: Option<&Here>, own: Option<&SegmentMeta>) -> Option<FileFit> {
        let here = here?;
        let found = Measured { bytes: here.bytes, hash: here.hash? };
        if found == self.fits {
            return Some(FileFit::Named);
        }
        let own = own.filter(|own| self.digest == Some(own.digest));
        own.filter(|own| found == Measured { bytes: own.bytes, hash: own.hash }).map(|own| FileFit::Own(*own))
    }

    /// Returns the next action for the file `name`.
    pub(super) fn need(
        &self,
        here: Option<&Here>,
        own: Option<&SegmentMeta>,
        part: Option<&PartialFile>,
        name: &str,
    ) -> Need {
        if self.place(here, own).is_some() {
            return Need::Nothing;
        }
        let same_records = own.filter(|own| self.digest == Some(own.digest));
        let length_fits =
            |here: &Here| here.bytes == self.fits.bytes || same_records.is_some_and(|own| own.bytes == here.bytes);
        if here.is_some_and(|here| here.hash.is_none() && length_fits(here)) {
            return Need::Measure(name.to_owned());
        }
        let usable = part.filter(|part| {
            part.bytes <= self.fits.bytes
                && part.of.is_none_or(|of| of == self.fits.hash)
                && part.hash.is_none_or(|hash| hash == self.fits.hash)
        });
        match usable {
            None => Need::Copy(0),
            Some(part) if part.hash == Some(self.fits.hash) => Need::Nothing,
            Some(part) if part.bytes == self.fits.bytes => Need::Measure(format!("{name}{PART}")),
            Some(part) => Need::Copy(part.bytes),
        }
    }
}

impl Plan {
    pub(super) fn new(source: NodeId, manifest: Manifest) -> Self {
        let bytes = manifest.segments.iter().map(|meta| meta.bytes).fold(manifest.bytes, u64::saturating_add);
        Self { source, manifest, at: 0, bytes: (0, bytes), asked: 0, arrived: BTreeMap::new() }
    }

    pub(super) fn files(&self) -> usize {
        self.manifest.segments.len() + 1
    }

    /// Returns the file at index `at`. The segments come first, then the snapshot.
    pub(super) fn target(&self, at: usize) -> Option<Target> {
        if at == self.manifest.segments.len() {
            return Some(Target { file: File::Snapshot, fits: self.manifest.file(), digest: None });
        }
        let meta = self.manifest.segments.get(at)?;
        let fits = Measured { bytes: meta.bytes, hash: meta.hash };
        Some(Target { file: File::Segment { from: meta.from, to: meta.to }, fits, digest: Some(meta.digest) })
    }

    pub(super) fn name(&self, file: File) -> String {
        file.name(self.manifest.position.index)
    }
}
