//! The directory of certificates and keys.
//!
//! ```text
//! authority.pem, authority.key    the trusted CAs and their revocation lists; the key of the signing CA
//! NAME.pem, NAME.key              the certificate and key of a node or role
//! extra-names.txt                 further names for every node's certificate, one on each line
//! replaced/NAME-TAG.pem           a superseded certificate, kept so that it can be revoked
//! replaced/authority-TAG.key      the key of an old CA, kept from `certs rotate` until `certs retire`
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use millpond_core::config::Host;
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::authorities::{CaBundle, has_signed};
use super::issue::{self, CertSubject, SigningCa};
use crate::commands::now;
use crate::files::{read_text, write_atomically};

const DIR_NAME: &str = "tls";
const EXTRA_NAMES: &str = "extra-names.txt";
const REPLACED: &str = "replaced";
const AUTHORITY: &str = "authority";
/// Private keys are readable only by their owner.
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

/// A written file and its description, for the command's output.
#[derive(Debug)]
pub(super) struct WrittenFile {
    pub(super) file: PathBuf,
    pub(super) what: String,
}

#[derive(Debug)]
pub(super) struct CertDir(PathBuf);

impl fmt::Display for CertDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

/// Writes a file atomically.
pub(super) fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    write_atomically(path, text.as_bytes(), mode).with_context(|| format!("cannot write {}", path.display()))
}

fn read_key(path: &Path) -> Result<KeyPair> {
    KeyPair::from_pem(&read_text(path)?)
        .with_context(|| format!("{} does not contain a PEM private key", path.display()))
}

fn read_certificate(path: &Path) -> Result<CertificateDer<'static>> {
    let found = CertificateDer::from_pem_slice(read_text(path)?.as_bytes()).ok();
    found.with_context(|| format!("{} does not contain a PEM certificate", path.display()))
}

/// Returns the sorted files with the given extension. A missing directory counts as empty.
fn files_in(directory: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    if !directory.exists() {
        return Ok(Vec::new());
    }
    let entries = fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths.sort();
    Ok(paths)
}

/// A certificate and its path.
pub(super) type CertificateFile = (PathBuf, CertificateDer<'static>);

fn certificates_in(directory: &Path) -> Result<Vec<CertificateFile>> {
    let paths = files_in(directory, "pem")?.into_iter();
    Ok(paths.filter_map(|path| Some((path.clone(), read_certificate(&path).ok()?))).collect())
}

impl CertDir {
    /// Returns the `tls` directory under `beside`, the directory of the cluster file.
    pub(super) fn new(beside: &Path) -> Self {
        Self(beside.join(DIR_NAME))
    }

    fn files(&self, name: &str) -> (PathBuf, PathBuf) {
        (self.0.join(format!("{name}.pem")), self.0.join(format!("{name}.key")))
    }

    fn put(&self, name: &str, (certificate, key): (String, String), what: &str) -> Result<WrittenFile> {
        fs::create_dir_all(&self.0).with_context(|| format!("cannot create {self}"))?;
        let (file, of_key) = self.files(name);
        write(&of_key, &key, KEY_MODE)?;
        write(&file, &certificate, CERTIFICATE_MODE)?;
        Ok(WrittenFile { file, what: what.to_owned() })
    }

    /// Copies a certificate or key that is about to be overwritten into the `replaced` directory.
    fn keep(&self, path: &Path, name: &str, mode: u32) -> Result<PathBuf> {
        let (text, directory) = (read_text(path)?, self.0.join(REPLACED));
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        let kept = directory.join(format!("{name}-{}", issue::tag(text.as_bytes())));
        let kept = kept.with_extension(path.extension().unwrap_or_default());
        write(&kept, &text, mode)?;
        Ok(kept)
    }

    pub(super) fn authority_file(&self) -> PathBuf {
        self.files(AUTHORITY).0
    }

    pub(super) fn has_authority(&self) -> bool {
        self.authority_file().exists()
    }

    pub(super) fn authorities(&self) -> Result<CaBundle> {
        let (file, mut authorities) = (self.authority_file(), CaBundle::default());
        authorities.append(&read_text(&file)?).with_context(|| file.display().to_string())?;
        Ok(authorities)
    }

    fn publish(&self, authorities: &CaBundle, what: &str) -> Result<WrittenFile> {
        write(&self.authority_file(), &authorities.to_string(), CERTIFICATE_MODE)?;
        Ok(WrittenFile { file: self.authority_file(), what: what.to_owned() })
    }

    /// Returns the signing CA: the one in `authority.pem` that matches `authority.key`, at any position.
    fn signer(&self, authorities: &CaBundle) -> Result<SigningCa> {
        let (file, of_key) = self.files(AUTHORITY);
        let key = read_key(&of_key)?;
        let Some(certificate) = authorities.of_key(&key) else {
            let (file, of_key) = (file.display(), of_key.display());
            bail!(
                "{of_key} does not match any CA in {file}: add its certificate to that file, or restore the correct key"
            );
        };
        SigningCa::new(certificate.clone(), key)
    }

    /// Returns the rotated-out CAs that are still trusted, each with the path of its key.
    pub(super) fn former_signers(&self, authorities: &CaBundle) -> Result<Vec<(PathBuf, SigningCa)>> {
        // Skip the current CA: an interrupted rotation leaves a copy of its key among the replaced keys.
        let current = self.signer(authorities).ok().map(|signer| signer.certificate);
        let mut found = Vec::new();
        for path in files_in(&self.0.join(REPLACED), "key")? {
            let key = read_key(&path)?;
            if let Some(certificate) = authorities.of_key(&key).filter(|found| Some(*found) != current.as_ref()) {
                found.push((path, SigningCa::new(certificate.clone(), key)?));
            }
        }
        Ok(found)
    }

    /// Returns true if the node or role has an unrevoked certificate.
    pub(super) fn has(&self, subject: &CertSubject) -> Result<bool> {
        let file = self.files(&subject.file).0;
        let Ok(certificate) = read_certificate(&file) else { return Ok(file.exists()) };
        Ok(self.authorities()?.revoked_at(&certificate).is_none())
    }

    pub(super) fn extra_names(&self) -> Result<Vec<Host>> {
        let file = self.0.join(EXTRA_NAMES);
        let text = if file.exists() { read_text(&file)? } else { String::new() };
        let names: Result<_, _> = text.split_whitespace().map(issue::parse_name).collect();
        names.map_err(anyhow::Error::msg).with_context(|| file.display().to_string())
    }

    pub(super) fn set_extra_names(&self, names: &[Host]) -> Result<WrittenFile> {
        let (file, lines) = (self.0.join(EXTRA_NAMES), names.iter().map(Host::to_string).collect::<Vec<_>>());
        write(&file, &(lines.join("\n") + "\n"), CERTIFICATE_MODE)?;
        Ok(WrittenFile { file, what: "extra names, for renewals and new nodes".to_owned() })
    }

    /// Creates the CA.
    pub(super) fn create_authority(&self, cluster: &str) -> Result<WrittenFile> {
        self.put(AUTHORITY, issue::authority(cluster)?, "CA certificate; keep its key off the nodes")
    }

    /// Issues a certificate. An existing one is first copied to the `replaced` directory.
    pub(super) fn issue(&self, subject: &CertSubject, days: u32) -> Result<WrittenFile> {
        let issued = self.signer(&self.authorities()?)?.issue(subject, days)?;
        let file = self.files(&subject.file).0;
        if file.exists() {
            self.keep(&file, &subject.file, CERTIFICATE_MODE)?;
        }
        self.put(&subject.file, issued, &subject.description)
    }

    /// Adds the certificates in `files` to the revocation lists of their CAs. Revokes all of them or none.
    pub(super) fn revoke(&self, files: &[PathBuf]) -> Result<WrittenFile> {
        let mut authorities = self.authorities()?;
        let former = self.former_signers(&authorities)?.into_iter().map(|(_, signer)| signer);
        let signers: Vec<SigningCa> = former.chain([self.signer(&authorities)?]).collect();
        for file in files {
            let (certificate, name) = (read_certificate(file)?, file.display());
            ensure!(
                authorities.certificates().all(|authority| *authority != certificate),
                "{name} is a CA certificate: replace it with `millpond certs rotate`"
            );
            let Some(signer) = signers.iter().find(|signer| has_signed(&signer.certificate, &certificate)) else {
                bail!(
                    "{name} was not signed by a key in {self}: revoke it with the CA that issued it, and append that CA's \
                     revocation list to {}",
                    self.authority_file().display()
                );
            };
            let mut revoked = BTreeMap::from([(issue::serial(&certificate)?, now() / 1_000_000_000)]);
            revoked.extend(authorities.take_revoked(&signer.certificate));
            authorities.append(&signer.revocation_list(revoked)?)?;
        }
        self.publish(&authorities, "revocation list updated; copy this file to every node for it to take effect")
    }

    /// Adds a new signing CA. The old CA stays trusted.
    pub(super) fn rotate(&self, cluster: &str) -> Result<Vec<WrittenFile>> {
        let (mut authorities, of_key) = (self.authorities()?, self.files(AUTHORITY).1);
        // Check that the old CA's key exists. Without it, the old CA would look like an external one and would never be retired.
        self.signer(&authorities)?;
        let kept = self.keep(&of_key, AUTHORITY, KEY_MODE)?;
        let (certificate, key) = issue::authority(cluster)?;
        authorities.append(&certificate)?;
        // Write `authority.pem` before replacing the key, so that `authority.key` always matches a trusted CA.
        let published = self.publish(&authorities, "old and new CA certificates")?;
        write(&of_key, &key, KEY_MODE)?;
        let new = WrittenFile { file: of_key, what: "key of the new CA".to_owned() };
        Ok(vec![published, new, WrittenFile { file: kept, what: "key of the old CA".to_owned() }])
    }

    /// Removes the rotated-out CAs. Fails if any of `holders` still has a certificate signed by one of them.
    pub(super) fn retire(&self, holders: &[CertSubject]) -> Result<WrittenFile> {
        let mut authorities = self.authorities()?;
        let former = self.former_signers(&authorities)?;
        ensure!(!former.is_empty(), "{self} has no old CA to retire: start a rotation with `millpond certs rotate`");
        for subject in holders {
            let file = self.files(&subject.file).0;
            let certificate = read_certificate(&file)?;
            ensure!(
                !former.iter().any(|(_, signer)| has_signed(&signer.certificate, &certificate)),
                "{} is still signed by the old CA: run `millpond certs renew` and distribute the new files first",
                file.display()
            );
        }
        former.iter().for_each(|(_, signer)| authorities.remove(&signer.certificate));
        let published = self.publish(&authorities, "old CA removed; copy this file to every node")?;
        for (key, _) in former {
            fs::remove_file(&key).with_context(|| format!("cannot remove {}", key.display()))?;
        }
        Ok(published)
    }

    /// Returns the node and client certificates.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateFile>> {
        let mut found = certificates_in(&self.0)?;
        found.retain(|(path, _)| *path != self.authority_file());
        Ok(found)
    }

    /// Returns the superseded certificates.
    pub(super) fn replaced(&self) -> Result<Vec<CertificateFile>> {
        certificates_in(&self.0.join(REPLACED))
    }
}
