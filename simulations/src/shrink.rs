//! Minimizes a failing case: first its faults and operations, then its duration, then its clients. The caller runs the candidates and
//! decides which of them fail.

use crate::case::SimulationCase;

/// The shortest time for which clients write in a minimized case. Shorter runs exercise nothing useful.
const BUSY_MS_MIN: u64 = 1_000;
/// Number of shorter run durations to try when minimizing a failing case.
const BUSY_STEPS: u64 = 8;

/// Runs smaller variants (candidates) of a failing simulation case, to find one that still fails.
pub trait CandidateRunner {
    /// A failure to run the candidates.
    type Error;

    /// Returns the index of the first candidate that fails, or `None` if all pass.
    fn first_failing(&mut self, candidates: &[SimulationCase]) -> Result<Option<usize>, Self::Error>;
}

/// The result of minimizing a failing simulation case.
#[derive(Clone, Debug, PartialEq)]
pub struct ShrinkResult {
    /// The smallest failing case found.
    pub case: SimulationCase,
    /// True if no step can shrink the case further, false if the attempts ran out.
    pub is_minimal: bool,
    /// Number of candidates tried.
    pub attempts: u32,
}

/// Shrinks a failing case, trying at most `attempts_max` candidates.
pub fn shrink<T: CandidateRunner>(
    case: SimulationCase,
    attempts_max: u32,
    runner: &mut T,
) -> Result<ShrinkResult, T::Error> {
    let mut shrinking = CaseShrinker { case, attempts: 0, attempts_max, runner };
    loop {
        let before = shrinking.case.clone();
        shrinking.fewer_faults()?;
        shrinking.less_time()?;
        shrinking.fewer_clients()?;
        let is_minimal = shrinking.case == before && shrinking.attempts < attempts_max;
        if is_minimal || shrinking.attempts >= attempts_max {
            return Ok(ShrinkResult { case: shrinking.case, is_minimal, attempts: shrinking.attempts });
        }
    }
}

struct CaseShrinker<'a, T> {
    case: SimulationCase,
    attempts: u32,
    attempts_max: u32,
    runner: &'a mut T,
}

impl<T: CandidateRunner> CaseShrinker<'_, T> {
    /// Makes the first failing candidate the current case, and returns its index. Tries only as many candidates as there are attempts left.
    fn try_candidates(&mut self, mut candidates: Vec<SimulationCase>) -> Result<Option<usize>, T::Error> {
        let left = self.attempts_max - self.attempts;
        candidates.truncate(usize::try_from(left).unwrap_or(usize::MAX));
        if candidates.is_empty() {
            return Ok(None);
        }
        let found = self.runner.first_failing(&candidates)?;
        let tried = found.map_or(candidates.len(), |at| at + 1);
        self.attempts += u32::try_from(tried).expect("at most `attempts_max`");
        if let Some(at) = found {
            self.case = candidates.swap_remove(at);
        }
        Ok(found)
    }

    /// Delta debugging: removes ever smaller ranges of faults and operations until none can be removed.
    fn fewer_faults(&mut self) -> Result<(), T::Error> {
        let mut parts = 1;
        loop {
            let count = self.case.faults.len() + self.case.operations.len();
            if count == 0 {
                break;
            }
            parts = parts.min(count);
            let candidates = (0..parts).map(|part| self.without(count * part / parts, count * (part + 1) / parts));
            match self.try_candidates(candidates.collect())? {
                Some(_) => parts = (parts - 1).max(1),
                None if parts == count => break,
                None => parts *= 2,
            }
        }
        Ok(())
    }

    /// Returns the case without the items in `from..to`, where faults are numbered before operations.
    fn without(&self, from: usize, to: usize) -> SimulationCase {
        let mut case = self.case.clone();
        let faults = case.faults.len();
        case.operations.drain(from.saturating_sub(faults)..to.saturating_sub(faults));
        case.faults.drain(from.min(faults)..to.min(faults));
        case
    }

    /// Tries a few shorter durations, none of which cuts off a fault or operation.
    fn less_time(&mut self) -> Result<(), T::Error> {
        let times = self.case.faults.iter().map(|timed| timed.at_ms);
        let times = times.chain(self.case.operations.iter().map(|planned| planned.at_ms));
        let least = times.max().map_or(0, |at_ms| at_ms + 1).max(BUSY_MS_MIN);
        let spare = self.case.busy_ms.saturating_sub(least);
        let mut candidates: Vec<SimulationCase> = (0..BUSY_STEPS)
            .map(|step| SimulationCase { busy_ms: least + spare * step / BUSY_STEPS, ..self.case.clone() })
            .filter(|shorter| shorter.busy_ms < self.case.busy_ms)
            .collect();
        candidates.dedup();
        self.try_candidates(candidates)?;
        Ok(())
    }

    fn fewer_clients(&mut self) -> Result<(), T::Error> {
        let with = |change: &dyn Fn(&mut SimulationCase)| {
            let mut case = self.case.clone();
            change(&mut case);
            case
        };
        let mut candidates: Vec<SimulationCase> = Vec::new();
        if self.case.knobs.asking.is_some() {
            candidates.push(with(&|case| case.knobs.asking = None));
        }
        if self.case.knobs.dashboard.is_some() {
            candidates.push(with(&|case| case.knobs.dashboard = None));
        }
        if self.case.knobs.merging.is_some() {
            candidates.push(with(&|case| case.knobs.merging = None));
        }
        if self.case.knobs.senders.is_some() {
            candidates.push(with(&|case| case.knobs.senders = None));
        }
        if self.case.knobs.storage.is_some() {
            candidates.push(with(&|case| case.knobs.storage = None));
        }
        if self.case.knobs.alerts.is_some() {
            candidates.push(with(&|case| case.knobs.alerts = None));
        }
        if self.case.knobs.pipelines.is_some() {
            candidates.push(with(&|case| case.knobs.pipelines = None));
        }
        if self.case.knobs.kafka.is_some() {
            candidates.push(with(&|case| case.knobs.kafka = None));
        }
        candidates.extend((1..self.case.knobs.clients).map(|clients| with(&|case| case.knobs.clients = clients)));
        self.try_candidates(candidates)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::{OperatorAction, TimedFault, TimedOperatorAction};
    use crate::generator;

    /// Fails the candidates that match a predicate, and counts the attempts.
    struct PredicateRunner<F>(F, u32);

    impl<F: Fn(&SimulationCase) -> bool> CandidateRunner for PredicateRunner<F> {
        type Error = std::convert::Infallible;

        fn first_failing(&mut self, candidates: &[SimulationCase]) -> Result<Option<usize>, Self::Error> {
            let found = candidates.iter().position(&self.0);
            self.1 += u32::try_from(found.map_or(candidates.len(), |at| at + 1)).unwrap();
            Ok(found)
        }
    }

    fn shrunk(case: &SimulationCase, attempts: u32, fails: impl Fn(&SimulationCase) -> bool) -> ShrinkResult {
        assert!(fails(case));
        let mut predicate_runner = PredicateRunner(&fails, 0);
        let Ok(shrunk) = shrink(case.clone(), attempts, &mut predicate_runner);
        assert!(fails(&shrunk.case));
        assert_eq!(predicate_runner.1, shrunk.attempts);
        shrunk
    }

    /// Returns a generated case with many faults at distinct times.
    fn case_with_many_faults() -> SimulationCase {
        let mut case =
            (0..).map(|seed| generator::generate_case(seed, 3)).find(|case| case.faults.len() >= 12).unwrap();
        case.knobs.clients = 4;
        case.operations.clear();
        let spaced = case
            .faults
            .into_iter()
            .zip(1..)
            .map(|(timed, at): (TimedFault, u64)| TimedFault { at_ms: at * 500, ..timed });
        case.faults = spaced.collect();
        case.busy_ms = 20_000;
        case
    }

    #[test]
    fn shrinking_keeps_only_the_two_required_faults() {
        let case = case_with_many_faults();
        let (first, second) = (case.faults[2].clone(), case.faults[9].clone());
        let fails = |case: &SimulationCase| {
            case.faults.contains(&first) && case.faults.contains(&second) && case.knobs.clients > 1
        };
        let found = shrunk(&case, 500, fails);
        assert_eq!(found.case.faults, [first.clone(), second.clone()]);
        assert_eq!((found.case.busy_ms, found.case.knobs.clients, found.is_minimal), (second.at_ms + 1, 2, true));
        assert!(found.attempts < 80, "{} attempts", found.attempts);
    }

    #[test]
    fn shrinking_removes_irrelevant_operations() {
        let operations =
            (1..=6).map(|node| TimedOperatorAction { at_ms: node * 3_000, operation: OperatorAction::Drain { node } });
        let case = SimulationCase { operations: operations.collect(), ..case_with_many_faults() };
        let (fault, operation) = (case.faults[7].clone(), case.operations[4]);
        let found = shrunk(&case, 500, |case| case.faults.contains(&fault) && case.operations.contains(&operation));
        assert_eq!((&found.case.faults, &found.case.operations), (&vec![fault], &vec![operation]));
        assert!(found.case.busy_ms == operation.at_ms + 1 && found.is_minimal);
    }

    #[test]
    fn a_case_that_always_fails_shrinks_to_no_faults() {
        let found = shrunk(&case_with_many_faults(), 500, |_| true);
        assert_eq!((found.case.faults.len(), found.case.busy_ms, found.case.knobs.clients), (0, BUSY_MS_MIN, 1));
        assert!(found.is_minimal && found.attempts < 10, "{} attempts", found.attempts);
    }

    #[test]
    fn a_minimal_case_is_unchanged() {
        let case = case_with_many_faults();
        let found = shrunk(&case, 500, |candidate| *candidate == case);
        assert_eq!((found.case, found.is_minimal), (case, true));
    }

    #[test]
    fn shrinking_stops_at_the_attempt_limit_and_keeps_its_progress() {
        let case = case_with_many_faults();
        let last = case.faults.last().unwrap().clone();
        let mut fewest = usize::MAX;
        for attempts in 0..40 {
            let found = shrunk(&case, attempts, |case: &SimulationCase| case.faults.contains(&last));
            assert!(found.attempts <= attempts && found.attempts < 40, "{} of {attempts}", found.attempts);
            assert_eq!(found.is_minimal, found.attempts < attempts);
            assert!(found.case.faults.len() <= fewest, "more attempts left more faults");
            fewest = found.case.faults.len();
        }
        assert_eq!(fewest, 1);
    }

    #[test]
    fn shrinking_keeps_the_minimum_required_number_of_faults() {
        let found = shrunk(&case_with_many_faults(), 500, |case: &SimulationCase| case.faults.len() >= 3);
        assert_eq!(found.case.faults.len(), 3);
    }
}
