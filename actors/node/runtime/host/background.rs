//! Makes sealing and compaction give way to the write path, for as long as they keep up with ingest.
//!
//! A write passes through dozens of short steps on different threads. If seals occupy every core, each step waits for the end of a seal's
//! time slice. So a background job stays off one core, and runs at the lowest priority on the others.
//!
//! A thread at the lowest priority makes almost no progress on a busy host, so the priority is restored at a deadline. Linux allows that
//! only with `CAP_SYS_NICE` or a sufficient `RLIMIT_NICE`. Without either, the priority is never lowered.

use millpond_core::limits;
use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::{CpuSet, Pid, gettid, sched_getaffinity, sched_setaffinity};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The nice value of the lowest priority.
const NICE_MAX: i32 = 19;

/// Decides on which cores and at which priority the threads of background jobs run.
#[derive(Debug)]
pub(super) struct BackgroundScheduler {
    /// Whether this process may raise a thread's priority again after lowering it.
    may_renice: bool,
    /// Until this time, background jobs run like all other work.
    urgent_until: watch::Sender<Instant>,
}

impl BackgroundScheduler {
    pub(super) fn start() -> std::io::Result<Self> {
        // The probe has its own thread, because a failure leaves the thread at a lower priority.
        let probe = std::thread::Builder::new().spawn(|| {
            let (thread, nice) = (Some(gettid()), getpriority_process(None)?);
            setpriority_process(thread, nice + 1)?;
            setpriority_process(thread, nice)
        })?;
        let may_renice = probe.join().is_ok_and(|outcome| outcome.is_ok());
        Ok(Self { may_renice, urgent_until: watch::Sender::new(Instant::now()) })
    }

    /// Lets running jobs, and those that start within `limits::SEALING_URGENT_FOR`, use every core at normal priority.
    pub(super) fn expedite(&self) {
        self.urgent_until.send_replace(Instant::now() + limits::SEALING_URGENT_FOR);
    }

    /// Keeps `thread` off one core, and at the lowest priority until `deadline`. Both are undone when the future is dropped, or when it
    /// completes because background jobs have become urgent.
    pub(super) async fn restrict(&self, thread: Pid, deadline: Instant) {
        let mut urgent_until = self.urgent_until.subscribe();
        if Instant::now() < *urgent_until.borrow_and_update() {
            return;
        }
        let _cores = RestrictedCores::apply(thread);
        let priority = self.may_renice.then(|| LoweredPriority::apply(thread));
        if timeout_at(deadline, urgent_until.changed()).await.is_err() {
            drop(priority);
            // The sender is in `self`, so the channel is open.
            let _ = urgent_until.changed().await;
        }
    }
}

/// Keeps a thread off the process's first core. On drop, the thread gets the cores of the thread that created the guard.
struct RestrictedCores {
    thread: Pid,
    normal: CpuSet,
}

impl RestrictedCores {
    /// Returns `None` if the process has only one core, or may not choose its cores.
    fn apply(thread: Pid) -> Option<Self> {
        let normal = sched_getaffinity(None).ok().filter(|cores| cores.count() > 1)?;
        let mut others = normal;
        // Always the first core, so that nodes on the same host leave the same one free.
        others.unset((0..CpuSet::MAX_CPU).find(|core| normal.is_set(*core))?);
        sched_setaffinity(Some(thread), &others).ok()?;
        Some(Self { thread, normal })
    }
}

impl Drop for RestrictedCores {
    fn drop(&mut self) {
        if let Err(error) = sched_setaffinity(Some(self.thread), &self.normal) {
            tracing::debug!(%error, "cannot restore the CPU affinity of a worker thread");
        }
    }
}

/// Keeps a thread at the lowest priority. On drop, the thread gets the priority of the thread that created the guard.
struct LoweredPriority {
    thread: Pid,
    normal: i32,
}

impl LoweredPriority {
    fn apply(thread: Pid) -> Option<Self> {
        // On Linux, each thread has its own nice value.
        let normal = getpriority_process(None).ok()?;
        setpriority_process(Some(thread), NICE_MAX).ok()?;
        Some(Self { thread, normal })
    }
}

impl Drop for LoweredPriority {
    fn drop(&mut self) {
        if let Err(error) = setpriority_process(Some(self.thread), self.normal) {
            tracing::debug!(%error, "cannot restore the priority of a worker thread");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::sync::mpsc;
    use std::task::{Context, Waker};

    use tokio::time::advance;

    use super::*;

    /// Starts a thread that exits when the returned sender is dropped.
    fn idle_thread() -> (Pid, mpsc::Sender<()>) {
        let ((started, thread), (alive, dropped)) = (mpsc::channel(), mpsc::channel());
        std::thread::spawn(move || {
            started.send(gettid()).unwrap();
            dropped.recv().unwrap_err();
        });
        (thread.recv().unwrap(), alive)
    }

    /// Returns a thread's number of cores and its nice value.
    fn scheduling(thread: Pid) -> (u32, i32) {
        (sched_getaffinity(Some(thread)).unwrap().count(), getpriority_process(Some(thread)).unwrap())
    }

    /// Returns what [`scheduling`] should return for a restricted thread on this host.
    fn restricted(scheduler: &BackgroundScheduler) -> (u32, i32) {
        let (cores, nice) = scheduling(gettid());
        ((cores - 1).max(1), if scheduler.may_renice { NICE_MAX } else { nice })
    }

    fn is_pending(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    fn deadline() -> Instant {
        Instant::now() + limits::SEALING_LOW_PRIORITY_MAX
    }

    #[tokio::test(start_paused = true)]
    async fn a_thread_is_restricted_only_while_its_job_runs() {
        let (scheduler, (thread, _alive)) = (BackgroundScheduler::start().unwrap(), idle_thread());
        let normal = scheduling(thread);
        let mut job = Box::pin(scheduler.restrict(thread, deadline()));
        assert!(is_pending(job.as_mut()));
        assert_eq!(scheduling(thread), restricted(&scheduler));
        assert_eq!(scheduling(gettid()), normal, "other threads are unaffected");
        drop(job);
        assert_eq!(scheduling(thread), normal);
    }

    #[tokio::test(start_paused = true)]
    async fn an_overdue_job_regains_its_priority_but_stays_off_one_core() {
        let (scheduler, (thread, _alive)) = (BackgroundScheduler::start().unwrap(), idle_thread());
        let (_, nice) = scheduling(thread);
        let mut job = pin!(scheduler.restrict(thread, deadline()));
        assert!(is_pending(job.as_mut()));
        advance(2 * limits::SEALING_LOW_PRIORITY_MAX).await;
        assert!(is_pending(job.as_mut()));
        assert_eq!(scheduling(thread), (restricted(&scheduler).0, nice));
    }

    #[tokio::test(start_paused = true)]
    async fn a_priority_that_could_not_be_restored_is_not_lowered() {
        let scheduler = BackgroundScheduler { may_renice: false, ..BackgroundScheduler::start().unwrap() };
        let (thread, _alive) = idle_thread();
        let mut job = pin!(scheduler.restrict(thread, deadline()));
        assert!(is_pending(job.as_mut()));
        assert_eq!(scheduling(thread).1, scheduling(gettid()).1);
    }

    #[tokio::test(start_paused = true)]
    async fn running_and_new_jobs_are_unrestricted_while_sealing_is_urgent() {
        let (scheduler, (thread, _alive)) = (BackgroundScheduler::start().unwrap(), idle_thread());
        let normal = scheduling(thread);
        let mut running = pin!(scheduler.restrict(thread, deadline()));
        assert!(is_pending(running.as_mut()));
        scheduler.expedite();
        assert!(!is_pending(running.as_mut()));
        assert_eq!(scheduling(thread), normal);
        assert!(!is_pending(pin!(scheduler.restrict(thread, deadline()))));

        advance(limits::SEALING_URGENT_FOR).await;
        let mut later = pin!(scheduler.restrict(thread, deadline()));
        assert!(is_pending(later.as_mut()));
        assert_eq!(scheduling(thread), restricted(&scheduler));
    }
}
