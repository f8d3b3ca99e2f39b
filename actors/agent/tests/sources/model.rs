//! Random histories of writing, rotating, reading and crashing. Each step of a rotation is an event of its own, so the sources see every
//! state in between.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::Write as _;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::follower::{Follower, timestamp};

#[derive(Clone, Copy, Debug)]
enum Rotation {
    Create,
    NoCreate,
    CopyTruncate,
    /// Renames the file, copies it and deletes it, as logrotate's `renamecopy` does.
    RenameCopy,
    /// Only takes a copy.
    Copy,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Write(usize),
    /// Starts a rotation, or does the next step of one.
    Rotate,
    /// Does the rest of a rotation, or a whole one.
    RotateFully,
    Read {
        millis: u64,
    },
    /// Time passes with a full spool.
    Discover {
        millis: u64,
    },
    /// The process stalls between looking for changes and reading.
    Stall,
    Crash,
    /// Another program starts a file with the same banner and this many lines.
    Lookalike(usize),
}

#[derive(Clone, Debug)]
struct Setup {
    pattern: &'static str,
    /// Where the rotated files go, as with logrotate's `olddir`.
    old_directory: &'static str,
    rotation: Rotation,
    /// How many rotated files stay uncompressed, if any are compressed.
    uncompressed: Option<usize>,
    is_dated: bool,
    /// A name for rotated files that does not show their original, with `#` for a number.
    foreign_name: Option<&'static str>,
    /// The lines with which every file begins.
    banner_lines: usize,
    is_appending: bool,
    is_utf16: bool,
    open_files_max: usize,
}

enum Step {
    Rename(String, String),
    /// Appends one half of a file to its copy.
    CopyHalf {
        from: String,
        to: String,
        is_compressing: bool,
        half: usize,
    },
    Remove(String),
    Truncate,
    Reopen,
}

struct World {
    setup: Setup,
    follower: Follower,
    writer: Option<File>,
    is_at_start: bool,
    /// The rotated files from the newest to the oldest, and whether each is compressed.
    rotated: VecDeque<bool>,
    steps: VecDeque<Step>,
    written: Vec<String>,
    /// How long the current rotation has taken.
    rotation_millis: u64,
}

impl World {
    fn name(&self, age: usize, count: usize, is_compressed: bool) -> String {
        let suffix = if self.setup.is_dated { format!("-2026{:04}", count - age) } else { format!(".{}", age + 1) };
        let name = match self.setup.foreign_name {
            Some(name) => name.replace('#', &(count - age).to_string()),
            None => format!("app.log{suffix}"),
        };
        format!("{}{name}{}", self.setup.old_directory, if is_compressed { ".gz" } else { "" })
    }

    /// Returns the next lines as bytes, and records them as written.
    fn text(&mut self, has_banner: bool, count: usize, tag: &str) -> Vec<u8> {
        let banner =
            (0..self.setup.banner_lines).filter(|_| has_banner).map(|line| format!("banner {line:03} of each file"));
        let start = |number| self.setup.foreign_name.map(|_| timestamp(number) + " ").unwrap_or_default();
        let line = |number| format!("{}{number} {tag}{}", start(number), "x".repeat(number % 7 * 30));
        let lines: Vec<String> = banner.chain((self.written.len()..).take(count).map(line)).collect();
        let text: String = lines.iter().flat_map(|line| [line, "\n"]).collect();
        self.written.extend(lines);
        if self.setup.is_utf16 { text.encode_utf16().flat_map(u16::to_le_bytes).collect() } else { text.into_bytes() }
    }

    fn write(&mut self, count: usize) {
        // Lines that are written between a copy and the truncation are destroyed, and so are those written to a file being compressed.
        let is_reopening = self.steps.iter().any(|step| matches!(step, Step::Reopen));
        if self.steps.iter().any(|step| matches!(step, Step::Truncate)) {
            return;
        }
        if self.writer.is_none() && is_reopening {
            return;
        }
        // Without a rotated name, it takes two timestamps to tell a copy from a banner.
        let bytes = self.text(self.is_at_start, count + usize::from(self.setup.foreign_name.is_some()), "");
        self.open().write_all(&bytes).unwrap();
        self.is_at_start = false;
    }

    fn open(&mut self) -> &mut File {
        let (path, is_appending) = (self.follower.path("app.log"), self.setup.is_appending);
        self.writer
            .get_or_insert_with(|| File::options().create(true).write(true).append(is_appending).open(path).unwrap())
    }

    fn plan_copy(&mut self, from: &str, to: &str, is_compressing: bool) {
        self.steps.extend((0..2).map(|half| Step::CopyHalf { from: from.into(), to: to.into(), is_compressing, half }));
    }

    fn plan_rotation(&mut self) {
        if !self.follower.path("app.log").exists() {
            return;
        }
        fs::create_dir_all(self.follower.path(self.setup.old_directory)).unwrap();
        let count = self.rotated.len() + 1;
        for age in (0..count - 1).rev().filter(|_| !self.setup.is_dated) {
            let [from, to] = [age, age + 1].map(|place| self.name(place, count, self.rotated[age]));
            self.steps.push_back(Step::Rename(from, to));
        }
        self.rotated.push_front(false);
        let newest = self.name(0, count, false);
        match self.setup.rotation {
            Rotation::Create | Rotation::NoCreate => {
                self.steps.extend([Step::Rename("app.log".into(), newest), Step::Reopen])
            }
            Rotation::Copy => self.plan_copy("app.log", &newest, false),
            Rotation::CopyTruncate => {
                self.plan_copy("app.log", &newest, false);
                self.steps.push_back(Step::Truncate);
            }
            Rotation::RenameCopy => {
                self.steps.extend([Step::Rename("app.log".into(), "app.log.tmp".into()), Step::Reopen]);
                self.plan_copy("app.log.tmp", &newest, false);
                self.steps.push_back(Step::Remove("app.log.tmp".into()));
            }
        }
        if let Some(age) = self.setup.uncompressed.filter(|age| *age < count) {
            let [plain, archive] = [false, true].map(|is_compressed| self.name(age, count, is_compressed));
            self.plan_copy(&plain, &archive, true);
            self.steps.push_back(Step::Remove(plain));
            self.rotated[age] = true;
        }
    }

    fn rotate(&mut self) {
        if self.steps.is_empty() {
            self.rotation_millis = 0;
            self.plan_rotation();
        }
        let follower = &self.follower;
        match self.steps.pop_front() {
            Some(Step::Rename(from, to)) => follower.rename(&from, &to),
            Some(Step::CopyHalf { from, to, is_compressing, half }) => {
                let bytes =
                    if is_compressing { follower.gzipped(&from) } else { fs::read(follower.path(&from)).unwrap() };
                let copied = follower.path(&to).metadata().map_or(0, |found| found.len() as usize);
                follower.append(&to, &bytes[copied..bytes.len() * (half + 1) / 2]);
            }
            Some(Step::Remove(name)) => follower.remove(&name),
            Some(Step::Truncate) => {
                follower.truncate("app.log");
                self.is_at_start = true;
            }
            Some(Step::Reopen) => {
                (self.writer, self.is_at_start) = (None, true);
                if !matches!(self.setup.rotation, Rotation::NoCreate) {
                    self.open();
                }
            }
            None => {}
        }
    }

    fn finish_rotation(&mut self) {
        while !self.steps.is_empty() {
            self.rotate();
        }
    }

    fn apply(&mut self, event: Event) {
        if let Event::Read { millis } | Event::Discover { millis } = event {
            self.rotation_millis += millis;
        }
        // A copy without a rotated name waits only five seconds for its original to go.
        if self.setup.foreign_name.is_some() && (self.rotation_millis >= 5_000 || matches!(event, Event::Stall)) {
            self.finish_rotation();
        }
        match event {
            Event::Lookalike(count) => {
                let name = format!("other{}.log", self.written.len());
                let bytes = self.text(true, count, "other");
                self.follower.append(&name, bytes);
            }
            Event::Write(count) => self.write(count),
            Event::Rotate => self.rotate(),
            Event::RotateFully => {
                self.rotate();
                self.finish_rotation();
            }
            Event::Read { millis } => drop(self.follower.step(millis)),
            Event::Discover { millis } => self.follower.discover(millis),
            Event::Stall => {
                self.follower.discover(200);
                self.follower.read(11_000);
            }
            Event::Crash => self.follower.crash(),
        }
    }
}

fn setups() -> impl Strategy<Value = Setup> {
    use Rotation::{Copy, CopyTruncate, Create, NoCreate, RenameCopy};
    use proptest::sample::select;
    let rotations = select(&[Create, NoCreate, CopyTruncate, CopyTruncate, RenameCopy, Copy][..]);
    let layout = (
        select(&[("app.log", ""), ("*.log", ""), ("app.log*", ""), ("", ""), ("", "old/")][..]),
        rotations,
        select(&[None, Some(0), Some(1)][..]),
        any::<bool>(),
    );
    let writer = (select(&[0, 0, 1, 60][..]), any::<bool>(), proptest::bool::weighted(0.2), select(&[0, 100][..]));
    (layout, writer).prop_map(
        |(
            ((pattern, old_directory), rotation, uncompressed, is_dated),
            (banner_lines, is_appending, is_utf16, open_files_max),
        )| Setup {
            pattern,
            old_directory,
            rotation,
            uncompressed,
            is_dated,
            foreign_name: None,
            banner_lines,
            is_appending,
            is_utf16,
            open_files_max,
        },
    )
}

fn foreign_setups() -> impl Strategy<Value = Setup> {
    let rotating = setups().prop_filter("the original stays", |setup| !matches!(setup.rotation, Rotation::Copy));
    (rotating, proptest::sample::select(&["kept#.log", "2027010#_app.log", "saved-2027010#.txt"][..]))
        .prop_map(|(setup, name)| Setup { pattern: "", is_dated: true, foreign_name: Some(name), ..setup })
}

fn events() -> impl Strategy<Value = Event> {
    let millis = || proptest::sample::select(&[0, 200, 1_000, 1_000, 1_000, 6_000][..]);
    prop_oneof![
        4 => proptest::sample::select(&[1, 1, 3, 40][..]).prop_map(Event::Write),
        4 => Just(Event::Rotate),
        2 => Just(Event::RotateFully),
        3 => millis().prop_map(|millis| Event::Read { millis }),
        1 => millis().prop_map(|millis| Event::Discover { millis }),
        1 => Just(Event::Stall),
        1 => Just(Event::Crash),
    ]
}

fn config() -> ProptestConfig {
    let config = ProptestConfig::default();
    let rng_seed = if config.rng_seed == RngSeed::Random { RngSeed::Fixed(1) } else { config.rng_seed };
    ProptestConfig { rng_seed, failure_persistence: None, ..config }
}

/// Plays a history, and checks that each line is read once.
fn play(setup: Setup, events: Vec<Event>) -> Result<Follower, TestCaseError> {
    let mut follower = Follower::new(&[setup.pattern]);
    follower.open_files_max = setup.open_files_max;
    follower.run(1);
    let (rotated, steps, written) = Default::default();
    let mut world =
        World { setup, follower, writer: None, is_at_start: true, rotated, steps, written, rotation_millis: 0 };
    events.into_iter().for_each(|event| world.apply(event));
    world.finish_rotation();
    world.follower.settle();
    world.follower.crash();
    world.follower.settle();

    let mut surplus = BTreeMap::<&str, i32>::new();
    world.follower.lines().into_iter().for_each(|line| *surplus.entry(line).or_default() += 1);
    world.written.iter().for_each(|line| *surplus.entry(line).or_default() -= 1);
    let wrong: Vec<_> = surplus.into_iter().filter(|(_, surplus)| *surplus != 0).take(3).collect();
    prop_assert_eq!(wrong, []);
    Ok(world.follower)
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn every_line_is_read_once_whatever_happens_to_files_and_agent(setup in setups(), events in proptest::collection::vec(events(), 0..60)) {
        let follower = play(setup, events)?;
        prop_assert_eq!(follower.losses(), [""; 0]);
    }

    #[test]
    fn copies_of_any_name_are_told_from_files_that_begin_alike(
        setup in foreign_setups(),
        events in proptest::collection::vec(prop_oneof![8 => events(), 1 => (0..4_usize).prop_map(Event::Lookalike)], 0..60),
    ) {
        for stored in play(setup, events)?.stored.iter().filter(|stored| stored.line.contains("other")) {
            prop_assert!(stored.labels.contains("other"), "{stored:?}");
        }
    }
}
