//! Reads whole objects and ranges, and decrypts them if they are encrypted.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::try_join;

use crate::backend::Fetched;
use crate::body::Body;
use crate::encryption::cipher::{
    CHUNK_BYTES, Damage, Encoding, HEADER_BYTES, ObjectCipher, PLAINTEXT_BYTES_MAX, stored_range,
};
use crate::error::{StoreError, StoreErrorKind};
use crate::header_cache::CachedHeader;
use crate::limits;
use crate::store::{Store, run_cipher};

impl Store {
    /// Reads a whole object.
    pub async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        let fetched = self.fetch(name, None).await?;
        self.decode(name, fetched.body).await
    }

    /// Reads a range of an object's plaintext. Fails with `Corrupt` if the object ends before the range does. An empty range takes no
    /// request.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        if range.end > PLAINTEXT_BYTES_MAX {
            return Err(self.backend.damaged(name, Damage::Truncated));
        }
        if !self.keys.has_file() {
            let fetched = self.fetch(name, Some(range.clone())).await?;
            return self.decode_range(name, Encoding::Plaintext, &range, range.start, fetched.body).await;
        }
        if let Some(bytes) = self.range_with_cached_header(name, &range).await? {
            return Ok(bytes);
        }
        for _ in 0..limits::CONSISTENT_READ_ATTEMPTS {
            if let Some(bytes) = self.range_with_header(name, &range).await? {
                return Ok(bytes);
            }
        }
        Err(self.backend.unavailable("read", name, &"it keeps changing"))
    }

    pub(crate) async fn decode(&self, name: &str, mut object: Body) -> Result<Bytes, StoreError> {
        let Some(cipher) = self.cipher(name, self.encoding(name, &object)?).await? else {
            return Ok(object.take(object.len()));
        };
        let plaintext = run_cipher(object.len(), move || cipher.decrypt_all(object)).await;
        plaintext.map_err(|damage| self.backend.damaged(name, damage))
    }

    /// Returns `None` if the header is not cached or may be out of date, because another node can replace the object.
    async fn range_with_cached_header(&self, name: &str, range: &Range<u64>) -> Result<Option<Bytes>, StoreError> {
        let Some(header) = self.headers().get(name) else { return Ok(None) };
        let stored = if header.encoding == Encoding::Plaintext { range.clone() } else { stored_range(range) };
        let read = match self.fetch(name, Some(stored.clone())).await {
            Ok(fetched) if fetched.version != header.version => Ok(None),
            Ok(fetched) => self.decode_range(name, header.encoding, range, stored.start, fetched.body).await.map(Some),
            Err(error) => Err(error),
        };
        match read {
            Err(error) if error.kind() == StoreErrorKind::Corrupt => Ok(None),
            read => read,
        }
    }

    /// Reads the header and the range at once. Returns `None` if the object was replaced between the two requests.
    async fn range_with_header(&self, name: &str, range: &Range<u64>) -> Result<Option<Bytes>, StoreError> {
        // The encoding is not known yet, so the request covers the range's position in both.
        let chunks = stored_range(range);
        let mut start = chunks.start.min(range.start);
        let (encoding, fetched) = if range.start < CHUNK_BYTES as u64 {
            start = 0;
            let fetched = self.fetch(name, Some(0..chunks.end)).await?;
            (self.encoding(name, &fetched.body)?, fetched)
        } else {
            let header = self.fetch(name, Some(0..HEADER_BYTES as u64));
            let (header, fetched) = try_join(header, self.fetch(name, Some(start..chunks.end))).await?;
            if header.version != fetched.version {
                return Ok(None);
            }
            (self.encoding(name, &header.body)?, fetched)
        };
        self.headers().insert(name, CachedHeader { encoding, version: fetched.version });
        self.decode_range(name, encoding, range, start, fetched.body).await.map(Some)
    }

    /// Extracts a plaintext range from stored bytes that start at `offset`.
    async fn decode_range(
        &self,
        name: &str,
        encoding: Encoding,
        range: &Range<u64>,
        offset: u64,
        mut body: Body,
    ) -> Result<Bytes, StoreError> {
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let plaintext = if let Some(cipher) = self.cipher(name, encoding).await? {
            body.skip(size(stored_range(range).start - offset));
            let range = range.clone();
            run_cipher(body.len(), move || cipher.decrypt_range(&range, body)).await
        } else {
            body.skip(size(range.start - offset));
            let length = size(range.end - range.start);
            if body.len() < length { Err(Damage::Truncated) } else { Ok(body.take(length)) }
        };
        plaintext.map_err(|damage| self.backend.damaged(name, damage))
    }

    async fn fetch(&self, name: &str, range: Option<Range<u64>>) -> Result<Fetched, StoreError> {
        self.keys.allow_read().await?;
        let fetched = self.backend.read(name, range).await?;
        if fetched.is_marked_encrypted && !self.keys.has_file() { Err(self.keys.no_key_file()) } else { Ok(fetched) }
    }

    fn encoding(&self, name: &str, start: &Body) -> Result<Encoding, StoreError> {
        Encoding::of(&start.peek(HEADER_BYTES)).map_err(|damage| self.backend.damaged(name, damage))
    }

    /// Returns `None` for a plaintext object.
    async fn cipher(&self, name: &str, encoding: Encoding) -> Result<Option<ObjectCipher>, StoreError> {
        let backend = &self.backend;
        match encoding {
            Encoding::Plaintext => Ok(None),
            Encoding::Encrypted(_) if !self.keys.has_file() => Err(self.keys.no_key_file()),
            Encoding::Encrypted(header) => {
                let key = self.keys.by_id(header.key).await?;
                ObjectCipher::for_header(&key, &header, name).map(Some).map_err(|damage| backend.damaged(name, damage))
            }
            Encoding::Newer(version) => {
                let why = format!("it has version {version} of the encryption format: upgrade Millpond");
                Err(backend.unavailable("read", name, &why))
            }
        }
    }
}
