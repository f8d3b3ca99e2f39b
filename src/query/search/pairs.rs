//! Finds the values of a name where neither JSON nor logfmt has them: in `a=1,b=2`, `status: 404` or `User(id=7)`, in arrays, in an object
//! after a prefix, and within quotes.
//!
//! One pass reads all of these, since a line often mixes them. It accepts any text, and takes linear time.

use std::borrow::Cow;

use millpond_base::label::field_name;
use millpond_base::words::{Script, script};

use super::numbers::{self, is_in_number};
use crate::pipeline::{closing_quote, decolorized, is_json, unescaped};
use crate::quantity;

/// No sign is a prefix of a later one.
const SIGNS: [&str; 4] = ["=>", "=", ":", "："];
/// As in `user=, host=a` and `User(name=)`.
const ENDS_EMPTY_VALUE: [char; 4] = [',', ';', ')', '}'];
/// How deeply brackets are followed, and strings within strings.
const BRACKETS_MAX: usize = 128;
const STRINGS_MAX: u8 = 3;
const PHRASE_WORDS_MAX: usize = 64;
/// The endings of names whose value is a sentence, which goes on after a colon, as a chain of errors in Go does.
const SENTENCE_NAMES: [&str; 7] = ["err", "error", "exception", "reason", "cause", "msg", "message"];
/// The units that programs spell out, and their symbols.
const UNITS: [(&str, &str); 6] =
    [("millis", "ms"), ("milliseconds", "ms"), ("sec", "s"), ("seconds", "s"), ("minutes", "m"), ("bytes", "B")];

/// Gets the readings of one value, the likeliest first, and returns true to end the pass. Of `took: 15 ms`, they are `15ms` and `15`.
pub type Found<'f> = &'f mut dyn FnMut(&[&str]) -> bool;

/// Returns true if `found` does for a value of `name`. The keys of nested objects are joined by `_`. If that gives no value, an unquoted
/// key counts at any depth, since `Reply { body: Body { status: 500 } }` has no reliable path.
pub fn any_value(line: &str, name: &str, found: Found<'_>) -> bool {
    let mut has_value = false;
    let mut noted = |readings: &[&str]| {
        has_value = true;
        found(readings)
    };
    any_in_string(line, Wanted { name, is_nested: false }, STRINGS_MAX, &mut noted)
        || !has_value && line.contains('{') && any_in_string(line, Wanted { name, is_nested: true }, STRINGS_MAX, found)
}

/// Returns the one value of a name for a table or a chart, given what `| extract()` has read as its `key`. The members of an array, and
/// several values within text, are joined by commas.
pub fn shown_value(line: &str, name: &str, key: Option<&str>) -> Option<String> {
    let readings = |wanted: &dyn Fn(&[&str]) -> bool| {
        let mut values = Vec::new();
        any_value(line, name, &mut |readings| {
            values.extend(wanted(readings).then(|| readings[0].to_owned()));
            false
        });
        values.dedup();
        (!values.is_empty()).then(|| values.join(", "))
    };
    // The last value of a JSON line that is cut off may lack digits.
    let is_cut_off = |value: &str| is_json(line.as_bytes()) && line.ends_with(value);
    let Some(key) = key else { return readings(&|readings| !is_cut_off(readings[0])) };
    let better = if !may_be_misread(key) || is_json(line.as_bytes()) || line.contains(&format!("=\"{key}\"")) {
        None
    } else if key.starts_with(ENDS_EMPTY_VALUE) {
        return None;
    } else if is_cut_at_space(key) || has_numbers(key) {
        readings(&|_| true)
    } else if let Some(own) = own_part(key) {
        // As in `dn=cn=ann,ou=staff`.
        let has_own_pairs = own.contains('=') && key.strip_prefix(own).is_some_and(|rest| rest.contains('='));
        (!has_own_pairs).then(|| own.to_owned())
    } else {
        // `user=Ann logged in` has two readings, and `city=New York,` has one.
        readings(
            &|readings| matches!(readings, [whole] if whole.strip_prefix(key).is_some_and(|it| it.starts_with(' '))),
        )
    };
    better.or_else(|| Some(key.to_owned()))
}

/// Returns false if [`shown_value`] leaves this key as it is in any line.
pub fn may_be_misread(key: &str) -> bool {
    is_title(key)
        || !is_token(key)
            && (key.starts_with(ENDS_EMPTY_VALUE)
                || is_cut_at_space(key)
                || has_numbers(key)
                || own_part(key).is_some())
}

/// Returns true for a value without punctuation that could join it to another. It has no branches, so it is vectorized.
pub(super) fn is_token(value: &str) -> bool {
    value
        .bytes()
        .fold(true, |all, byte| all & (byte.is_ascii_alphanumeric() | (byte == b'-') | (byte == b'_') | (byte == b'/')))
}

/// Returns true for what may be a grouped number or the start of a list, as in `1,250` and nginx's `0.5, 30.1`.
fn has_numbers(key: &str) -> bool {
    key.contains(',') && key.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b',' | b'.' | b'-'))
}

fn is_title(word: &str) -> bool {
    word.starts_with(char::is_uppercase) && word.ends_with(char::is_lowercase)
}

/// Like [`any_value`], if the text is an array: for its elements, or for their keys at `path`.
pub fn any_element(text: &str, path: &str, found: Found<'_>) -> bool {
    text.starts_with('[')
        && text.ends_with(']')
        && scan(text, Wanted { name: "", is_nested: false }, Some(path), 0, found)
}

/// Returns a value without the punctuation that logfmt has read with it, as in `7),` or `1,b=2`.
pub fn own_part(value: &str) -> Option<&str> {
    let is_last_or_pair = |at: usize| at + 1 == value.len() || starts_with_key(&value[at + 1..]);
    let own = match value.strip_prefix('\'') {
        Some(inside) => inside.split_once('\'')?.0,
        None => value.strip_suffix('%').unwrap_or_else(|| unbracketed(word(value, &is_last_or_pair))),
    };
    ((1..value.len()).contains(&own.len()) && !value.contains(char::is_whitespace)).then_some(own)
}

/// Returns true for the first word of an array or of a value in single quotes, which is all that logfmt reads of it.
pub fn is_cut_at_space(value: &str) -> bool {
    [('\'', '\''), ('[', ']')]
        .iter()
        .any(|(open, close)| value.strip_prefix(*open).is_some_and(|it| !it.contains(*close)))
}

#[derive(Clone, Copy)]
struct Wanted<'n> {
    name: &'n str,
    /// Whether an unquoted key of a nested object may start the name.
    is_nested: bool,
}

/// The inside of an object or an array.
#[derive(Clone, Copy, Default)]
struct Scope<'n> {
    /// What is left of the name, if the keys around spell its start.
    rest: Option<&'n str>,
    is_array: bool,
    /// The number of open objects.
    objects: usize,
}

impl<'n> Scope<'n> {
    /// Returns what is left of the name after a key.
    fn after_key(self, Wanted { name, is_nested }: Wanted<'n>, key: &str, is_quoted: bool) -> Option<&'n str> {
        let after = |path: &'n str, key: &str| {
            let rest = path.strip_prefix(&*field_name(key)).filter(|_| !key.is_empty())?;
            if rest.is_empty() { Some(rest) } else { rest.strip_prefix('_') }
        };
        let last_word = || key.rsplit(|it| script(it) == Some(Script::Unspaced)).next().filter(|_| !is_quoted);
        let as_start = || after(name, key).or_else(|| after(name, last_word()?));
        let as_start = (self.objects <= 1 || is_nested && !is_quoted).then(as_start).flatten();
        self.rest.and_then(|rest| after(rest, key)).into_iter().chain(as_start).min_by_key(|rest| rest.len())
    }
}

/// `start` is what is left of the name if the text is the value of a key.
fn scan<'n>(mut text: &str, wanted: Wanted<'n>, start: Option<&'n str>, strings: u8, found: Found<'_>) -> bool {
    let (mut scope, mut outer) = (Scope::default(), Vec::new());
    // Set after a key and its sign.
    let mut keyed = start.map(Some);
    loop {
        let is_attached = keyed.is_some() && !text.starts_with(char::is_whitespace);
        text = text.trim_start();
        let Some(first) = text.chars().next() else { return false };
        let is_element = keyed.is_none() && scope.is_array;
        let rest = keyed.take().unwrap_or(scope.rest.filter(|_| is_element));
        let is_wanted = rest == Some("");
        if let Some((inside, after)) = quoted(text) {
            let has_pairs = || strings > 0 && inside.contains([':', '=', '：']);
            if is_wanted
                && !inside.is_empty()
                && (found(&[&inside]) || numbers::any_in_value(&inside, wanted.name, &mut |number| found(&[number])))
                || has_pairs() && any_in_string(&inside, wanted, strings - 1, found)
            {
                return true;
            }
            text = after_sign(after).inspect(|_| keyed = Some(scope.after_key(wanted, &inside, true))).unwrap_or(after);
        } else if matches!(first, '{' | '[') {
            if outer.len() < BRACKETS_MAX {
                let inner = Scope { rest, is_array: first == '[', objects: scope.objects + usize::from(first == '{') };
                outer.push(std::mem::replace(&mut scope, inner));
            }
            text = &text[1..];
        } else if matches!(first, '}' | ']') {
            (scope, text) = (outer.pop().unwrap_or_default(), &text[1..]);
        } else if let Some(word) = (is_wanted && (is_attached || !starts_with_key(text)))
            .then(|| word_of_list(text, is_element))
            .filter(|word| !word.is_empty())
        {
            let list = numbers::list(text, wanted.name).filter(|_| !is_element);
            let is_value = word != "null" || scope.objects == 0 && !is_element;
            if match list {
                Some(list) => numbers::items(list).any(|number| found(&[number])),
                None => is_value && offer(text, word, wanted.name, found),
            } {
                return true;
            }
            text = &text[word.len()..];
        } else {
            let after = text.trim_start_matches(is_in_name);
            let key = &text[..text.len() - after.len()];
            text = if key.is_empty() {
                // An escaped quote opens no string, so only one of each kind is left unclosed.
                &text[if text.starts_with("\\'") || text.starts_with("\\\"") { 2 } else { first.len_utf8() }..]
            } else if let Some(value) = after_sign(after) {
                keyed = Some(scope.after_key(wanted, key.trim_start_matches(['-', '.']), false));
                value
            } else {
                // An apostrophe opens no string, except after Python's prefixes.
                after.strip_prefix('\'').filter(|_| !["u", "b"].contains(&key)).unwrap_or(after)
            };
        }
    }
}

fn any_in_string(text: &str, wanted: Wanted<'_>, strings: u8, found: Found<'_>) -> bool {
    scan(decolorized(text).as_deref().unwrap_or(text), wanted, None, strings, found)
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '.' | '-' | '@')
}

/// Returns the text after the sign of a pair. A URL, a Windows path, `::` and `==` have none.
fn after_sign(text: &str) -> Option<&str> {
    let text = text.trim_start_matches(' ');
    let value = SIGNS.iter().find_map(|sign| text.strip_prefix(sign))?;
    let is_path = value.starts_with("//") || value.starts_with('\\') && !value.starts_with("\\\"");
    let is_text = if text.starts_with(':') { is_path || value.starts_with(':') } else { value.starts_with('=') };
    (!is_text).then_some(value)
}

/// Returns true before `a=` and `a: `. `db:5432` is more likely a value.
pub(super) fn starts_with_key(text: &str) -> bool {
    let after = text.trim_start_matches(is_in_name);
    after.len() < text.len()
        && after_sign(after).is_some_and(|value| !after.starts_with(':') || value.starts_with(char::is_whitespace))
}

/// Returns the string that the text starts with, and what follows it.
fn quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
    if let Some(inside) = text.strip_prefix("\\\"") {
        return inside.split_once("\\\"").map(|(inside, after)| (inside.into(), after));
    }
    let (string, after) = text.split_at(text.starts_with(['"', '\'']).then(|| closing_quote(text))?? + 1);
    let decoded = string.starts_with('"').then(|| unescaped(string)).flatten();
    let is_apostrophe = string.starts_with('\'') && after.starts_with(|next: char| next.is_ascii_alphanumeric());
    (!is_apostrophe).then(|| (decoded.unwrap_or(string[1..string.len() - 1].into()), after))
}

/// Calls `found` with the readings of an unquoted value. `text` starts with its first `word`.
fn offer(text: &str, word: &str, name: &str, found: Found<'_>) -> bool {
    if !word.trim_start_matches('-').starts_with(|first: char| first.is_ascii_digit()) {
        let phrase = phrase(text, word.len(), name);
        let is_whole = phrase == word || phrase.split(' ').all(is_title);
        return found(&[phrase, word].map(unbracketed)[..if is_whole { 1 } else { 2 }]);
    }
    let unit = text[word.len()..].strip_prefix(' ').map_or("", |next| word_of_list(next, true));
    let symbol = UNITS.iter().find(|(spelled, _)| *spelled == unit).map_or(unit, |(_, symbol)| symbol);
    let is_grouped = word.split(',').skip(1).all(|group| group.bytes().take_while(u8::is_ascii_digit).count() == 3);
    let number = word.trim_end_matches('%');
    let number = if is_grouped { number.replace(',', "") } else { number.to_owned() };
    let quantity = symbol.starts_with(char::is_alphabetic).then(|| format!("{number}{symbol}"));
    let quantity = quantity.filter(|it| quantity::nanoseconds(it).is_some() || quantity::bytes(it).is_some());
    let mut readings = Vec::from_iter(quantity.as_deref().into_iter().chain([&*number, word]));
    readings.dedup();
    found(&readings)
}

/// Extends a value of `first` bytes to the next pair or punctuation. In `user=ann wrote to bob`, the words are not part of it.
fn phrase<'t>(text: &'t str, first: usize, name: &str) -> &'t str {
    let is_sentence = SENTENCE_NAMES.iter().any(|ending| name.to_ascii_lowercase().ends_with(ending));
    let longer = |end: &usize| {
        let more = [" ", ": "].iter().find_map(|gap| text[*end..].strip_prefix(gap))?;
        let word = word_of_list(more, false);
        let goes_on = !starts_with_key(more) || is_sentence && more[word.len()..].starts_with(": ");
        (goes_on && !word.is_empty()).then(|| text.len() - more.len() + word.len())
    };
    let end = std::iter::successors(Some(first), longer).take(PHRASE_WORDS_MAX).last().unwrap_or(first);
    let is_delimited =
        text[end..].starts_with([',', ';', ')', ']', '}', '，']) || starts_with_key(text[end..].trim_start());
    let is_word = text[..first].chars().all(char::is_alphabetic);
    &text[..if is_sentence || is_word && (is_delimited || text.starts_with(char::is_uppercase)) { end } else { first }]
}

fn word_of_list(text: &str, is_element: bool) -> &str {
    word(text, &|comma| is_element || !is_in_number(text, comma))
}

/// Returns the start of a text that is one word of a value. `separates` tells whether the comma or semicolon at an index ends it.
fn word<'t>(text: &'t str, separates: &dyn Fn(usize) -> bool) -> &'t str {
    let (mut open, mut is_in_query) = (0, false);
    let end = text.char_indices().find(|&(at, next)| {
        let after = &text[at + next.len_utf8()..];
        match next {
            '(' | '[' | '{' | '<' | '（' => open += 1,
            ')' | ']' | '}' | '>' | '）' if open > 0 => open -= 1,
            ')' | ']' | '}' | '）' | '"' | '，' | '；' | '。' => return true,
            ',' | ';' => return open == 0 && separates(at),
            '?' => is_in_query = true,
            '&' if is_in_query => {}
            '|' | '&' => return starts_with_key(after),
            '\'' | '>' => return !after.starts_with(char::is_alphanumeric),
            '\\' => return after.starts_with('"'),
            _ => return next.is_whitespace(),
        }
        false
    });
    let word = &text[..end.map_or(text.len(), |(at, _)| at)];
    word.strip_suffix(['.', ':', '!', '?']).unwrap_or(word)
}

/// Mail servers write `to=<ann@a.example>`.
fn unbracketed(value: &str) -> &str {
    value.strip_prefix('<').and_then(|rest| rest.strip_suffix('>')).filter(|it| !it.is_empty()).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn values(line: &str, name: &str) -> String {
        let mut all = Vec::new();
        any_value(line, name, &mut |readings| {
            all.push(readings.join(" / "));
            false
        });
        all.join("; ")
    }

    #[test]
    fn a_value_is_found_however_a_program_prints_it() {
        for (line, name, expected) in [
            (r#"INFO login {"user_id":42,"ok":true}"#, "user_id", "42"),
            ("INFO\tlogin\t{\"user\": {\"id\": 42}}", "user_id", "42"),
            ("auth: {'user_id': 42, 'name': 'Ann Lee'} isn't new", "name", "Ann Lee"),
            (r#"Parameters: {"id"=>"7", :page=>2}"#, "page", "2"),
            (r#"body={"user":{"id":1}}"#, "body_user_id", "1"),
            (r#"{"log":"got {\"id\":7}\n"}"#, "id", "7"),
            (r#"sent {\"id\":\"a b\"}"#, "id", "a b"),
            (r#"{"items":[{"id":1},{"id":null},{"id":"x"}]}"#, "items_id", "1; x"),
            ("failed with status: 404 after 3 tries", "status", "404"),
            ("duration: 1500.25 ms  statement: select 1", "duration", "1500.25ms / 1500.25"),
            ("user=ann wrote to bob", "user", "ann"),
            ("stat=Deferred: no route", "stat", "Deferred: no route / Deferred"),
            ("error: dial tcp: refused n=1", "error", "dial tcp: refused / dial"),
            ("order { id: 7, customer: { id: 42 } }", "id", "7"),
            ("Reply { body: Body { status: 500 } }", "status", "500"),
            ("user_id = 42.", "user_id", "42"),
            ("city: New York, zip: 10001", "city", "New York"),
            ("[User(sum=1, n=2), User(sum=1,250)]", "sum", "1; 1250 / 1,250"),
            ("ports=22,80,443, ports=80,443", "ports", "22; 80; 443; 80; 443"),
            ("n=80,8080 n=1,2,3 n=12,5 n=0,0042", "n", "80; 8080; 1; 2; 3; 12,5; 0"),
            ("up=502, 504 : 200 up=-, 0.5", "up", "502; 504; 200; -; 0.5"),
            ("rows=5, 10 skipped, rows=1, 2, 3 failed", "rows", "5; 1; 2; 3"),
            (r#"got {"rows":"12,345"}"#, "rows", "12,345; 12345"),
            ("open dstPorts: 80,443.", "dstPorts", "80; 443"),
            ("rows_per_group=1,250", "rows_per_group", "1250 / 1,250"),
            ("tags=[a, b] ids=[1,250]", "ids", "1; 250"),
            ("{ID:1 Addr:db:5432}", "Addr", "db:5432"),
            (r#""GET /a?q=1&page=2 HTTP/1.1""#, "q", "1"),
            ("<User id=7> to=<ann@a.example>,", "to", "ann@a.example"),
            ("\x1b[3mstatus\x1b[0m\x1b[2m=\x1b[0m503", "status", "503"),
            ("登录失败user_id：42，城市=上海", "user_id", "42"),
            (r#"msg='op=login acct="root" res=failed'"#, "res", "failed"),
        ] {
            assert_eq!(values(line, name), expected, "{line}");
        }
    }

    #[test]
    fn another_name_or_a_missing_value_gives_nothing() {
        for (line, name) in [
            (r#"got {"parent":{"id":1}} parent_id=2 a.id: 3 x-id=4"#, "id"),
            ("user= host=a", "user"),
            ("ERROR: user: 42", "ERROR"),
            (r"http://a.example C:\temp std::io a == b", "http"),
            ("std::io a == b", "a"),
            (r#"{"user":{"id":1},"user":null,"user":""}"#, "user"),
        ] {
            assert_eq!(values(line, name), "", "{line}");
        }
    }

    #[test]
    fn a_table_shows_a_value_without_its_neighbours() {
        for (line, expected) in [
            ("q=a,size=1", Some("a")),
            ("size=1,q=a", Some("a")),
            ("Order{id=1, q=a}", Some("a")),
            ("{id=1, q=a}", Some("a")),
            ("Order(q=New York, id=1)", Some("New York")),
            ("q=Ann logged in", Some("Ann")),
            ("q=a,b n=1", Some("a,b")),
            ("q=0.5, 30.001 n=1", Some("0.5, 30.001")),
            ("Order(q=1,250, n=2)", Some("1250")),
            ("q=1.5, n=2", Some("1.5")),
            ("q=/a?b=1&c=2, n=1", Some("/a?b=1&c=2")),
            ("q=cn=ann,ou=staff n=1", Some("cn=ann,ou=staff")),
            (r#"msg="q: b" q=Ann n=1"#, Some("Ann")),
            (r#"q="a, b=c," n=1"#, Some("a, b=c,")),
            (r#"q="7)" n=1"#, Some("7)")),
            (r#"{"q":"a,b=1"}"#, Some("a,b=1")),
            (r#"{"q":[1,2]}"#, Some("1, 2")),
            ("done, q: 15 ms", Some("15ms")),
            ("q=, n=1", None),
            ("seq=1", None),
            (r#"{"route":"/a","q":5"#, None),
        ] {
            let keys = crate::pipeline::line_keys(line, &[]);
            assert_eq!(shown_value(line, "q", keys.get("q").map(|it| &**it)).as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn logfmt_values_lose_only_the_punctuation_around_them() {
        let own =
            ["42.", "7),", "1,b=2", "1|b=2", "'ann',", "<a@b>", "a,b", "f(x)", "auth0|7", "Ann Lee"].map(own_part);
        assert_eq!(own.map(Option::unwrap_or_default), ["42", "7", "1", "1", "ann", "a@b", "", "", "", ""]);
    }

    proptest! {
        #[test]
        fn any_text_is_read_without_a_panic_or_an_empty_value(text in r#"([a1é城，：（"'\\=:,;|&<>(){}\[\]. ]|a=|a: ){0,32}"#) {
            prop_assert!(!any_value(&text, "a", &mut |readings| readings.contains(&"")));
            let array = format!("[{text}]");
            prop_assert!(!any_element(&array, "", &mut |readings| readings.contains(&"")));
            prop_assert_ne!(own_part(&text), Some(""));
        }
    }
}
