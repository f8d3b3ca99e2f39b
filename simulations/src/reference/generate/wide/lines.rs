//! Generates the lines of wide records. The lines of one shape have the same keys and punctuation, so a block stores most of them as a few
//! templates. Whether such a line parses, and to which labels, may still depend on its variables.

use std::fmt::Write as _;

use millpond_core::query::ast::LabelExtraction;

use super::super::super::pipeline::{ERROR, sanitize_label_name};
use super::super::pick_str;
use super::columns::ValueColumn;
use crate::generator::SimRng;

/// A pattern for part of a line, and a parser expression that selects a value in it. `@` stands for a column's name, `$` for one of its
/// values, `#` for a random digit, and `%` for one of the [`STRINGS`].
type MemberPattern = (&'static str, &'static str);

/// The first pattern is the ordinary one.
const JSON_MEMBERS: &[MemberPattern] = &[
    (r#""@":$"#, r#"["@"]"#),
    (r#" "@" : $ "#, r#"["@"]"#),
    (r#""@":$,"@":$"#, r#"["@"]"#),
    (r#""@":null,"@":$"#, r#"["@"]"#),
    (r#""req":{"@":$,"ok":true}"#, r#"req["@"]"#),
    (r#""ctx":{"in":{"@":$},"v":#}"#, "ctx.in"),
    (r#""http":{"route":$}"#, "http.route"),
    (r#""tags":[$,{"@":$}]"#, "tags[0]"),
    (r#""list":[#,{"@":$},[]]"#, r#"list[1]["@"]"#),
    (r#""attr#":$"#, "attr1"),
    (r#""attr#":#,"attr1":$"#, "attr1"),
    (r#""dir/#":$"#, r#"["dir/1"]"#),
    (r#""k\u006#":$"#, "ka"),
    (r#""num":#e#"#, "num"),
    (r#""num":-##.#0"#, "num"),
    (r#""@":"%""#, r#"["@"]"#),
    (r#""msg":"%""#, "msg"),
    (r#""msg":"%""#, "msg"),
];
const LOGFMT_MEMBERS: &[MemberPattern] = &[
    ("@=$", "@"),
    ("@=$ @=$", "@"),
    ("@= @=$", "@"),
    ("@", "@"),
    ("flag\t@=$ #up", "flag"),
    ("attr#=$", "attr1"),
    ("attr#=# attr1=$", "attr1"),
    ("$", "GET"),
    ("$=#", "GET"),
    ("=$", "@"),
    ("@=$=#", "@"),
    (r#"@=$"x"#, "@"),
    (r#"@="a #"junk"#, "@"),
    (r#"msg="x @=# y"#, "@"),
    (r#"msg="% inner=# z"junk"#, "inner"),
    (r#"@="%""#, "@"),
    (r#"msg="%""#, "msg"),
    (r#"msg="%""#, "msg"),
];
const PLAIN_MEMBERS: &[MemberPattern] = &[("$", "@"), ("request $ done", "@"), ("\"%\"", "@")];

/// The contents of quoted strings, in groups whose members mostly share a line template. The last three groups have invalid members.
const STRINGS: [&[&str]; 10] = [
    &["request # failed", "GET /a/#", "x=# y=#"],
    &[r#"a \"b\" #"#, r"c:\\d #", r"ends with \\", r"a\/b", "plain #"],
    &[r"line\n#", r"line\t#"],
    &[r"caf\u00e#", r"caf\u004#"],
    &[r"\ud83d\ude0# x", r"\ud83d # x", r"caf\u00e9 #"],
    &[r"dir\\#", r"dir\\n#"],
    &["\\\"#\\\""],
    &["a b", "a b #", "a\tb #", "a \u{2}", "a \u{1}"],
    &["a b #", r"a \n #", r"an \x4#", r"a \u12 #"],
    &[r"x\n#", r"x\u00e#", r"x\u00e#", r"x\q#", r"x\u#"],
];

/// Text that is inserted at a random position of a damaged line.
const INSERTIONS: &[&str] = &["\\\"", "\\n1", "\\u00e9", "\\\\", "\\", "\"", "\t", "\0", "\u{1}", "=", " ", "}", "0"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineFormat {
    Json,
    Logfmt,
    Plain,
}

impl LineFormat {
    pub(super) fn random(rng: &mut SimRng) -> Self {
        *rng.pick(&[Self::Json, Self::Json, Self::Json, Self::Logfmt, Self::Logfmt, Self::Logfmt, Self::Plain])
    }

    /// Returns the value of the `format` label.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Logfmt => "logfmt",
            Self::Plain => "plain",
        }
    }
}

/// A part of a line, usually one key and its value.
#[derive(Clone, Debug)]
struct LineMember {
    pattern: MemberPattern,
    /// The index and name of its column.
    column: (usize, &'static str),
    /// Whether values are always quoted. Otherwise, they are never quoted in JSON, and usually where necessary in logfmt.
    quoted: bool,
    strings: &'static [&'static str],
}

/// The structure that a group of lines has in common.
#[derive(Clone, Debug)]
pub(super) struct LineShape {
    format: LineFormat,
    members: Vec<LineMember>,
    /// If set, one quoted value in this many has a needless `\u` escape, so that searching the line for the value does not find it.
    escape_period: Option<u64>,
    /// If set, one line in this many is truncated, replaced or has text inserted.
    damage_period: Option<u64>,
}

impl LineShape {
    /// Generates a shape. Most of its keys are not among `fields`.
    pub(super) fn random(
        rng: &mut SimRng,
        format: LineFormat,
        columns: &[ValueColumn],
        fields: &[&ValueColumn],
    ) -> Self {
        let patterns = match format {
            LineFormat::Json => JSON_MEMBERS,
            LineFormat::Logfmt => LOGFMT_MEMBERS,
            LineFormat::Plain => PLAIN_MEMBERS,
        };
        let mut chosen = rng.shuffled(columns.iter().enumerate().collect());
        chosen.retain(|(_, column)| fields.iter().all(|field| field.name != column.name) || rng.one_in(4));
        chosen.truncate(rng.between(2, 7) as usize);
        let member = |(index, column): (usize, &ValueColumn)| LineMember {
            pattern: if rng.one_in(3) { *rng.pick(patterns) } else { patterns[0] },
            column: (index, column.name),
            quoted: (format == LineFormat::Json && !column.looks_numeric()) || rng.one_in(4),
            strings: STRINGS[rng.below(STRINGS.len() as u64) as usize],
        };
        let members = chosen.into_iter().map(member).collect();
        let escape_period = *rng.pick(&[None, None, None, Some(3), Some(100)]);
        Self { format, members, escape_period, damage_period: *rng.pick(&[None, None, Some(12), Some(100)]) }
    }

    /// Returns an argument of `| json` or `| logfmt` that extracts a value from these lines.
    pub(super) fn extraction(&self, rng: &mut SimRng) -> LabelExtraction {
        let LineMember { pattern: (_, expression), column: (_, name), .. } = *rng.pick(&self.members);
        let sanitized = sanitize_label_name(name);
        let label = if name == ERROR || rng.one_in(4) { pick_str(rng, &["picked", "app", "n"]) } else { &*sanitized };
        let is_bare = if self.format == LineFormat::Json {
            expression == r#"["@"]"# && sanitized == name
        } else {
            expression == "@" && rng.one_in(2)
        };
        let expression = if is_bare { sanitized.to_string() } else { expression.replace('@', name) };
        LabelExtraction { label: label.to_owned(), expression }
    }

    pub(super) fn line(&self, rng: &mut SimRng, columns: &[ValueColumn], row: u64) -> String {
        let (open, separator, close) = if self.format == LineFormat::Json { ("{", ",", "}") } else { ("", " ", "") };
        let mut line = open.to_owned();
        for (at, member) in self.members.iter().enumerate() {
            line.push_str(if at > 0 { separator } else { "" });
            let mut pattern = member.pattern.0.replace('@', member.column.1);
            if pattern.contains('%') {
                pattern = pattern.replace('%', pick_str(rng, member.strings));
            }
            for character in pattern.chars() {
                match character {
                    '#' => line.push(char::from(b'0' + rng.below(10) as u8)),
                    '$' => {
                        let value = columns[member.column.0].value(rng, row);
                        self.write_value(rng, member, &value, &mut line);
                    }
                    other => line.push(other),
                }
            }
        }
        line.push_str(close);
        if self.damage_period.is_some_and(|period| rng.one_in(period)) { damaged(rng, line) } else { line }
    }

    fn write_value(&self, rng: &mut SimRng, member: &LineMember, value: &str, line: &mut String) {
        let needs_quotes = self.format == LineFormat::Logfmt && value.contains([' ', '=', '"', '\n']);
        if !member.quoted && (!needs_quotes || rng.one_in(8)) {
            return line.push_str(value);
        }
        let escapes = self.escape_period.is_some_and(|period| rng.one_in(period));
        let escaped = escapes.then(|| rng.below(value.len().max(1) as u64) as usize);
        line.push('"');
        for (at, character) in value.char_indices() {
            if escaped == Some(at) || (character < ' ' && !rng.one_in(4)) {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    let _ = write!(line, "\\u{unit:04x}");
                }
            } else {
                line.extend(matches!(character, '"' | '\\').then_some('\\'));
                line.push(character);
            }
        }
        line.push('"');
    }
}

fn damaged(rng: &mut SimRng, mut line: String) -> String {
    let at = line.floor_char_boundary(rng.below(line.len() as u64 + 1) as usize);
    match rng.below(6) {
        0 => line.truncate(at),
        // Unlike a random cut, this often leaves enough equal lines for a template.
        1 => drop(line.pop()),
        2 => line = format!("panic in worker {}", rng.below(50)),
        3 => line.push_str(" and 1 more"),
        _ => line.insert_str(at, pick_str(rng, INSERTIONS)),
    }
    line
}
