//! A [`Member`] that the session, the commits and the handlers share, and the wake-ups between those tasks.

use std::sync::Mutex;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::jobs::Job;
use super::member::Member;
use crate::runtime::lock;

/// A member behind a lock.
#[derive(Debug, Default)]
pub(super) struct SharedMember {
    member: Mutex<Member>,
    on_session_over: Notify,
    on_report_due: Notify,
    on_commit_due: Notify,
    on_work: Notify,
}

impl SharedMember {
    pub(super) fn new(member: Member) -> Self {
        Self { member: Mutex::new(member), ..Self::default() }
    }

    /// Applies `change`, and wakes the tasks that then have something to do.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Member) -> T) -> T {
        let mut member = lock(&self.member);
        let result = change(&mut member);
        let wakeups = [
            (member.is_session_over(), &self.on_session_over),
            (member.is_report_due(), &self.on_report_due),
            (member.take_commit_due(), &self.on_commit_due),
            (member.has_work(), &self.on_work),
        ];
        drop(member);
        for (is_due, task) in wakeups {
            if is_due {
                task.notify_one();
            }
        }
        result
    }

    /// Waits until the current session must be replaced.
    pub(super) async fn session_over(&self) {
        while !lock(&self.member).is_session_over() {
            self.on_session_over.notified().await;
        }
    }

    /// Waits until a report should be sent early.
    pub(super) async fn report_due(&self) {
        while !lock(&self.member).is_report_due() {
            self.on_report_due.notified().await;
        }
    }

    /// Waits until a commit should be sent early.
    pub(super) async fn commit_due(&self) {
        self.on_commit_due.notified().await;
    }

    /// Waits for a job, and starts it. Returns `None` once the member is stopping.
    ///
    /// An update wakes only one of the waiting tasks. That task's own update wakes the next, if work remains.
    pub(super) async fn next_job(&self) -> Option<Job> {
        loop {
            let (job, is_stopping) = self.update(|member| (member.start_job(Instant::now()), member.is_stopping()));
            if job.is_some() || is_stopping {
                return job;
            }
            self.on_work.notified().await;
        }
    }
}
