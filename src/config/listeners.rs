//! The `[[listeners]]` tables of a node file: additional ports, for non-HTTP protocols or for clients that expect a dedicated port.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range};
use crate::access::{AUDIT_TENANT, check_tenant};
use crate::limits;
use crate::reader::LegacyEncoding;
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
    /// Kafka's protocol over TCP or TLS, for producers and consumers.
    Kafka,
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
            Self::Kafka => "kafka",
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
    /// The `host:port` at which Kafka clients reach this listener.
    pub advertise: Option<String>,
    /// The tenant that records are written to, and that Kafka consumers read.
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
    /// The encoding of syslog, GELF or JSON lines. Defaults to UTF-8.
    pub encoding: Option<String>,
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

/// Splits a `host:port` that a client can connect to. An IPv6 host loses its brackets.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':').filter(|_| address.len() <= limits::ADDRESS_BYTES_MAX)?;
    let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    let host = ipv6.or(is_name.then_some(host))?;
    let is_usable = host.parse::<IpAddr>().map_or(ipv6.is_none(), |ip| !ip.is_unspecified());
    Some((host, port.parse().ok().filter(|port| *port != 0 && is_usable)?))
}

impl ListenerConfig {
    /// Returns the `host:port` that clients are told to connect to. `host` is the node's, for a listener on all addresses.
    pub fn advertised(&self, host: &str) -> String {
        match &self.advertise {
            Some(address) => address.clone(),
            None if self.address.ip().is_unspecified() => format!("{host}:{}", self.address.port()),
            None => self.address.to_string(),
        }
    }

    fn validation_error(&self, node: HttpPortSecurity) -> Option<&'static str> {
        let is_http = self.protocol == ListenerProtocol::Http;
        let is_kafka = self.protocol == ListenerProtocol::Kafka;
        let rules = [
            (
                is_kafka && (!self.labels.is_empty() || self.timezone.is_some() || self.arrival_time),
                "a Kafka listener stores messages unchanged, and does not accept `labels`, `timezone` or `arrival_time`",
            ),
            (self.advertise.is_some() && !is_kafka, "`advertise` is only for the protocol \"kafka\""),
            (
                is_kafka && split_address(&self.advertised("localhost")).is_none(),
                "clients need a host and a port to connect to: set `advertise`, for example to \"logs-1.example.com:9092\"",
            ),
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
            (
                self.encoding.is_some() && (is_http || is_kafka || self.protocol == ListenerProtocol::Forward),
                "`encoding` is only for syslog, GELF and JSON lines",
            ),
            (
                self.encoding.as_ref().is_some_and(|name| name.parse::<LegacyEncoding>().is_err()),
                "`encoding` must be a name such as \"gbk\", \"shift_jis\" or \"windows-1251\". UTF-16 and ISO-2022 are not \
                 supported, because framing needs ASCII",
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
    fn only_a_text_listener_accepts_an_encoding_and_only_one_that_can_be_framed() {
        let of = |protocol: &str, name: &str| {
            error_message("", &format!("protocol = '{protocol}', address = '127.0.0.1:514', encoding = '{name}'"))
        };
        assert_eq!([of("syslog", "GBK"), of("gelf-udp", "cp932"), of("json-lines", "utf-8")], ["", "", ""]);
        assert!(
            ["utf-16le", "iso-2022-jp", "klingon"].iter().all(|name| of("syslog", name).contains("must be a name"))
        );
        assert!(["http", "forward", "kafka"].iter().all(|protocol| of(protocol, "gbk").contains("is only for syslog")));
    }

    #[test]
    fn a_kafka_listener_must_advertise_an_address_that_clients_can_use() {
        let of = |address| {
            error_message("", &format!("protocol = 'kafka', address = '127.0.0.1:9092', advertise = '{address}'"))
        };
        assert_eq!(["logs-1.example.com:9092", "[::1]:9092", "10.0.0.1:1"].map(of), ["", "", ""]);
        for wrong in ["logs-1", "0.0.0.0:9092", "PLAINTEXT://a:9092", "::1:9092", "a:0"] {
            assert!(of(wrong).contains("set `advertise`"), "{wrong}");
        }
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
