//! The agent's supervision tree: a root with a reader and a sender for each spool, and the metrics endpoint.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use futures_util::future::join_all;
use millpond_actors::runtime::host::system::{StopSignals, SystemClock};
use millpond_actors::runtime::supervision::{
    ChildSpec, RestartPolicy, RootExit, SupervisionTreeHandle, SupervisorActor, TreeIdentity, spawn_root,
};
use millpond_base::id::{BootId, NodeId};

use crate::shipper::Shipper;

const ROOT: &str = "agent";

pub struct AgentTree {
    handle: SupervisionTreeHandle,
    children: Vec<ChildSpec>,
    shippers: Vec<Arc<Shipper>>,
    signals: StopSignals,
}

impl AgentTree {
    /// Creates an empty tree. From now on, SIGTERM and SIGINT cause a clean shutdown.
    pub fn new() -> Result<Self> {
        let identity = TreeIdentity { node: NodeId(0), name: ROOT.to_owned(), boot: BootId(0) };
        Ok(Self {
            handle: SupervisionTreeHandle::new(identity, Arc::new(SystemClock), false),
            children: Vec::new(),
            shippers: Vec::new(),
            signals: StopSignals::listen().context("cannot listen for signals")?,
        })
    }

    pub fn handle(&self) -> &SupervisionTreeHandle {
        &self.handle
    }

    /// Adds a shipper's sender and reader. `suffix` makes their names unique. If one of them keeps failing, the process exits.
    pub fn add_shipper(&mut self, suffix: &str, shipper: &Arc<Shipper>) {
        let (sender, reader) = (Arc::clone(shipper), Arc::clone(shipper));
        self.add(&format!("sender{suffix}"), RestartPolicy::VITAL, move || Arc::clone(&sender).send());
        self.add(&format!("reader{suffix}"), RestartPolicy::VITAL, move || Arc::clone(&reader).read());
        self.shippers.push(Arc::clone(shipper));
    }

    pub fn add<T: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &str,
        policy: RestartPolicy,
        task: impl Fn() -> T + Clone + Send + Sync + 'static,
    ) {
        self.children.push(ChildSpec::task(&self.handle.register(name, Some(ROOT)), policy, move |_| task()));
    }

    /// Runs until a signal arrives, and then shuts down. Fails at once if `failure` completes or the supervisor gives up.
    pub async fn run_until(mut self, failure: impl Future<Output = anyhow::Error>) -> Result<()> {
        let address = self.handle.register(ROOT, None);
        let mut root = spawn_root::<SupervisorActor>(&address, self.children).await.map_err(|error| anyhow!(error))?;
        tokio::select! {
            _ = self.signals.next() => {}
            error = failure => return Err(error),
            exit = root.outcome() => match exit {
                RootExit::Failed(reason) => bail!("stopped after repeated failures; the spool is kept: {reason}"),
                RootExit::Stopped => return Ok(()),
            },
        }
        tokio::select! {
            _ = join_all(self.shippers.iter().map(Shipper::shut_down)) => {}
            // A second signal skips the wait.
            _ = self.signals.next() => {}
        }
        root.stop("shutdown");
        root.outcome().await;
        Ok(())
    }
}
