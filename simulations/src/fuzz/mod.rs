//! Deterministic fuzzing. Input N of a target depends only on the target and N, so a finding can be reproduced by its number while this
//! module is unchanged. To keep a finding longer, add a regression test next to the fix.
//!
//! The fuzzer is not coverage-guided. It generates valid structured inputs and mutates them in a few places, so that they get past the
//! first validation. [`Tried`] reports whether each input was accepted. Besides the absence of panics, every target checks the properties
//! described in its module.
//!
//! The caller is responsible for enforcing [`Target::time_max`].

mod blocks;
mod disk;
mod evaluator;
mod frames;
mod lines;
mod params;
mod parser;
mod pen;
mod protocols;
mod push;
mod queries;
mod reader;
mod scan;
mod sums;
mod world;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::Duration;

use millpond_actors::testbed::dialect::Dialect;

use crate::draw::stream;
use pen::Pen;

/// Maximum bytes of an input to print with a finding.
const SHOWN_BYTES_MAX: usize = 4_096;

/// A fuzz target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// LogQL text. Parsed queries round-trip through printing, and error positions are within the text.
    Parser,
    /// Queries over unusual records. The result does not depend on sealing or on the order of shards.
    Evaluator,
    /// Push bodies and their content encodings. Accepted records respect the limits and are stored unchanged.
    Push,
    /// Query parameters. Accepted queries can be sent to a shard and produce valid JSON.
    Params,
    /// Messages between nodes. Decoded messages round-trip, and never break a link, a scan or the merging of results.
    Frames,
    /// Files on disk. Corrupted files are rejected or read consistently.
    Disk,
    /// Sealed blocks with corrupted columns and valid checksums. Every scan terminates, and decoded rows can be encoded again.
    Blocks,
    /// Batch searches. They return the same rows as filtering each record.
    Scan,
    /// Log files and bodies in common formats. Parsing does not depend on chunk boundaries and loses no fields.
    Reader,
    /// Bodies and streams of another ingest protocol. They round-trip, and parsing does not depend on chunk boundaries.
    Protocol(&'static str, Dialect),
}

impl Target {
    pub const ALL: [Self; 17] = [
        Self::Parser,
        Self::Evaluator,
        Self::Push,
        Self::Params,
        Self::Frames,
        Self::Disk,
        Self::Blocks,
        Self::Scan,
        Self::Reader,
        Self::Protocol("otlp", Dialect::Otlp),
        Self::Protocol("elasticsearch", Dialect::Elasticsearch),
        Self::Protocol("syslog", Dialect::Syslog),
        Self::Protocol("forward", Dialect::Forward),
        Self::Protocol("splunk", Dialect::Splunk),
        Self::Protocol("journald", Dialect::Journald),
        Self::Protocol("datadog", Dialect::Datadog),
        Self::Protocol("gelf", Dialect::Gelf),
    ];

    /// Returns the target's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Parser => "parser",
            Self::Evaluator => "evaluator",
            Self::Push => "push",
            Self::Params => "params",
            Self::Frames => "frames",
            Self::Disk => "disk",
            Self::Blocks => "blocks",
            Self::Scan => "scan",
            Self::Reader => "reader",
            Self::Protocol(name, _) => name,
        }
    }

    /// Looks up a target by name.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|target| target.name() == name)
    }

    /// Returns the CPU time limit for an input of the given size, in an optimized build.
    pub fn time_max(self, bytes: usize) -> Duration {
        let pages = u32::try_from(bytes.div_ceil(4_096).max(1)).unwrap_or(u32::MAX);
        match self {
            Self::Parser => Duration::from_millis(100) * pages,
            // One parameter set is used for eleven queries, each of which compiles its regular expressions.
            Self::Params
            | Self::Push
            | Self::Frames
            | Self::Disk
            | Self::Blocks
            | Self::Scan
            | Self::Reader
            | Self::Protocol(..) => Duration::from_millis(500) + Duration::from_millis(100) * pages,
            Self::Evaluator => Duration::from_secs(5),
        }
    }
}

/// The result of an input that passed all checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tried {
    /// The kind of input, for statistics.
    pub kind: &'static str,
    /// Whether the code under test accepted the input.
    pub taken: bool,
    pub input: Vec<u8>,
}

impl Tried {
    /// Turns this result into a finding with the given description.
    pub fn finding(self, what: &str) -> Finding {
        Finding { what: format!("{}: {what}", self.kind), input: shown(&self.input), bytes: self.input }
    }
}

/// An input that failed a check.
#[derive(Clone, Debug)]
pub struct Finding {
    /// A description of the failure.
    pub what: String,
    /// A printable, possibly truncated form of the input.
    pub input: String,
    /// The complete input.
    pub bytes: Vec<u8>,
}

/// The current input and its kind. It is recorded before it is run, so that a panic can be reported with it.
#[derive(Debug, Default)]
struct Note {
    kind: &'static str,
    input: Vec<u8>,
}

impl Note {
    fn input(&mut self, kind: &'static str, input: &[u8]) {
        self.kind = kind;
        self.input.clear();
        self.input.extend_from_slice(input);
    }

    fn tried(self, taken: bool) -> Tried {
        Tried { kind: self.kind, taken, input: self.input }
    }
}

/// Whether a target accepted its input, or a description of the failed check.
type Outcome = Result<bool, String>;

/// Runs inputs of one target, and caches the fixtures that they share.
#[derive(Debug)]
pub struct Fuzzer {
    target: Target,
    /// Additional valid inputs to mutate.
    corpus: Vec<Vec<u8>>,
    frames: Option<frames::Good>,
    disk: Option<disk::Good>,
    worlds: Option<world::Worlds>,
}

thread_local! {
    /// The message and location of this thread's last panic.
    static SAID: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a hook that records panics on the fuzz thread instead of printing them, because some are expected and caught.
fn hear_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if std::thread::current().name() == Some(THREAD) {
                SAID.with_borrow_mut(|said| *said = Some(panic.to_string()));
            } else {
                before(panic);
            }
        }));
    });
}

/// The name of the fuzz thread. Its panics are reported as findings.
pub const THREAD: &str = "fuzz";

impl Fuzzer {
    /// Creates a fuzzer. `corpus` holds additional valid inputs, and changes which inputs are generated.
    pub fn new(target: Target, corpus: Vec<Vec<u8>>) -> Self {
        hear_panics();
        Self { target, corpus, frames: None, disk: None, worlds: None }
    }

    /// Generates and runs one input. Call this on a thread named [`THREAD`] with the same stack size as a node's threads.
    pub fn run(&mut self, number: u64) -> Result<Tried, Finding> {
        let mut note = Note::default();
        let mut pen = Pen::new(stream(number, self.target.name()));
        let ran = catch_unwind(AssertUnwindSafe(|| self.outcome(number, &mut pen, &mut note)));
        let what = match ran {
            Ok(Ok(taken)) => return Ok(note.tried(taken)),
            Ok(Err(what)) => what,
            Err(_) => SAID.take().unwrap_or_else(|| "a panic in another thread".to_owned()),
        };
        // The failure may have left the cached fixtures in an inconsistent state.
        (self.frames, self.disk, self.worlds) = (None, None, None);
        Err(note.tried(false).finding(&what))
    }

    fn outcome(&mut self, number: u64, pen: &mut Pen, note: &mut Note) -> Outcome {
        match self.target {
            Target::Parser => parser::run(pen, &self.corpus, note),
            Target::Evaluator => evaluator::run(number, pen, &mut self.worlds, note),
            Target::Push => push::run(pen, &self.corpus, note),
            Target::Params => params::run(pen, &self.corpus, note),
            Target::Frames => frames::run(pen, self.frames.get_or_insert_with(frames::Good::new), &self.corpus, note),
            Target::Disk => disk::run(pen, self.disk.get_or_insert_with(disk::Good::new), &self.corpus, note),
            Target::Blocks => blocks::run(pen, note),
            Target::Scan => scan::run(pen, note),
            Target::Protocol(_, dialect) => protocols::run(pen, dialect, &self.corpus, note),
            Target::Reader => reader::run(pen, &self.corpus, note),
        }
    }
}

/// Formats an input for printing. Binary data is escaped, and long inputs are truncated.
fn shown(input: &[u8]) -> String {
    let part = &input[..input.len().min(SHOWN_BYTES_MAX)];
    let text = match std::str::from_utf8(part) {
        Ok(text) if !text.chars().any(|c| c.is_control() && c != '\n') => text.to_owned(),
        Ok(_) | Err(_) => part.escape_ascii().to_string(),
    };
    if part.len() < input.len() { format!("{text} .. ({} bytes)", input.len()) } else { text }
}
