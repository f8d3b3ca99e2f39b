//! Looks up field names that have a meaning, such as `timestamp`, ignoring case.

/// Groups of names, each with its meaning. Every field of every record is looked up, so most are ruled out by initial and length.
pub(super) struct KnownNames<T: 'static> {
    groups: &'static [(T, &'static [&'static str])],
    /// A bit per length, indexed by the low five bits of the initial, which both cases share.
    lengths: [u32; 32],
}

impl<T: Copy> KnownNames<T> {
    pub(super) const fn new(groups: &'static [(T, &'static [&'static str])]) -> Self {
        let (mut lengths, mut rest) = ([0; 32], groups);
        while let [group, later @ ..] = rest {
            let mut names = group.1;
            while let [name, others @ ..] = names {
                lengths[name.as_bytes()[0] as usize % 32] |= 1 << (name.len() % 32);
                names = others;
            }
            rest = later;
        }
        Self { groups, lengths }
    }

    #[inline]
    pub(super) fn get(&self, name: &[u8]) -> Option<T> {
        if self.lengths[usize::from(*name.first()?) % 32] >> (name.len() % 32) & 1 == 0 {
            return None;
        }
        let is_same = |known: &&str| known.as_bytes().eq_ignore_ascii_case(name);
        self.groups.iter().find(|(_, names)| names.iter().any(is_same)).map(|(meaning, _)| *meaning)
    }
}
