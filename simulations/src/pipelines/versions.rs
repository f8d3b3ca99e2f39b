//! Generates the versions of a pipeline. Each keeps `id=N` at the start of a line, by which the check finds the record.

use crate::generator::SimRng;

/// The values of a record's `class`.
pub(super) const CLASSES: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Debug, Default)]
pub(super) struct Version {
    /// The pipeline's text, or `None` for no pipeline.
    pub(super) source: Option<String>,
    /// Whether an attempt without a response may store this version again after later ones.
    pub(super) may_return: bool,
}

impl Version {
    /// Returns a version that differs from `previous`. Those that rewrite records put `number` in them.
    pub(super) fn generate(rng: &mut SimRng, number: usize, previous: &Self) -> Self {
        let stage = |kind: &str, settings: &str| format!("[[stages]]\nkind = '{kind}'\n{settings}\n");
        let logql = |query: &str| stage("logql", &format!("query = '{query}'"));
        loop {
            let source = match rng.below(8) {
                0 => None,
                1 => Some(stage("drop", r#"match = '{app="piped"}'"#)),
                2 | 3 => Some(logql(&format!(r#"!= "class={}""#, rng.pick(&CLASSES)))),
                4 => Some(logql("| logfmt id") + &stage("sample", "keep = 0.5\nby = 'id'")),
                5 => Some(stage("redact", r"patterns = ['pw=(?P<secret>\S+)']")),
                6 => {
                    let settings = format!("names = ['class']\nset = {{ version = '{number}' }}\nremove = ['stream']");
                    Some(logql("| logfmt class") + &stage("labels", &settings))
                }
                _ => Some(logql(&format!(r#"| logfmt | line_format "{{{{__line__}}}} version={number}""#))),
            };
            if source != previous.source {
                return Self { source, may_return: false };
            }
        }
    }
}
