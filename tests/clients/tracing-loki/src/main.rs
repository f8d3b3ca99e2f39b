//! Sends events through tracing-loki using its documented setup, and exits once all are delivered.

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let url = tracing_loki::url::Url::parse(&arguments.next().ok_or("missing URL argument")?)?;
    let count: usize = arguments.next().ok_or("missing count argument")?.parse()?;
    let token = arguments.next().ok_or("missing token argument")?;
    let (layer, controller, task) = tracing_loki::builder()
        .label("service_name", "rust-client")?
        .http_header("Authorization", format!("Bearer {token}"))?
        .build_controller_url(url)?;
    tracing_subscriber::registry().with(layer).init();
    let task = tokio::spawn(task);
    for number in 0..count {
        tracing::info!(number, "rust record {number}");
        // The layer drops events when its channel of 512 is full.
        if number % 100 == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }
    controller.shutdown().await;
    task.await?;
    Ok(())
}
