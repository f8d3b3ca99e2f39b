//! The `[[listeners]]` tables of a node file: further ports, for protocols that are no HTTP or whose clients expect a port of their own.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{ConfigError, within};
use crate::access::{AUDIT_TENANT, check_tenant};
use crate::limits;
use crate::time::Zone;

/// What is spoken on a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ListenerProtocol {
    /// All that the node's own port serves, gRPC included.
    Http,
    /// Syslog over TCP or TLS.
    Syslog,
    /// Syslog in datagrams.
    SyslogUdp,
    /// Fluent forward over TCP or TLS.
    Forward,
    /// GELF over TCP or TLS.
    Gelf,
    /// GELF in datagrams.
    GelfUdp,
    /// JSON objects over TCP or TLS, one on each line.
    JsonLines,
}

impl ListenerProtocol {
    /// As the node file writes it.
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

    /// Whether it is spoken in datagrams.
    pub fn is_udp(self) -> bool {
        matches!(self, Self::SyslogUdp | Self::GelfUdp)
    }
}

/// One further port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listener {
    /// What is spoken there.
    pub protocol: ListenerProtocol,
    /// Where it listens.
    pub address: SocketAddr,
    /// Whose the records are.
    pub tenant: Option<String>,
    /// Fields that become labels.
    #[serde(default)]
    pub labels: Vec<String>,
    /// A file with the key that Fluent clients prove to know.
    pub shared_key_file: Option<String>,
    /// Whether everybody who reaches it may send, also without TLS.
    #[serde(default)]
    pub insecure: bool,
    /// Whether an HTTP request without a key is a retry if an equal body was stored. Absent means that it is.
    pub dedup: Option<bool>,
    /// The zone of timestamps that name none. Absent means the node's zone for syslog, and UTC for all other protocols.
    pub timezone: Option<String>,
    /// Whether every record gets the time of arrival instead of its own.
    #[serde(default)]
    pub arrival_time: bool,
}

/// How the node's own port is secured.
#[derive(Clone, Copy, Debug)]
pub(super) struct Secured {
    /// Whether it may be an address that others reach.
    pub(super) open: bool,
    /// Whether clients must say who they are.
    pub(super) asks: bool,
    /// Whether clients must speak TLS.
    pub(super) tls: bool,
}

impl Listener {
    fn flaw(&self, node: Secured) -> Option<&'static str> {
        let is_http = self.protocol == ListenerProtocol::Http;
        let rules = [
            (
                is_http && (self.tenant.is_some() || !self.labels.is_empty() || self.insecure),
                "it is like the node's own port, and takes no `tenant`, `labels` or `insecure`",
            ),
            (
                self.shared_key_file.is_some() && self.protocol != ListenerProtocol::Forward,
                "`shared_key_file` is for the protocol \"forward\" alone",
            ),
            (
                self.dedup.is_some() && !is_http,
                "`dedup` is only for the protocol \"http\"; other ports store equal messages each time",
            ),
            (self.tenant.as_ref().is_some_and(|name| check_tenant(name).is_err()), "`tenant` is no name of a tenant"),
            (self.tenant.as_deref() == Some(AUDIT_TENANT), "only nodes write to the tenant `audit`: name another"),
            (
                self.timezone.as_ref().is_some_and(|name| name.parse::<Zone>().is_err()),
                "`timezone` must be a name such as \"Europe/Berlin\" or \"UTC\", or an offset such as \"+08:00\"",
            ),
            (self.labels.len() > limits::LABELS_MAX, "`labels` names more than a stream may have"),
            (
                self.protocol.is_udp() && (node.asks || node.tls) && !self.insecure,
                "UDP has no TLS and tells nobody's name. Use TCP, or set `insecure = true` in this table",
            ),
            (
                !self.address.ip().is_loopback() && !node.open && !self.insecure,
                "others can reach it. Secure the node with `millpond certs create`, bind 127.0.0.1, or set `insecure = true`",
            ),
        ];
        rules.into_iter().find_map(|(broken, why)| broken.then_some(why))
    }
}

/// Refuses what could not be meant, and what would open a secured node unasked.
pub(super) fn check(file: &str, listeners: &[Listener], node: Secured) -> Result<(), ConfigError> {
    within(file, "listeners", listeners.len() as u64, 0, limits::LISTENERS_MAX as u64)?;
    let flawed = listeners.iter().find_map(|listener| Some((listener, listener.flaw(node)?)));
    flawed.map_or(Ok(()), |(Listener { protocol, address, .. }, why)| {
        let why = format!("the listener for {} on {address}: {why}", protocol.name());
        Err(ConfigError::Access { file: file.to_owned(), why })
    })
}

#[cfg(test)]
mod tests {
    use super::super::NodeFile;

    fn refusal(node: &str, listener: &str) -> String {
        let file = NodeFile::parse(&format!("{node}\nlisteners = [{{ {listener} }}]"), "node.toml").unwrap();
        file.resolve("node.toml", None).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_listener_takes_a_zone_by_name_or_by_offset() {
        let of = |zone| refusal("", &format!("protocol = 'syslog', address = '127.0.0.1:514', timezone = '{zone}'"));
        assert_eq!(["Asia/Shanghai", "UTC", "-03:00"].map(of), ["", "", ""]);
        assert!(of("Mars/Olympus").contains("`timezone` must be"));
    }

    #[test]
    fn a_listener_opens_no_node_unless_it_says_so() {
        let secured = "authentication = true\ntls = { certificate = 'a', key = 'b', authority = 'c' }";
        let (tcp, udp) =
            ("protocol = 'syslog', address = '0.0.0.0:514'", "protocol = 'gelf-udp', address = '0.0.0.0:9'");
        assert!(refusal("", tcp).contains("others can reach it"));
        assert!(refusal(secured, udp).contains("UDP has no TLS"));
        assert!(refusal("", "protocol = 'http', address = '0.0.0.0:4317', insecure = true").contains("takes no"));
        assert_eq!(refusal(secured, tcp) + &refusal(secured, &format!("{udp}, insecure = true")), "");
    }
}
