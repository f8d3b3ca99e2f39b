//! The query endpoints: Loki's read API, tails, and reads by offset.

mod loki;
mod overview;
mod records;
mod request;
mod streaming;
mod tail;

use crate::listeners::http::routes::Routes;
use crate::query::QueryGate;

pub fn routes(gate: QueryGate) -> Routes {
    loki::routes(gate.clone())
        .merge(overview::routes(gate.clone()))
        .merge(tail::routes(gate.clone()))
        .merge(records::routes(gate))
}
