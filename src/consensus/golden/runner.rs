//! Parses and executes the commands of a golden script.

use std::collections::{BTreeMap, VecDeque};

use super::super::world::{TestGroup, id};
use super::super::*;
use super::show;
use crate::limits;

/// The output lines of a command, or an error message.
type CommandOutput = Result<Vec<String>, String>;

/// A parsed command: positional arguments and `name=value` options.
struct CommandArgs<'a> {
    plain: Vec<&'a str>,
    named: BTreeMap<&'a str, &'a str>,
}

impl<'a> CommandArgs<'a> {
    fn of(line: &'a str) -> Self {
        let (named, plain): (Vec<&str>, Vec<&str>) = line.split_whitespace().partition(|word| word.contains('='));
        let pair = |word: &'a str| word.split_once('=');
        Self { plain, named: named.into_iter().filter_map(pair).collect() }
    }

    fn positional(&self, at: usize) -> Result<&'a str, String> {
        self.plain.get(at).copied().ok_or_else(|| format!("argument {at} is missing"))
    }

    fn number(&self, at: usize) -> Result<u64, String> {
        number(self.positional(at)?)
    }

    fn named(&self, name: &str, otherwise: u64) -> Result<u64, String> {
        self.named.get(name).map_or(Ok(otherwise), |value| number(value))
    }
}

fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("`{word}` is not a number"))
}

fn link(word: &str) -> Result<(ReplicaId, ReplicaId), String> {
    let (from, to) = word.split_once("->").ok_or_else(|| format!("`{word}` is not a link"))?;
    Ok((id(number(from)?), id(number(to)?)))
}

fn kind(word: &str) -> Result<RaftMessageKind, String> {
    let found = show::KINDS.into_iter().find(|kind| show::kind(*kind) == word);
    found.ok_or_else(|| format!("`{word}` is not a message kind"))
}

/// Selects the messages that a command applies to.
#[derive(Default)]
struct InFlightMessageFilter {
    link: Option<(ReplicaId, ReplicaId)>,
    kind: Option<RaftMessageKind>,
    /// Restricts the selection to the first or last matching message.
    only: Option<FirstOrLastMatch>,
}

#[derive(Clone, Copy)]
enum FirstOrLastMatch {
    First,
    Last,
}

impl InFlightMessageFilter {
    fn of(args: &[&str]) -> Result<Self, String> {
        let mut filter = Self::default();
        for word in args {
            match *word {
                "first" => filter.only = Some(FirstOrLastMatch::First),
                "last" => filter.only = Some(FirstOrLastMatch::Last),
                word if word.contains("->") => filter.link = Some(link(word)?),
                word => filter.kind = Some(kind(word)?),
            }
        }
        Ok(filter)
    }

    /// Removes and returns the matching messages.
    fn take(&self, wire: &mut VecDeque<RaftMessage>) -> Vec<RaftMessage> {
        let fits = |message: &RaftMessage| {
            self.link.is_none_or(|link| link == (message.from, message.to))
                && self.kind.is_none_or(|kind| kind == message.kind)
        };
        let mut indexes: Vec<usize> = (0..wire.len()).filter(|at| fits(&wire[*at])).collect();
        match self.only {
            Some(FirstOrLastMatch::First) => indexes.truncate(1),
            Some(FirstOrLastMatch::Last) => drop(indexes.drain(..indexes.len().saturating_sub(1))),
            None => {}
        }
        // Remove from the back, so that earlier indexes stay valid.
        let mut taken: Vec<RaftMessage> = indexes.into_iter().rev().filter_map(|at| wire.remove(at)).collect();
        taken.reverse();
        taken
    }
}

/// The state of a running script: the group, and the names of proposals and reads.
#[derive(Default)]
pub(super) struct ScriptRunner {
    world: Option<TestGroup>,
    names: BTreeMap<u64, String>,
}

impl ScriptRunner {
    /// Executes one command.
    pub(super) fn execute(&mut self, line: &str) -> CommandOutput {
        let args = CommandArgs::of(line);
        match args.positional(0)? {
            "group" => self.group(&args),
            "tick" => self.tick(&args),
            "pass" => {
                let ticks = args.number(1)?;
                self.quietly(|world| (0..ticks).for_each(|_| world.tick(1)))
            }
            "run" => self.quietly(TestGroup::run),
            "lead" => self.lead(&args),
            "campaign" => self.step(args.number(1)?, Event::Campaign),
            "transfer" => self.step(args.number(1)?, Event::Transfer { to: id(args.number(2)?) }),
            "snapshot" | "trim" => self.snapshot_or_trim(&args),
            "join" => self.join(&args),
            "install" => self.install(&args),
            "add" | "replace" | "forget" => self.change(&args),
            "evict" => self.step(args.number(1)?, Event::Evict { through: RaftIndex(args.number(2)?) }),
            "propose" | "read" => self.propose_or_read(&args),
            "deliver" | "drop" | "repeat" => self.route_messages(&args),
            "forge" => self.forge(&args),
            "partition" | "lose" | "heal" => self.links(&args),
            "persist" => self.persist(&args),
            "fetched" => self.fetched(&args),
            "stuck" => self.stall_disk(&args),
            "crash" | "tear" | "restart" => self.crash_or_restart(&args),
            "status" | "members" | "disk" | "wire" => self.show(&args),
            other => Err(format!("unknown command `{other}`")),
        }
    }

    fn group(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let mut knobs = RaftTuning::default();
        for (name, value) in &args.named {
            let value = number(value)?;
            match *name {
                "seed" | "learners" => {}
                "append_bytes_max" => knobs.append_bytes_max = value,
                "uncommitted_bytes_max" => knobs.uncommitted_bytes_max = value,
                "inflight_appends_max" => knobs.inflight_appends_max = value as usize,
                other => return Err(format!("unknown knob `{other}`")),
            }
        }
        let (voters, learners) = (args.number(1)?, args.named("learners", 0)?);
        self.world = Some(TestGroup::with_knobs(voters, learners, args.named("seed", 1)?, knobs));
        Ok(Vec::new())
    }

    fn world(&mut self) -> Result<&mut TestGroup, String> {
        self.world.as_mut().ok_or_else(|| "there is no group yet".to_owned())
    }

    /// Formats the effects since the last call, except those that match `skip`.
    fn output(&mut self, skip: impl Fn(&Effect) -> bool) -> CommandOutput {
        let lines = std::mem::take(&mut self.world()?.trace);
        let name = |ticket: u64| self.names.get(&ticket).cloned().unwrap_or_default();
        let shown = lines.iter().filter(|(_, effect)| !skip(effect));
        Ok(shown.map(|(at, effect)| show::effect(*at, effect, &name)).collect())
    }

    fn quietly(&mut self, act: impl FnOnce(&mut TestGroup)) -> CommandOutput {
        act(self.world()?);
        self.output(|effect| matches!(effect, Effect::Send { .. } | Effect::Persist { .. }))
    }

    fn step(&mut self, at: u64, event: Event) -> CommandOutput {
        let outcome = self.world()?.try_step(id(at), event);
        let mut output = self.output(|_| false)?;
        output.extend(outcome.err().map(|error| format!("{at} gets an error: {error}")));
        Ok(output)
    }

    fn lead(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let at = args.number(1)?;
        let world = self.world()?;
        world.step(id(at), Event::Campaign);
        world.run();
        world.tick(limits::HEARTBEAT_TICKS);
        world.trace.clear();
        let leads = world.replica(at).role() == RaftRole::Leader;
        leads.then(Vec::new).ok_or_else(|| format!("{at} was not elected"))
    }

    fn tick(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let all = args.positional(1)? == "all";
        let at = if all { self.world()?.replica_ids() } else { vec![id(args.number(1)?)] };
        let ticks = if args.plain.len() > 2 { args.number(2)? } else { 1 };
        let mut output = Vec::new();
        for _ in 0..ticks {
            for replica in &at {
                output.extend(self.step(replica.0, Event::Tick)?);
            }
        }
        Ok(output)
    }

    fn propose_or_read(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let (at, name) = (args.number(1)?, args.positional(2)?);
        let bytes = args.named.get("bytes").map(|bytes| number(bytes)).transpose()?;
        let mut output = Vec::new();
        for _ in 0..args.named("times", 1)? {
            let ticket = self.names.len() as u64 + 1;
            self.names.insert(ticket, name.to_owned());
            let sized = |bytes| Bytes::from(vec![b'x'; bytes as usize]);
            let payload = bytes.map_or_else(|| Bytes::copy_from_slice(name.as_bytes()), sized);
            let event =
                if args.positional(0)? == "read" { Event::Read { ticket } } else { Event::Propose { ticket, payload } };
            output.extend(self.step(at, event)?);
        }
        Ok(output)
    }

    fn snapshot_or_trim(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let (at, through) = (args.number(1)?, RaftIndex(args.number(2)?));
        let world = self.world()?;
        if args.positional(0)? == "trim" {
            world.trim(at, through)
        } else {
            world.snapshot(at, through)
        }
        self.output(|_| false)
    }

    fn join(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        self.world()?.join(args.number(1)?);
        Ok(Vec::new())
    }

    fn install(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let at = args.number(1)?;
        let world = self.world()?;
        if !world.install(at) {
            return Err("the replica has no snapshot offer".into());
        }
        Ok(vec![show::status(&world.replica(at).status()), show::disk(id(at), &world.test_replica(at).disk)])
    }

    fn change(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let at = args.number(1)?;
        let named = |name| args.named.get(name).map(|value| number(value).map(id)).transpose();
        let change = match args.positional(0)? {
            "add" => MembershipChange::AddLearner(id(args.number(2)?)),
            "forget" => MembershipChange::RemoveLearner(id(args.number(2)?)),
            _ => MembershipChange::Replace { add: named("add")?, remove: named("remove")? },
        };
        let ticket = self.names.len() as u64 + 1;
        self.names.insert(ticket, args.positional(0)?.to_owned());
        self.step(at, Event::MembershipChange { ticket, change })
    }

    fn route_messages(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let filter = InFlightMessageFilter::of(&args.plain[1..])?;
        let world = self.world()?;
        let before = world.wire.clone();
        let meant = filter.take(&mut world.wire);
        if meant.is_empty() {
            return Err("no such message is in flight".to_owned());
        }
        if args.positional(0)? == "repeat" {
            world.wire = before.into_iter().chain(meant).collect();
            return Ok(Vec::new());
        }
        let mut output = Vec::new();
        for message in meant {
            if args.positional(0)? == "drop" {
                output.push(format!("lost {}", show::message(&message)));
            } else {
                output.extend(self.deliver(message)?);
            }
        }
        Ok(output)
    }

    /// Delivers a message. Its effects are printed indented below it.
    fn deliver(&mut self, message: RaftMessage) -> CommandOutput {
        let shown = show::message(&message);
        let world = self.world()?;
        let dead = world.replicas.get(&message.to).is_none_or(|replica| replica.replica.is_none());
        if dead || !world.connected(&message) {
            return Ok(vec![format!("lost {shown}")]);
        }
        let to = message.to.0;
        self.receive(shown, to, message)
    }

    fn receive(&mut self, shown: String, to: u64, message: RaftMessage) -> CommandOutput {
        let below = self.step(to, Event::Receive(message))?;
        Ok([shown].into_iter().chain(below.into_iter().map(|line| format!("  {line}"))).collect())
    }

    fn forge(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let (from, to) = link(args.positional(1)?)?;
        let mut message = RaftMessage {
            kind: kind(args.positional(2)?)?,
            to,
            from,
            term: Term(args.named("term", 0)?),
            log_term: Term(args.named("log_term", 0)?),
            index: RaftIndex(args.named("index", 0)?),
            commit: RaftIndex(args.named("commit", 0)?),
            commit_term: Term(0),
            reject: args.named.contains_key("reject"),
            reject_hint: RaftIndex(0),
            context: Bytes::new(),
            entries: Vec::new(),
        };
        for entry in args.named.get("entries").into_iter().flat_map(|entries| entries.split(',')) {
            let (index, term) = entry.split_once('@').ok_or("entries must be written as index@term")?;
            let kind = match term.chars().last() {
                Some('!') => RaftEntryKind::Configuration,
                Some('?') => RaftEntryKind::JointConfiguration,
                Some(_) | None => RaftEntryKind::Normal,
            };
            let term = Term(number(term.trim_end_matches(['!', '?']))?);
            message.entries.push(RaftEntry {
                index: RaftIndex(number(index)?),
                term,
                kind,
                payload: Bytes::from_static(b"forged"),
            });
        }
        if let Some(voters) = args.named.get("members") {
            let voters: Result<Vec<u64>, String> = voters.split(',').map(number).collect();
            message.context = GroupMembership::new(voters?.into_iter().map(id), []).encode();
        }
        let at = args.named("at", to.0)?;
        let shown = show::message(&message);
        self.receive(shown, at, message)
    }

    fn links(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let world = self.world.as_mut().ok_or("there is no group yet")?;
        match args.positional(0)? {
            "heal" => world.heal(),
            "lose" => drop(world.lost.insert(kind(args.positional(1)?)?)),
            _ => {
                let mut sides = args.plain[1..].split(|word| *word == "|");
                let mut side = || -> Result<Vec<ReplicaId>, String> {
                    sides.next().unwrap_or_default().iter().map(|word| Ok(id(number(word)?))).collect()
                };
                world.partition(&side()?, &side()?);
            }
        }
        Ok(Vec::new())
    }

    fn persist(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let at = args.number(1)?;
        let all = args.plain.len() > 2;
        let mut output = Vec::new();
        loop {
            let Some(event) = self.world()?.test_replica(at).write() else {
                return Err("the replica has no pending write".to_owned());
            };
            output.extend(self.step(at, event)?);
            if !all || self.world()?.test_replica(at).writes.is_empty() {
                return Ok(output);
            }
        }
    }

    fn fetched(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let at = args.number(1)?;
        let Some(Event::Fetched { number, mut entries }) = self.world()?.test_replica(at).fetch() else {
            return Err("the replica has no pending fetch".to_owned());
        };
        if args.plain.len() > 2 {
            entries.clear();
        }
        self.step(at, Event::Fetched { number, entries })
    }

    fn stall_disk(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        self.world()?.test_replica(args.number(1)?).stuck = true;
        Ok(Vec::new())
    }

    fn crash_or_restart(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let at = args.number(1)?;
        let world = self.world()?;
        match args.positional(0)? {
            "crash" => world.kill(at),
            "tear" => world.crash_during_write(at, args.number(2)? as usize),
            _ => {
                world.restart(at);
                return Ok(vec![show::status(&world.replica(at).status())]);
            }
        }
        Ok(vec![format!("{at} is down, writes lost: {}", world.test_replica(at).writes.len())])
    }

    fn show(&mut self, args: &CommandArgs<'_>) -> CommandOutput {
        let world = self.world()?;
        match args.positional(0)? {
            "wire" => Ok(world.wire.iter().map(show::message).collect()),
            "disk" => Ok(vec![show::disk(id(args.number(1)?), &world.test_replica(args.number(1)?).disk)]),
            _ => {
                let named: Result<Vec<_>, String> = args.plain[1..].iter().map(|word| number(word)).collect();
                let all = world.replica_ids().iter().map(|replica| replica.0).collect();
                let which = Some(named?).filter(|named| !named.is_empty()).unwrap_or(all);
                let only_members = args.positional(0)? == "members";
                let one = |at: &u64| match &world.replicas[&id(*at)].replica {
                    Some(replica) if only_members => format!("{at} knows {}", show::members(replica.members())),
                    Some(replica) => show::status(&replica.status()),
                    None => format!("{at} is down"),
                };
                Ok(which.iter().map(one).collect())
            }
        }
    }
}
