//! Finds out why a plain search has no result.

use anyhow::Result;
use millpond_core::query::search::required_terms;
use millpond_core::time::to_rfc3339;

use super::{PageRequest, Pages, Record, RecordFilter};
use crate::cluster::query::QueryClient;

/// Each term costs a search of the range.
const TERMS_TRIED: usize = 8;
/// The number of records whose names are offered for an unknown one.
const SAMPLE_RECORDS: u64 = 200;
const SIMILARITY_MIN: f64 = 0.85;

/// Returns the time range, and the first term that matches nothing.
pub(super) async fn describe(client: &mut QueryClient, request: &PageRequest) -> String {
    const SECOND: i64 = 1_000_000_000;
    let [start, end] = [request.range.0, request.range.1].map(|time| to_rfc3339(time / SECOND * SECOND));
    // The result stands, even if its cause cannot be found.
    let cause = cause(client, request).await.ok().flatten().map(|cause| format!(": {cause}"));
    format!("nothing found from {start} to {end}{}", cause.unwrap_or_default())
}

async fn cause(client: &mut QueryClient, request: &PageRequest) -> Result<Option<String>> {
    let RecordFilter::Search(text) = &request.filter else { return Ok(None) };
    let mut find = async |text: &str, limit| {
        let request = PageRequest { filter: RecordFilter::Search(text.to_owned()), limit, ..request.clone() };
        anyhow::Ok(Pages::new(request).next(client).await?.unwrap_or_default().records)
    };
    let terms = required_terms(text)?;
    if find("", 1).await?.is_empty() {
        return Ok(Some("this time range has no records at all".to_owned()));
    }
    for (at, term) in terms.iter().enumerate().take(TERMS_TRIED) {
        if terms.len() > 1 && !find(term, 1).await?.is_empty() {
            continue;
        }
        if let Some(name) = name_of(term)
            && find(&format!("{name}:*"), 1).await?.is_empty()
        {
            let sample = find(&terms[..at].join(" "), SAMPLE_RECORDS).await?;
            let advice = nearest(name, &sample).map(|known| format!("; the nearest is `{known}`"));
            return Ok(Some(format!("no record has the name `{name}`{}", advice.unwrap_or_default())));
        }
        return Ok(Some(format!("no record matches `{term}`")));
    }
    Ok(Some("no record matches all terms together".to_owned()))
}

fn name_of(term: &str) -> Option<&str> {
    let rest = term.trim_start_matches(|next: char| next.is_alphanumeric() || "_.-".contains(next));
    let is_named = term.starts_with(char::is_alphabetic) && rest.starts_with([':', '=', '<', '>']);
    (is_named && !rest.starts_with("://")).then(|| &term[..term.len() - rest.len()])
}

fn nearest<'r>(name: &str, sample: &'r [Record]) -> Option<&'r String> {
    let known = sample.iter().flat_map(|it| it.labels.keys().chain(it.fields.keys()).chain(it.keys.keys()));
    let scored = known.map(|known| (strsim::jaro_winkler(&name.to_lowercase(), &known.to_lowercase()), known));
    scored.filter(|(score, _)| *score >= SIMILARITY_MIN).max_by(|one, other| one.0.total_cmp(&other.0)).map(|it| it.1)
}
