//! The contents of a node's TLS files: which of them a reload adopts, and which certificate a client gets.

use std::sync::Arc;

use millpond_core::config::TlsSettings;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::files::{CaBundle, CertificateWithKey};
use super::fitness::{self, CertificateDefect, CertificateNeeds};
use super::{CertificateFile, TlsError, x509};

#[derive(Debug, PartialEq)]
pub(super) struct TlsMaterial {
    pub(super) authorities: CaBundle,
    pub(super) own: CertificateWithKey,
    for_clients: Option<CertificateWithKey>,
}

impl TlsMaterial {
    pub(super) fn read(settings: &TlsSettings) -> Result<Self, TlsError> {
        let for_clients = settings.clients_certificate.as_ref().zip(settings.clients_key.as_ref());
        Ok(Self {
            authorities: CaBundle::read(&settings.authority)?,
            own: CertificateWithKey::read(&settings.certificate, &settings.key)?,
            for_clients: for_clients
                .map(|(certificate, key)| CertificateWithKey::read(certificate, key))
                .transpose()?,
        })
    }

    /// Reads the files again. A certificate stays if its replacement is unreadable or more widely rejected, and the reason is returned.
    /// The CA file is adopted even then, so that a failed renewal cannot delay a revocation.
    pub(super) fn read_again(&self, needs: &CertificateNeeds) -> Result<(Self, Option<TlsError>), TlsError> {
        let (authorities, mut refusal) = (CaBundle::read(self.authorities.file())?, None);
        let mut choose = |old: &CertificateWithKey, needs: &CertificateNeeds| {
            let harm = fitness::check(old, &authorities, needs).err().map(|defect| defect.rejected_by());
            let new = old.read_again().and_then(|new| match fitness::check(&new, &authorities, needs) {
                Err(defect) if Some(defect.rejected_by()) > harm => {
                    Err(TlsError::Unusable { file: new.file().to_owned(), defect })
                }
                Ok(()) | Err(_) => Ok(new),
            });
            new.unwrap_or_else(|error| {
                refusal.get_or_insert(error);
                old.clone()
            })
        };
        let (of_own, of_clients) = needs.divide(self.for_clients.is_some());
        let own = choose(&self.own, &of_own);
        let for_clients = self.for_clients.as_ref().map(|old| choose(old, &of_clients));
        Ok((Self { authorities, own, for_clients }, refusal))
    }

    pub(super) fn defects(&self, needs: &CertificateNeeds) -> Vec<(CertificateFile, CertificateDefect)> {
        let needs: [CertificateNeeds; 2] = needs.divide(self.for_clients.is_some()).into();
        let defects = self.presented().zip(needs).filter_map(|(shown, needs)| {
            Some((self.describe(shown)?, fitness::check(shown, &self.authorities, &needs).err()?))
        });
        defects.collect()
    }

    /// Describes each file. The CA that counts is that of the node's certificate, or else the first.
    pub(super) fn files(&self) -> Vec<CertificateFile> {
        let trusted = self.authorities.certificates();
        let anchor = x509::path(self.own.chain(), trusted).anchor;
        let anchor = anchor.or_else(|| x509::path(trusted, &[]).links.into_iter().next());
        let authority = anchor.map(|link| CertificateFile::new(self.authorities.file(), link, true));
        self.presented().filter_map(|shown| self.describe(shown)).chain(authority).collect()
    }

    fn presented(&self) -> impl Iterator<Item = &CertificateWithKey> {
        [&self.own].into_iter().chain(&self.for_clients)
    }

    fn describe(&self, shown: &CertificateWithKey) -> Option<CertificateFile> {
        let links = x509::path(shown.chain(), self.authorities.certificates()).links;
        Some(CertificateFile::new(shown.file(), links.into_iter().min_by_key(|link| link.not_after)?, false))
    }
}

/// A public CA does not certify names such as `localhost`, so a client that asks for one gets the node's own certificate.
impl ResolvesServerCert for TlsMaterial {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_better = |shown: &&CertificateWithKey| {
            hello.server_name().is_none_or(|name| shown.has_name(name) || !self.own.has_name(name))
        };
        Some(self.for_clients.as_ref().filter(is_better).unwrap_or(&self.own).certified())
    }
}
