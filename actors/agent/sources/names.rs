//! The names that log rotation gives to files.

use std::sync::LazyLock;

use regex_automata::meta::Regex;

/// UUIDs, dates with an optional time, Unix times with any counters after them, as in YARN's ids, ULIDs, and long hexadecimal ids.
static PASSING: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = concat!(
        r"(?i-u)[0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12}|01[0-9a-hjkmnp-tv-z]{24}|\d{10,}(?:_\d+\b|_\d+_\d+_\d+\b)|[0-9a-f]{12,}|\d{10,}",
        r"|20\d\d[-_./]?(?:0[1-9]|1[0-2])[-_./]?[0-3]\d(?:[-_/T][0-2]\d(?:[-_.:]?\d\d){0,2}(?:\.\d+|[-_]\d{3}Z)?(?:Z|\+\d\d:?\d\d)?)?",
        r"|20\d\d(?:-\d\d?-\d\d?|/\d\d?/\d\d?)\b|\d\d?-?(?:jan|feb|ma[ry]|apr|ju[nl]|aug|sep|oct|nov|dec)-?20\d\d",
        r"|year=20\d\d(?:/(?:month|day|hour)=\d\d?)*",
        r"|[0-3]\d[-_.][0-3]\d[-_.]20\d\d|20\d\d(?u:年)\d\d?(?u:月)\d\d?(?u:日)",
    );
    Regex::new(pattern).expect("a valid pattern")
});

/// A number that the word before it shows to be a task's or a process's, or the date of a log of IIS. Others may name a host or a port.
static NUMBERED_TASK: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?i-u)(?:\b(?:build|job|run|slurm|task)(?:[-_.]|s?/|\.[oe])|\bu_ex|(?:\b|_)pid[-_.]?|(?u:任务|作业|ジョブ|タスク|작업)[-_.]?)(\d{3,}(?:_\d+)?|[0-9a-f]{8,})\b")
        .expect("a valid pattern")
});

/// The random part of a name from Python's `tempfile` or from `mktemp`.
static RANDOM: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?-u)(?:/tmp([a-z0-9_]{8})|/tmp\.([a-zA-Z0-9]{10}))(?:[./]|$)").expect("a valid pattern")
});

/// The first group of a UUID. Without both a letter and a digit, it may be a word or the number of a host.
static SHORT_ID: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?-u)[-_/]([0-9a-f]{8})(?:[./]|$)").expect("a valid pattern"));

/// A number or a random word that follows a date or id, as in the logs of XXL-JOB and wandb.
static AFTER_ID: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?-u)\*/(\d{3,})\.log|run-\*-([a-z0-9]{8})\b").expect("a valid pattern"));

/// The suffix of a pod of a Kubernetes deployment or cron job, whose alphabet has no vowels.
static POD_SUFFIX: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?-u)-(?:[4-9bcdf]{8,10}|[23]\d{7})-[b-df-hj-np-tv-xz24-9]{5}(?:[._/]|$)").expect("a valid pattern")
});

/// Endings that compressors and rotation tools add.
const ENDINGS: [&str; 8] = [".gz", ".zst", ".xz", ".bz2", ".tmp", ".old", ".bak", ".backup"];
/// A number after `-` or `_` must have this many digits to be a date. `worker-1.log` is not a rotated `worker.log`.
const DATE_DIGITS_MIN: usize = 8;
/// The most steps from a name to its root.
const STEPS_MAX: usize = 6;

/// Returns a name, followed by the names that it may have been rotated from. The last is its *root*.
///
/// `app.log.2.gz` gives `app.log.2` and `app.log`. `app-2026-12-21.log` and `app.1.log` give `app.log`.
pub(super) fn lineage(name: &str) -> Vec<String> {
    std::iter::successors(Some(name.to_owned()), |name| before_rotation(name)).take(STEPS_MAX).collect()
}

pub(super) fn root(name: &str) -> String {
    lineage(name).pop().unwrap_or_default()
}

/// Returns true if the sources take the file name `name` for that of a rotated `log`, and so read it when they follow `log`.
pub fn is_rotated_name(name: &str, log: &str) -> bool {
    lineage(name)[1..].iter().any(|earlier| earlier == log)
}

fn before_rotation(name: &str) -> Option<String> {
    let ended = ENDINGS.iter().find_map(|ending| name.strip_suffix(ending)).or_else(|| without_number(name));
    let inside = || {
        let (stem, extension) = name.rsplit_once('.')?;
        Some(format!("{}.{extension}", without_number(stem)?))
    };
    ended.filter(|rest| !rest.is_empty()).map(str::to_owned).or_else(inside)
}

/// Removes a date or a counter from the end of a name.
fn without_number(name: &str) -> Option<&str> {
    let start = name.trim_end_matches(|c: char| c.is_ascii_digit() || "-_.:T".contains(c)).len();
    let mut signs = name[start..].match_indices(['-', '_', '.']).map(|(at, _)| start + at).filter(|at| *at > 0);
    let is_number = |at: &usize| {
        let rest = &name.as_bytes()[at + 1..];
        let run = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let digits = rest.iter().filter(|byte| byte.is_ascii_digit()).count();
        let is_counter = name.as_bytes()[*at] == b'.' && run > 0 && run == rest.len();
        is_counter || run >= 4 && digits >= DATE_DIGITS_MIN
    };
    signs.find(is_number).map(|at| &name[..at])
}

/// Returns true if `name` has a date or a Unix time that the next name in its lineage, `earlier`, lacks.
fn adds_date(name: &str, earlier: &str) -> bool {
    let common = name.bytes().zip(earlier.bytes()).take_while(|(one, other)| one == other).count();
    let added = name.get(common..).unwrap_or_default().trim_start_matches(['-', '_', '.']);
    name.len() > earlier.len() + DATE_DIGITS_MIN
        && ["17", "18", "19", "20"].iter().any(|start| added.starts_with(start))
}

pub(super) fn has_date(name: &str) -> bool {
    lineage(name).windows(2).any(|pair| adds_date(&pair[0], &pair[1]))
}

/// Returns a name without the parts that change over time: dates, endings, and a counter after the extension. Unlike [`root`], it keeps
/// the numbers in `10.0.0.1.log` and `worker.2.log`, which tell files apart.
pub(super) fn stable(name: &str) -> String {
    let mut names = lineage(name);
    let is_passing = |pair: &&[String]| {
        let is_suffix = pair[0].starts_with(&pair[1]) && pair[1].ends_with(char::is_alphabetic);
        is_suffix || without_ending(&pair[0]) == pair[1] || adds_date(&pair[0], &pair[1])
    };
    let steps = names.windows(2).take_while(is_passing).count();
    names.swap_remove(steps)
}

/// Replaces the dates and ids in a path with `*`. As labels, they would start a stream for every day or task.
pub(super) fn without_ids(path: &str) -> String {
    let (mut kept, mut from) = (String::new(), 0);
    for id in PASSING.find_iter(path) {
        // The last letters of a word may be hexadecimal digits.
        let is_in_word = path[..id.start()].ends_with(char::is_alphabetic);
        let letters = path[id.range()].bytes().take_while(|byte| is_in_word && byte.is_ascii_alphabetic()).count();
        let is_number = path[id.start() + letters..id.end()].bytes().all(|byte| byte.is_ascii_digit());
        kept.extend([&path[from..id.start() + if is_number { letters } else { 0 }], "*"]);
        from = id.end();
    }
    kept.push_str(&path[from..]);
    for pattern in [&NUMBERED_TASK, &RANDOM, &AFTER_ID] {
        let ids = pattern.captures_iter(&kept).filter_map(|found| found.iter().skip(1).flatten().next());
        for id in Vec::from_iter(ids).into_iter().rev() {
            kept.replace_range(id.range(), "*");
        }
    }
    let short_ids = SHORT_ID.captures_iter(&kept).filter_map(|found| found.get_group(1));
    for id in Vec::from_iter(short_ids).into_iter().rev() {
        if kept[id.range()].contains(char::is_alphabetic) && kept[id.range()].contains(char::is_numeric) {
            kept.replace_range(id.range(), "*");
        }
    }
    for pod in Vec::from_iter(POD_SUFFIX.find_iter(&kept)).into_iter().rev() {
        let suffix = kept[pod.range()].trim_end_matches(['.', '_', '/']).len();
        kept.replace_range(pod.start() + 1..pod.start() + suffix, "*");
    }
    kept
}

/// Returns the counter in a rotated name, such as 2 for `app.log.2.gz`. A higher one usually means an older file.
pub(super) fn counter(name: &str) -> u16 {
    name.rsplit('.').find_map(|part| part.parse().ok()).unwrap_or(0)
}

/// Returns a name without an ending such as `.tmp`, which a file has while it is being rotated.
pub(super) fn without_ending(name: &str) -> &str {
    ENDINGS.iter().find_map(|ending| name.strip_suffix(ending)).unwrap_or(name)
}

/// Returns true if the name in `path` has every word of the name in `log`, as `01-02_app.gz` has of `app.log`.
pub(super) fn mentions(path: &str, log: &str) -> bool {
    let (log, is_separator) = (file_name(log), |character: char| !character.is_alphanumeric());
    let stem = log.rsplit_once('.').map_or(log, |(stem, _)| stem);
    stem.split(is_separator).all(|word| file_name(path).split(is_separator).any(|other| other == word))
}

/// Returns the last level of a path.
pub(super) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ids_of_tasks_and_dates_in_any_order_are_left_out_of_a_path() {
        for id in
            ["4812345", "12345", "01ARZ3NDEKTSV4RRFFQ69G5FAV", "02-01-2027", "2027-1-4", "04Jan2027", "2027年01月02日"]
        {
            assert_eq!(without_ids(&format!("/log/job-{id}/out.log")), "/log/job-*/out.log");
        }
        for (path, general) in [
            ("/任务123456.log", "/任务*.log"),
            ("/jobs/a/builds/1234/log", "/jobs/a/builds/*/log"),
            ("/slurm-123456_7.out", "/slurm-*.out"),
            ("/job_123456.log", "/job_*.log"),
            ("/backup-29987654-x2k4p.log", "/backup-*.log"),
            ("/build/417/u_ex270103.log", "/build/*/u_ex*.log"),
            ("/2027-01-04/41230.log", "/*/*.log"),
            ("/run-20270104_101500-40k20dj2/out", "/run-*-*/out"),
            ("/job.o1234", "/job.o*"),
            ("/hs_err_pid4711.log", "/hs_err_pid*.log"),
            ("/tmp/tmp7l90_kzj.log", "/tmp/tmp*.log"),
            ("/tmp/tmp.ePSciPemNa/out", "/tmp/tmp.*/out"),
            ("/job_3fa85f64.log", "/job_*.log"),
            ("/w_1d69e440.log", "/w_*.log"),
            ("/2027-01-04T05_55_29_008Z-debug-0.log", "/*-debug-0.log"),
            ("/year=2026/month=12/day=24/a.log", "/*/a.log"),
            ("/worker-7d9f8b6c5d-x2k4p.log", "/worker-*.log"),
            (
                "/application_1797883200000_0001/container_1797883200000_0001_01_000002/stderr",
                "/application_*/container_*/stderr",
            ),
        ] {
            assert_eq!(without_ids(path), general);
        }
        assert_eq!(without_ids("/log/api-8080/10.0.0.1.log"), "/log/api-8080/10.0.0.1.log");
    }
}
