//! Divides the evaluation times of a range query whose series are too large even one at a time. No value depends on another time's, so
//! the results of the periods are only joined.

use std::collections::BTreeMap;

use millpond_base::label::Labels;
use millpond_base::limits::QUERY_PERIODS_MAX;

use crate::evaluate::Series;
use crate::plan::EvalPoints;

/// By this factor a period shrinks if it does not fit.
const NARROWING: u32 = 4;

#[derive(Debug)]
pub(super) struct Periods {
    pub(super) whole: EvalPoints,
    /// The first point of the current period, and the number of points in a period.
    first: u32,
    len: u32,
    /// The results of the earlier periods, and their size.
    earlier: BTreeMap<Labels, Vec<(u32, f64)>>,
    pub(super) bytes: usize,
}

impl Periods {
    pub(super) fn new(whole: EvalPoints) -> Self {
        Self { whole, first: 0, len: whole.count, earlier: BTreeMap::new(), bytes: 0 }
    }

    pub(super) fn is_divided(&self) -> bool {
        self.len < self.whole.count
    }

    /// Returns `None` after the last period.
    pub(super) fn current(&self) -> Option<EvalPoints> {
        let count = self.len.min(self.whole.count - self.first);
        (count > 0).then(|| EvalPoints { start: self.whole.at(self.first), count, ..self.whole })
    }

    /// Returns false if the periods cannot get shorter.
    pub(super) fn narrow(&mut self) -> bool {
        let shorter = self.len.div_ceil(NARROWING).max(self.whole.count.div_ceil(QUERY_PERIODS_MAX));
        shorter < std::mem::replace(&mut self.len, shorter)
    }

    /// Keeps the result of the current period, and moves on. Returns the number of series so far.
    pub(super) fn advance(&mut self, result: Vec<Series>) -> usize {
        for series in result {
            let is_new = !self.earlier.contains_key(&series.labels);
            self.bytes += if is_new { series.bytes() } else { size_of_val(&*series.points) };
            let points = series.points.into_iter().map(|(point, value)| (self.first + point, value));
            self.earlier.entry(series.labels).or_default().extend(points);
        }
        self.first = self.whole.count.min(self.first + self.len);
        self.earlier.len()
    }

    pub(super) fn take_series(&mut self) -> Vec<Series> {
        std::mem::take(&mut self.earlier).into_iter().map(|(labels, points)| Series { labels, points }).collect()
    }
}
