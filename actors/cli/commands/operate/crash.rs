//! `millpond crash`: makes an actor panic, to demonstrate that its supervisor restarts it.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::Args as ClapArgs;
use hyper::{Method, StatusCode};

use crate::commands::{NodesArgs, describe_no_response, no_response_error};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Make an actor panic, to test its supervision
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond crash shard-3/replica
  millpond crash log-writer --node http://127.0.0.1:3102
  millpond tree                                  list the actors, and see the restart and its reason

The node must have been started with `--fault-injection`.

Exit codes: 0 the node accepted the request, 1 it did not."#)]
pub(crate) struct Args {
    /// Actor name as shown by `millpond tree`, such as shard-3/replica
    #[arg(value_name = "ACTOR")]
    actor: String,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    // Do not fail over: an actor with the same name on another node is a different actor.
    let node = args.nodes.urls().into_iter().next().context("no node URL was given")?;
    let url = format!("{node}/api/v1/tree/{}/crash", encode_path_segment(&args.actor));
    let answer = args.nodes.client(REQUEST_TIMEOUT)?.request(Method::POST, &url, &[], Bytes::new()).await;
    let answer = answer.map_err(|error| no_response_error(&[describe_no_response(&node, &error)]))?;
    if answer.status != StatusCode::ACCEPTED {
        bail!("{}", answer.text());
    }
    if args.json {
        say!("{}", serde_json::json!({ "actor": args.actor, "node": node, "crashed": true }))?;
    } else {
        say!("{}", answer.text())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Percent-encodes a name as a single URL path segment.
fn encode_path_segment(name: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    name.bytes().map(|byte| if plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_actor_name_is_encoded_as_one_path_segment() {
        assert_eq!(encode_path_segment("shard-3/replica"), "shard-3%2Freplica");
        assert_eq!(encode_path_segment("a b?#é"), "a%20b%3F%23%C3%A9");
    }
}
