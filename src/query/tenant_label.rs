//! The label that names the tenant of each stream in a search of several tenants, as in Loki.
//!
//! It is never stored. A shard adds it while it scans, so selectors, stages and groupings treat it like any other label. Token
//! selectors and retention rules are matched against the stored labels.

use crate::block::rows::Stream;
use crate::label::Labels;

/// The name of the label.
pub const TENANT_LABEL: &str = "__tenant_id__";
/// The name under which a stored label called [`TENANT_LABEL`] appears.
const ORIGINAL: &str = "original___tenant_id__";

/// The stream with its tenant as a label.
pub(super) fn with_tenant_label(stream: &Stream) -> Stream {
    let original = stream.labels.get(TENANT_LABEL).map(|value| (ORIGINAL, value));
    // If a name occurs twice, the last value wins.
    let labels = Labels::new(stream.labels.iter().chain(original).chain([(TENANT_LABEL, &*stream.tenant)]));
    Stream { tenant: stream.tenant.clone(), labels }
}
