//! `millpond tail`: prints records as they are acknowledged, using the node's WebSocket API.

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args as ClapArgs;
use futures_util::StreamExt as _;
use millpond_actors::timestamp;
use serde::Deserialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio_tungstenite::tungstenite::{Error as SocketError, Message};

use super::query::Stream;
use super::search::describe_error_response;
use super::{TenantScopedNodesArgs, TextStyle, no_response_error, now, url_query};

/// Print new records that match a LogQL selector as they arrive
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond tail '{service_name="checkout"}'
  millpond tail '{level="error"} |= "timeout"' --since 10m    start ten minutes ago
  millpond tail '{host="web-1"}' --json | jq .                print one JSON frame per line

Exit codes: 0 stopped with Ctrl-C, 1 the node closed the connection or was unreachable, 2 usage error."#)]
pub(crate) struct Args {
    /// LogQL selector, optionally with line filters
    query: String,
    /// Also print the records from this long before now
    #[arg(long, value_name = "DURATION", value_parser = timestamp::parse_duration)]
    since: Option<Duration>,
    /// Print each WebSocket frame as a line of JSON
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// Print only the text of each line
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

#[derive(Deserialize)]
struct TailWebSocketFrame {
    #[serde(default)]
    streams: Vec<Stream>,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let since = args.since.map_or(0, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX));
    let start = now().saturating_sub(since).to_string();
    let query = url_query(&[("query", &args.query), ("start", &start)]);
    let (mut socket, mut unreachable) = (None, Vec::new());
    let nodes = args.nodes.nodes_with_tenant();
    let credentials = nodes.credentials()?;
    for node in nodes.urls() {
        let url = format!("{}/loki/api/v1/tail{query}", node.replacen("http", "ws", 1));
        match credentials.open_websocket(&url).await {
            Ok((connected, _)) => {
                socket = Some(connected);
                break;
            }
            Err(SocketError::Http(answer)) => {
                let text = answer.body().as_deref().map(String::from_utf8_lossy).unwrap_or_default();
                let said = describe_error_response(&node, answer.status(), text.trim(), Some(&args.query));
                if answer.status().is_client_error() {
                    bail!("{said}");
                }
                unreachable.push(said);
            }
            Err(SocketError::Io(error)) => unreachable.push(format!("{node}: {error}")),
            Err(error) => unreachable.push(format!("{node}: no HTTP response: {error}")),
        }
    }
    let Some(mut socket) = socket else { return Err(no_response_error(&unreachable)) };
    let mut interrupt = signal(SignalKind::interrupt())?;
    let paint = TextStyle::stdout();
    loop {
        let message = tokio::select! {
            message = socket.next() => message,
            _ = interrupt.recv() => return Ok(ExitCode::SUCCESS),
        };
        match message {
            Some(Ok(Message::Text(text))) => show(&text, &args, paint)?,
            Some(Ok(Message::Close(Some(close)))) => {
                bail!("the node closed the connection: {} {}", close.code, close.reason)
            }
            Some(Ok(Message::Close(None))) | None => bail!("the node closed the connection"),
            Some(Ok(Message::Binary(_) | Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
            Some(Err(error)) => return Err(error).context("the connection to the node was lost"),
        }
    }
}

fn show(text: &str, args: &Args, paint: TextStyle) -> Result<()> {
    let mut out = io::stdout().lock();
    if args.json {
        writeln!(out, "{}", text.trim())?;
    } else {
        let frame: TailWebSocketFrame = serde_json::from_str(text).context("unexpected frame from the node")?;
        frame.streams.iter().try_for_each(|stream| stream.write(&mut out, paint, args.raw))?;
    }
    out.flush()?;
    Ok(())
}
