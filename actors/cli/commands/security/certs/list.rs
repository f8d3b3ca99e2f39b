//! `millpond certs list`: lists the certificates in the directory and whether nodes accept them.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use millpond_actors::runtime::timestamp;
use millpond_actors::security::tls::x509;
use millpond_core::text::hex;

use super::authorities::{CaBundle, has_signed};
use super::dir::CertDir;
use super::issue::serial;
use crate::commands::now;
use crate::output::table::Table;

const SECOND: i64 = 1_000_000_000;

fn time(seconds: i64) -> String {
    timestamp::format(seconds.saturating_mul(SECOND))
}

fn row(file: &Path, certificate: &[u8], state: String) -> Vec<String> {
    let name = x509::names(certificate).into_iter().next().unwrap_or_default();
    vec![file.display().to_string(), name, time(x509::expires(certificate).unwrap_or_default()), state]
}

/// Returns the reason, other than revocation, that nodes would reject a certificate.
fn rejection_reason(authorities: &CaBundle, certificate: &[u8]) -> Option<&'static str> {
    if x509::expires(certificate).is_none_or(|expires| expires < now() / SECOND) {
        return Some("expired");
    }
    (!authorities.certificates().any(|authority| has_signed(authority, certificate))).then_some("other authority")
}

pub(super) fn table(dir: &CertDir) -> Result<Table> {
    let (authorities, file) = (dir.authorities()?, dir.authority_file());
    let mut table = Table::left_aligned(["FILE", "NAME", "EXPIRES", "STATE"]);
    let retiring = dir.former_signers(&authorities)?;
    for authority in authorities.certificates() {
        let is_former = retiring.iter().any(|(_, signer)| signer.certificate == *authority);
        table.push(row(&file, authority, if is_former { "former authority" } else { "authority" }.to_owned()));
    }
    // List a superseded certificate only while it could still be used.
    let replaced =
        dir.replaced()?.into_iter().filter(|(_, certificate)| rejection_reason(&authorities, certificate).is_none());
    let mut listed = BTreeSet::new();
    for (path, certificate) in dir.certificates()?.into_iter().chain(replaced) {
        let revoked = authorities.revoked_at(&certificate).map(|at| format!("revoked {}", time(at)));
        let state =
            revoked.unwrap_or_else(|| rejection_reason(&authorities, &certificate).unwrap_or("valid").to_owned());
        table.push(row(&path, &certificate, state));
        listed.extend(serial(&certificate).ok());
    }
    let entries = authorities.lists().flat_map(|list| &list.serials);
    for (serial, at) in entries.filter(|(serial, _)| !listed.contains(*serial)) {
        let name = format!("serial {}", hex(serial));
        table.push([file.display().to_string(), name, "-".to_owned(), format!("revoked {}", time(*at))]);
    }
    Ok(table)
}
