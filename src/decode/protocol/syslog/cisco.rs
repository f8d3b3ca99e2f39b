//! Parses the syslog headers of Cisco devices, which end at a message code such as `%SYS-5-CONFIG_I:`. Every part of a header is optional.
//!
//! ```text
//!   73: sw-a: 000069: *Dec 21 20:00:00.123 CET: %SYS-5-CONFIG_I: text                          IOS
//!   73: sw-a RP/0/RSP0/CPU0:Dec 21 20:00:00.123 UTC: config[65]: %MGBL-SYS-5-CONFIG_I : text   IOS XR
//!   Dec 21 2026 20:00:00 fw-a : %ASA-6-302013: text                                            ASA
//!   sw-a: 2026 Dec 21 20:00:00 UTC: %ETHPORT-5-IF_UP: text                                     NX-OS
//! ```

use millpond_base::time::{ParsedTime, TimestampDefaults};

use super::is_number;

/// A Cisco message code such as `%SYS-5-CONFIG_I:` must start within this many bytes of the start of the message.
const HEADER_BYTES_MAX: usize = 192;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CiscoHeader<'m> {
    pub(super) sequence: Option<&'m str>,
    pub(super) host: Option<&'m str>,
    /// The hardware card that logged the message on an IOS XR router, such as `RP/0/RSP0/CPU0`. `process` is the process on that card.
    pub(super) node: Option<&'m str>,
    pub(super) process: Option<&'m str>,
    /// The timestamp and its original text.
    pub(super) time: Option<(ParsedTime, &'m str)>,
    /// The uptime that some devices write instead of a timestamp, such as `1w2d` or `00:04:11`.
    pub(super) uptime: Option<&'m str>,
}

fn is_code(text: &str) -> bool {
    let length = text.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-')).count();
    let mut parts = text[..length].rsplit('-').skip(1);
    let has_severity = parts.next().is_some_and(|severity| matches!(severity.as_bytes(), [b'0'..=b'7']));
    has_severity && parts.next().is_some() && text[length..].trim_start_matches(' ').starts_with(':')
}

fn is_uptime(word: &str) -> bool {
    word.starts_with(|first: char| first.is_ascii_digit())
        && word.bytes().all(|byte| byte.is_ascii_digit() || b":ywdh".contains(&byte))
}

/// Splits a syslog message into its Cisco header and its text, which starts with a code such as `%SYS-5-CONFIG_I:`. Returns `None` unless
/// it comes directly from a Cisco device.
pub(super) fn split<'m>(message: &'m str, time_context: &TimestampDefaults) -> Option<(CiscoHeader<'m>, &'m str)> {
    let code = memchr::memchr(b'%', &message.as_bytes()[..message.len().min(HEADER_BYTES_MAX)])?;
    is_code(&message[code + 1..]).then_some(())?;
    let (mut header, mut rest, mut follows_time) = (CiscoHeader::default(), &message[..code], false);
    loop {
        let is_attached = follows_time && rest.starts_with(' ');
        rest = rest.trim_start_matches([' ', ':']);
        if rest.is_empty() {
            return Some((header, &message[code..]));
        }
        // A leading dot means that NTP synchronization was lost, and an asterisk that the clock was never set.
        let written = rest.trim_start_matches(['*', '.']);
        if let Some((time, length)) = time_context.parse_start(written.as_bytes()) {
            // A second timestamp means that a relay has prepended its own header.
            header.time.is_none().then_some(())?;
            let (whole, after) = rest.split_at(rest.len() - written.len() + length);
            header.time = Some((if rest.starts_with('*') { ParsedTime::Invalid } else { time }, whole));
            (rest, follows_time) = (after, true);
            continue;
        }
        let word = rest.split(' ').next()?;
        let word = if word.contains("/CPU") { word.split(':').next()? } else { word };
        let name = word.trim_end_matches(':');
        (rest, follows_time) = (&rest[word.len()..], false);
        let slot = match name {
            // The time zone name is configurable, so it can be any word.
            _ if is_attached && word.ends_with(':') && !name.contains(['[', '-', '.']) && !is_number(name) => continue,
            _ if is_number(name) && header.time.is_none() => {
                header.sequence = Some(name);
                continue;
            }
            _ if name.contains("/CPU") => &mut header.node,
            _ if header.node.is_some() => &mut header.process,
            _ if is_uptime(name) => &mut header.uptime,
            _ if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte)) => &mut header.host,
            _ => return None,
        };
        slot.replace(name).is_none().then_some(())?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: i64 = 1_797_883_200_000_000_000;

    #[test]
    fn host_and_time_are_parsed_for_each_device_family() {
        for (header, host, time) in [
            ("73: 000069: Dec 21 20:00:00 UTC: ", None, Some(ParsedTime::At(AT))),
            ("74: sw-a: 000070: .Dec 21 21:00:00 CET: ", Some("sw-a"), Some(ParsedTime::At(AT))),
            ("75: sw-a: Dec 21 20:00:00 Lisbon: ", Some("sw-a"), Some(ParsedTime::At(AT))),
            ("76: *Mar  1 00:04:11.123: ", None, Some(ParsedTime::Invalid)),
            ("77: 10.0.0.1: 1w2d: ", Some("10.0.0.1"), None),
            ("78: 00:04:11: ", None, None),
            ("79: sw-a RP/0/RSP0/CPU0:Dec 21 20:00:00 UTC: config[65]: ", Some("sw-a"), Some(ParsedTime::At(AT))),
            ("Dec 21 2026 20:00:00 fw-a : ", Some("fw-a"), Some(ParsedTime::At(AT))),
            ("Dec 21 2026 20:00:00: ", None, Some(ParsedTime::At(AT))),
            ("2026-12-21T20:00:00Z fw : ", Some("fw"), Some(ParsedTime::At(AT))),
            ("fw-a ", Some("fw-a"), None),
            (": 2026 Dec 21 20:00:00 UTC: ", None, Some(ParsedTime::At(AT))),
            ("2026 Dec 21 20:00:00 nexus ", Some("nexus"), Some(ParsedTime::At(AT))),
            ("", None, None),
        ] {
            let message = format!("{header}%SYS-5-CONFIG_I: text");
            let (read, text) = split(&message, &TimestampDefaults::utc(AT)).unwrap_or_else(|| panic!("{header}"));
            assert_eq!((read.host, read.time.map(|(time, _)| time)), (host, time), "{header}");
            assert_eq!(text, "%SYS-5-CONFIG_I: text");
        }
    }

    #[test]
    fn ordinary_message_that_quotes_a_code_is_not_parsed_as_cisco() {
        for message in ["Dec 21 20:00:00 web-1 app[7]: %SYS-5-CONFIG_I: x", "Dec 21 20:00:00 web-1 app: 5% done: x"] {
            assert_eq!(split(message, &TimestampDefaults::utc(AT)), None, "{message}");
        }
    }
}
