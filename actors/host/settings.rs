//! Loads the files of [`millpond::config`]: a node file and the cluster file that it refers to.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use millpond::config::{ClusterConfigFile, Config, ConfigError, NodeConfigFile};

/// The maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The reason that the configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}: the file has {bytes} bytes, but a configuration file may have at most {FILE_BYTES_MAX}", path.display())]
    TooLarge { path: PathBuf, bytes: u64 },
    /// The file's content is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// Loads a node file and its cluster file, or the defaults if `path` is `None`. `change` applies command-line overrides to the node file
/// before validation.
///
/// # Errors
/// Returns the first read or validation error.
pub fn load(path: Option<&Path>, change: impl FnOnce(&mut NodeConfigFile)) -> Result<Config, SettingsError> {
    let Some(path) = path else {
        let mut node = NodeConfigFile::default();
        change(&mut node);
        return Ok(node.resolve("the command line", None)?);
    };
    let file = path.display().to_string();
    let mut node = NodeConfigFile::parse(&read(path)?, &file)?;
    let dir = path.parent().unwrap_or(Path::new(""));
    node.tls = node.tls.map(|tls| tls.with_paths(|named| dir.join(named).display().to_string()));
    node.encryption.key_file = node.encryption.key_file.map(|file| dir.join(file).display().to_string());
    for file in node.listeners.iter_mut().filter_map(|listener| listener.shared_key_file.as_mut()) {
        *file = dir.join(&*file).display().to_string();
    }
    change(&mut node);
    let Some(cluster) = node.cluster.clone() else { return Ok(node.resolve(&file, None)?) };
    let cluster = dir.join(cluster);
    let cluster_file = cluster.display().to_string();
    let cluster_dir = cluster.parent().unwrap_or(Path::new("")).to_owned();
    let cluster = ClusterConfigFile::parse(&read(&cluster)?, &cluster_file)?;
    let cluster = cluster.with_paths(|named| cluster_dir.join(named).display().to_string());
    Ok(node.resolve(&file, Some((cluster, &cluster_file)))?)
}

fn read(path: &Path) -> Result<String, SettingsError> {
    let read = |source| SettingsError::Read { path: path.to_owned(), source };
    let bytes = fs::metadata(path).map_err(read)?.len();
    if bytes > FILE_BYTES_MAX {
        return Err(SettingsError::TooLarge { path: path.to_owned(), bytes });
    }
    fs::read_to_string(path).map_err(read)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn example_node_files() -> Vec<PathBuf> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster-config");
        let dirs = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
        let mut files: Vec<PathBuf> =
            dirs.flat_map(|dir| fs::read_dir(dir).unwrap()).map(|entry| entry.unwrap().path()).collect();
        files.retain(|file| file.file_name().is_some_and(|name| name != "cluster.toml"));
        files.sort();
        files
    }

    #[test]
    fn the_example_configurations_are_valid() {
        let mut clusters: BTreeMap<PathBuf, (u64, usize, BTreeSet<String>)> = BTreeMap::new();
        for file in example_node_files() {
            let config = load(Some(&file), |_| {}).unwrap();
            let of_cluster = clusters.entry(file.parent().unwrap().to_owned()).or_default();
            *of_cluster = (config.cluster.fingerprint(), config.cluster.nodes.len(), std::mem::take(&mut of_cluster.2));
            assert!(
                of_cluster.2.insert(config.node.data.clone()),
                "{}: another node uses the same data directory",
                file.display()
            );
            assert!(config.node.http.ip().is_loopback() && !config.node.insecure && !config.node.fault_injection);
        }
        let shape: Vec<(usize, usize)> = clusters.values().map(|(_, nodes, files)| (*nodes, files.len())).collect();
        assert_eq!(shape, [(5, 5), (1, 1), (3, 3)]);
        let fingerprints: BTreeSet<u64> = clusters.values().map(|cluster| cluster.0).collect();
        assert_eq!(fingerprints.len(), 3);
    }

    #[test]
    fn the_command_line_overrides_the_file() {
        let file = example_node_files().into_iter().find(|file| file.ends_with("three/node-2.toml")).unwrap();
        let config = load(Some(&file), |node| node.data = Some("elsewhere".to_owned())).unwrap();
        assert_eq!((config.node.data.as_str(), config.node.id.0), ("elsewhere", 2));
    }

    #[test]
    fn the_error_for_a_missing_file_includes_its_path() {
        let error = load(Some(Path::new("nowhere/node.toml")), |_| {}).unwrap_err();
        assert!(error.to_string().starts_with("cannot read nowhere/node.toml: "), "{error}");
    }
}
