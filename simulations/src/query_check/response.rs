//! Parses query API responses into the types of the reference evaluator.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{ApiQuery, QueryEndpoint};
use crate::reference::{LabelMap, QueryTime, ReferenceResult, step_bounds};

/// A parsed query API response.
#[derive(Clone, Debug)]
pub struct ParsedResponse {
    /// Whether the response is marked as missing a shard.
    pub partial: bool,
    pub found: ParsedResponseData,
}

/// The data in a response.
#[derive(Clone, Debug, PartialEq)]
pub enum ParsedResponseData {
    /// Log records, grouped by stream.
    Rows(Vec<ResultStreamRows>),
    /// A metric result.
    Numbers(ReferenceResult),
    /// Label names or values.
    Texts(BTreeSet<String>),
    /// Stream label sets.
    Series(BTreeSet<LabelMap>),
}

/// The records of one result stream, in order: labels (including extracted ones), timestamp and line.
pub type ResultStreamRows = Vec<(LabelMap, i64, String)>;

/// Parses a response body. Returns `None` if it is not a valid response to `question`.
pub fn parse_response(question: &ApiQuery, body: &[u8]) -> Option<ParsedResponse> {
    let whole: Value = serde_json::from_slice(body).ok()?;
    let partial = whole["partial"].as_bool().unwrap_or(false);
    let data = &whole["data"];
    let found = match &question.what {
        QueryEndpoint::Names | QueryEndpoint::Values(_) => {
            ParsedResponseData::Texts(data.as_array()?.iter().map(text).collect::<Option<_>>()?)
        }
        QueryEndpoint::Series(_) => {
            ParsedResponseData::Series(data.as_array()?.iter().map(set).collect::<Option<_>>()?)
        }
        QueryEndpoint::Volume(_) => numbers(data, None)?,
        QueryEndpoint::Query { generated, .. } => match data["resultType"].as_str()? {
            "streams" => {
                ParsedResponseData::Rows(data["result"].as_array()?.iter().map(stream).collect::<Option<_>>()?)
            }
            _ => numbers(data, Some(generated.ask))?,
        },
    };
    Some(ParsedResponse { partial, found })
}

fn text(value: &Value) -> Option<String> {
    Some(value.as_str()?.to_owned())
}

fn set(value: &Value) -> Option<LabelMap> {
    value.as_object()?.iter().map(|(name, value)| Some((name.clone(), text(value)?))).collect()
}

fn stream(stream: &Value) -> Option<ResultStreamRows> {
    let of_stream = set(&stream["stream"])?;
    let row = |value: &Value| {
        let mut labels = of_stream.clone();
        for beside in ["structuredMetadata", "parsed"] {
            if let Some(more) = value.get(2).and_then(|value| value.get(beside)) {
                labels.extend(set(more)?);
            }
        }
        labels.retain(|_, value| !value.is_empty());
        Some((labels, value.get(0)?.as_str()?.parse().ok()?, text(value.get(1)?)?))
    };
    stream["values"].as_array()?.iter().map(row).collect()
}

fn numbers(data: &Value, ask: Option<QueryTime>) -> Option<ParsedResponseData> {
    let result = &data["result"];
    let series = || result.as_array().map(|series| series.iter());
    Some(ParsedResponseData::Numbers(match data["resultType"].as_str()? {
        "scalar" => ReferenceResult::Scalar(sample(result)?.1),
        "vector" => {
            let one = |series: &Value| Some((set(&series["metric"])?, sample(&series["value"])?.1));
            ReferenceResult::Vector(series()?.map(one).collect::<Option<_>>()?)
        }
        "matrix" => {
            let Some(QueryTime::Range { start, end, step, .. }) = ask else { return None };
            let (first, _) = step_bounds(start, end, step);
            let point = |value: &Value| {
                let (seconds, number) = sample(value)?;
                let steps = (seconds * 1e3 - first as f64 / 1e6) / (step as f64 / 1e6);
                Some((steps.round() as u32, number))
            };
            let one = |series: &Value| {
                let points: Option<Vec<(u32, f64)>> = series["values"].as_array()?.iter().map(point).collect();
                Some((set(&series["metric"])?, points?))
            };
            ReferenceResult::Matrix(series()?.map(one).collect::<Option<BTreeMap<_, _>>>()?)
        }
        _ => return None,
    }))
}

/// Parses a sample into its timestamp in seconds and its value.
fn sample(value: &Value) -> Option<(f64, f64)> {
    let number = match value.get(1)?.as_str()? {
        "+Inf" => f64::INFINITY,
        "-Inf" => f64::NEG_INFINITY,
        number => number.parse().ok()?,
    };
    Some((value.get(0)?.as_f64()?, number))
}
