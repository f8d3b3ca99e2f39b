//! Recognizes an unmounted share by the system's mount tables. Before a store's first use, it has no marker that would show that.

use std::fs;
use std::path::{Path, PathBuf};

/// Begins the options that mount a Btrfs subvolume, which can look like a directory that is bound to itself.
const SUBVOLUME: &str = "subvol";

/// Fails if `root` has no subdirectory, unlike every used store, and is at or below a configured mount point on which nothing is mounted.
pub(crate) fn check_mounted(root: &Path) -> Result<(), String> {
    if fs::read_dir(root).is_ok_and(|entries| entries.flatten().any(|entry| entry.path().is_dir())) {
        return Ok(());
    }
    let Ok(mounted) = fs::read_to_string("/proc/self/mountinfo") else { return Ok(()) };
    let Some((point, file)) = unmounted(root, Path::new("/etc"), &mounted) else { return Ok(()) };
    Err(format!(
        "{} is a mount point in {}, and nothing is mounted there. Mount it; to use the local disk instead, create any directory in {}",
        point.display(),
        file.display(),
        root.display()
    ))
}

/// Returns such a mount point, and the file below `etc` that names it.
fn unmounted(root: &Path, etc: &Path, mounted: &str) -> Option<(PathBuf, PathBuf)> {
    let resolve = |path: &Path| {
        path.ancestors().find_map(|dir| Some(dir.canonicalize().ok()?.join(path.strip_prefix(dir).ok()?)))
    };
    let real_root = resolve(root)?;
    // Other mount points are not resolved, because their servers may be down.
    let is_unmounted = |point: &Path, entry: &str| {
        let is_missing = |real: PathBuf| {
            let active = active_mounts(mounted, entry.contains(SUBVOLUME));
            real_root.starts_with(&real) && !active.iter().any(|it| real_root.starts_with(it) && it.starts_with(&real))
        };
        point.parent().is_some()
            && (root.starts_with(point) || real_root.starts_with(point))
            && resolve(point).is_some_and(is_missing)
    };
    let fstab = etc.join("fstab");
    for entry in fs::read_to_string(&fstab).unwrap_or_default().lines().filter(|it| !it.trim_start().starts_with('#')) {
        if let [source, point, ..] = &columns(entry)[..]
            && source != point
            && is_unmounted(point, entry)
        {
            return Some((point.clone(), fstab));
        }
    }
    let units = fs::read_dir(etc.join("systemd/system")).ok()?.flatten().map(|entry| entry.path());
    units.filter(|unit| unit.extension().is_some_and(|it| it == "mount")).find_map(|unit| {
        let text = fs::read_to_string(&unit).ok()?;
        let (_, point) = text.lines().filter_map(|line| line.split_once('=')).find(|(key, _)| key.trim() == "Where")?;
        let point = PathBuf::from(point.trim());
        is_unmounted(&point, &text).then_some((point, unit))
    })
}

fn columns(line: &str) -> Vec<PathBuf> {
    line.split_ascii_whitespace().map(|column| column.replace(r"\040", " ").into()).collect()
}

/// Returns the mount points in `mountinfo`. Directories that are bound to themselves, as by systemd's `ReadWritePaths`, are optional.
fn active_mounts(mountinfo: &str, with_self_bound: bool) -> Vec<PathBuf> {
    let rows: Vec<_> = mountinfo.lines().map(columns).collect();
    let mounts = || rows.iter().filter_map(|row| row.get(2..)?.first_chunk::<3>());
    let is_real = |[device, root, point]: &&[PathBuf; 3]| {
        let mut outer = mounts().filter(|[outer_device, _, outer]| outer_device == device && outer != point);
        !outer.any(|[_, outer_root, outer]| point.strip_prefix(outer).is_ok_and(|rest| outer_root.join(rest) == *root))
    };
    mounts().filter(|mount| with_self_bound || is_real(mount)).map(|[.., point]| point.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_below_a_configured_mount_point_without_a_mount_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let etc = dir.path().canonicalize().unwrap();
        let at = etc.display();
        for made in ["systemd/system", "my share"] {
            fs::create_dir_all(etc.join(made)).unwrap();
        }
        std::os::unix::fs::symlink(etc.join("my share"), etc.join("link")).unwrap();
        let share = format!("nas:/logs\t{at}/my\\040share/ nfs nofail 0 0\n");
        fs::write(etc.join("fstab"), format!("/dev/a / ext4\n #nas:/old {at}/old nfs\n/dev/b none swap\n/dev/a {at}/srv btrfs subvol=/@/srv\n\n{share}"))
            .unwrap();
        fs::write(etc.join("systemd/system/unit.mount"), format!("[Mount]\nWhere = {at}/unit\n")).unwrap();
        let share = format!("2 1 0:40 / {at}/my\\040share rw - nfs nas:/logs rw");
        for (root, mounted, expected) in [
            ("my share", "", Some("my share")),
            ("link/tier", "", Some("my share")),
            ("unit/tier", &share, Some("unit")),
            ("link/tier", &share, None),
            ("unit/tier", &format!("2 1 8:2 / {at}/unit/tier rw"), None),
            ("unit/tier", &format!("1 0 8:1 / / ro\n2 1 8:1 {at}/unit {at}/unit rw"), Some("unit")),
            ("unit/tier", &format!("1 0 8:1 / / ro\n2 1 8:1 /elsewhere {at}/unit rw"), None),
            ("unit2", "", None),
            ("old", "", None),
            ("srv", "", Some("srv")),
            ("srv", &format!("1 0 0:9 /@ / rw\n2 1 0:9 /@{at}/srv {at}/srv rw"), None),
        ] {
            let found = unmounted(&etc.join(root), &etc, mounted).map(|(point, _)| point);
            assert_eq!(found, expected.map(|point| etc.join(point)), "{root}");
        }
    }
}
