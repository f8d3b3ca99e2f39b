//! The bounds and intervals of the sources.

use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// How often active files and the journal are checked for new data.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often directories and quiet files are checked. With 1,000 files this takes about 0.2 % of a core.
pub(super) const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a survey for each file that it listed, so that a huge directory that keeps changing cannot take a whole core.
pub(super) const SURVEY_PAUSE_PER_FILE: Duration = Duration::from_micros(100);
/// How often everything is examined again, for changes that leave no trace in a directory's modification time.
pub(super) const FULL_SURVEY_INTERVAL: Duration = Duration::from_secs(30);
/// A file is active for this long after it has changed.
pub(super) const ACTIVE_TIME: Duration = Duration::from_secs(10);
/// With at most this many files, all count as active.
pub(super) const ALWAYS_ACTIVE_FILES_MAX: usize = 64;

/// A record that may continue is complete after this much silence.
pub(super) const RECORD_QUIET_TIME: Duration = Duration::from_millis(500);
/// The silence after which the rest of a line is no longer expected: the last part of a container's line, the end of a JSON object, or the
/// line break at the end of a rotated file.
pub(super) const LINE_QUIET_TIME: Duration = Duration::from_secs(5);
/// A rotated file is closed after this much silence. Its writer may take a while to reopen the log.
pub(super) const ROTATED_QUIET_TIME: Duration = Duration::from_secs(60);
/// How long a file can be missing before its unread part counts as lost. A listing can miss a file that is being renamed.
pub(super) const MISSING_TIME_MAX: Duration = Duration::from_secs(10);
/// How many surveys must have missed it too. A stalled process has not looked for a copy, and would take that for a new text.
pub(super) const MISSING_SURVEYS_MIN: u8 = 4;
/// For this many surveys, a missing text is sought only under the rotated names of its file, which are better evidence.
pub(super) const OWN_FAMILY_SURVEYS: u8 = 2;
/// How long a new file that repeats another waits for rotation to truncate or delete that one.
pub(super) const COPY_WAIT: Duration = Duration::from_secs(5);
/// The wait if that one was deleted or moved away, but is still open.
pub(super) const COPY_WAIT_MAX: Duration = ROTATED_QUIET_TIME.saturating_mul(2);
/// How long an archive with a broken end must stay unchanged to count as damaged rather than unfinished.
pub(super) const UNFINISHED_ARCHIVE_TIME_MAX: Duration = Duration::from_secs(30);
/// How long the position of a missing file is kept, in case its file system is mounted again.
pub(super) const GONE_NANOS_MAX: i64 = 24 * 3_600 * 1_000_000_000;
/// The pause before `journalctl` is started again.
pub(super) const JOURNAL_RESTART_PAUSE: Duration = Duration::from_secs(2);

/// The encoded size at which a batch is closed.
pub(super) const BATCH_BYTES: usize = MIB;
/// The most input that one call reads, if it yields few records. It keeps the caller responsive.
pub(super) const BATCH_INPUT_BYTES_MAX: u64 = 8 * MIB as u64;
/// The input that the files with unread data share in each round. A file's open record keeps its last chunk in memory.
pub(super) const ROUND_BYTES: usize = 4 * MIB;
pub(super) const CHUNK_BYTES_MIN: usize = 4 * KIB;
pub(super) const CHUNK_BYTES_MAX: usize = 64 * KIB;
/// The input of open records in all files. Above it, a record that exceeds `CHUNK_BYTES_MIN` is ended early.
pub(super) const HELD_BYTES_MAX: usize = 8 * MIB;
/// The most that is decompressed in one call to identify archives or to reach a position: some tens of milliseconds.
pub(super) const INFLATED_BYTES_PER_CALL: u64 = 8 * MIB as u64;
/// The output of `journalctl` that is buffered. It is drained at least once per `POLL_INTERVAL`.
pub(super) const JOURNAL_BUFFER_BYTES: usize = 4 * MIB;

/// The bytes at the start of a file, and before a position, that identify the content.
pub(super) const FINGERPRINT_BYTES: usize = KIB;
/// The most that different files are expected to have in common at their start.
pub(super) const BANNER_BYTES_MAX: usize = 16 * KIB;
/// The start of a file that is searched for a table's header and the place of the timestamps.
pub(super) const TABLE_HEADER_BYTES_MAX: usize = 16 * KIB;
/// The number and size of the samples that are searched for a date that shows the order of day and month.
pub(super) const DATE_SAMPLES: u64 = 16;
pub(super) const DATE_SAMPLE_BYTES: usize = 16 * KIB;

/// Each file takes about 1 KiB of memory, and 4 KiB once it has been read.
pub(super) const FILES_MAX: usize = 100_000;
/// The most positions of missing files that are kept. Each is written to every spool file.
pub(super) const GONE_FILES_MAX: usize = 2_048;
/// The most files that are kept open, if half of the process's limit is not less. Others are opened for each read.
pub(super) const OPEN_FILES_MAX: usize = 4_096;
/// The most archives that are read at once. A decoder can take several MiB.
pub(super) const OPEN_ARCHIVES_MAX: usize = 2;
/// The most logs with one beginning that a new file is compared with, so that a shared banner does not make the cost quadratic.
pub(super) const ORIGINALS_MAX: usize = 32;
/// The most skipped files that one message names.
pub(super) const SKIPPED_NAMES_MAX: usize = 20;
/// Each directory costs one system call per survey.
pub(super) const DIRECTORIES_MAX: usize = 20_000;
/// The most levels that `**` descends.
pub(super) const DEPTH_MAX: usize = 16;
/// The most patterns that the braces of one pattern expand to.
pub(super) const ALTERNATIVES_MAX: usize = 256;
/// The most warnings that wait for the caller, and that are remembered so as not to repeat them.
pub(super) const WARNINGS_QUEUED_MAX: usize = 100;
pub(super) const WARNINGS_REMEMBERED_MAX: usize = 10_000;

const _: () = assert!(FINGERPRINT_BYTES <= CHUNK_BYTES_MIN && CHUNK_BYTES_MAX <= BATCH_BYTES);
const _: () = assert!(OWN_FAMILY_SURVEYS < MISSING_SURVEYS_MIN);
