//! The history that a tenant is importing. Match rules follow the order of arrival, and would otherwise alert on all of it.

use millpond_base::id::ShardId;
use millpond_base::limits;
use millpond_base::matcher::Matcher;
use millpond_base::retention::HiddenRecordsFilter;
use millpond_base::time::nanos;
use millpond_cluster::CatalogueValue;
use serde::{Deserialize, Serialize};

/// The streams of one import, and the end of its range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedRecords {
    pub selector: Vec<Matcher>,
    pub before: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Notice {
    records: ImportedRecords,
    until: i64,
    /// The end of each shard when the import began. Earlier records are not its own, whatever their timestamps.
    #[serde(default)]
    offsets: Vec<u64>,
}

/// A tenant's imports. The object has the tenant's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportNotices {
    imports: Vec<Notice>,
}

impl CatalogueValue for ImportNotices {
    const KIND: &'static str = "import-notices";
}

impl ImportNotices {
    /// Adds or renews a notice, given the shards' ends. Returns false if there is no room.
    pub fn announce(&mut self, records: ImportedRecords, ends: Vec<u64>, now: i64) -> bool {
        let renewed = self.imports.iter().position(|it| it.records == records && it.until > now);
        let offsets = renewed.map_or(ends, |at| self.imports.remove(at).offsets);
        self.imports.push(Notice { records, until: now.saturating_add(nanos(limits::IMPORT_NOTICE_TTL)), offsets });
        // A match rule that is behind still needs an expired notice, so the oldest go only for lack of room.
        while !self.fits() {
            let Some(expired) = self.imports.iter().position(|it| it.until <= now) else { return false };
            self.imports.remove(expired);
        }
        true
    }

    fn fits(&self) -> bool {
        self.imports.len() <= limits::IMPORT_NOTICES_MAX && self.encode().len() <= limits::CATALOGUE_OBJECT_BYTES_MAX
    }

    /// Returns the records that match rules do not read from an offset on, and the offset at which the next import begins.
    pub fn hidden(&self, now: i64, shard: ShardId, from: u64) -> (Vec<HiddenRecordsFilter>, u64) {
        let start = |notice: &Notice| notice.offsets.get(shard.0 as usize).copied().unwrap_or(0);
        let (begun, later): (Vec<_>, Vec<_>) =
            self.imports.iter().filter(|it| it.until > now).partition(|it| start(it) <= from);
        let filters = begun.into_iter().map(|Notice { records, .. }| HiddenRecordsFilter {
            tenant: None,
            matchers: records.selector.clone(),
            before: records.before,
        });
        (filters.collect(), later.into_iter().map(start).min().unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_notice_stays_until_its_room_is_needed() {
        let (mut notices, later) = (ImportNotices::default(), 2 * nanos(limits::IMPORT_NOTICE_TTL));
        let records = |before: usize| ImportedRecords { selector: Vec::new(), before: before as i64 };
        let has_first = |notices: &ImportNotices| notices.hidden(0, ShardId(0), 0).0.iter().any(|it| it.before == 0);
        assert!(notices.announce(records(0), Vec::new(), 0));
        assert!((1..limits::IMPORT_NOTICES_MAX).all(|before| notices.announce(records(before), Vec::new(), later)));
        assert!(has_first(&notices));
        assert!(notices.announce(records(1_000), Vec::new(), later) && !has_first(&notices));
        assert!(!notices.announce(records(1_001), Vec::new(), later));
    }

    #[test]
    fn a_renewed_notice_hides_nothing_that_was_stored_before_its_import_began() {
        let (mut notices, records) = (ImportNotices::default(), ImportedRecords { selector: Vec::new(), before: 1 });
        assert!(notices.announce(records.clone(), vec![5], 0) && notices.announce(records, vec![9], 1));
        let hidden = [4, 5].map(|from| notices.hidden(2, ShardId(0), from)).map(|(filters, end)| (filters.len(), end));
        assert_eq!(hidden, [(0, 5), (1, u64::MAX)]);
    }
}
