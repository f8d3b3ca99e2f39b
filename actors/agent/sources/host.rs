//! The usual logs of a host, and the agent's own place on it.

use std::path::Path;

use super::glob::escape;
use super::settings::{FileSettings, JournalSettings, SourceSettings};

/// Names of text logs. They leave out `wtmp`, `lastlog`, the journal's files and old archives.
const LOGS: [&str; 3] = ["var/log/**/*.log", "var/log/**/*_log", "var/lib/docker/containers/*/*-json.log"];
/// The files in which a syslog daemon keeps nearly everything, on Debian and on Red Hat.
const SYSLOG_MAIN: [&str; 2] = ["syslog", "messages"];
/// The files for what those leave out.
const SYSLOG_REST: [&str; 4] = ["auth.log", "secure", "maillog", "cron"];
/// The files that repeat a part of Debian's `syslog`.
const SYSLOG_EXTRACTS: [&str; 8] =
    ["messages", "kern.log", "daemon.log", "user.log", "cron.log", "mail.log", "lpr.log", "ufw.log"];

impl SourceSettings {
    /// Returns the usual logs of this host: the journal, text logs in `/var/log`, and the logs of pods and Docker containers.
    pub fn of_host() -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let has_journalctl = std::env::split_paths(&path).any(|directory| directory.join("journalctl").is_file());
        Self::of_root(Path::new("/"), has_journalctl)
    }

    /// Returns the usual logs of a host whose file system is at `root`.
    ///
    /// A syslog daemon copies its lines from the journal, so its files are read only if the journal is not.
    pub fn of_root(root: &Path, has_journalctl: bool) -> Self {
        let has_entries = |path: &str| root.join(path).read_dir().is_ok_and(|mut entries| entries.next().is_some());
        let journal =
            ["var/log/journal", "run/log/journal"].into_iter().find(|path| has_journalctl && has_entries(path));
        let below_root = |pattern: &str| format!("{}/{pattern}", escape(root.to_string_lossy().trim_end_matches('/')));
        let in_var_log = |name: &&str| below_root(&format!("var/log/{name}"));
        let mut files = FileSettings { paths: LOGS.map(below_root).into(), ..FileSettings::default() };
        // These are links to the logs of pods.
        files.exclude.push(in_var_log(&"containers"));
        let syslog = SYSLOG_MAIN.iter().chain(&SYSLOG_REST).map(in_var_log);
        if journal.is_some() {
            files.exclude.extend(syslog.chain(SYSLOG_EXTRACTS.iter().map(in_var_log)));
        } else {
            files.paths.extend(syslog);
            if root.join("var/log/syslog").exists() {
                files.exclude.extend(SYSLOG_EXTRACTS.iter().map(in_var_log));
            }
        }
        let directory = |path| (root != Path::new("/")).then(|| root.join(path));
        let journal = journal.map(|path| JournalSettings { directory: directory(path), ..JournalSettings::default() });
        Self { files: vec![files], journal, ..Self::default() }
    }
}

pub(super) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Returns globs for the logs of the pod or Docker container that this process runs in. Both take their host name from it.
pub(super) fn own_container_logs() -> Vec<String> {
    let name = escape(&host_name());
    if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
        vec![format!("/**/pods/*_{name}_*"), format!("/**/containers/{name}_*")]
    } else if name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        vec![format!("{name}*-json.log*")]
    } else {
        Vec::new()
    }
}
