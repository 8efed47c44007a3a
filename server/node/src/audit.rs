//! The audit log: administrative changes, denied requests and failed authentications (docs/guides/audit-log.md,
//! docs/contributors/design/access.md#the-audit-log).
//!
//! Any thread can record an event without waiting. Like the server log, the records go to bounded queues that belong to
//! the process. The first worker appends them to one stream per [`AuditStream`], so a flood of one kind never displaces
//! another.
//!
//! The streams are in a basin that no directory lists. Only reads resolve its name, so no request can change them.
//! Each holder's rate of changes is limited instead, and only the operator's settings remove records.

pub(crate) mod attempts;
mod change_rate;
pub(crate) mod queue;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;
use std::{fmt, io};

use api::admin::OffsetChange;
use api::json::rfc3339;
use model::{BasinInfo, BasinName, Failure, Holder, NodeId, Operation, Unavailable};
use registry::store::NO_BASIN;
use serde_json::{Value, json};
use telemetry::clock::now_ms;
use telemetry::metrics::catalog;
use telemetry::metrics::page::MetricsPage;
use tokio::sync::Notify;
use tokio_rustls::rustls;

use self::attempts::{Attempt, AttemptWindow};
use self::change_rate::ChangeRate;
use self::queue::RecordQueue;

/// The name of the basin with the audit log. Clients cannot create a basin with this name.
pub const BASIN: &str = "millrace-audit";
/// The retention of the audit log unless `audit-retention` is set: 90 days.
pub(crate) const RETENTION_DEFAULT: model::RetentionPolicy = model::RetentionPolicy::AgeSecs(90 * 86_400);

/// A request that was refused for lack of a permission.
pub struct Denial<'a> {
    /// The client's principal.
    pub principal: &'a str,
    /// The holder towards whose share its records count.
    pub holder: Holder,
    /// The operation that it lacks.
    pub operation: &'a str,
    /// A description of the resource.
    pub resource: &'a str,
    /// The client's address, if it is known.
    pub source: Option<IpAddr>,
}

/// An administrative change that has been requested.
///
/// If it is dropped unfinished, it is recorded with an unknown outcome. A client can therefore not hide a change by
/// disconnecting before the response.
#[must_use]
pub struct Change {
    /// One JSON object for each resource that the change affects. Empty once the change is finished.
    records: Vec<Value>,
    holder: Holder,
    /// The bytes that were charged to the holder's rate of changes.
    charged_bytes: usize,
}

/// The streams of the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuditStream {
    Changes,
    Denials,
    AuthenticationFailures,
}

/// The fields that identify the records of this process.
struct Origin {
    node: NodeId,
    started_at_ms: u64,
    records_count: AtomicU64,
}

/// Set if the audit log is enabled.
static ORIGIN: OnceLock<Origin> = OnceLock::new();
static CHANGE_RATE: OnceLock<ChangeRate> = OnceLock::new();
/// The time before which the operator wants all records removed, in Unix milliseconds.
static TRIM_BEFORE_MS: AtomicU64 = AtomicU64::new(0);
static TRIM_REQUESTED: Notify = Notify::const_new();
static CHANGES: RecordQueue = RecordQueue::new(CHANGES_QUEUE_BYTES_MAX);
static DENIALS: RecordQueue = RecordQueue::new(ATTEMPTS_QUEUE_BYTES_MAX);
static FAILURES: RecordQueue = RecordQueue::new(ATTEMPTS_QUEUE_BYTES_MAX);
static DENIALS_WINDOW: AttemptWindow = AttemptWindow::new();
static FAILURES_WINDOW: AttemptWindow = AttemptWindow::new();

/// Starts recording events. Until then, only denials are written, and only to the server log.
pub(crate) fn enable(node: NodeId, change_bytes_per_second: u64) {
    CHANGE_RATE.get_or_init(|| ChangeRate::new(change_bytes_per_second));
    ORIGIN.get_or_init(|| Origin { node, started_at_ms: now_ms(), records_count: AtomicU64::new(0) });
}

/// Returns true if events are recorded.
#[must_use]
pub fn is_enabled() -> bool {
    ORIGIN.get().is_some()
}

/// Starts the removal of the records from before `time_ms` (Unix milliseconds). Only the settings may cause this.
pub fn request_trim(time_ms: u64) {
    TRIM_BEFORE_MS.store(time_ms, Ordering::Release);
    TRIM_REQUESTED.notify_one();
}

/// Waits for [`request_trim`], and returns its time.
pub(crate) async fn trim_requested() -> u64 {
    TRIM_REQUESTED.notified().await;
    TRIM_BEFORE_MS.load(Ordering::Acquire)
}

/// Returns the basin with the audit log. No other basin has its ID.
pub(crate) fn basin() -> Arc<BasinInfo> {
    let name = BasinName::try_from(BASIN).expect("a valid name");
    Arc::new(BasinInfo::new(NO_BASIN, name, 0))
}

/// Returns true for a read of the audit log, which needs `read-audit-log` instead of `operations`.
#[must_use]
pub(crate) fn is_read(operations: &[Operation], basin: &BasinName) -> bool {
    matches!(operations, [Operation::Read | Operation::CheckTail]) && basin.as_str() == BASIN
}

/// Records a denial. It also goes to the server log, unless it repeats a recent one or its principal has had many.
pub fn denied(&Denial { principal, holder, operation, resource, source }: &Denial<'_>) {
    let attempt = Attempt { holder, ..Attempt::new(Some(principal), source, operation, resource) };
    if DENIALS_WINDOW.count(attempt, now_ms()) {
        let source = source.map(tracing::field::display);
        tracing::warn!(principal, operation, resource, source, "request denied");
    }
}

/// Records that a client of `protocol` could not authenticate. `reason` must not contain any part of a credential.
pub fn authentication_failed(protocol: &'static str, reason: &str, source: Option<IpAddr>) {
    if is_enabled() {
        FAILURES_WINDOW.count(Attempt::new(None, source, protocol, reason), now_ms());
    }
}

/// Records a failed TLS handshake, if the cause is the client's certificate.
pub fn handshake_failed(protocol: &'static str, error: &io::Error, source: Option<IpAddr>) {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    if matches!(cause, Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented)) {
        let reason = "the client certificate is missing, invalid, expired, or not signed by a trusted authority";
        authentication_failed(protocol, reason, source);
    }
}

/// Records that a client reads data for a backup. A backup has many requests, so only a principal's first in each
/// minute becomes a record.
pub fn backup_read(principal: Option<&str>, source: Option<IpAddr>) {
    static RECORDED: Mutex<BTreeSet<(u64, String)>> = Mutex::new(BTreeSet::new());
    let minute = now_ms() / 60_000;
    let mut recorded = RECORDED.lock().unwrap_or_else(PoisonError::into_inner);
    recorded.retain(|(at, _)| *at == minute);
    if is_enabled() && recorded.insert((minute, principal.unwrap_or_default().to_owned())) {
        Change::new("backup", vec![json!({})]).by(principal, source).finish(true);
    }
}

/// Writes the metrics of the audit log.
///
/// # Errors
/// Fails if the page cannot be written.
pub fn collect(page: &mut MetricsPage<'_>) -> fmt::Result {
    let lost: u64 = AuditStream::ALL.iter().map(|stream| stream.queue().lost_total()).sum();
    page.single(&catalog::AUDIT_RECORDS_LOST_TOTAL, lost)
}

impl Change {
    /// Starts a change of the resources that the JSON objects in `resources` describe. They must contain no secret.
    pub fn new(operation: &str, mut resources: Vec<Value>) -> Self {
        for record in &mut resources {
            record["operation"] = operation.into();
        }
        Self { records: resources, holder: Holder::ANONYMOUS, charged_bytes: 0 }
    }

    /// Starts a reset of a consumer group's offsets. Its operation is an ordinary commit, so it needs its own record.
    pub fn offset_reset(basin: &str, group: &str, partitions: &[OffsetChange]) -> Self {
        let resource = json!({ "basin": basin, "group": group, "details": { "partitions": partitions } });
        Self::new("reset-offsets", vec![resource])
    }

    /// Names the client that requests the change.
    pub fn by(mut self, principal: Option<&str>, source: Option<IpAddr>) -> Self {
        for record in &mut self.records {
            record["principal"] = json!(principal);
            record["source"] = json!(source.map(|address| address.to_canonical()));
        }
        self
    }

    /// Charges the change to the rate of `holder`. Call this before the change starts.
    ///
    /// # Errors
    /// 429 `rate_limited` if the holder has exceeded its rate. The change must then not be made.
    pub fn admit(mut self, holder: Holder) -> Result<Self, Failure> {
        let Some(rate) = CHANGE_RATE.get() else { return Ok(self) };
        let bytes_of = |record: &Value| record.to_string().len().min(RECORD_BYTES_MAX) + LATER_FIELDS_BYTES;
        let bytes = self.records.iter().map(bytes_of).sum();
        if let Err(wait) = rate.charge(holder, bytes, Instant::now()) {
            self.finish(false);
            let retry_after_ms = u32::try_from(wait.as_millis() + 1).unwrap_or(u32::MAX);
            return Err(Unavailable::TooManyChanges { retry_after_ms }.into());
        }
        self.holder = holder;
        self.charged_bytes = bytes;
        Ok(self)
    }

    /// Sets the details of the change, such as the configuration that it has resulted in.
    pub(crate) fn with_details(mut self, details: &Value) -> Self {
        for record in &mut self.records {
            record["details"] = details.clone();
        }
        self
    }

    /// Records the change if it was applied, and otherwise forgets it.
    pub fn finish(mut self, is_applied: bool) {
        if is_applied {
            self.record("applied");
        } else if let Some(rate) = CHANGE_RATE.get() {
            rate.refund(self.holder, self.charged_bytes);
        }
        self.records.clear();
    }

    fn record(&mut self, outcome: &str) {
        for mut record in self.records.drain(..) {
            record["outcome"] = outcome.into();
            AuditStream::Changes.push(record, self.holder, now_ms());
        }
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        self.record("unknown");
    }
}

impl AuditStream {
    pub(crate) const ALL: [Self; 3] = [Self::Changes, Self::Denials, Self::AuthenticationFailures];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Changes => "changes",
            Self::Denials => "denials",
            Self::AuthenticationFailures => "authentication-failures",
        }
    }

    /// Returns the records that have not been appended yet.
    pub(crate) fn queue(self) -> &'static RecordQueue {
        match self {
            Self::Changes => &CHANGES,
            Self::Denials => &DENIALS,
            Self::AuthenticationFailures => &FAILURES,
        }
    }

    /// Returns the attempts that have not become records yet, or `None` for the stream of changes.
    pub(crate) fn window(self) -> Option<&'static AttemptWindow> {
        match self {
            Self::Changes => None,
            Self::Denials => Some(&DENIALS_WINDOW),
            Self::AuthenticationFailures => Some(&FAILURES_WINDOW),
        }
    }

    /// Turns the attempts in the stream's window into records, and returns their number.
    pub(crate) fn close_window(self) -> usize {
        let attempts = self.window().map(AttemptWindow::take).unwrap_or_default();
        for (Attempt { principal, holder, source, action, detail }, tally) in &attempts {
            let count = tally.count;
            let record = if self == Self::Denials {
                json!({
                    "principal": principal, "source": source, "operation": action, "resource": detail, "count": count,
                })
            } else {
                json!({ "source": source, "protocol": action, "reason": detail, "count": count })
            };
            self.push(record, *holder, tally.first_at_ms);
        }
        attempts.len()
    }

    /// Adds the common fields to a JSON object, and queues it. Does nothing unless the audit log is enabled.
    pub(crate) fn push(self, mut record: Value, holder: Holder, time_ms: u64) {
        let Some(Origin { node, started_at_ms, records_count }) = ORIGIN.get() else { return };
        record["time"] = rfc3339(time_ms).into();
        record["node"] = node.to_string().into();
        record["id"] = format!("{node}-{started_at_ms}-{}", records_count.fetch_add(1, Ordering::Relaxed)).into();
        let mut text = record.to_string();
        if text.len() > RECORD_BYTES_MAX {
            record["details"] = "omitted because of their size".into();
            text = record.to_string();
        }
        self.queue().push(text, holder);
    }
}

/// A larger record loses its `details`. Its other fields are names, whose lengths are bounded.
const RECORD_BYTES_MAX: usize = 64 << 10;
/// An allowance for the fields that a record gets after its change was admitted.
const LATER_FIELDS_BYTES: usize = 256;
/// Room for about 30,000 changes while their stream cannot be written. Later ones are lost and counted.
const CHANGES_QUEUE_BYTES_MAX: usize = 8 << 20;
/// Room for at least a quarter of an hour of typical attempts. Later ones are lost and counted.
const ATTEMPTS_QUEUE_BYTES_MAX: usize = 512 << 10;
