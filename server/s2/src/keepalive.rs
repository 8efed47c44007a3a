//! Keepalive comments in server-sent events.
//!
//! A frozen node closes no connection, and HTTP/1.1 has no ping. A client that wants to leave such a node quickly
//! requests a comment at short intervals. Comments need no shard, so they continue while a read waits for the bucket.
//! They stop while the node is cut off from its cluster, so that the client leaves that node too.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use node::memory::chunk::{CHUNK_OVERHEAD_BYTES, ResponseChunk};
use node::memory::{BudgetClient, MemoryCategory};
use node::shard_client::ShardClient;
use tokio::time::{Instant, Sleep, sleep_until};

const COMMENT: Bytes = Bytes::from_static(b":\n\n");
/// The time after which a comment that was withheld is due again. It is short, because the cause may be an election.
const CUT_OFF_DELAY: Duration = Duration::from_millis(100);

/// Limits the time between two chunks of a response.
pub(crate) struct Keepalive {
    interval: Duration,
    due_at: Instant,
    /// Fires at or before `due_at`. It is reset when it fires, and not for every chunk.
    timer: Pin<Box<Sleep>>,
    budget_client: Rc<BudgetClient>,
    shard_client: ShardClient,
}

impl Keepalive {
    pub(crate) fn new(interval: Duration, budget_client: Rc<BudgetClient>, shard_client: &ShardClient) -> Self {
        let due_at = Instant::now() + interval;
        Self {
            interval,
            due_at,
            timer: Box::pin(sleep_until(due_at)),
            budget_client,
            shard_client: shard_client.clone(),
        }
    }

    /// Returns `polled`, or a comment if the session has been pending for the whole interval.
    ///
    /// A session is pending only between events, so a comment never splits one.
    pub(crate) fn fill_gap(
        &mut self,
        polled: Poll<Option<ResponseChunk>>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<ResponseChunk>> {
        let chunk = match polled {
            Poll::Ready(chunk) => chunk,
            Poll::Pending => {
                ready!(self.poll_due(cx));
                let charge = self.budget_client.force_charge(MemoryCategory::Responses, CHUNK_OVERHEAD_BYTES);
                Some(ResponseChunk::new(COMMENT, charge))
            }
        };
        self.due_at = Instant::now() + self.interval;
        Poll::Ready(chunk)
    }

    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            if self.timer.deadline() >= self.due_at {
                if !self.shard_client.is_cut_off() {
                    return Poll::Ready(());
                }
                self.due_at = Instant::now() + CUT_OFF_DELAY;
            }
            self.timer.as_mut().reset(self.due_at);
        }
    }
}
