//! Token generation and hashing. Tokens come from the operating system's random source and are identified by their hashes. A node's admin
//! key is a token stored in its data directory.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use aws_lc_rs::{digest, rand};
use millpond_core::access::{TOKEN_PREFIX, TokenHash};
use millpond_core::text::hex;

/// The name of the admin key file in the data directory. Only the file's owner can read it.
const ADMIN_KEY: &str = "admin.key";
const ADMIN_KEY_MODE: u32 = 0o600;

/// Generates a token. Fails if the operating system provides no randomness.
pub fn token() -> io::Result<String> {
    let mut secret = [0; 32];
    rand::fill(&mut secret).map_err(|_| io::Error::other("cannot get random bytes from the operating system"))?;
    let digits = hex(&secret);
    Ok(format!("{TOKEN_PREFIX}{digits}"))
}

/// Reads a secret that has a file to itself, without the white space around it. Fails if there is none.
pub fn read(file: &str) -> io::Result<String> {
    let text = fs::read_to_string(file).map_err(|error| io::Error::other(format!("cannot read {file}: {error}")))?;
    let secret = Some(text.trim()).filter(|secret| !secret.is_empty());
    secret.map(str::to_owned).ok_or_else(|| io::Error::other(format!("{file} contains no secret")))
}

/// Returns the SHA-256 hash that identifies a token.
pub fn hash(token: &str) -> TokenHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, token.as_bytes()).as_ref());
    TokenHash(hash)
}

/// Returns the hash of the admin key in a data directory, creating the key if there is none.
pub fn admin_key(dir: &Path) -> io::Result<TokenHash> {
    let path = dir.join(ADMIN_KEY);
    match fs::read_to_string(&path) {
        Ok(key) if !key.trim().is_empty() => return Ok(hash(key.trim())),
        Ok(_) => fs::remove_file(&path)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let key = token()?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(ADMIN_KEY_MODE).open(&path)?;
    file.write_all(format!("{key}\n").as_bytes())?;
    file.sync_all()?;
    Ok(hash(&key))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn tokens_are_unique_and_hashed_with_sha256() {
        let (one, other) = (token().unwrap(), token().unwrap());
        assert!(one != other && one.starts_with(TOKEN_PREFIX) && one.len() == 68);
        assert_eq!(hash(&one), hash(&one));
        let known = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(hash("abc").0.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), known);
    }

    #[test]
    fn admin_key_is_created_once_with_owner_only_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let made = admin_key(dir.path()).unwrap();
        assert_eq!(admin_key(dir.path()).unwrap(), made);
        let file = dir.path().join(ADMIN_KEY);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(hash(fs::read_to_string(&file).unwrap().trim()), made);
    }
}
