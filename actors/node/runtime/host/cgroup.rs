//! Finds the memory limit of the process's control group, in cgroup v1 and v2.

use std::fs;
use std::path::Path;

/// Returns the lowest memory limit of this process's cgroup and its ancestors, if it is below the host's memory.
pub fn memory_limit() -> Option<u64> {
    memory_limit_under(Path::new("/"))
}

fn memory_limit_under(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limits = groups.lines().filter_map(|line| {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { return None };
        // Version 1 also reports the limit of ancestors that a cgroup namespace hides.
        let (mount, file, key) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max", ""),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", "memory.stat", "hierarchical_memory_limit ")
            }
            _ => return None,
        };
        // A container may see its own group as the mount's root, although the path is the host's. The last ancestor covers that.
        let read = |group: &Path| {
            let text = fs::read_to_string(root.join(mount).join(group).join(file)).ok()?;
            text.lines().find_map(|line| line.strip_prefix(key)?.parse().ok())
        };
        Path::new(group.trim_start_matches('/')).ancestors().filter_map(read).min()
    });
    // Version 1 shows "no limit" as a huge number.
    let host = host_memory(root)?;
    limits.min().filter(|limit| *limit < host)
}

fn host_memory(root: &Path) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let kibibytes = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.split_whitespace().next()?;
    kibibytes.parse::<u64>().ok()?.checked_mul(1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let proc = [("proc/self/cgroup".to_owned(), groups), ("proc/meminfo".to_owned(), "MemTotal:  1000 kB\n")];
        for (path, text) in files.iter().map(|(path, text)| (format!("sys/fs/cgroup/{path}"), *text)).chain(proc) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        memory_limit_under(root.path())
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        assert_eq!(limit("0::/\n", &[("memory.max", "4096\n")]), Some(4_096));
        assert_eq!(limit("0::/a/b\n", &[("a/b/memory.max", "max\n"), ("a/memory.max", "8192\n")]), Some(8_192));
        assert_eq!(
            limit("4:memory:/docker/1\n0::/\n", &[("memory/memory.stat", "cache 1\nhierarchical_memory_limit 4096\n")]),
            Some(4_096)
        );
    }

    #[test]
    fn a_limit_above_the_memory_of_the_host_is_none() {
        assert_eq!(limit("0::/\n", &[("memory.max", "max\n")]), None);
        assert_eq!(
            limit("4:memory:/\n", &[("memory/memory.stat", "hierarchical_memory_limit 9223372036854771712\n")]),
            None
        );
    }
}
