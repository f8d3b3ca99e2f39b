//! Collects the messages for violated consistency rules. It keeps a limited number per rule, because one early bug can cause violations for
//! the rest of a run.

use std::collections::BTreeMap;
use std::fmt;

/// Maximum number of violation messages per consistency rule.
pub(super) const MESSAGES_PER_RULE_MAX: usize = 10;

/// A consistency rule that the recorded client calls must satisfy. See the module documentation of `history.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConsistencyRule {
    Replicas,
    Stored,
    Order,
    Linearizable,
    Read,
    Search,
    Query,
    Count,
    Tail,
}

impl fmt::Display for ConsistencyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Replicas => "replicas",
            Self::Stored => "stored",
            Self::Order => "order",
            Self::Linearizable => "linearizable",
            Self::Read => "read",
            Self::Search => "search",
            Self::Query => "query",
            Self::Count => "count",
            Self::Tail => "tail",
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct ConsistencyViolations(BTreeMap<ConsistencyRule, (Vec<String>, usize)>);

impl ConsistencyViolations {
    pub(super) fn add(&mut self, rule: ConsistencyRule, sentence: impl FnOnce() -> String) {
        let (messages, more) = self.0.entry(rule).or_default();
        if messages.len() < MESSAGES_PER_RULE_MAX {
            messages.push(sentence());
        } else {
            *more += 1;
        }
    }

    pub(super) fn into_messages(self) -> Vec<String> {
        let mut sentences = Vec::new();
        for (rule, (messages, more)) in self.0 {
            sentences.extend(messages.into_iter().map(|sentence| format!("{rule}: {sentence}.")));
            if more > 0 {
                sentences.push(format!("{rule}: and {more} more."));
            }
        }
        sentences
    }
}
