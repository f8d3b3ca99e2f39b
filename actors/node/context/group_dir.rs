//! Serializes the blocking jobs that use the directory of one Raft group.
//!
//! A group's lock is created once and survives actor restarts, so jobs of an old incarnation never overlap with those of the next. A queued
//! job occupies no thread; otherwise one busy directory could block a whole pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use millpond_core::id::ShardId;
use millpond_core::storage::disk::Disk;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::context::messages::ReplicaMessage;
use crate::runtime::env::{Env, ThreadPoolKind};
use crate::runtime::supervision::{ActorError, SelfRef, on_panic};

/// The queue that serializes file work in one Raft group's directory. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct GroupDirQueue(Arc<tokio::sync::Mutex<()>>);

/// The file job queues of all Raft groups. They live as long as the node, so they also survive restarts of a supervisor. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct GroupDirQueues(Arc<Mutex<BTreeMap<ShardId, GroupDirQueue>>>);

impl GroupDirQueues {
    /// Returns the file job queue of a Raft group, creating it on first use.
    pub fn of(&self, shard: ShardId) -> GroupDirQueue {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(shard).or_default().clone()
    }
}

impl GroupDirQueue {
    /// Runs `work` on a thread pool and sends the result to the waiting replica, like [`Self::run_for`]. If the job panics, the replica
    /// stops, because it would otherwise wait forever.
    pub fn run(
        &self,
        env: &Env,
        pool: ThreadPoolKind,
        waiting: &SelfRef<ReplicaMessage>,
        what: &'static str,
        work: impl FnOnce() -> ReplicaMessage + Send + 'static,
    ) {
        let waiting = waiting.clone();
        self.enqueue(env, pool, Box::new(move || run_and_reply(&waiting, ReplicaMessage::WorkPanicked(what), work)));
    }

    /// Like [`Self::run`], but awaits `input` first. The directory stays locked meanwhile, so later jobs cannot overtake this one.
    pub fn run_after<T: Send + 'static>(
        &self,
        env: &Env,
        pool: ThreadPoolKind,
        waiting: &SelfRef<ReplicaMessage>,
        what: &'static str,
        input: impl Future<Output = T> + Send + 'static,
        work: impl FnOnce(T) -> ReplicaMessage + Send + 'static,
    ) {
        let (env, waiting, dir) = (env.clone(), waiting.clone(), Arc::clone(&self.0));
        let at_once = Arc::clone(&dir).try_lock_owned();
        waiting.clone().spawn(async move {
            let alone = if let Ok(alone) = at_once { alone } else { dir.lock_owned().await };
            let input = input.await;
            let job = move || run_and_reply(&waiting, ReplicaMessage::WorkPanicked(what), || work(input));
            run_locked(&env, pool, alone, Box::new(job));
        });
    }

    /// Runs `work` on a worker thread and sends the result, or `panicked`, to the waiting actor. If that actor has stopped or restarted,
    /// the job is skipped or its result is dropped: a restarted actor rereads the directory and schedules the remaining work.
    pub fn run_for<M: Send + 'static>(
        &self,
        env: &Env,
        waiting: &SelfRef<M>,
        panicked: M,
        work: impl FnOnce() -> M + Send + 'static,
    ) {
        let waiting = waiting.clone();
        self.enqueue(env, ThreadPoolKind::Files, Box::new(move || run_and_reply(&waiting, panicked, work)));
    }

    /// Runs `work` on a worker thread and returns its result. Also fails if it panicked, or if the waiting actor
    /// stopped or restarted before it began.
    pub async fn run_and_wait<M: Send + 'static, T: Send + 'static, E: Into<ActorError> + Send + 'static>(
        &self,
        env: &Env,
        waiting: &SelfRef<M>,
        work: impl FnOnce(&dyn Disk) -> Result<T, E> + Send + 'static,
    ) -> Result<T, ActorError> {
        let (waiting, disk) = (waiting.clone(), Arc::clone(&env.disk));
        let (done, outcome) = oneshot::channel();
        let job = move || {
            if waiting.is_current() {
                // The caller may have stopped waiting.
                let _ = done.send(waiting.track(|| work(&*disk)));
            }
        };
        self.enqueue(env, ThreadPoolKind::Files, Box::new(job));
        outcome.await.map_err(|_| "a file operation panicked")?.map_err(Into::into)
    }

    /// Queues a job for the Raft group's directory. Jobs reach the thread pool one at a time, in arrival order.
    #[expect(
        clippy::disallowed_methods,
        reason = "the task only waits for the lock, and the job reports its own panic"
    )]
    fn enqueue(&self, env: &Env, pool: ThreadPoolKind, work: Box<dyn FnOnce() + Send>) {
        let dir = Arc::clone(&self.0);
        match Arc::clone(&dir).try_lock_owned() {
            Ok(alone) => run_locked(env, pool, alone, work),
            Err(_) => {
                let env = env.clone();
                tokio::spawn(async move { run_locked(&env, pool, dir.lock_owned().await, work) });
            }
        }
    }
}

fn run_locked(env: &Env, pool: ThreadPoolKind, alone: OwnedMutexGuard<()>, work: Box<dyn FnOnce() + Send>) {
    let job = move || {
        work();
        drop(alone);
    };
    env.blocking.run(pool, Box::new(job));
}

fn run_and_reply<M: Send + 'static>(waiting: &SelfRef<M>, panicked: M, work: impl FnOnce() -> M) {
    let _guard = on_panic({
        let waiting = waiting.clone();
        move || drop(waiting.cast(panicked))
    });
    if waiting.is_current() {
        let _ = waiting.cast(waiting.track(work));
    }
}
