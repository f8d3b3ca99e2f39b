//! Disk space for large Fluent chunks that are still arriving.

use std::io;
use std::sync::Arc;

use aws_lc_rs::cipher::{AES_128, AES_128_KEY_LEN, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::rand;
use axum::http::StatusCode;
use millpond_core::limits;
use millpond_core::storage::disk::DiskFile;

use crate::context::memory::MemoryPool;
use crate::http::error::RequestError;
use crate::runtime::env::{Env, ThreadPoolKind};

/// The limited temporary disk space in which a node buffers large Fluent chunks. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ChunkSpool {
    pub(crate) env: Env,
    pub(crate) space: MemoryPool,
}

impl ChunkSpool {
    pub fn new(env: Env) -> Self {
        Self { env, space: MemoryPool::new(limits::SPOOL_BYTES_MAX) }
    }

    /// Runs blocking or slow work on a worker thread.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        self.env
            .compute(ThreadPoolKind::Work, work)
            .await
            .unwrap_or_else(|| Err(spool_error("the worker thread failed")))
    }
}

/// A file in AES-CTR, whose key exists only in memory. Each byte must be written only once.
pub(super) struct SpoolFile {
    file: Arc<dyn DiskFile>,
    key: EncryptingKey,
}

impl SpoolFile {
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> io::Result<Self> {
        let mut key = [0; AES_128_KEY_LEN];
        let key = rand::fill(&mut key).and_then(|()| EncryptingKey::ctr(UnboundCipherKey::new(&AES_128, &key)?));
        Ok(Self { file, key: key.map_err(io::Error::other)? })
    }

    pub(super) fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, &[&self.apply_keystream(offset, bytes)?])
    }

    pub(super) fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, into)?;
        into.copy_from_slice(&self.apply_keystream(offset, into)?);
        Ok(())
    }

    fn apply_keystream(&self, offset: u64, bytes: &[u8]) -> io::Result<Vec<u8>> {
        const BLOCK_BYTES: u64 = 16;
        let (counter, skipped) = (u128::from(offset / BLOCK_BYTES).to_be_bytes(), (offset % BLOCK_BYTES) as usize);
        let mut aligned = [&[0; BLOCK_BYTES as usize][..skipped], bytes].concat();
        self.key.less_safe_encrypt(&mut aligned, EncryptionContext::Iv128(counter.into())).map_err(io::Error::other)?;
        aligned.drain(..skipped);
        Ok(aligned)
    }
}

pub(super) fn spool_error(why: impl std::fmt::Display) -> RequestError {
    RequestError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot spool a large Fluent chunk: {why}"))
}
