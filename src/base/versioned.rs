//! The envelope for stored and transmitted values: one version byte, then the value in MessagePack with structs as arrays.
//!
//! Each format defines and documents its own versions and errors.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// An error from decoding a versioned value.
#[derive(Debug, thiserror::Error)]
pub enum VersionedDecodeError {
    /// The version byte is wrong or missing.
    #[error("cannot decode a message or stored value: expected format version {expected}, found {found:?}")]
    Version {
        /// `None` if the input is empty.
        found: Option<u8>,
        expected: u8,
    },
    /// The value is not valid MessagePack or has the wrong fields.
    #[error(transparent)]
    Undecodable(#[from] rmp_serde::decode::Error),
}

/// Encodes a value. It must be plain data, whose serialization cannot fail.
pub fn encode(version: u8, value: &impl Serialize) -> Vec<u8> {
    // Most values are small headers or requests.
    let mut bytes = Vec::with_capacity(96);
    bytes.push(version);
    rmp_serde::encode::write(&mut bytes, value).expect("plain data always encodes into memory");
    bytes
}

/// Decodes the output of [`encode`].
pub fn decode<T: DeserializeOwned>(version: u8, bytes: &[u8]) -> Result<T, VersionedDecodeError> {
    match bytes.split_first() {
        Some((found, value)) if *found == version => Ok(rmp_serde::from_slice(value)?),
        found => Err(VersionedDecodeError::Version { found: found.map(|(found, _)| *found), expected: version }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_decodes_only_with_its_own_version() {
        let bytes = encode(3, &(7_u32, "seven"));
        assert_eq!((bytes[0], decode::<(u32, String)>(3, &bytes).unwrap()), (3, (7, "seven".to_owned())));
        let other = decode::<(u32, String)>(4, &bytes).unwrap_err();
        assert!(matches!(other, VersionedDecodeError::Version { found: Some(3), expected: 4 }), "{other}");
        let empty = decode::<(u32, String)>(3, &[]).unwrap_err();
        assert!(matches!(empty, VersionedDecodeError::Version { found: None, .. }), "{empty}");
        assert!(matches!(decode::<String>(3, &bytes), Err(VersionedDecodeError::Undecodable(_))));
    }
}
