//! Generic sliding-window aggregation. It takes a constant number of merges per item, however much the windows overlap.

use super::PointRange;

/// A queue of the items in a sliding window that maintains their aggregate, built from two stacks. New items go on `newer`. Each entry of
/// `older` holds the aggregate of its item and all later items in `older`, so removing the oldest item needs no recomputation.
struct SlidingWindow<T> {
    /// For each older item, the evaluation step at which it leaves the window, and its aggregate with all later items in this stack. The
    /// oldest is last.
    older: Vec<(u32, T)>,
    newer: Vec<(u32, T)>,
    joined_newer: Option<T>,
}

impl<T: Clone> SlidingWindow<T> {
    fn push(&mut self, past: u32, item: T, join: impl Fn(&mut T, &T)) {
        match &mut self.joined_newer {
            Some(joined) => join(joined, &item),
            None => self.joined_newer = Some(item.clone()),
        }
        self.newer.push((past, item));
    }

    /// Removes the items that are no longer in the window at evaluation step `point`.
    fn evict(&mut self, point: u32, join: impl Fn(&mut T, &T)) {
        loop {
            if self.older.is_empty() {
                self.joined_newer = None;
                for (past, mut item) in self.newer.drain(..).rev() {
                    if let Some((_, later)) = self.older.last() {
                        join(&mut item, later);
                    }
                    self.older.push((past, item));
                }
            }
            if self.older.pop_if(|(past, _)| *past <= point).is_none() {
                return;
            }
        }
    }
}

/// For each evaluation step below `points` that has items, emits the aggregate of all items whose range of steps contains it. The starts
/// and the ends of the ranges must both be non-decreasing. `join` merges a later item into an earlier one.
pub(super) fn slide<T: Clone>(
    items: Vec<(PointRange, T)>,
    points: u32,
    join: impl Fn(&mut T, &T),
    mut emit: impl FnMut(u32, &T),
) {
    let mut window = SlidingWindow { older: Vec::new(), newer: Vec::new(), joined_newer: None };
    let mut items = items.into_iter().peekable();
    for point in 0..points {
        while let Some(((_, past), item)) = items.next_if(|((first, _), _)| *first <= point) {
            window.push(past, item, &join);
        }
        window.evict(point, &join);
        match (window.older.last(), &window.joined_newer) {
            (Some((_, older)), Some(newer)) => {
                let mut joined = older.clone();
                join(&mut joined, newer);
                emit(point, &joined);
            }
            (Some((_, joined)), None) | (None, Some(joined)) => emit(point, joined),
            (None, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_point_joins_its_items_in_order(
            steps in prop::collection::vec((0_u32..3, 0_u32..3), 0..30),
            points in 0_u32..20,
        ) {
            let (mut first, mut past) = (0, 1);
            let items: Vec<(PointRange, String)> = steps.iter().zip('a'..).map(|((begin, end), character)| {
                first += begin;
                past = (past + end).max(first + 1);
                ((first, past), character.to_string())
            }).collect();
            let mut found = Vec::new();
            slide(items.clone(), points, |left, right| left.push_str(right), |point, all| found.push((point, all.clone())));
            let at = |point| items.iter().filter(move |((first, past), _)| (*first..*past).contains(&point));
            let expected: Vec<(u32, String)> = (0..points)
                .map(|point| (point, at(point).map(|(_, character)| character.as_str()).collect()))
                .filter(|(_, all): &(u32, String)| !all.is_empty())
                .collect();
            prop_assert_eq!(found, expected);
        }
    }
}
