//! The label that identifies each stream's tenant in a multi-tenant query, as in Loki.
//!
//! It is never stored. Shards add it during the scan, so selectors, stages and groupings treat it like any other label. Token selectors and
//! retention rules are matched against the stored labels.

use millpond_base::label::Labels;
use millpond_block::rows::Stream;

pub const TENANT_LABEL: &str = "__tenant_id__";
/// A stream's own label named [`TENANT_LABEL`] is renamed to this in multi-tenant queries.
const ORIGINAL: &str = "original___tenant_id__";

/// Returns the stream with its tenant added as a label.
pub(super) fn with_tenant_label(stream: &Stream) -> Stream {
    let original = stream.labels.get(TENANT_LABEL).map(|value| (ORIGINAL, value));
    // `Labels::new` keeps the last value of a repeated name, so the real tenant replaces a stored `__tenant_id__` label.
    let labels = Labels::new(stream.labels.iter().chain(original).chain([(TENANT_LABEL, &*stream.tenant)]));
    Stream { tenant: stream.tenant.clone(), labels }
}
