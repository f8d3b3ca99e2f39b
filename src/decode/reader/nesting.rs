//! Scans a JSON object byte by byte to find its end, or the line at which it proves to be truncated.
//!
//! This does not validate JSON. It checks only the rules that truncation breaks: a string cannot contain a line break, and the first byte
//! of each line must be able to follow the last byte of the previous one.

/// The result of scanning one more byte of a JSON object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JsonObjectProgress {
    /// The JSON object continues after this byte.
    Inside,
    /// This byte closes the JSON object.
    End,
    /// This byte cannot be part of the JSON object, so the object was truncated.
    Broken,
}

#[derive(Debug, Default)]
pub(super) struct JsonObjectScanner {
    depth: usize,
    /// A stack with one bit for each of the innermost 64 JSON nesting levels, set for an object and clear for an array.
    objects: u64,
    in_string: bool,
    is_escaped: bool,
    /// The last non-whitespace byte outside a string. `is_new_line` is set if a line has started since.
    last: u8,
    is_new_line: bool,
}

impl JsonObjectScanner {
    /// Returns true while inside an object.
    pub(super) fn is_open(&self) -> bool {
        self.depth > 0
    }

    /// Sets the scanner's state to that inside a top-level JSON object, just after the `]` of a member whose value is an array.
    pub(super) fn resume_object(&mut self) {
        *self = Self { depth: 1, objects: 1, last: b']', ..Self::default() };
    }

    /// Processes the next byte. The first must be `{`.
    #[inline]
    pub(super) fn step(&mut self, byte: u8) -> JsonObjectProgress {
        if self.in_string {
            if byte == b'\n' {
                return JsonObjectProgress::Broken;
            }
            self.in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            return JsonObjectProgress::Inside;
        }
        if byte.is_ascii_whitespace() {
            self.is_new_line |= byte == b'\n';
            return JsonObjectProgress::Inside;
        }
        if std::mem::take(&mut self.is_new_line) && !self.may_follow(byte) {
            return JsonObjectProgress::Broken;
        }
        self.last = byte;
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => (self.depth, self.objects) = (self.depth + 1, self.objects << 1 | u64::from(byte == b'{')),
            b'}' | b']' => (self.depth, self.objects) = (self.depth - 1, self.objects >> 1),
            _ => {}
        }
        if self.is_open() { JsonObjectProgress::Inside } else { JsonObjectProgress::End }
    }

    fn may_follow(&self, byte: u8) -> bool {
        match self.last {
            b'{' | b',' if self.objects & 1 == 1 => b"\"}".contains(&byte),
            b'[' | b',' | b':' => byte.is_ascii_digit() || b"\"{[]-tfnNI".contains(&byte),
            _ => b",:}]".contains(&byte),
        }
    }
}
