//! The `[[listeners]]` tables of a node file: additional ports, for non-HTTP protocols or for clients that expect a dedicated port.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range};
use crate::access::{AUDIT_TENANT, check_tenant};
use crate::limits;
use crate::time::DefaultTimeZone;

/// The protocol of an additional listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ListenerProtocol {
    /// Everything that the main HTTP port serves, including gRPC.
    Http,
    /// Syslog over TCP or TLS.
    Syslog,
    /// Syslog over UDP.
    SyslogUdp,
    /// Fluent forward over TCP or TLS.
    Forward,
    /// GELF over TCP or TLS.
    Gelf,
    /// GELF over UDP.
    GelfUdp,
    /// Newline-delimited JSON over TCP or TLS.
    JsonLines,
}

impl ListenerProtocol {
    /// Returns the name used in the node file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Syslog => "syslog",
            Self::SyslogUdp => "syslog-udp",
            Self::Forward => "forward",
            Self::Gelf => "gelf",
            Self::GelfUdp => "gelf-udp",
            Self::JsonLines => "json-lines",
        }
    }

    pub fn is_udp(self) -> bool {
        matches!(self, Self::SyslogUdp | Self::GelfUdp)
    }
}

/// The configuration of an additional listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListenerConfig {
    pub protocol: ListenerProtocol,
    pub address: SocketAddr,
    /// The tenant that records are written to.
    pub tenant: Option<String>,
    /// The names of the record fields that become stream labels.
    #[serde(default)]
    pub labels: Vec<String>,
    /// The path of a file with the shared key that Fluent clients authenticate with.
    pub shared_key_file: Option<String>,
    /// Whether any client that can reach the port may send, even without TLS.
    #[serde(default)]
    pub insecure: bool,
    /// Whether an HTTP request without an idempotency key counts as a retry if an identical body was stored. Defaults to true.
    pub dedup: Option<bool>,
    /// The time zone of timestamps that have none. Defaults to the node's time zone for syslog, and UTC for all other protocols.
    pub timezone: Option<String>,
    /// Whether to replace every record's timestamp with its arrival time.
    #[serde(default)]
    pub arrival_time: bool,
}

/// The security settings of the node's main HTTP port.
#[derive(Clone, Copy, Debug)]
pub(super) struct HttpPortSecurity {
    /// Whether the port may be reachable from other hosts.
    pub(super) allows_remote: bool,
    /// Whether clients must authenticate.
    pub(super) authentication: bool,
    /// Whether clients must use TLS.
    pub(super) tls: bool,
}

impl ListenerConfig {
    fn validation_error(&self, node: HttpPortSecurity) -> Option<&'static str> {
        let is_http = self.protocol == ListenerProtocol::Http;
        let rules = [
            (
                is_http && (self.tenant.is_some() || !self.labels.is_empty() || self.insecure),
                "an HTTP listener behaves like the main port, and does not accept `tenant`, `labels` or `insecure`",
            ),
            (
                self.shared_key_file.is_some() && self.protocol != ListenerProtocol::Forward,
                "`shared_key_file` is only for the protocol \"forward\"",
            ),
            (
                self.dedup.is_some() && !is_http,
                "`dedup` is only for the protocol \"http\"; other listeners do not deduplicate messages",
            ),
            (
                self.tenant.as_ref().is_some_and(|name| check_tenant(name).is_err()),
                "`tenant` is not a valid tenant name",
            ),
            (
                self.tenant.as_deref() == Some(AUDIT_TENANT),
                "only nodes write to the tenant `audit`: choose another tenant",
            ),
            (
                self.timezone.as_ref().is_some_and(|name| name.parse::<DefaultTimeZone>().is_err()),
                "`timezone` must be a name such as \"Europe/Berlin\" or \"UTC\", or an offset such as \"+08:00\"",
            ),
            (self.labels.len() > limits::LABELS_MAX, "`labels` lists more labels than a stream may have"),
            (
                self.protocol.is_udp() && (node.authentication || node.tls) && !self.insecure,
                "UDP has no TLS or authentication. Use TCP, or set `insecure = true` in this table",
            ),
            (
                !self.address.ip().is_loopback() && !node.allows_remote && !self.insecure,
                "it is reachable from other hosts. Secure the node with `millpond certs create`, bind 127.0.0.1, or set `insecure = \
                 true`",
            ),
        ];
        rules.into_iter().find_map(|(broken, why)| broken.then_some(why))
    }
}

/// Validates the additional listeners. Rejects any that is less secure than the node's main HTTP port, unless it is marked `insecure`.
pub(super) fn check(file: &str, listeners: &[ListenerConfig], node: HttpPortSecurity) -> Result<(), ConfigError> {
    check_range(file, "listeners", listeners.len() as u64, 0, limits::LISTENERS_MAX as u64)?;
    let flawed = listeners.iter().find_map(|listener| Some((listener, listener.validation_error(node)?)));
    flawed.map_or(Ok(()), |(ListenerConfig { protocol, address, .. }, why)| {
        let why = format!("the listener for {} on {address}: {why}", protocol.name());
        Err(ConfigError::Access { file: file.to_owned(), why })
    })
}

#[cfg(test)]
mod tests {
    use super::super::NodeConfigFile;

    fn error_message(node: &str, listener: &str) -> String {
        let file = NodeConfigFile::parse(&format!("{node}\nlisteners = [{{ {listener} }}]"), "node.toml").unwrap();
        file.resolve("node.toml", None).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_listener_accepts_a_time_zone_name_or_offset() {
        let of =
            |zone| error_message("", &format!("protocol = 'syslog', address = '127.0.0.1:514', timezone = '{zone}'"));
        assert_eq!(["Asia/Shanghai", "UTC", "-03:00"].map(of), ["", "", ""]);
        assert!(of("Mars/Olympus").contains("`timezone` must be"));
    }

    #[test]
    fn an_unsecured_listener_requires_the_insecure_setting() {
        let secured = "authentication = true\ntls = { certificate = 'a', key = 'b', authority = 'c' }";
        let (tcp, udp) =
            ("protocol = 'syslog', address = '0.0.0.0:514'", "protocol = 'gelf-udp', address = '0.0.0.0:9'");
        assert!(error_message("", tcp).contains("reachable from other hosts"));
        assert!(error_message(secured, udp).contains("UDP has no TLS"));
        assert!(
            error_message("", "protocol = 'http', address = '0.0.0.0:4317', insecure = true")
                .contains("does not accept")
        );
        assert_eq!(error_message(secured, tcp) + &error_message(secured, &format!("{udp}, insecure = true")), "");
    }
}
