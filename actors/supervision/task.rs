//! Ties background tasks to the actor that started them.

use std::marker::PhantomData;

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

/// The only message of an actor that consists of tasks.
#[derive(Debug)]
pub struct TaskPanicked;

impl SelfRef<TaskPanicked> {
    /// Starts a task whose panic fails this actor.
    pub fn spawn_task(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortOnDrop {
        let myself = self.clone();
        AbortOnDrop(tokio::spawn(async move {
            let _guard = on_panic(|| drop(myself.cast(TaskPanicked)));
            task.await;
        }))
    }
}

struct TaskActor<F>(PhantomData<fn(F)>);

impl<F: FnOnce(&SelfRef<TaskPanicked>) -> AbortOnDrop + Send + 'static> Actor for TaskActor<F> {
    type Message = TaskPanicked;
    type Arguments = F;
    type State = AbortOnDrop;

    async fn pre_start(&self, myself: &SelfRef<TaskPanicked>, start: F) -> Result<AbortOnDrop, ActorError> {
        Ok(start(myself))
    }

    async fn handle(&self, _: &SelfRef<TaskPanicked>, _: TaskPanicked, _: &mut AbortOnDrop) -> Result<(), ActorError> {
        Err("a task panicked".into())
    }
}

impl ChildSpec {
    /// Describes a child that runs the future of `task` in each incarnation.
    pub fn task<T: Future<Output = ()> + Send + 'static>(
        address: &ActorAddress<TaskPanicked>,
        restart: RestartPolicy,
        task: impl Fn(SelfRef<TaskPanicked>) -> T + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::new(address, restart, move || {
            let task = task.clone();
            (TaskActor(PhantomData), move |myself: &SelfRef<TaskPanicked>| myself.spawn_task(task(myself.clone())))
        })
    }
}
