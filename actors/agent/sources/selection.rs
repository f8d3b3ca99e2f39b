//! Decides which source a path belongs to.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::glob::{self, Glob, Part};
use super::host;
use super::settings::{SettingsError, SourceSettings, StartOptions};
use crate::input::ParseOptions;

/// A set of files, ready for use.
#[derive(Debug)]
pub(super) struct FileSource {
    pub(super) labels: Vec<(String, String)>,
    pub(super) parsing: ParseOptions,
    pub(super) start: StartOptions,
    pub(super) is_literal: bool,
    exclusions: Vec<Glob>,
}

/// One entry of a source's `paths`.
#[derive(Debug)]
pub(super) struct Pattern {
    /// The absolute pattern, which names its saved state.
    pub(super) text: String,
    pub(super) source: usize,
    pub(super) globs: Vec<Glob>,
}

#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) sources: Vec<FileSource>,
    pub(super) patterns: Vec<Pattern>,
    /// The patterns that name each path exactly. A shell can pass thousands of these.
    exact: HashMap<String, Vec<usize>>,
    /// The patterns with wildcards.
    others: Vec<usize>,
}

impl Selection {
    pub(super) fn new(settings: &SourceSettings) -> Result<Self, SettingsError> {
        let base = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let (mut selection, own_logs) = (Self::default(), host::own_container_logs());
        for (source, files) in settings.files.iter().enumerate() {
            if let Some(conflict) = files.parsing.conflict() {
                return Err(SettingsError(conflict.to_owned()));
            }
            if files.paths.is_empty() || files.paths.iter().chain(&files.exclude).any(String::is_empty) {
                return Err(SettingsError("a source of files needs `paths`, and no path may be empty".to_owned()));
            }
            let mut exclusions = Vec::new();
            for text in files.exclude.iter().chain(&own_logs) {
                let is_anywhere = !text.trim_end_matches('/').contains('/') || text.starts_with("**/");
                let (base, rest) = without_parents(text, &base);
                exclusions.extend(parse(&if is_anywhere { format!("/**/{text}") } else { rest.to_owned() }, &base)?);
            }
            let (labels, parsing) = (settings.labels_with(&files.labels)?, files.parsing.clone());
            selection.sources.push(FileSource {
                labels,
                parsing,
                start: files.start,
                is_literal: files.is_literal,
                exclusions,
            });
            for text in &files.paths {
                let (base, text) = without_parents(text, &base);
                let globs = globs_of(text, files.is_literal, &base)?;
                selection.add(Pattern { text: absolute(&base.join(text)), source, globs });
            }
        }
        Ok(selection)
    }

    fn add(&mut self, pattern: Pattern) {
        let index = self.patterns.len();
        match pattern.globs.iter().map(Glob::literal).collect::<Option<Vec<_>>>() {
            Some(paths) => paths.into_iter().for_each(|path| self.exact.entry(path).or_default().push(index)),
            None => self.others.push(index),
        }
        self.patterns.push(pattern);
    }

    /// Returns the index of the first pattern that selects an absolute path.
    pub(super) fn pattern_of(&self, path: &str) -> Option<usize> {
        let levels: Vec<&str> = glob::levels(path).collect();
        let is_wanted = |index: &usize| !self.sources[self.patterns[*index].source].excludes_levels(&levels);
        let matches = |index: &usize| self.patterns[*index].globs.iter().any(|glob| glob.matches(&levels));
        let exact = self.exact.get(path).into_iter().flatten().copied().find(is_wanted);
        exact.into_iter().chain(self.others.iter().copied().filter(matches).find(is_wanted)).min()
    }

    pub(super) fn source_of(&self, path: &str) -> Option<usize> {
        self.pattern_of(path).map(|index| self.patterns[index].source)
    }
}

impl FileSource {
    pub(super) fn excludes(&self, path: &str) -> bool {
        self.excludes_levels(&glob::levels(path).collect::<Vec<_>>())
    }

    /// Returns true if the path or one of its directories is excluded.
    fn excludes_levels(&self, levels: &[&str]) -> bool {
        self.exclusions.iter().any(|glob| match &glob.0[..] {
            // Unlike `**`, a bare name also applies below hidden directories.
            [Part::Levels, name] => levels.iter().any(|level| name.matches(level)),
            _ => (1..=levels.len()).any(|length| glob.matches(&levels[..length])),
        })
    }
}

/// Spells an absolute path in the way that the search for files does.
pub(super) fn absolute(path: &Path) -> String {
    glob::levels(&path.to_string_lossy()).flat_map(|level| ["/", level]).collect()
}

/// Resolves a path up to its last `..`, so that a file has the same name from any working directory. Returns a new base and the rest.
pub(super) fn without_parents<'t>(text: &'t str, base: &Path) -> (PathBuf, &'t str) {
    let is_level = |at: &usize| *at == 0 || text[..*at].ends_with('/');
    let end = text.rmatch_indices("../").map(|(at, _)| at).find(is_level).map(|at| at + "../".len());
    let resolved =
        end.and_then(|end| Some((base.join(&text[..end]).canonicalize().ok()?, text[end..].trim_start_matches('/'))));
    resolved.unwrap_or_else(|| (base.to_owned(), text))
}

fn parse(text: &str, base: &Path) -> Result<Vec<Glob>, SettingsError> {
    Glob::parse(text, base).map_err(|why| SettingsError(format!("`{text}` is not a valid pattern: {why}")))
}

fn globs_of(text: &str, is_literal: bool, base: &Path) -> Result<Vec<Glob>, SettingsError> {
    let path = base.join(text);
    // A name that a shell has expanded can contain the special characters.
    let mut globs = parse(&if is_literal || path.exists() { glob::escape(text) } else { text.to_owned() }, base)?;
    if !is_literal && !path.is_file() {
        let may_be_directory = |glob: &&Glob| text.ends_with('/') || !matches!(glob.0.last(), Some(Part::Wildcard(_)));
        let below: Vec<Glob> = globs.iter().filter(may_be_directory).map(Glob::below).collect();
        globs.retain(|_| !text.ends_with('/'));
        globs.extend(below);
    }
    Ok(globs)
}
