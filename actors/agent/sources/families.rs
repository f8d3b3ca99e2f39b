//! Groups the listed files into families: a name such as `app.log` and all that rotation makes of it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use super::identity::FileId;
use super::names;
use super::selection::Selection;
use super::tree::{Directory, Tree};

/// A regular file in a watched directory.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) path: PathBuf,
    pub(super) id: FileId,
    /// Its modification time when it was listed.
    pub(super) modified: i64,
    /// The selected name that it has, or was rotated from, and the pattern that selects that name.
    pub(super) origin: Option<(String, usize)>,
    /// Whether it has the name `origin`.
    pub(super) is_current: bool,
    /// Whether its own name is selected.
    pub(super) is_selected: bool,
    pub(super) has_rotated_name: bool,
}

/// A real directory, with the paths under which the patterns reach it and its files.
struct View<'v> {
    directory: &'v Directory,
    paths: Vec<&'v OsString>,
    /// The selected links to each of its files.
    links: HashMap<&'v OsStr, String>,
    roots: HashSet<String>,
}

pub(super) struct Families<'f> {
    views: BTreeMap<&'f Path, View<'f>>,
    selection: &'f Selection,
}

fn join(directory: &OsStr, name: &str) -> String {
    format!("{}/{name}", directory.to_string_lossy().trim_end_matches('/'))
}

impl<'f> Families<'f> {
    pub(super) fn new(tree: &'f Tree, selection: &'f Selection) -> Self {
        let mut directories: Vec<_> = tree.directories.iter().collect();
        directories.sort_unstable_by_key(|(path, _)| *path);
        let mut views = BTreeMap::new();
        for (path, directory) in &directories {
            let roots = || directory.files.keys().map(|name| names::root(&name.to_string_lossy())).collect();
            let new = || View { directory, paths: Vec::new(), links: HashMap::new(), roots: roots() };
            views.entry(directory.real.as_path()).or_insert_with(new).paths.push(*path);
        }
        for (path, directory) in directories {
            for (name, target) in &directory.links {
                let link = join(path, &name.to_string_lossy());
                if let Some((view, name)) =
                    target.parent().and_then(|parent| views.get_mut(parent)).zip(target.file_name())
                    && selection.pattern_of(&link).is_some()
                {
                    view.links.entry(name).or_insert(link);
                }
            }
        }
        Self { views, selection }
    }

    /// Returns the family of a real path. Rotated files in a subdirectory, such as logrotate's `olddir`, belong to the family above.
    pub(super) fn family_of(&self, path: &Path) -> PathBuf {
        let (directory, name) = (path.parent().unwrap_or(path), path.file_name().unwrap_or_default().to_string_lossy());
        let root = names::root(&name);
        let is_here =
            || self.views.get(directory).is_none_or(|view| view.directory.files.contains_key(OsStr::new(&root)));
        let has_root = |above: &&Path| self.views.get(above).is_some_and(|view| view.roots.contains(&root));
        directory
            .parent()
            .filter(|above| root != name && has_root(above) && !is_here())
            .unwrap_or(directory)
            .join(&root)
    }

    /// Returns every file with its family. `origins` are the followed names that already have logs.
    pub(super) fn members(&self, origins: &HashSet<&str>) -> Vec<(PathBuf, Member)> {
        let mut members = Vec::new();
        for view in self.views.values() {
            for (name, (id, modified)) in &view.directory.files {
                let (path, lineage) = (view.directory.real.join(name), names::lineage(&name.to_string_lossy()));
                let selected: Vec<_> = lineage.iter().map(|name| self.selected(view, name)).collect();
                let matches = || selected.iter().enumerate().filter_map(|(step, found)| Some((step, found.as_ref()?)));
                // `10.0.0.1.log` is not a rotated `10.0.0.log`, although `*.log` would match that.
                let exists = |(step, (origin, _)): &(usize, &(String, usize))| {
                    view.directory.files.contains_key(OsStr::new(&lineage[*step])) || origins.contains(origin.as_str())
                };
                let is_excluded = |(step, (_, pattern)): &(usize, &(String, usize))| {
                    let source = &self.selection.sources[self.selection.patterns[*pattern].source];
                    *step > 0
                        && selected[0].is_none()
                        && view.paths.iter().any(|path| source.excludes(&join(path, &lineage[0])))
                };
                let origin = matches().rfind(exists).or_else(|| matches().next()).filter(|found| !is_excluded(found));
                let member = Member {
                    id: *id,
                    modified: *modified,
                    is_current: origin.is_some_and(|(step, _)| step == 0),
                    origin: origin.map(|(_, origin)| origin.clone()),
                    is_selected: selected[0].is_some(),
                    has_rotated_name: lineage.len() > 1,
                    path,
                };
                members.push((self.family_of(&member.path), member));
            }
        }
        members
    }

    /// Returns the path under which a name in a directory is selected, and the pattern.
    fn selected(&self, view: &View<'_>, name: &str) -> Option<(String, usize)> {
        let mut paths =
            view.links.get(OsStr::new(name)).cloned().into_iter().chain(view.paths.iter().map(|path| join(path, name)));
        paths.find_map(|path| self.selection.pattern_of(&path).map(|pattern| (path, pattern)))
    }
}
