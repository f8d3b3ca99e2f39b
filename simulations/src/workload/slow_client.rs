//! Slow clients, which stall in the middle of a request, or send an expensive query and disconnect before reading the response. They never
//! store anything, and must not affect other clients.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use millpond_actors::http::auth::ConnectionInfo;
use tokio::time::{sleep, timeout};

use super::{ClientWorkload, range};
use crate::case::SlowClientKnobs;
use crate::client::escape;
use crate::generator::SimRng;
use crate::node::RunningNode;

/// Expensive queries that read all records.
const EXPENSIVE_QUERIES: [&str; 4] = [
    "{app=\"sim\"}",
    "{app=\"sim\"} | regexp `(?P<a>.*?)(?P<b>[0-9]+)(?P<c>.*)` | b != \"\"",
    "sum by (client) (count_over_time({app=\"sim\"} |~ `[a-z]+.*[0-9]+` [1h]))",
    "quantile_over_time(0.9, {app=\"sim\"} | regexp `(?P<n>[0-9]+)` | unwrap n [1h]) by (client)",
];

/// A client that sends stalled or abandoned requests, with pauses in between.
pub(super) struct SlowClient {
    workload: Arc<ClientWorkload>,
    knobs: SlowClientKnobs,
}

impl SlowClient {
    pub(super) fn new(workload: Arc<ClientWorkload>, knobs: SlowClientKnobs) -> Self {
        Self { workload, knobs }
    }

    pub(super) async fn run(self, rng: &mut SimRng) {
        while !self.workload.is_ending() {
            let node = rng.pick(&self.workload.nodes_on()).clone();
            if let Some(up) = node.up() {
                let disconnect_after = Duration::from_millis(rng.edge_biased(1, 20_000, 200));
                let request = if rng.one_in(2) { stalled(rng) } else { heavy(rng) };
                tokio::select! {
                    biased;
                    () = up.incarnation.ended() => {}
                    () = send_and_stall(&up, request, rng.below(4), disconnect_after) => {}
                }
                self.workload.observed.saw("burden borne");
            }
            sleep(Duration::from_millis(rng.below(2 * self.knobs.pause_ms) + 1)).await;
        }
    }
}

/// Sends a request, reads `pieces` frames of the response, and then stalls. Disconnects after the timeout.
async fn send_and_stall(up: &RunningNode, request: Request<Body>, pieces: u64, disconnect_after: Duration) {
    let reading = async {
        let mut answer = up.http.serve(request, &ConnectionInfo::default()).await;
        for _ in 0..pieces {
            if answer.frame().await.is_none() {
                return;
            }
        }
        // Stop reading, but keep the response open.
        std::future::pending().await
    };
    // This client only ties up the node's resources, so the result is ignored.
    let _ = timeout(disconnect_after, reading).await;
}

/// Returns a push request whose body never ends.
fn stalled(rng: &mut SimRng) -> Request<Body> {
    let mut begun = br#"{"streams":[{"stream":{"app":"never"},"values":[["1",""#.to_vec();
    begun.resize(begun.len() + usize::try_from(rng.log_uniform(1, 256 << 10)).expect("small"), b'x');
    let piece = Ok::<_, Infallible>(Bytes::from(begun));
    let body = Body::from_stream(stream::iter([piece]).chain(stream::pending()));
    let request = Request::post("/loki/api/v1/push").header("content-type", "application/json");
    request.body(body).expect("a well-formed request")
}

/// Returns a query that is slow or has a large response.
fn heavy(rng: &mut SimRng) -> Request<Body> {
    let query: &str = rng.pick::<&str>(&EXPENSIVE_QUERIES);
    let uri = format!("/loki/api/v1/query_range?query={}&{}&limit=5000&step=60s", escape(query), range());
    Request::get(uri).body(Body::empty()).expect("a well-formed request")
}
