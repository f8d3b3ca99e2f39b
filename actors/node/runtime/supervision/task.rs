//! Ties background tasks to the actor that started them. Clippy bans other ways to start a task.

use futures_util::future::{BoxFuture, FutureExt as _};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Actor, ActorAddress, ActorError, ChildSpec, RestartPolicy, SelfRef};

/// A task that is aborted on drop, and so ends with the actor state that holds it.
#[derive(Debug)]
pub struct AbortOnDrop(pub JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns a guard that calls `then` if it is dropped during a panic. Work on a worker thread has no supervisor, so its caller would
/// otherwise never be notified.
pub fn on_panic(then: impl FnOnce()) -> impl Drop {
    struct OnPanic<F: FnOnce()>(Option<F>);
    impl<F: FnOnce()> Drop for OnPanic<F> {
        fn drop(&mut self) {
            if std::thread::panicking()
                && let Some(then) = self.0.take()
            {
                then();
            }
        }
    }
    OnPanic(Some(then))
}

/// Starts a task that serves one connection or request. Its panic drops the socket or the reply, which the other side notices. No actor fails,
/// so that one bad request cannot exhaust a restart budget.
#[expect(clippy::disallowed_methods, reason = "the client or peer notices a panic")]
pub fn spawn_for_request<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// It is not generic, because tokio compiles its large task machinery once for each type of future.
#[expect(clippy::disallowed_methods, reason = "this is what supervises a task")]
fn spawn_guarded(runtime: &Handle, guard: Box<dyn Send>, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    runtime.spawn(async move {
        let _guard = guard;
        task.await;
    })
}

/// The message type of an actor that consists of tasks.
#[derive(Debug)]
pub enum NoMessage {}

impl<M: Send + 'static> SelfRef<M> {
    /// Starts a task whose panic fails this actor. It runs until it ends or is aborted.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.spawn_on(&Handle::current(), task)
    }

    /// Like [`Self::spawn`], on the threads of `runtime`.
    pub fn spawn_on(&self, runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        spawn_guarded(runtime, Box::new(self.fail_on_panic()), task.boxed())
    }

    /// Like [`Self::spawn`], for a task that ends with the state that holds it.
    pub fn spawn_task(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortOnDrop {
        AbortOnDrop(self.spawn(task))
    }

    /// Like [`Self::spawn`], and sends the task's result to this incarnation unless that has ended.
    pub fn cast_when(&self, task: impl Future<Output = M> + Send + 'static) -> JoinHandle<()> {
        let myself = self.clone();
        self.spawn(async move { drop(myself.cast(task.await)) })
    }

    /// Sends a message whenever a value changes, until this incarnation ends.
    pub fn cast_on_change<T: Send + Sync + 'static>(&self, mut value: watch::Receiver<T>, message: fn() -> M) {
        let myself = self.clone();
        self.spawn(async move { while value.changed().await.is_ok() && myself.cast(message()).is_ok() {} });
    }

    /// Runs blocking work on the calling thread. If it does not end, the tree shows this actor as stalled.
    pub fn track<T>(&self, work: impl FnOnce() -> T) -> T {
        let jobs = &self.counters().jobs;
        jobs.begin();
        let _guard = on_panic(|| jobs.end());
        let outcome = work();
        jobs.end();
        outcome
    }

    /// Returns a job for a worker thread that is tracked, sends its result to this incarnation, and fails it if it panics.
    pub fn job(&self, work: impl FnOnce() -> M + Send + 'static) -> Box<dyn FnOnce() + Send> {
        let myself = self.clone();
        Box::new(move || {
            let _guard = myself.fail_on_panic();
            drop(myself.cast(myself.track(work)));
        })
    }
}

struct TaskActor {
    _task: AbortOnDrop,
}

impl Actor for TaskActor {
    type Message = NoMessage;
    type Arguments = Box<dyn FnOnce(SelfRef<NoMessage>) -> BoxFuture<'static, ()> + Send>;

    async fn pre_start(myself: &SelfRef<NoMessage>, task: Self::Arguments) -> Result<Self, ActorError> {
        Ok(Self { _task: myself.spawn_task(task(myself.clone())) })
    }

    async fn handle(&mut self, _: &SelfRef<NoMessage>, message: NoMessage) -> Result<(), ActorError> {
        match message {}
    }
}

impl ChildSpec {
    /// Describes a child that runs the future of `task` in each incarnation.
    pub fn task<T: Future<Output = ()> + Send + 'static>(
        address: &ActorAddress<NoMessage>,
        restart: RestartPolicy,
        task: impl Fn(SelfRef<NoMessage>) -> T + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::new::<TaskActor>(address, restart, move || {
            let task = task.clone();
            Box::new(move |myself| task(myself).boxed())
        })
    }
}
