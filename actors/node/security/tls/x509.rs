//! Extracts names, times and usages from certificates. Nothing here decides whether one is trusted.

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// How the name of a CA begins that `millpond certs` has created.
pub const AUTHORITY_NAME: &str = "authority of the Millpond cluster";

/// Returns the expiry time in seconds since the Unix epoch.
pub fn expires(certificate: &[u8]) -> Option<i64> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    Some(parsed.validity().not_after.timestamp())
}

/// Returns the DNS, URI and email subject alternative names, followed by the subject's common name.
pub fn names(certificate: &[u8]) -> Vec<String> {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return Vec::new() };
    let others = parsed.subject_alternative_name().ok().flatten();
    let others = others.iter().flat_map(|extension| &extension.value.general_names).filter_map(|name| {
        let (GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name)) = name else {
            return None;
        };
        Some((*name).to_owned())
    });
    let common = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok().map(str::to_owned));
    others.chain(common).collect()
}

/// One certificate of a chain. Times are in seconds since the Unix epoch.
pub(super) struct ChainLink {
    pub(super) subject: String,
    pub(super) issuer: String,
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    pub(super) for_servers: bool,
    pub(super) for_clients: bool,
}

impl ChainLink {
    fn of(certificate: &X509Certificate<'_>) -> Self {
        let usage = certificate.extended_key_usage().ok().flatten().map(|extension| extension.value);
        Self {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            for_servers: usage.is_none_or(|usage| usage.server_auth),
            for_clients: usage.is_none_or(|usage| usage.client_auth),
        }
    }
}

/// A certificate with its intermediates, and the trusted CA that they lead to.
pub(super) struct ChainPath {
    pub(super) links: Vec<ChainLink>,
    pub(super) anchor: Option<ChainLink>,
}

/// Follows the issuers of the first certificate in `chain`. Certificates that no verifier needs are left out, because they may have expired.
pub(super) fn path(chain: &[CertificateDer<'_>], trusted: &[CertificateDer<'_>]) -> ChainPath {
    let (mut unused, trusted) = (parse_all(chain), parse_all(trusted));
    let mut path = ChainPath { links: Vec::new(), anchor: None };
    let mut next = (!unused.is_empty()).then_some(0);
    while let Some(at) = next {
        let certificate = unused.remove(at);
        path.links.push(ChainLink::of(&certificate));
        path.anchor = find_issuer(&certificate, &trusted).map(|at| ChainLink::of(&trusted[at]));
        next = find_issuer(&certificate, &unused).filter(|_| path.anchor.is_none());
    }
    path
}

fn parse_all<'a>(certificates: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    certificates.iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1)).collect()
}

/// Returns the position of the issuer that expires last.
fn find_issuer(of: &X509Certificate<'_>, among: &[X509Certificate<'_>]) -> Option<usize> {
    let issuers = among.iter().enumerate().filter(|(_, issuer)| {
        issuer.subject().as_raw() == of.issuer().as_raw() && of.verify_signature(Some(issuer.public_key())).is_ok()
    });
    issuers.max_by_key(|(_, issuer)| issuer.validity().not_after.timestamp()).map(|(at, _)| at)
}
