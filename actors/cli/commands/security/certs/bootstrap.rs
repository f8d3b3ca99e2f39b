//! `millpond certs bootstrap`: keeps a StatefulSet's CA and certificates in Kubernetes Secrets.

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_actors::security::tls::x509;
use millpond_core::config::ConfigName;
use rcgen::KeyPair;
use x509_parser::parse_x509_certificate;

use super::ValidityArgs;
use super::authorities::{CaBundle, has_signed};
use super::issue::{self, CertSubject, SigningCa};
use super::kubernetes::{Secrets, TlsSecret};
use crate::commands::now;

const DAY: i64 = 86_400;

/// Create or renew the certificates of a StatefulSet, in Kubernetes Secrets
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example, as the Helm chart runs it in a pod:
  millpond certs bootstrap --secrets millpond --name logs --hosts '*.millpond-peers.logs.svc.cluster.local,millpond'

It writes three Secrets in the pod's namespace. The pod's service account needs `get`, `create` and `patch` on them:
  PREFIX-ca          the CA and its key; do not mount it in a node
  PREFIX-node-tls    the certificate that all nodes share
  PREFIX-admin-tls   a client certificate for the role admin

The command can be repeated. It never replaces the CA. It replaces a certificate that has other names or another CA, or less than
a third of --days left.

Exit codes: 0 the certificates are up to date, 1 failure, or the CA is about to expire."#)]
pub(crate) struct Args {
    /// Prefix of the Secrets' names
    #[arg(long, value_name = "PREFIX", value_parser = config_name)]
    secrets: ConfigName,
    /// Cluster name, as in the cluster file
    #[arg(long, value_name = "NAME", default_value = "logs", value_parser = config_name)]
    name: ConfigName,
    /// Host names and IP addresses by which nodes and clients reach the nodes
    #[arg(long, value_name = "HOST,HOST,...", value_delimiter = ',', required = true)]
    hosts: Vec<String>,
    #[command(flatten)]
    validity: ValidityArgs,
}

fn config_name(text: &str) -> Result<ConfigName, String> {
    text.to_owned().try_into()
}

pub(super) async fn run(args: &Args) -> Result<()> {
    let (secrets, cluster, days) = (Secrets::of_this_pod()?, args.name.as_str(), args.validity.days);
    let [ca_name, node_name, admin_name] = ["ca", "node-tls", "admin-tls"].map(|end| format!("{}-{end}", args.secrets));
    let (node, admin) = (secrets.get(&node_name).await?, secrets.get(&admin_name).await?);
    let ca = if let Some(ca) = secrets.get(&ca_name).await? {
        ca
    } else {
        ensure!(
            node.is_none() && admin.is_none(),
            "the Secret {ca_name} is missing, and no client would trust a new CA: restore it, or delete {node_name} and \
             {admin_name} to start again"
        );
        let (certificate, key) = issue::authority(cluster)?;
        let ca = TlsSecret { authority: certificate.clone(), certificate, key };
        // Immutable, so that the slower of two concurrent runs fails instead of replacing the CA.
        secrets.apply(&ca_name, &ca, true).await?;
        say!("{ca_name}: created")?;
        ca
    };
    let issuer = Issuer::new(&ca, days).with_context(|| format!("the Secret {ca_name} is not a usable CA"))?;
    let holders = [
        (node_name, node, CertSubject::pods(cluster, &args.hosts)),
        (admin_name, admin, CertSubject::client(cluster, "admin")),
    ];
    let seconds = now() / 1_000_000_000;
    for (name, old, subject) in holders {
        let new = issuer.issue(&subject)?;
        match old.map_or(Some("it was missing"), |old| issuer.reason_to_replace(&old, &new, seconds)) {
            Some(reason) => {
                secrets.apply(&name, &new, false).await?;
                say!("{name}: issued, because {reason}")?;
            }
            None => say!("{name}: up to date")?,
        }
    }
    ensure!(
        !issuer.is_due(&issuer.signer.certificate, seconds),
        "the CA in {ca_name} expires soon: replace it as docs/DEPLOY.md describes"
    );
    Ok(())
}

/// A CA that issues certificates for a number of days.
struct Issuer {
    signer: SigningCa,
    /// The CAs and revocation lists that nodes are to trust.
    trusted: CaBundle,
    days: u32,
}

/// Parses a Secret's certificates, and returns them with its key.
fn parse(secret: &TlsSecret) -> Result<(CaBundle, KeyPair)> {
    let mut certificates = CaBundle::default();
    certificates.append(&secret.certificate)?;
    Ok((certificates, KeyPair::from_pem(&secret.key).context("tls.key is not a private key in PEM")?))
}

/// Returns the subject alternative names of a Secret's certificate, as they are encoded.
fn encoded_names(secret: &TlsSecret) -> Option<Vec<u8>> {
    let (certificates, key) = parse(secret).ok()?;
    let (_, parsed) = parse_x509_certificate(certificates.of_key(&key)?).ok()?;
    let names = parsed.get_extension_unique(&x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME).ok()??;
    Some(names.value.to_vec())
}

impl Issuer {
    fn new(ca: &TlsSecret, days: u32) -> Result<Self> {
        let (trusted, key) = parse(ca)?;
        let certificate = trusted.of_key(&key).context("tls.key belongs to no certificate in tls.crt")?.clone();
        ensure!(parse_x509_certificate(&certificate)?.1.is_ca(), "tls.crt is not a CA certificate");
        Ok(Self { signer: SigningCa::new(certificate, key)?, trusted, days })
    }

    fn issue(&self, subject: &CertSubject) -> Result<TlsSecret> {
        let (certificate, key) = self.signer.issue(subject, self.days)?;
        Ok(TlsSecret { certificate, key, authority: self.trusted.to_string() })
    }

    /// `now` is in seconds since the Unix epoch.
    fn is_due(&self, certificate: &[u8], now: i64) -> bool {
        x509::expires(certificate).is_none_or(|at| at - now < i64::from(self.days) * DAY / 3)
    }

    fn reason_to_replace(&self, old: &TlsSecret, new: &TlsSecret, now: i64) -> Option<&'static str> {
        let parsed = parse(old).ok();
        let Some(certificate) = parsed.as_ref().and_then(|(certificates, key)| certificates.of_key(key)) else {
            return Some("it had no certificate with a matching key");
        };
        if old.authority != new.authority || !has_signed(&self.signer.certificate, certificate) {
            Some("the CA has changed")
        } else if encoded_names(old) != encoded_names(new) {
            Some("the names have changed")
        } else {
            self.is_due(certificate, now).then_some("it was about to expire")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issuer() -> Issuer {
        let (certificate, key) = issue::authority("logs").unwrap();
        Issuer::new(&TlsSecret { certificate, key, authority: String::new() }, 90).unwrap()
    }

    #[test]
    fn a_certificate_is_replaced_only_if_it_is_due_or_differs_from_the_wanted_one() {
        let (issuer, other) = (issuer(), issuer());
        let issue = |by: &Issuer, host: &str| by.issue(&CertSubject::pods("logs", &[host.to_owned()])).unwrap();
        let (old, new) = (issue(&issuer, "10.0.0.1"), issue(&issuer, "10.0.0.1"));
        let reason = |old: &TlsSecret, day: i64| issuer.reason_to_replace(old, &new, now() / 1_000_000_000 + day * DAY);
        assert_eq!(reason(&old, 59), None);
        assert_eq!(reason(&old, 61), Some("it was about to expire"));
        assert_eq!(reason(&issue(&issuer, "10.0.0.2"), 0), Some("the names have changed"));
        let foreign = TlsSecret { authority: old.authority.clone(), ..issue(&other, "10.0.0.1") };
        assert_eq!(reason(&foreign, 0), Some("the CA has changed"));
        for broken in [TlsSecret::default(), TlsSecret { key: new.key.clone(), ..old }] {
            assert_eq!(reason(&broken, 0), Some("it had no certificate with a matching key"));
        }
    }

    #[test]
    fn a_certificate_that_is_not_a_ca_issues_nothing() {
        let client = issuer().issue(&CertSubject::client("logs", "admin")).unwrap();
        assert!(Issuer::new(&client, 90).is_err_and(|error| error.to_string().contains("not a CA")));
    }
}
