//! Pushes, queries and tails records, and sends `tracing` events.
//!
//! ```text
//! cargo run -p millpond-client --features tracing --example quickstart -- http://127.0.0.1:3100
//! ```
//!
//! For a secured cluster, set `MILLPOND_TOKEN_FILE` and `MILLPOND_AUTHORITY`. The token needs the roles `write` and `read`.

use std::env;
use std::time::{Duration, SystemTime};

use millpond_client::{Client, Error, Record};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let mut builder = Client::builder(env::args().skip(1));
    if let Some(path) = env::var_os("MILLPOND_TOKEN_FILE") {
        builder = builder.token_file(path);
    }
    if let Some(path) = env::var_os("MILLPOND_AUTHORITY") {
        builder = builder.ca_file(path);
    }
    let client = builder.build()?;

    let (layer, _guard) = client.tracing_layer("quickstart").start()?;
    tracing_subscriber::registry().with(layer.with_filter(LevelFilter::INFO)).init();

    let start = SystemTime::now();
    let paid = |order: u32| Record::new("paid").label("service_name", "quickstart").field("order", order);
    client.push(&[paid(17), paid(18)]).await?;

    let mut found = client.query(r#"{service_name="quickstart"} |= "paid""#, start..start + Duration::from_secs(60));
    while let Some(record) = found.next().await? {
        println!("query: {} {:?}", record.line, record.fields);
    }

    let count = r#"sum(count_over_time({service_name="quickstart"} |= "paid" [1m]))"#;
    for series in client.query_instant(count, SystemTime::now() + Duration::from_secs(1)).await? {
        println!("count: {}", series.samples[0].value);
    }

    let mut tail = client.tail(r#"{service_name="quickstart"}"#).await?;
    tracing::info_span!("checkout", user = "ann").in_scope(|| tracing::warn!(order = 19, "card declined"));
    let record = tail.next().await?;
    println!("tail: {} {:?}", record.line, record.fields);

    // The guard sends this one before the program ends.
    tracing::info!("done");
    Ok(())
}
