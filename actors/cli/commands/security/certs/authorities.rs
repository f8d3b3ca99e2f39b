//! The CA bundle `authority.pem`: one or more CA certificates and their revocation lists. Edits preserve the rest of the text.

use std::fmt;

use anyhow::{Context as _, Result};
use millpond_actors::security::tls::RevocationList;
use rcgen::KeyPair;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// One PEM block, with the text before it.
#[derive(Debug)]
struct PemBlock {
    text: String,
    content: PemContent,
}

#[derive(Debug)]
enum PemContent {
    Authority(CertificateDer<'static>),
    List(CertificateRevocationListDer<'static>, RevocationList),
    Other,
}

/// The parsed contents of `authority.pem`.
#[derive(Debug, Default)]
pub(super) struct CaBundle(Vec<PemBlock>);

impl fmt::Display for CaBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|block| writeln!(f, "{}", block.text.trim_end()))
    }
}

/// Returns true if the CA signed the certificate. Checks the signature, because two CAs can have the same name.
pub(super) fn has_signed(authority: &[u8], certificate: &[u8]) -> bool {
    let (Ok((_, authority)), Ok((_, certificate))) =
        (parse_x509_certificate(authority), parse_x509_certificate(certificate))
    else {
        return false;
    };
    certificate.verify_signature(Some(authority.public_key())).is_ok()
}

impl PemBlock {
    fn parse(text: String) -> Result<Self> {
        let content = if text.contains("-----BEGIN CERTIFICATE-----") {
            PemContent::Authority(CertificateDer::from_pem_slice(text.as_bytes()).context("invalid certificate")?)
        } else if text.contains("-----BEGIN X509 CRL-----") {
            let damaged = "invalid revocation list";
            let der = CertificateRevocationListDer::from_pem_slice(text.as_bytes()).context(damaged)?;
            let list = RevocationList::parse(&der).context(damaged)?;
            PemContent::List(der, list)
        } else {
            PemContent::Other
        };
        Ok(Self { text, content })
    }

    /// Returns this PEM block's revocation list if the given CA signed it.
    fn list_of(&self, authority: &[u8]) -> Option<&RevocationList> {
        let PemContent::List(der, list) = &self.content else { return None };
        let ((_, signed), (_, authority)) = (parse_x509_crl(der).ok()?, parse_x509_certificate(authority).ok()?);
        signed.verify_signature(authority.public_key()).is_ok().then_some(list)
    }
}

impl CaBundle {
    /// Parses PEM text and appends its blocks.
    pub(super) fn append(&mut self, text: &str) -> Result<()> {
        let mut block = String::new();
        for line in text.split_inclusive('\n') {
            block.push_str(line);
            if line.starts_with("-----END ") {
                self.0.push(PemBlock::parse(std::mem::take(&mut block))?);
            }
        }
        if !block.trim().is_empty() {
            self.0.push(PemBlock::parse(block)?);
        }
        Ok(())
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.0.iter().filter_map(|block| if let PemContent::Authority(der) = &block.content { Some(der) } else { None })
    }

    pub(super) fn lists(&self) -> impl Iterator<Item = &RevocationList> {
        self.0.iter().filter_map(|block| if let PemContent::List(_, list) = &block.content { Some(list) } else { None })
    }

    /// Returns the CA certificate that matches a private key.
    pub(super) fn of_key(&self, key: &KeyPair) -> Option<&CertificateDer<'static>> {
        self.certificates().find(|der| {
            parse_x509_certificate(der)
                .is_ok_and(|(_, parsed)| *parsed.public_key().subject_public_key.data == *key.public_key_raw())
        })
    }

    /// Returns the revocation time of a certificate, in seconds since the Unix epoch.
    pub(super) fn revoked_at(&self, certificate: &[u8]) -> Option<i64> {
        self.lists().find_map(|list| list.revoked_at(certificate))
    }

    /// Removes a CA's revocation lists and returns their entries.
    pub(super) fn take_revoked(&mut self, authority: &[u8]) -> Vec<(Vec<u8>, i64)> {
        let lists = self.0.iter().filter_map(|block| block.list_of(authority));
        let entries = lists.flat_map(|list| list.serials.clone()).collect();
        self.0.retain(|block| block.list_of(authority).is_none());
        entries
    }

    /// Removes a CA and its revocation lists. Certificates that it signed are no longer accepted.
    pub(super) fn remove(&mut self, authority: &[u8]) {
        self.take_revoked(authority);
        self.0.retain(|block| !matches!(&block.content, PemContent::Authority(der) if **der == *authority));
    }
}
