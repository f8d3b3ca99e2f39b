//! Decides which streams a scan reads, and the earliest visible timestamp of each.
//!
//! Thousands of blocks share the same few streams, so the result is cached per stream. A shard interns stream labels, so the cache is keyed
//! by their address. Addresses affect only the hit rate, never the result.

use std::borrow::Cow;
use std::collections::BTreeMap;

use millpond_base::limits::SCAN_STREAMS_KNOWN;
use millpond_base::retention::Hidden;
use millpond_block::records::Records;
use millpond_block::rows::{Stream, Summary};

use crate::error::QueryError;
use crate::pattern::StreamPattern;
use crate::plan::ShardRequest;
use crate::tenant_label::with_tenant_label;

/// A cache of one value per stream.
#[derive(Debug)]
pub(super) struct Known<T>(BTreeMap<(usize, usize), (Stream, T)>);

impl<T> Default for Known<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone> Known<T> {
    /// Returns the cached value for a stream, computing it with `find` if needed.
    pub(super) fn of(&mut self, stream: &Stream, find: impl FnOnce() -> T) -> T {
        // The entry keeps the stream alive, so its address cannot be reused.
        if let Some((_, known)) = self.0.get(&stream.place()) {
            return known.clone();
        }
        if self.0.len() >= SCAN_STREAMS_KNOWN {
            self.0.clear();
        }
        let found = find();
        self.0.insert(stream.place(), (stream.clone(), found.clone()));
        found
    }
}

/// A compiled rule for hiding records.
#[derive(Debug)]
struct HiddenPattern {
    tenant: Option<String>,
    streams: StreamPattern,
    before: i64,
}

impl HiddenPattern {
    fn new(hidden: &Hidden) -> Result<Self, QueryError> {
        let Hidden { tenant, matchers, before } = hidden;
        Ok(Self { tenant: tenant.clone(), streams: StreamPattern::new(matchers)?, before: *before })
    }

    fn matches(&self, stream: &Stream) -> bool {
        self.tenant.as_deref().is_none_or(|tenant| *tenant == *stream.tenant) && self.streams.matches(&stream.labels)
    }
}

/// Filters streams by tenant, selectors and hiding rules.
#[derive(Debug)]
pub(super) struct Wants {
    tenant: Option<String>,
    /// A stream must match any of these. If empty, all streams match.
    selectors: Vec<StreamPattern>,
    hidden: Vec<HiddenPattern>,
    known: Known<Option<i64>>,
    labeler: Labeler,
}

/// Adds the tenant label to streams, if the request asks for it.
#[derive(Debug)]
struct Labeler(Option<Known<Stream>>);

impl Labeler {
    fn label<'s>(&mut self, stream: &'s Stream) -> Cow<'s, Stream> {
        match &mut self.0 {
            Some(known) => Cow::Owned(known.of(stream, || with_tenant_label(stream))),
            None => Cow::Borrowed(stream),
        }
    }
}

impl Wants {
    pub(super) fn new(request: &ShardRequest, selectors: Vec<StreamPattern>) -> Result<Self, QueryError> {
        let hidden = request.hidden.iter().map(HiddenPattern::new).collect::<Result<_, _>>()?;
        let labeler = Labeler(request.tenant_label.then(Known::default));
        Ok(Self { tenant: request.tenant.clone(), selectors, hidden, known: Known::default(), labeler })
    }

    /// Returns a stored stream as the query sees it, with the tenant label if requested.
    pub(super) fn as_queried<'s>(&mut self, stream: &'s Stream) -> Cow<'s, Stream> {
        self.labeler.label(stream)
    }

    /// Applies `as_queried` to the streams of `records`.
    pub(super) fn records_as_queried(&mut self, records: Records) -> Records {
        if self.labeler.0.is_none() {
            return records;
        }
        records.map_streams(|stream| self.as_queried(stream).into_owned())
    }

    /// Returns the earliest visible timestamp of a stored stream, or `None` if the stream is excluded.
    pub(super) fn shown_from(&mut self, stream: &Stream) -> Option<i64> {
        let Self { tenant, selectors, hidden, known, labeler } = self;
        known.of(stream, || {
            let is_of = |tenants: &String| tenants.split('|').any(|tenant| *tenant == *stream.tenant);
            let is_selected = |queried: &Stream| selectors.iter().any(|selector| selector.matches(&queried.labels));
            let wanted =
                tenant.as_ref().is_none_or(is_of) && (selectors.is_empty() || is_selected(&labeler.label(stream)));
            // Match against the stored labels, so that a token sees the same streams however many tenants it queries.
            let hiding = || hidden.iter().filter(|hidden| hidden.matches(stream)).map(|hidden| hidden.before);
            // A stream that is hidden for all time is excluded entirely.
            wanted.then(|| hiding().max().unwrap_or(i64::MIN)).filter(|from| *from < i64::MAX)
        })
    }

    /// Returns true if the stream may have visible records within `span`.
    pub(super) fn holds(&mut self, stream: &Stream, span: &Summary) -> bool {
        self.shown_from(stream).is_some_and(|from| span.max_timestamp >= from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use millpond_base::label::Labels;

    #[test]
    fn the_cache_computes_each_shared_stream_once() {
        let stream = |value: &str| Stream { tenant: "t".into(), labels: Labels::new([("a", value)]) };
        let (one, other) = (stream("1"), stream("2"));
        let (mut known, mut asked) = (Known::default(), 0);
        let mut of = |stream: &Stream| {
            known.of(stream, || {
                asked += 1;
                stream.labels.hash()
            })
        };
        for stream in [&one, &other, &one.clone(), &other.clone(), &one] {
            assert_eq!(of(stream), stream.labels.hash());
        }
        assert_eq!(asked, 2);
    }

    #[test]
    fn the_cache_size_is_limited() {
        let mut known = Known::default();
        for at in 0..SCAN_STREAMS_KNOWN + 5 {
            let stream = Stream { tenant: "t".into(), labels: Labels::new([("a", at.to_string())]) };
            assert_eq!(known.of(&stream, || at), at);
        }
        assert_eq!(known.0.len(), 5);
    }
}
