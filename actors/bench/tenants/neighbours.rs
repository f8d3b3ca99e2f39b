//! Tenants that stay within the documented limits, and do what costs the cluster most. Each is its own tenant.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use hyper::Method;
use millpond_actors::runtime::host::system::now;
use millpond_api::rules::{ALERTS_PATH, RULER_PATH};
use millpond_client::http::{Client, HttpResponse};
use millpond_core::random::SeededRng;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

/// It compiles to over half a MiB.
const COSTLY_PATTERN: &str = "^(.{200}).*";
const DELETE_PATH: &str = "/loki/api/v1/delete";
/// How long a neighbour waits after a response, as a script with retries or an open web page would.
const PAUSE: Duration = Duration::from_secs(1);
const ALERT_READERS: usize = 10;
const OPEN_DELETES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Neighbour {
    /// Sends ten times its rate limit
    Rate,
    /// Stores groups with large regular expressions, while ten readers list its 2,000 alerts
    Rules,
    /// Has 20 large delete requests open, and creates and cancels another
    Deletes,
    /// Sends long lines on which its redaction pattern takes quadratic time
    Pipeline,
    /// Has 32 match rules whose webhook is down
    Webhook,
}

/// One tenant's access to one node.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) client: &'a Client,
    pub(super) url: &'a str,
    pub(super) tenant: &'a str,
}

impl Caller<'_> {
    pub(super) async fn send(self, method: Method, path: &str, body: String) -> Result<HttpResponse> {
        let kind = if path == DELETE_PATH { "application/x-www-form-urlencoded" } else { "application/json" };
        let headers = [("x-scope-orgid", self.tenant), ("content-type", kind)];
        Ok(self.client.request(method, &format!("{}{path}", self.url), &headers, body.into()).await?)
    }

    pub(super) async fn put_group(self, name: &str, interval: &str, rules: Vec<Value>) -> Result<HttpResponse> {
        let group = json!({"name": name, "interval": interval, "rules": rules});
        self.send(Method::POST, &format!("{RULER_PATH}/bench"), group.to_string()).await
    }

    pub(super) async fn push(self, lines: impl Iterator<Item = String>) -> Result<HttpResponse> {
        let values: Vec<_> = (now()..).zip(lines).map(|(at, line)| json!([at.to_string(), line])).collect();
        let body = json!({"streams": [{"stream": {"service_name": "api"}, "values": values}]});
        self.send(Method::POST, "/loki/api/v1/push", body.to_string()).await
    }

    /// Cancels the oldest delete request. Returns false if there is none.
    async fn cancel_delete(self) -> Result<bool> {
        let listed: Value = serde_json::from_slice(&self.send(Method::GET, DELETE_PATH, String::new()).await?.body)?;
        let Some(id) = listed[0]["request_id"].as_str() else { return Ok(false) };
        accepted(&self.send(Method::DELETE, &format!("{DELETE_PATH}?request_id={id}"), String::new()).await?)
            .map(|()| true)
    }

    async fn delete(self, rng: &mut SeededRng) -> Result<HttpResponse> {
        let words: Vec<_> = (0..300).map(|_| format!("{:016x}", rng.next_u64())).collect();
        let query = format!("{{service_name=`api`}} |~ `(?i){}`", words.join("|"));
        let query: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        self.send(Method::POST, DELETE_PATH, format!("start=0000000000&query={query}")).await
    }
}

pub(super) fn accepted(response: &HttpResponse) -> Result<()> {
    ensure!(response.status.is_success(), "{}: {}", response.status, response.text());
    Ok(())
}

impl Neighbour {
    pub(super) fn tenant(self) -> &'static str {
        match self {
            Self::Rate => "greedy",
            Self::Rules => "rules",
            Self::Deletes => "deletes",
            Self::Pipeline => "pipeline",
            Self::Webhook => "webhook",
        }
    }

    /// Stores its objects.
    pub(super) async fn prepare(self, caller: Caller<'_>) -> Result<()> {
        match self {
            Self::Rate => Ok(()),
            Self::Rules => {
                accepted(&caller.push((0..400).map(|user| format!("user={user}"))).await?)?;
                let expr = "sum by (user) (count_over_time({service_name=`api`} | logfmt [1h]))";
                let rule = json!({"alert": "Each", "expr": expr, "annotations": {"summary": "x".repeat(1_000)}});
                accepted(&caller.put_group("alerts", "5s", vec![rule; 5]).await?)
            }
            Self::Deletes => {
                // Those that its memory has no room for are refused.
                let mut rng = SeededRng::new(1);
                accepted(&caller.delete(&mut rng).await?)?;
                for _ in 1..OPEN_DELETES {
                    caller.delete(&mut rng).await?;
                }
                Ok(())
            }
            Self::Pipeline => {
                let pipeline = "[[stages]]\nkind = 'redact'\npatterns = ['\\S+@\\S+|\\d{4}']".to_owned();
                accepted(&caller.send(Method::PUT, "/api/v1/pipeline", pipeline).await?)
            }
            Self::Webhook => {
                let rule = json!({"alert": "Denied", "expr": "{service_name=`api`} | logfmt", "by": ["session"]});
                accepted(&caller.put_group("denied", "1s", vec![rule; 32]).await?)
            }
        }
    }

    /// Removes what would go on working in the background.
    pub(super) async fn leave(self, caller: Caller<'_>) -> Result<()> {
        while caller.cancel_delete().await? {}
        caller.send(Method::DELETE, &format!("{RULER_PATH}/bench"), String::new()).await.map(drop)
    }

    /// Works for `length`, and waits for its last responses. They may be refusals.
    pub(super) async fn disturb(self, caller: Caller<'_>, length: Duration) -> Result<()> {
        let (began, clients) = (Instant::now(), if self == Self::Rules { 1 + ALERT_READERS } else { 1 });
        let run = async |client: usize| {
            let mut rng = SeededRng::new(now().cast_unsigned());
            sleep(PAUSE.mul_f64(client as f64 / clients as f64)).await;
            while began.elapsed() < length {
                self.act(caller, client, &mut rng).await?;
                sleep(PAUSE).await;
            }
            Ok::<_, anyhow::Error>(())
        };
        try_join_all((0..clients).map(run)).await.map(drop)
    }

    async fn act(self, caller: Caller<'_>, client: usize, rng: &mut SeededRng) -> Result<()> {
        match self {
            Self::Rate => unreachable!("it sends at a fixed rate"),
            Self::Rules if client > 0 => accepted(&caller.send(Method::GET, ALERTS_PATH, String::new()).await?),
            Self::Rules => {
                let summary = format!("{{{{ reReplaceAll `{COSTLY_PATTERN}` `$1` $labels.msg }}}}");
                let rule = json!({"alert": "Long", "expr": "vector(0) > 1", "annotations": {"summary": summary}});
                caller.put_group("patterns", "1h", vec![rule; 1_000]).await.map(drop)
            }
            Self::Deletes => {
                caller.cancel_delete().await?;
                caller.delete(rng).await.map(drop)
            }
            Self::Pipeline => {
                let push = || caller.push(std::iter::repeat_n("1234,".repeat(40_000), 5));
                tokio::try_join!(push(), push()).map(drop)
            }
            Self::Webhook => {
                let line = |_| (0..75).fold("session=".to_owned(), |line, _| format!("{line}{:016x}", rng.next_u64()));
                accepted(&caller.push((0..60).map(line).collect::<Vec<_>>().into_iter()).await?)
            }
        }
    }
}
