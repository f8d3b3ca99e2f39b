//! Loads the files of [`millpond_core::config`]: a node file, the cluster file that it refers to, and the environment variables that
//! override them.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use millpond_core::config::{
    ByteSize, CLUSTER_VARIABLE_PREFIX, ClusterConfigFile, Config, ConfigError, NODE_VARIABLE_PREFIX, NodeConfigFile,
    SettingVariable,
};
use millpond_core::limits;

use super::cgroup;

/// The maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// A variable with this suffix names a file that contains the value.
const FILE_SUFFIX: &str = "__FILE";
/// The default `memory_bytes` is the cgroup's limit divided by this. The limit also covers active streams and the page cache.
const CGROUP_LIMIT_DIVISOR: u64 = 2;

/// The reason that the configuration could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}: a configuration file may have at most {FILE_BYTES_MAX} bytes", path.display())]
    TooLarge { path: PathBuf },
    /// The file's content is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// Loads a node file and its cluster file, or the defaults if `path` is `None`, and applies the environment. `change` applies command-line
/// overrides to the node file before validation.
///
/// # Errors
/// Returns the first read or validation error.
pub fn load(path: Option<&Path>, change: impl FnOnce(&mut NodeConfigFile)) -> Result<Config, SettingsError> {
    let (node_variables, cluster_variables) = (variables(NODE_VARIABLE_PREFIX)?, variables(CLUSTER_VARIABLE_PREFIX)?);
    let mut file = path.map_or_else(|| "the command line".to_owned(), |path| path.display().to_string());
    let text = path.map(read).transpose()?.unwrap_or_default();
    let mut node = NodeConfigFile::parse_overridden(&text, &file, &node_variables)?;
    if !node_variables.is_empty() {
        file.push_str(" and the environment");
    }
    let dir = path.and_then(Path::parent).unwrap_or(Path::new(""));
    node.tls = node.tls.map(|tls| tls.with_paths(|named| dir.join(named).display().to_string()));
    node.encryption.key_file = node.encryption.key_file.map(|file| dir.join(file).display().to_string());
    for file in node.listeners.iter_mut().filter_map(|listener| listener.shared_key_file.as_mut()) {
        *file = dir.join(&*file).display().to_string();
    }
    change(&mut node);
    node.host_name = node.host_name.or_else(host_name);
    node.memory_bytes = node.memory_bytes.or_else(|| cgroup::memory_limit().map(memory_budget));

    let path = node.cluster.as_ref().map(|cluster| dir.join(cluster));
    if path.is_none() && cluster_variables.is_empty() {
        return Ok(node.resolve(&file, None)?);
    }
    let mut cluster_file =
        path.as_ref().map_or_else(|| "the environment".to_owned(), |path| path.display().to_string());
    let text = path.as_deref().map(read).transpose()?;
    let cluster = ClusterConfigFile::parse_overridden(text.as_deref(), &cluster_file, &cluster_variables)?;
    if path.is_some() && !cluster_variables.is_empty() {
        cluster_file.push_str(" and the environment");
    }
    let dir = path.as_deref().and_then(Path::parent).unwrap_or(dir);
    let cluster = cluster.with_paths(|named| dir.join(named).display().to_string());
    Ok(node.resolve(&file, Some((cluster, &cluster_file)))?)
}

/// Returns the environment variables with a prefix. An empty one counts as unset, as Compose passes on undefined variables that way.
fn variables(prefix: &str) -> Result<Vec<SettingVariable>, ConfigError> {
    let mut variables: Vec<SettingVariable> = Vec::new();
    for (name, value) in std::env::vars_os().filter(|(_, value)| !value.is_empty()) {
        let name = name.to_string_lossy().into_owned();
        let Some(path) = name.strip_prefix(prefix) else { continue };
        let invalid = |message: String| ConfigError::Variable { name: name.clone(), message };
        let (path, value) = match path.strip_suffix(FILE_SUFFIX) {
            Some(path) => {
                let text = read(Path::new(&value)).map_err(|error| invalid(error.to_string()))?;
                (path, text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned())
            }
            None => (path, value.into_string().map_err(|_| invalid("the value is not UTF-8".to_owned()))?),
        };
        if let Some(other) = variables.iter().find(|other| other.path.eq_ignore_ascii_case(path)) {
            return Err(invalid(format!("{} is set too; set only one of them", other.name)));
        }
        variables.push(SettingVariable { path: path.to_owned(), name, value });
    }
    Ok(variables)
}

/// Describes what is probably a mistake in the settings or the environment, although the node can start.
pub fn warnings(config: &Config) -> Vec<String> {
    let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let mistyped = names.filter_map(|name| {
        let prefixes = [NODE_VARIABLE_PREFIX, CLUSTER_VARIABLE_PREFIX];
        let prefix = prefixes.into_iter().find(|prefix| name.starts_with(&prefix[..prefix.len() - 1]))?;
        // Kubernetes defines such variables for each service.
        let is_of_service = name.contains("_PORT") || name.contains("_SERVICE_");
        (!name.starts_with(prefix) && !is_of_service)
            .then(|| format!("{name} is ignored: settings start with {prefix}"))
    });
    let budget = config.node.memory_bytes;
    let memory = cgroup::memory_limit().filter(|limit| *limit <= budget.0).map(|limit| {
        format!("`memory_bytes` is {budget}, but the cgroup's limit is {}: the node may be killed", ByteSize(limit))
    });
    mistyped.chain(memory).collect()
}

fn host_name() -> Option<String> {
    Some(fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
}

/// Returns the default `memory_bytes` for a cgroup's limit, in whole mebibytes.
fn memory_budget(limit: u64) -> ByteSize {
    ByteSize(((limit / CGROUP_LIMIT_DIVISOR) >> 20 << 20).max(limits::MEMORY_BYTES_MIN))
}

fn read(path: &Path) -> Result<String, SettingsError> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
    match read.map_err(|source| SettingsError::Read { path: path.to_owned(), source })? as u64 {
        ..=FILE_BYTES_MAX => Ok(text),
        _ => Err(SettingsError::TooLarge { path: path.to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn example_node_files() -> Vec<PathBuf> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../cluster-config");
        let dirs = ["single", "three", "five"].map(|name| root.join(name)).into_iter();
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
