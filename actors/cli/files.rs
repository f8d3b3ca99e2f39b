//! Paths and files on the host of the command.

use std::path::{Component, Path, PathBuf};

pub(crate) fn absolute(file: &Path) -> PathBuf {
    std::path::absolute(file).unwrap_or_else(|_| file.to_owned())
}

/// Returns an absolute path without `..`, so that a file has one name from every working directory. Later symbolic links are kept,
/// because they may be changed to point elsewhere.
pub(crate) fn normalized(file: &Path) -> PathBuf {
    let path = absolute(file);
    let resolved = path
        .ancestors()
        .find(|start| start.ends_with(Component::ParentDir))
        .and_then(|start| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?)));
    resolved.unwrap_or(path)
}
