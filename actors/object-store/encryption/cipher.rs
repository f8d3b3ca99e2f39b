//! The format of an encrypted object.
//!
//! | bytes | contents |
//! |---|---|
//! | 7 | the magic number `89 4d 50 45 4e 43 0a` |
//! | 1 | the format version, 1 |
//! | 8 | the [id](KeyId) of the key |
//! | 8 | the first 8 bytes of the SHA-256 of the 16 bytes above |
//! | 24 | a random salt |
//! | 32 | the key commitment |
//! | rest | chunks |
//!
//! The checksum tells a damaged key id from an unknown key, and a damaged magic number from a plaintext object. From the salt on, the
//! format follows C2SP's chunked encryption (<https://c2sp.org/chunked-encryption>) with SHA-512 and AES-256-GCM. Its context is the
//! object's name within the store, so a store can be copied elsewhere, but an object cannot be renamed.
//!
//! ```text
//! info = "c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM" || 0x00 || salt || name
//! object key (32) || base nonce (12) || commitment (32) = HKDF-Expand-SHA-512(key, info)
//! ```
//!
//! A chunk is 16 KiB of ciphertext and a tag of 16 bytes. Its nonce is the base nonce XOR its big-endian index, and it has no associated
//! data. Only the last chunk is shorter, and it may hold no plaintext. An object that ends with a full chunk has thus been truncated.

use std::ops::Range;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::{constant_time, digest, hkdf};
use bytes::Bytes;

use crate::body::Body;
use crate::encryption::key::{KEY_BYTES, KeyId, SecretKey, random};

pub(crate) const MAGIC: &[u8; 7] = b"\x89MPENC\n";
const VERSION: u8 = 1;
const PREFIX_BYTES: usize = 24;
const SALT_BYTES: usize = 24;
const COMMITMENT_BYTES: usize = 32;
pub(crate) const HEADER_BYTES: usize = PREFIX_BYTES + SALT_BYTES + COMMITMENT_BYTES;
pub(crate) const CHUNK_BYTES: usize = 16 * 1024;
const TAG_BYTES: usize = 16;
const STORED_CHUNK_BYTES: usize = CHUNK_BYTES + TAG_BYTES;
const INFO: &[u8] = b"c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM\0";
/// The format allows 2^38 chunks.
pub(crate) const PLAINTEXT_BYTES_MAX: u64 = (CHUNK_BYTES as u64) << 38;

/// The reason that an object's bytes are unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Damage {
    #[error("it is shorter than expected")]
    Truncated,
    #[error("its encryption header is damaged, or it was renamed")]
    Header,
    #[error("chunk {0} fails authentication")]
    Chunk(u64),
}

/// How an object is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plaintext,
    Encrypted(Header),
    /// A format version that this build does not know.
    Newer(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) key: KeyId,
    salt: [u8; SALT_BYTES],
    commitment: [u8; COMMITMENT_BYTES],
}

impl Encoding {
    /// Classifies an object by its first [`HEADER_BYTES`] bytes, or by all of them if it is shorter.
    pub(crate) fn of(start: &[u8]) -> Result<Self, Damage> {
        let has_magic = start.starts_with(MAGIC);
        let Some(header) = start.first_chunk::<HEADER_BYTES>() else {
            return if has_magic { Err(Damage::Truncated) } else { Ok(Self::Plaintext) };
        };
        let (version, key) = (header[7], KeyId(field(header, 8)));
        match (has_magic, header[16..PREFIX_BYTES] == prefix(version, key)[16..]) {
            (false, false) => Ok(Self::Plaintext),
            (true, true) if version == VERSION => {
                let (salt, commitment) = (field(header, PREFIX_BYTES), field(header, PREFIX_BYTES + SALT_BYTES));
                Ok(Self::Encrypted(Header { key, salt, commitment }))
            }
            (true, true) => Ok(Self::Newer(version)),
            (true, false) | (false, true) => Err(Damage::Header),
        }
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|at| bytes[offset + at])
}

fn prefix(version: u8, key: KeyId) -> Vec<u8> {
    let mut prefix = [&MAGIC[..], &[version], &key.0].concat();
    prefix.extend_from_slice(&digest::digest(&digest::SHA256, &prefix).as_ref()[..8]);
    prefix
}

/// Returns the size of the encrypted object for a plaintext of the given size.
pub(crate) fn stored_size(plaintext: u64) -> u64 {
    plaintext.saturating_add(HEADER_BYTES as u64 + (plaintext / CHUNK_BYTES as u64 + 1) * TAG_BYTES as u64)
}

/// Returns the stored range of the chunks that hold a plaintext range, which must end within [`PLAINTEXT_BYTES_MAX`]. The result can reach
/// beyond the object, because the last chunk is short.
pub(crate) fn stored_range(plaintext: &Range<u64>) -> Range<u64> {
    let offset = |chunk: u64| HEADER_BYTES as u64 + chunk * STORED_CHUNK_BYTES as u64;
    offset(plaintext.start / CHUNK_BYTES as u64)..offset(plaintext.end.div_ceil(CHUNK_BYTES as u64))
}

/// The key and base nonce of one object.
pub(crate) struct ObjectCipher {
    key: LessSafeKey,
    base_nonce: [u8; NONCE_LEN],
}

struct DerivedLength;

impl hkdf::KeyType for DerivedLength {
    fn len(&self) -> usize {
        KEY_BYTES + NONCE_LEN + COMMITMENT_BYTES
    }
}

impl ObjectCipher {
    fn derive(key: &SecretKey, salt: &[u8; SALT_BYTES], name: &str) -> (Self, [u8; COMMITMENT_BYTES]) {
        let mut derived = [0; KEY_BYTES + NONCE_LEN + COMMITMENT_BYTES];
        hkdf::Prk::new_less_safe(hkdf::HKDF_SHA512, key.expose())
            .expand(&[INFO, salt, name.as_bytes()], DerivedLength)
            .and_then(|output| output.fill(&mut derived))
            .expect("HKDF can derive 76 bytes");
        let key = UnboundKey::new(&AES_256_GCM, &derived[..KEY_BYTES]).expect("the key has the size for AES-256");
        let cipher = Self { key: LessSafeKey::new(key), base_nonce: field(&derived, KEY_BYTES) };
        (cipher, field(&derived, KEY_BYTES + NONCE_LEN))
    }

    /// Returns the cipher of an existing object. `key` must have the id that the header names.
    pub(crate) fn for_header(key: &SecretKey, header: &Header, name: &str) -> Result<Self, Damage> {
        let (cipher, commitment) = Self::derive(key, &header.salt, name);
        constant_time::verify_slices_are_equal(&commitment, &header.commitment).map_err(|_| Damage::Header)?;
        Ok(cipher)
    }

    fn nonce(&self, chunk: u64) -> Nonce {
        let counter = u128::from(chunk).to_be_bytes();
        let counter = &counter[counter.len() - NONCE_LEN..];
        Nonce::assume_unique_for_key(std::array::from_fn(|at| self.base_nonce[at] ^ counter[at]))
    }

    /// Decrypts a whole object, including its header.
    pub(crate) fn decrypt_all(&self, mut object: Body) -> Result<Bytes, Damage> {
        object.skip(HEADER_BYTES);
        if object.len() % STORED_CHUNK_BYTES < TAG_BYTES {
            return Err(Damage::Truncated);
        }
        self.decrypt_chunks(0, object)
    }

    /// Decrypts a plaintext range from the bytes of its [`stored_range`].
    pub(crate) fn decrypt_range(&self, range: &Range<u64>, chunks: Body) -> Result<Bytes, Damage> {
        let plaintext = self.decrypt_chunks(range.start / CHUNK_BYTES as u64, chunks)?;
        let start = (range.start % CHUNK_BYTES as u64) as usize;
        let end = usize::try_from(start as u64 + (range.end - range.start)).ok();
        let end = end.filter(|end| *end <= plaintext.len()).ok_or(Damage::Truncated)?;
        // A slice keeps all its chunks allocated, which a cache that counts only the slice's length would not know.
        let is_mostly_padding = end - start < plaintext.len() / 2;
        Ok(if is_mostly_padding { Bytes::copy_from_slice(&plaintext[start..end]) } else { plaintext.slice(start..end) })
    }

    fn decrypt_chunks(&self, first: u64, mut chunks: Body) -> Result<Bytes, Damage> {
        let count = chunks.len().div_ceil(STORED_CHUNK_BYTES);
        let mut plaintext = vec![0; chunks.len().saturating_sub(count * TAG_BYTES)];
        for at in 0..count {
            let (index, chunk) = (first + at as u64, chunks.take(STORED_CHUNK_BYTES));
            let (ciphertext, tag) = chunk.split_last_chunk::<TAG_BYTES>().ok_or(Damage::Truncated)?;
            let output = plaintext.get_mut(at * CHUNK_BYTES..at * CHUNK_BYTES + ciphertext.len());
            let output = output.ok_or(Damage::Truncated)?;
            let opened = self.key.open_separate_gather(self.nonce(index), Aad::empty(), ciphertext, tag, output);
            opened.map_err(|_| Damage::Chunk(index))?;
        }
        Ok(plaintext.into())
    }
}

/// Encrypts one object incrementally. Each byte is copied once, into the output, and encrypted there.
pub(crate) struct Encryptor {
    cipher: ObjectCipher,
    chunk: u64,
    /// Finished output, followed by the plaintext of the current chunk.
    output: Vec<u8>,
    /// The length of that plaintext.
    pending: usize,
}

impl Encryptor {
    pub(crate) fn new(key: &SecretKey, name: &str) -> Self {
        let salt = random();
        let (cipher, commitment) = ObjectCipher::derive(key, &salt, name);
        Self { cipher, chunk: 0, output: [&prefix(VERSION, key.id())[..], &salt, &commitment].concat(), pending: 0 }
    }

    pub(crate) fn push(&mut self, mut plaintext: &[u8]) {
        self.output.reserve(plaintext.len() + (plaintext.len() / CHUNK_BYTES + 2) * TAG_BYTES);
        while !plaintext.is_empty() {
            let (now, later) = plaintext.split_at(plaintext.len().min(CHUNK_BYTES - self.pending));
            self.output.extend_from_slice(now);
            (self.pending, plaintext) = (self.pending + now.len(), later);
            if self.pending == CHUNK_BYTES {
                self.seal_chunk();
            }
        }
    }

    /// Removes and returns the output that is already encrypted.
    pub(crate) fn take_finished(&mut self) -> Bytes {
        let pending = self.output.split_off(self.output.len() - self.pending);
        std::mem::replace(&mut self.output, pending).into()
    }

    /// Returns the rest of the output.
    pub(crate) fn finish(mut self) -> Bytes {
        self.seal_chunk();
        self.output.into()
    }

    fn seal_chunk(&mut self) {
        assert!(self.chunk < PLAINTEXT_BYTES_MAX / CHUNK_BYTES as u64, "an object has fewer than 2^38 chunks");
        let (start, nonce) = (self.output.len() - self.pending, self.cipher.nonce(self.chunk));
        let tag = self.cipher.key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut self.output[start..]);
        self.output.extend_from_slice(tag.expect("AES-GCM can encrypt 16 KiB").as_ref());
        (self.chunk, self.pending) = (self.chunk + 1, 0);
    }
}

pub(crate) fn encrypt(key: &SecretKey, name: &str, plaintext: &[u8]) -> Bytes {
    let mut encryptor = Encryptor::new(key, name);
    encryptor.push(plaintext);
    encryptor.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::encryption::key::{from_hex, to_hex};

    /// Case 3 of Project Wycheproof's `c2sp_chunked_encryption_aes_256_gcm_test.json` (Apache-2.0): two chunks, compressed with zlib.
    const VECTOR: &str = "78daecc0312b05010000e0ab33889449c9a0cb22b9ba89943f70a5fc02db1918582c6e757465a0db6eb11ad5a52e1383b2dca26c66a4647b75f5\
                          5ebdf733def27d4f7ff71fd7e9db7137b778b1558707cdd27cf270d4177b2f7751f738d80e376f9ed7aaaf7c793dfa0d47ef2797b3e57ed6bf36\
                          0100000000000000000000000000000030750bc9613ffc6cafd232cb57ebd3b320de5d29cedbf876a7da18ff7fffcc4c020000ffffea552abb";

    #[test]
    fn a_published_test_vector_decrypts_behind_a_fixed_prefix() {
        let key = SecretKey::new(*b"YELLOW SUBMARINE YELLOW SUBMARIN");
        let mut object = from_hex::<PREFIX_BYTES>("894d50454e430a01cc1e7035e5dab8c7cf6864d6a9b721e9").unwrap().to_vec();
        let compressed = from_hex::<{ VECTOR.len() / 2 }>(VECTOR).unwrap();
        flate2::read::ZlibDecoder::new(&compressed[..]).read_to_end(&mut object).unwrap();
        let Ok(Encoding::Encrypted(header)) = Encoding::of(&object) else { panic!("the header is invalid") };
        assert_eq!(header.key, key.id());
        let plaintext = ObjectCipher::for_header(&key, &header, "").unwrap().decrypt_all(Bytes::from(object).into());
        let hash = to_hex(digest::digest(&digest::SHA512, &plaintext.unwrap()).as_ref());
        assert!(hash.starts_with("db9e441f318209d02c8eaedfa94be7a0"), "{hash}");
    }

    #[test]
    fn a_newer_format_version_is_not_damage() {
        let header = [prefix(2, KeyId([7; 8])), vec![0; HEADER_BYTES]].concat();
        assert_eq!(Encoding::of(&header), Ok(Encoding::Newer(2)));
    }
}
