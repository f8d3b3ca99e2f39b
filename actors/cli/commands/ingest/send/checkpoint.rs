//! Where `send --follow` keeps its state: a directory with a spool for each followed file.
//!
//! Several commands can therefore share a state directory, and each can be restarted with more or fewer files.

use std::path::{Path, PathBuf};

use millpond_agent::shipper::LegacyCheckpoint;
use millpond_agent::sources::is_rotated_name;

use crate::files::{absolute, normalized};

/// Returns the file's name with a hash of its path and `destination`.
fn state_name(file: &Path, destination: &str) -> String {
    let path = absolute(file);
    let hash = xxhash_rust::xxh3::xxh3_64(format!("{}\0{destination}", path.display()).as_bytes());
    format!("{}-{hash:016x}", path.file_name().and_then(|name| name.to_str()).unwrap_or("file"))
}

/// Returns the state directory of a followed file. It does not depend on the nodes, so that they can be changed.
pub(super) fn directory(dir: &Path, file: &Path, labels: &[(String, String)], tenant: Option<&str>) -> PathBuf {
    let mut labels: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value}\0")).collect();
    labels.sort();
    dir.join(state_name(file, &format!("{}{}", labels.concat(), tenant.unwrap_or_default())))
}

/// Returns the checkpoint that releases before 0.2.0 wrote for a followed file.
pub(super) fn legacy(dir: &Path, file: &Path, labels: &[(String, String)], nodes: &[String]) -> LegacyCheckpoint {
    let name = state_name(file, &format!("{labels:?} {nodes:?}"));
    LegacyCheckpoint { followed: normalized(file), file: dir.join(name + ".json") }
}

/// Returns whether `file` is named like a rotated `log`, such as `app.log.1` or `app.log-20260101.gz`.
fn is_rotation(file: &Path, log: &Path) -> bool {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    file.parent() == log.parent() && is_rotated_name(&name(file), &name(log))
}

/// Groups each file with its rotated predecessors, which come after it. They share their positions, because rotation moves content from
/// one name to the next.
pub(super) fn group_by_log(files: &[PathBuf]) -> Vec<Vec<PathBuf>> {
    let mut files: Vec<PathBuf> = files.iter().map(|file| normalized(file)).collect();
    files.sort_by_cached_key(|file| (file.as_os_str().len(), file.clone()));
    files.dedup();
    let mut groups: Vec<Vec<PathBuf>> = Vec::new();
    for file in files {
        match groups.iter_mut().find(|group| is_rotation(&file, &group[0])) {
            Some(group) => group.push(file),
            None => groups.push(vec![file]),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_files_are_grouped_with_their_log() {
        let names = ["/a.log.2.gz", "/a.log", "/a.1.log", "/a.log.err", "/x/a.log.1", "/b.1", "/b.2", "/a.log"];
        let groups = group_by_log(&names.map(PathBuf::from));
        let expected: [&[&str]; 5] =
            [&["/b.1"], &["/b.2"], &["/a.log", "/a.1.log", "/a.log.2.gz"], &["/a.log.err"], &["/x/a.log.1"]];
        assert_eq!(groups, expected.map(|group| group.iter().map(PathBuf::from).collect::<Vec<_>>()));
    }

    #[test]
    fn a_path_through_a_parent_directory_names_the_same_log() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        std::fs::create_dir(dir.join("other")).unwrap();
        assert_eq!(group_by_log(&[dir.join("other/../app.log")]), [[dir.join("app.log")]]);
    }

    #[test]
    fn the_checkpoint_of_an_earlier_release_is_found_by_its_name() {
        let (labels, nodes) = ([("env".to_owned(), "prod".to_owned())], ["http://127.0.0.1:3100".to_owned()]);
        let hashed = concat!("/var/log/app.log\0", r#"[("env", "prod")] ["http://127.0.0.1:3100"]"#);
        let name = format!("/state/app.log-{:016x}.json", xxhash_rust::xxh3::xxh3_64(hashed.as_bytes()));
        assert_eq!(legacy(Path::new("/state"), Path::new("/var/log/app.log"), &labels, &nodes).file, Path::new(&name));
    }
}
