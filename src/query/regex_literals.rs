//! Extracts literal text from a parsed regex, so that prefilters and indexes can rule out records without running it.

use millpond_base::limits::{REGEX_LITERAL_BYTES_MAX, REGEX_LITERALS_MAX};
use millpond_base::mutant;
use regex_syntax::hir::literal::{Extractor, Literal, Seq};
use regex_syntax::hir::{Class, Hir, HirKind};

/// The minimum length in bytes for a regex literal to be used as a prefilter.
const PREFILTER_LITERAL_BYTES_MIN: usize = 3;

/// Returns the strings that a regex matches, if it has no assertions and matches only a few, like `a|b` or `[ab]c`.
pub(super) fn texts(hir: &Hir) -> Option<Vec<Vec<u8>>> {
    if let HirKind::Literal(literal) = hir.kind() {
        return Some(vec![literal.0.to_vec()]);
    }
    if !hir.properties().look_set().is_empty() {
        return None;
    }
    let mut extractor = Extractor::new();
    extractor.limit_total(REGEX_LITERALS_MAX).limit_literal_len(REGEX_LITERAL_BYTES_MAX);
    let texts: Seq = extractor.extract(hir);
    let texts = texts.literals().filter(|_| texts.is_exact() && !texts.is_empty())?;
    Some(texts.iter().map(Literal::as_bytes).map(<[u8]>::to_vec).collect())
}

/// Returns the literals that every match of a regex contains, and that are long enough for a prefilter.
pub(super) fn required_literals(hir: &Hir) -> Vec<Vec<u8>> {
    let mut literals = RequiredLiterals::of(hir, false);
    literals.retain(|literal| literal.len() >= PREFILTER_LITERAL_BYTES_MIN);
    literals
}

/// Returns the literals that every match of a regex contains, if ASCII case is ignored.
pub(super) fn required_literals_in_any_case(hir: &Hir) -> Vec<Vec<u8>> {
    RequiredLiterals::of(hir, true)
}

/// Collects the literals that every match of a regex contains.
struct RequiredLiterals {
    /// Whether a class of an ASCII letter's two cases counts as that letter.
    folds_case: bool,
    /// The literal that immediately precedes the next subexpression.
    run: Vec<u8>,
    found: Vec<Vec<u8>>,
}

impl RequiredLiterals {
    fn of(hir: &Hir, folds_case: bool) -> Vec<Vec<u8>> {
        let mut literals = Self { folds_case, run: Vec::new(), found: Vec::new() };
        literals.collect(hir);
        literals.end_run();
        literals.found
    }

    fn end_run(&mut self) {
        self.found.push(std::mem::take(&mut self.run));
    }

    /// Collects the required literals of a subexpression that is part of every match.
    fn collect(&mut self, hir: &Hir) {
        match hir.kind() {
            HirKind::Literal(literal) => self.run.extend_from_slice(&literal.0),
            HirKind::Concat(parts) => parts.iter().for_each(|part| self.collect(part)),
            HirKind::Capture(capture) => self.collect(&capture.sub),
            HirKind::Empty | HirKind::Look(_) => {}
            HirKind::Repetition(repeated) => {
                self.end_run();
                if repeated.min > 0 {
                    self.collect(&repeated.sub);
                    self.end_run();
                }
            }
            HirKind::Alternation(branches) if mutant!(BranchTakenForAll) => self.collect(&branches[0]),
            HirKind::Class(class) => match folded_letter(class).filter(|_| self.folds_case) {
                Some(letter) => self.run.push(letter),
                None => self.end_run(),
            },
            HirKind::Alternation(_) => self.end_run(),
        }
    }
}

/// Returns the ASCII letter whose two cases are all that the class matches.
fn folded_letter(class: &Class) -> Option<u8> {
    let Class::Unicode(class) = class else { return None };
    let [upper, lower] = class.ranges() else { return None };
    let letter = u8::try_from(lower.start()).ok().filter(u8::is_ascii_lowercase)?;
    let is_pair = upper.len() == 1 && lower.len() == 1 && upper.start() == char::from(letter.to_ascii_uppercase());
    is_pair.then_some(letter)
}
