//! Checks the files that a configuration names. `config check`, a start, a reload and `doctor` all use this, so they agree.

use millpond_api::config::{ConfigProblem, ProblemEffect, ProblemSubject};
use millpond_core::config::{Config, TlsSettings};
use millpond_core::limits;

use crate::runtime::host::receivers::HttpReceivers;
use crate::runtime::host::settings;
use crate::security::tls::{CertificateDefect, CertificateFile, CertificateNeeds, NodeTlsContext, RejectedBy};
use crate::security::{issuers, secrets};

const DAY: i64 = 86_400;
/// The seconds before a certificate's expiry from which it is an error.
const URGENT_EXPIRY: i64 = 7 * DAY;

/// Returns the problems, the worst first. `now` is in nanoseconds since the Unix epoch. Blocks.
pub fn check(config: &Config, now: i64) -> Vec<ConfigProblem> {
    let Config { node, cluster } = config;
    let key = node.encryption.key_file.iter().filter_map(|file| millpond_store::KeyFile::read(file.as_ref()).err());
    let shared_keys = node.listeners.iter().filter_map(|listener| listener.shared_key_file.as_deref());
    let for_start = key.map(|error| error.to_string()).chain(shared_keys.filter_map(check_secret));
    let client_secrets = cluster.issuers.iter().filter_map(|issuer| issuer.client_secret_file.as_deref());
    let for_reload = client_secrets
        .filter_map(check_secret)
        .chain(issuers::check_key_files(&cluster.issuers).err())
        .chain(HttpReceivers::check(&cluster.alerts.receivers).err());

    let mut problems: Vec<_> = node.tls.iter().flat_map(|tls| certificates(config, tls, now / 1_000_000_000)).collect();
    problems.extend(for_start.map(|why| bad_file(ProblemEffect::PreventsStart, why)));
    problems.extend(for_reload.map(|why| bad_file(ProblemEffect::PreventsReload, why)));
    problems.extend(settings::warnings(config).into_iter().map(|problem| ConfigProblem {
        effect: ProblemEffect::Warning,
        subject: ProblemSubject::Settings,
        problem,
        action: "Correct the setting, which takes effect at the next start.".to_owned(),
    }));
    problems.extend(cluster.ambiguous_durations.iter().map(|(key, text)| ConfigProblem {
        effect: ProblemEffect::Warning,
        subject: ProblemSubject::Settings,
        problem: format!("`{key}` is {text:?}, in which `M` means minutes and not months"),
        action: "Write months as days, such as \"180d\", and minutes with `m`.".to_owned(),
    }));
    problems.sort_by_key(|problem| problem.effect);
    problems
}

/// Writes problems to the server log.
pub fn log(problems: &[ConfigProblem]) {
    for problem in problems {
        if problem.effect == ProblemEffect::Warning {
            tracing::warn!(%problem, "check the configuration");
        } else {
            tracing::error!(%problem, "check the configuration");
        }
    }
}

fn check_secret(file: &str) -> Option<String> {
    secrets::read(file).err().map(|error| error.to_string())
}

fn bad_file(effect: ProblemEffect, problem: String) -> ConfigProblem {
    let action = "Put the right file there, readable by the node's user, or correct its path.".to_owned();
    ConfigProblem { effect, subject: ProblemSubject::Settings, problem, action }
}

/// A certificate that is merely rejected does not prevent a start: the node loads a better one as soon as it appears.
fn certificates(config: &Config, settings: &TlsSettings, now: i64) -> Vec<ConfigProblem> {
    let subject = ProblemSubject::Certificates;
    let tls = match NodeTlsContext::load(settings, config.cluster.name.as_str()) {
        Ok(tls) => tls,
        Err(error) => {
            return vec![ConfigProblem { subject, ..bad_file(ProblemEffect::PreventsStart, error.to_string()) }];
        }
    };
    let defects = tls.defects(&CertificateNeeds::of(config, now));
    let rejected = defects.iter().map(|(file, defect)| {
        let effect = match defect.rejected_by() {
            RejectedBy::SomeClients => ProblemEffect::Warning,
            RejectedBy::Nodes if config.cluster.nodes.len() == 1 => ProblemEffect::Warning,
            RejectedBy::Nodes | RejectedBy::Everyone => ProblemEffect::Error,
        };
        let problem = format!("the certificate file {} {defect}", file.path);
        ConfigProblem { effect, subject, problem, action: remedy(config, file, defect).to_owned() }
    });
    let unreported = tls.files().into_iter().filter(|file| file.is_authority || file.expires >= now);
    let expiring = unreported.filter_map(|file| {
        let (effect, when) = expiry(file.expires, now)?;
        let problem = format!("the certificate `{}` in {} {when}", file.subject, file.path);
        Some(ConfigProblem { effect, subject, problem, action: file.renewal(config).to_owned() })
    });
    rejected.chain(expiring).collect()
}

/// Rates and describes an expiry that is near or past. The times are in seconds since the Unix epoch.
pub fn expiry(at: i64, now: i64) -> Option<(ProblemEffect, String)> {
    let left = at.saturating_sub(now);
    let effect = if left < URGENT_EXPIRY { ProblemEffect::Error } else { ProblemEffect::Warning };
    let when = match left {
        ..=0 => "has expired".to_owned(),
        1..DAY => "expires within 1 day".to_owned(),
        _ if left.unsigned_abs() >= limits::CERTIFICATE_WARNING.as_secs() => return None,
        _ => format!("expires within {} days", left / DAY + 1),
    };
    Some((effect, when))
}

fn remedy(config: &Config, file: &CertificateFile, defect: &CertificateDefect) -> &'static str {
    match defect {
        CertificateDefect::NotYetValid { .. } => "Check this host's clock, or wait until then.",
        CertificateDefect::NotForServers { .. } | CertificateDefect::NotForClients { .. } => {
            "Get a certificate whose whole chain allows that usage."
        }
        CertificateDefect::NodeName(_) => {
            "Give the node its own certificate and key, or get a certificate with that name."
        }
        CertificateDefect::UnknownIssuer => {
            "Append the intermediate certificates to the file, or add its CA to `tls.authority` on every node."
        }
        // A renewal takes the names from the cluster file.
        CertificateDefect::HostNames(_) if file.is_from_certs_command => file.renewal(config),
        CertificateDefect::HostNames(_) => "Get a certificate with such a name, or add one of its names to `hosts`.",
        // `certs renew` skips revoked certificates.
        CertificateDefect::Revoked if file.is_from_certs_command && config.cluster.stateful_set.is_none() => {
            "Run `millpond certs create`, and copy the new certificate and key to the node."
        }
        CertificateDefect::Expired { .. } | CertificateDefect::Revoked | CertificateDefect::Invalid(_) => {
            file.renewal(config)
        }
    }
}
