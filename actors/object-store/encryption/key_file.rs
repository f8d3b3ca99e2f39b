//! The key file, which lists master keys, newest first.
//!
//! Each line has a key's number, a space and 64 hexadecimal digits. Numbers decrease from line to line. Empty lines and lines that start
//! with `#` are ignored. The numbers give all nodes the same order of keys, on which [rotation](crate::encryption::ring) relies.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use crate::encryption::key::{KeyId, SecretKey, from_hex, to_hex};
use crate::error::StoreError;
use crate::limits::KEY_FILE_BYTES_MAX;

const PREAMBLE: &str =
    "# Millpond master keys, newest first. Keep a copy: encrypted data cannot be read without them.\n";

/// Identifies a master key. A newer key compares greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MasterKeyName {
    pub number: u32,
    pub id: KeyId,
}

impl fmt::Display for MasterKeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.number, self.id)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct MasterKey {
    number: u32,
    pub(crate) secret: SecretKey,
}

impl MasterKey {
    pub(crate) fn name(&self) -> MasterKeyName {
        MasterKeyName { number: self.number, id: self.secret.id() }
    }

    fn line(&self) -> String {
        format!("{} {}\n", self.number, to_hex(self.secret.expose()))
    }
}

/// The contents of a key file: at least one master key. All functions that take a path block.
#[derive(Debug)]
pub struct KeyFile {
    path: PathBuf,
    keys: Vec<MasterKey>,
}

impl KeyFile {
    pub fn read(path: &Path) -> Result<Self, StoreError> {
        Self::parse(path, &read_text(path)?)
    }

    /// Writes a new key file with one key, readable only by its owner. Fails if the file exists.
    pub fn generate(path: &Path) -> Result<MasterKeyName, StoreError> {
        let key = MasterKey { number: 1, secret: SecretKey::generate() };
        let written = write_new(path, &format!("{PREAMBLE}{}", key.line())).and_then(|_| sync_parent(path));
        written.map_err(|error| {
            let path = path.display();
            StoreError::key(if error.kind() == io::ErrorKind::AlreadyExists {
                format!("{path} already exists: choose another name, or add a key to it with `millpond key add`")
            } else {
                format!("cannot write the key file {path}: {error}")
            })
        })?;
        Ok(key.name())
    }

    /// Adds a new master key before the others. Replaces the file atomically, and keeps its owner, mode and comments.
    pub fn add(path: &Path) -> Result<MasterKeyName, StoreError> {
        let failed = |error| StoreError::key(format!("cannot add a key to {}: {error}", path.display()));
        let target = fs::canonicalize(path).map_err(failed)?;
        // The file itself is replaced, so its directory is what serializes concurrent additions.
        let directory = File::open(target.parent().unwrap_or(&target)).map_err(failed)?;
        directory.lock().map_err(failed)?;
        let text = read_text(path)?;
        let number = Self::parse(path, &text)?.newest().number.checked_add(1);
        let number = number.ok_or_else(|| failed(io::Error::other("its first key has the highest possible number")))?;
        let key = MasterKey { number, secret: SecretKey::generate() };
        let older = text.strip_prefix(PREAMBLE).unwrap_or(&text);
        let temporary = target.with_added_extension(key.secret.id().to_string());
        let replaced = replace(&target, &temporary, &format!("{PREAMBLE}{}{older}", key.line()));
        replaced.inspect_err(|_| drop(fs::remove_file(&temporary))).map_err(failed)?;
        Ok(key.name())
    }

    /// Returns the names of the keys, newest first.
    pub fn names(&self) -> impl Iterator<Item = MasterKeyName> {
        self.keys.iter().map(MasterKey::name)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn newest(&self) -> &MasterKey {
        &self.keys[0]
    }

    pub(crate) fn find(&self, id: KeyId) -> Option<&MasterKey> {
        self.keys.iter().find(|key| key.secret.id() == id)
    }

    /// Errors never quote the text, because it is secret.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, StoreError> {
        let invalid = |why: String| {
            let path = path.display();
            StoreError::key(format!("the key file {path} is invalid: {why}; correct it or restore it from a copy"))
        };
        let mut keys: Vec<MasterKey> = Vec::new();
        for (line, at) in text.lines().map(str::trim).zip(1..) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let key = line.split_once(' ').and_then(|(number, digits)| {
                Some(MasterKey { number: number.parse().ok()?, secret: SecretKey::new(from_hex(digits.trim())?) })
            });
            let key = key.ok_or_else(|| invalid(format!("line {at} is not a number and 64 hexadecimal digits")))?;
            if keys.last().is_some_and(|newer| newer.number <= key.number) {
                return Err(invalid(format!("the key on line {at} must have a lower number than the one before it")));
            }
            keys.push(key);
        }
        if keys.is_empty() {
            return Err(invalid("it has no key".to_owned()));
        }
        Ok(Self { path: path.to_owned(), keys })
    }
}

fn read_text(path: &Path) -> Result<String, StoreError> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(KEY_FILE_BYTES_MAX + 1).read_to_string(&mut text));
    let why = match read {
        Ok(bytes) if bytes as u64 <= KEY_FILE_BYTES_MAX => return Ok(text),
        Ok(_) => "it is too large".to_owned(),
        Err(error) => error.to_string(),
    };
    let path = path.display();
    Err(StoreError::key(format!(
        "cannot read the key file {path}: {why}; check the path and its permissions, or restore the file from a copy"
    )))
}

fn write_new(path: &Path, text: &str) -> io::Result<File> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(file)
}

fn replace(target: &Path, temporary: &Path, text: &str) -> io::Result<()> {
    let before = fs::metadata(target)?;
    let file = write_new(temporary, text)?;
    fchown(&file, Some(before.uid()), Some(before.gid()))?;
    file.set_permissions(before.permissions())?;
    fs::rename(temporary, target)?;
    sync_parent(target)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}
