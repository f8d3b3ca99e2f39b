//! Serializes the blocking jobs that use the directory of one Raft group.
//!
//! A group's lock is created once and survives actor restarts, so jobs of an old incarnation never overlap with those of the next. A queued
//! job occupies no thread; otherwise one busy directory could block a whole pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use millpond::id::ShardId;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::env::{Env, Lane, on_panic};
use crate::messages::ReplicaMessage;
use crate::supervision::Own;

/// The job queue of one group's directory. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Folder(Arc<tokio::sync::Mutex<()>>);

/// The job queues of all groups. They live as long as the node, so they also survive restarts of a supervisor. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Folders(Arc<Mutex<BTreeMap<ShardId, Folder>>>);

impl Folders {
    /// Returns the queue of a group, creating it on first use.
    pub fn of(&self, shard: ShardId) -> Folder {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(shard).or_default().clone()
    }
}

impl Folder {
    /// Runs `work` on a thread pool and sends the result to the waiting replica, like [`Self::run_for`]. If the job panics, the replica
    /// stops, because it would otherwise wait forever.
    pub fn run(
        &self,
        env: &Env,
        lane: Lane,
        waiting: &Own<ReplicaMessage>,
        what: &'static str,
        work: impl FnOnce() -> ReplicaMessage + Send + 'static,
    ) {
        let waiting = waiting.clone();
        self.alone(env, lane, move || tell(&waiting, ReplicaMessage::WorkPanicked(what), work));
    }

    /// Like [`Self::run`], but awaits `input` first. The job holds the lock meanwhile, so later jobs cannot overtake it.
    pub fn run_after<T: Send + 'static>(
        &self,
        env: &Env,
        lane: Lane,
        waiting: &Own<ReplicaMessage>,
        what: &'static str,
        input: impl Future<Output = T> + Send + 'static,
        work: impl FnOnce(T) -> ReplicaMessage + Send + 'static,
    ) {
        let (env, waiting, folder) = (env.clone(), waiting.clone(), Arc::clone(&self.0));
        let at_once = Arc::clone(&folder).try_lock_owned();
        tokio::spawn(async move {
            let alone = if let Ok(alone) = at_once { alone } else { folder.lock_owned().await };
            let input = input.await;
            hand_over(&env, lane, alone, move || tell(&waiting, ReplicaMessage::WorkPanicked(what), || work(input)));
        });
    }

    /// Runs `work` on a worker thread and sends the result, or `panicked`, to the waiting actor incarnation. If that incarnation has ended,
    /// the job is skipped or its result is dropped: the next incarnation rereads the directory and schedules the remaining work.
    pub fn run_for<M: Send + 'static>(
        &self,
        env: &Env,
        waiting: &Own<M>,
        panicked: M,
        work: impl FnOnce() -> M + Send + 'static,
    ) {
        let waiting = waiting.clone();
        self.alone(env, Lane::Files, move || tell(&waiting, panicked, work));
    }

    /// Runs `work` on a worker thread and returns its result, or `None` if it panicked or the waiting incarnation ended before it began.
    pub async fn turn<M: Send + 'static, T: Send + 'static>(
        &self,
        env: &Env,
        waiting: &Own<M>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let waiting = waiting.clone();
        let (done, outcome) = oneshot::channel();
        self.alone(env, Lane::Files, move || {
            if waiting.is_current() {
                // The caller may have stopped waiting.
                let _ = done.send(work());
            }
        });
        outcome.await.ok()
    }

    /// Queues a job for the directory. Jobs reach the pool one at a time, in arrival order.
    fn alone(&self, env: &Env, lane: Lane, work: impl FnOnce() + Send + 'static) {
        let folder = Arc::clone(&self.0);
        match Arc::clone(&folder).try_lock_owned() {
            Ok(alone) => hand_over(env, lane, alone, work),
            Err(_) => {
                let env = env.clone();
                tokio::spawn(async move { hand_over(&env, lane, folder.lock_owned().await, work) });
            }
        }
    }
}

fn hand_over(env: &Env, lane: Lane, alone: OwnedMutexGuard<()>, work: impl FnOnce() + Send + 'static) {
    let job = move || {
        work();
        drop(alone);
    };
    env.blocking.run(lane, Box::new(job));
}

fn tell<M: Send + 'static>(waiting: &Own<M>, panicked: M, work: impl FnOnce() -> M) {
    let _guard = on_panic({
        let waiting = waiting.clone();
        move || drop(waiting.cast(panicked))
    });
    if waiting.is_current() {
        let _ = waiting.cast(work());
    }
}
