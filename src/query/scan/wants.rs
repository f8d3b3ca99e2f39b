//! Which streams a scan wants, and from when on each is shown.
//!
//! Thousands of blocks hold the same few streams, so what is found out of one is remembered for the next block. A shard holds the
//! labels of a stream once, and they are known again by where they lie in memory, which decides nothing but how long a scan
//! takes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::block::records::Records;
use crate::block::rows::{Stream, Summary};
use crate::limits::SCAN_STREAMS_KNOWN;
use crate::query::error::QueryError;
use crate::query::pattern::StreamPattern;
use crate::query::plan::ShardRequest;
use crate::query::tenant_label::with_tenant_label;
use crate::retention::Hidden;

/// What was found out of streams.
#[derive(Debug)]
pub(super) struct Known<T>(BTreeMap<(usize, usize), (Stream, T)>);

impl<T> Default for Known<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone> Known<T> {
    /// What is known of a stream, or what `find` finds out.
    pub(super) fn of(&mut self, stream: &Stream, find: impl FnOnce() -> T) -> T {
        // The stream is kept with it: nothing else comes to lie at its place.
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

/// What is not shown, ready to be compared.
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

/// Which streams are wanted, and from when on.
#[derive(Debug)]
pub(super) struct Wants {
    tenant: Option<String>,
    /// A stream is wanted if any of these matches; none: every stream.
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
    /// What a request wants, whose selectors are these.
    pub(super) fn new(request: &ShardRequest, selectors: Vec<StreamPattern>) -> Result<Self, QueryError> {
        let hidden = request.hidden.iter().map(HiddenPattern::new).collect::<Result<_, _>>()?;
        let labeler = Labeler(request.tenant_label.then(Known::default));
        Ok(Self { tenant: request.tenant.clone(), selectors, hidden, known: Known::default(), labeler })
    }

    /// A stored stream as the query sees it.
    pub(super) fn as_queried<'s>(&mut self, stream: &'s Stream) -> Cow<'s, Stream> {
        self.labeler.label(stream)
    }

    /// Stored records with their streams as the query sees them.
    pub(super) fn records_as_queried(&mut self, records: Records) -> Records {
        if self.labeler.0.is_none() {
            return records;
        }
        records.map_streams(|stream| self.as_queried(stream).into_owned())
    }

    /// The first timestamp of the stored stream that is shown; `None` where the stream is not wanted.
    pub(super) fn shown_from(&mut self, stream: &Stream) -> Option<i64> {
        let Self { tenant, selectors, hidden, known, labeler } = self;
        known.of(stream, || {
            let is_of = |tenants: &String| tenants.split('|').any(|tenant| *tenant == *stream.tenant);
            let is_selected = |queried: &Stream| selectors.iter().any(|selector| selector.matches(&queried.labels));
            let wanted =
                tenant.as_ref().is_none_or(is_of) && (selectors.is_empty() || is_selected(&labeler.label(stream)));
            // Matched against the stored labels, so that a token sees the same streams however many tenants it searches.
            let hiding = || hidden.iter().filter(|hidden| hidden.matches(stream)).map(|hidden| hidden.before);
            // What is hidden for good is as if it were not there, whatever its time.
            wanted.then(|| hiding().max().unwrap_or(i64::MIN)).filter(|from| *from < i64::MAX)
        })
    }

    /// Whether records of the stream that lie within a span may be shown.
    pub(super) fn holds(&mut self, stream: &Stream, span: &Summary) -> bool {
        self.shown_from(stream).is_some_and(|from| span.max_timestamp >= from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::label::Labels;

    #[test]
    fn what_is_known_of_a_stream_is_found_out_once_for_all_that_share_its_labels() {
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
    fn no_more_streams_are_known_than_the_limit_says() {
        let mut known = Known::default();
        for at in 0..SCAN_STREAMS_KNOWN + 5 {
            let stream = Stream { tenant: "t".into(), labels: Labels::new([("a", at.to_string())]) };
            assert_eq!(known.of(&stream, || at), at);
        }
        assert_eq!(known.0.len(), 5);
    }
}
