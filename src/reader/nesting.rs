//! Finds the end of a JSON object byte by byte, or the line at which it turns out to have broken off.
//!
//! It does not validate JSON. It only checks what a cut line violates: a string has no line break, and the first byte of each line must be
//! able to follow the last byte of the line before.

/// What a byte means for the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The object goes on.
    Inside,
    /// It is the object's last byte.
    End,
    /// It cannot belong to the object.
    Broken,
}

#[derive(Debug, Default)]
pub(super) struct Nesting {
    depth: usize,
    /// One bit for each of the innermost 64 levels, set for an object and clear for an array.
    objects: u64,
    in_string: bool,
    is_escaped: bool,
    /// The last byte outside a string that is not white space, and whether a line has begun since.
    last: u8,
    is_new_line: bool,
}

impl Nesting {
    /// Whether an object has begun and not ended.
    pub(super) fn is_open(&self) -> bool {
        self.depth > 0
    }

    /// Starts within an object, after the list that is one of its members.
    pub(super) fn resume_object(&mut self) {
        *self = Self { depth: 1, objects: 1, last: b']', ..Self::default() };
    }

    /// Takes the next byte. The first must be `{`.
    #[inline]
    pub(super) fn step(&mut self, byte: u8) -> Step {
        if self.in_string {
            if byte == b'\n' {
                return Step::Broken;
            }
            self.in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            return Step::Inside;
        }
        if byte.is_ascii_whitespace() {
            self.is_new_line |= byte == b'\n';
            return Step::Inside;
        }
        if std::mem::take(&mut self.is_new_line) && !self.may_follow(byte) {
            return Step::Broken;
        }
        self.last = byte;
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => (self.depth, self.objects) = (self.depth + 1, self.objects << 1 | u64::from(byte == b'{')),
            b'}' | b']' => (self.depth, self.objects) = (self.depth - 1, self.objects >> 1),
            _ => {}
        }
        if self.is_open() { Step::Inside } else { Step::End }
    }

    fn may_follow(&self, byte: u8) -> bool {
        match self.last {
            b'{' | b',' if self.objects & 1 == 1 => b"\"}".contains(&byte),
            b'[' | b',' | b':' => byte.is_ascii_digit() || b"\"{[]-tfnNI".contains(&byte),
            _ => b",:}]".contains(&byte),
        }
    }
}
