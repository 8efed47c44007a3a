//! S2's metric sets, computed from the usage meters.

use std::num::NonZeroU32;
use std::rc::Rc;

use api::ApiError;
use api::usage::{AccountSet, BasinSet, Interval, Metric, MetricSet, StreamSet, Unit, UsageQuery};
use model::config::MeteredClass::{Express, Native, Standard};
use model::token::{AccessTarget, Operation};
use model::{BasinName, Failure, StreamName};
use node::auth::Access;
use node::offload::{JobQueue, offload};
use node::service::Caller;
use node::shard_client::SharedQueue;
use node::usage::meter::{MeterScope, minute_now};
use node::usage::query::{MeterQuery, MeterSelection, UsageSeries};
use node::usage::{Meter, storage};
use node::worker::Worker;
use telemetry::task;

/// Returns a metric set of the account, a basin or a stream as JSON.
///
/// # Errors
/// This and the following functions return the errors of [`UsageQuery::parse`] and of the usage query.
pub(crate) async fn report(
    worker: Rc<Worker>,
    access: Access,
    basin_name: Option<BasinName>,
    stream_name: Option<StreamName>,
    query: String,
) -> Result<String, ApiError> {
    // The shards are queried without the place, so that a stalled one does not block the holder's other reports.
    let caller = Caller { services: &worker.services, access: &access };
    let live = match (&basin_name, stream_name) {
        (None, _) => None,
        (Some(name), None) => live_storage(caller, name, &query).await?,
        (Some(basin_name), Some(name)) => {
            let metrics = stream(caller, basin_name, name, &query).await?;
            return Ok(api::usage::response(&metrics));
        }
    };
    let place = worker.services.shard_client.place_in(SharedQueue::Usage, access.holder()).await;
    // A query that has been queued cannot be cancelled, so it keeps its place even if the client leaves.
    let task = task::spawn("usage report", async move {
        let _place = place;
        let caller = Caller { services: &worker.services, access: &access };
        let metrics = match basin_name {
            None => account(caller, &query).await?,
            Some(name) => basin(caller, name, &query, live).await?,
        };
        Ok(offload(job_queue(caller), move || api::usage::response(&metrics)).await)
    });
    task.await.expect("a query does not panic")
}

/// Returns a metric set of the account.
async fn account(caller: Caller<'_>, query: &str) -> Result<Vec<Metric>, ApiError> {
    if let Some(ids) = api::usage::parse_token_activity(query)? {
        return caller.token_activity(ids);
    }
    let query = UsageQuery::<AccountSet>::parse(query, now_s())?;
    match query.set {
        AccountSet::ActiveBasins => {
            let series =
                caller.services.usage_client.run_query(meter_query(&query, None, MeterSelection::Basins)).await?;
            // Omit basins outside the token's scope.
            let access = caller.access.clone();
            let is_visible =
                move |basin: &BasinName| access.permits(Operation::AccountMetrics, AccessTarget::basin(basin));
            let select = move || series.into_basins().into_iter().filter(is_visible).map(|it| it.to_string()).collect();
            let values = offload(job_queue(caller), select).await;
            Ok(vec![Metric::Label { name: "active_basins", values }])
        }
        AccountSet::AccountOps => operation_series(caller, &query, MeterScope::Account).await,
        // A self-hosted server has no billing.
        AccountSet::EstimatedBillableUsage => {
            let interval = query.interval;
            Ok(vec![Metric::Accumulation { name: "total", unit: Unit::Usd, interval, values: Vec::new() }])
        }
    }
}

/// Returns a metric set of a basin. An unknown basin yields empty metrics, not an error, because it may have been
/// deleted.
async fn basin(
    caller: Caller<'_>,
    name: BasinName,
    query: &str,
    live: Option<LiveStorage>,
) -> Result<Vec<Metric>, ApiError> {
    let query = UsageQuery::<BasinSet>::parse(query, now_s())?;
    let services = caller.services;
    let scope = MeterScope::Basin(name.clone());
    let rows: &[(&str, Unit, Meter)] = match query.set {
        BasinSet::Storage => return basin_storage(caller, name, &query, live).await,
        BasinSet::BasinOps => return operation_series(caller, &query, scope).await,
        BasinSet::AppendOps => &[
            ("standard", Unit::Operations, Meter::append_ops(Standard)),
            ("express", Unit::Operations, Meter::append_ops(Express)),
            ("native", Unit::Operations, Meter::append_ops(Native)),
        ],
        BasinSet::AppendThroughput => &[
            ("standard", Unit::Bytes, Meter::append_bytes(Standard)),
            ("express", Unit::Bytes, Meter::append_bytes(Express)),
            ("native", Unit::Bytes, Meter::append_bytes(Native)),
        ],
        BasinSet::ReadOps => {
            &[("streaming", Unit::Operations, Meter::READ_STREAMING), ("unary", Unit::Operations, Meter::READ_UNARY)]
        }
        BasinSet::ReadThroughput => &[("read", Unit::Bytes, Meter::READ_BYTES)],
    };
    let selection = MeterSelection::Meters(rows.iter().map(|(_, _, meter)| *meter).collect());
    let series = services.usage_client.run_query(meter_query(&query, Some(scope), selection)).await?;
    Ok(accumulations(caller, series, rows.to_vec(), query.interval).await)
}

/// Returns a metric set of a stream. No storage history is kept per stream, so there is at most one point, for the
/// current minute.
async fn stream(
    caller: Caller<'_>,
    basin: &BasinName,
    stream: StreamName,
    query: &str,
) -> Result<Vec<Metric>, ApiError> {
    let query = UsageQuery::<StreamSet>::parse(query, now_s())?;
    let services = caller.services;
    match query.set {
        StreamSet::Storage => {
            let minute = minute_now();
            let request = meter_query(&query, None, MeterSelection::Meters(vec![Meter::STORED]));
            let mut points = Vec::new();
            if let Some(basin) = services.router.basins().get(basin).filter(|_| request.minutes().contains(&minute)) {
                match storage::stream_bytes(caller.shard_client(), &services.router, &basin, stream).await {
                    Ok(bytes) => points.push((minute * 60, bytes)),
                    // As for basins, a missing stream is not an error, because it may have been deleted.
                    Err(Failure::Rejected(_)) => {}
                    Err(failure) => return Err(failure.into()),
                }
            }
            Ok(vec![storage_gauge(points)])
        }
    }
}

/// The size of a basin in the current minute.
#[derive(Clone, Copy)]
struct LiveStorage {
    minute: u32,
    bytes: u64,
}

/// Returns the current size of a basin, if it exists and `query` covers that size.
async fn live_storage(caller: Caller<'_>, name: &BasinName, query: &str) -> Result<Option<LiveStorage>, ApiError> {
    let query = UsageQuery::<BasinSet>::parse(query, now_s())?;
    let services = caller.services;
    let minute = minute_now();
    let request = meter_query(&query, None, MeterSelection::Meters(vec![Meter::STORED]));
    let is_covered = matches!(query.set, BasinSet::Storage) && request.minutes().contains(&minute);
    let Some(basin) = services.router.basins().get(name).filter(|_| is_covered) else { return Ok(None) };
    let bytes = storage::basin_bytes(caller.shard_client(), &services.router, basin.id).await?;
    Ok(Some(LiveStorage { minute, bytes }))
}

/// Returns the recorded hourly storage of a basin. The current hour uses the live size if that is larger.
async fn basin_storage(
    caller: Caller<'_>,
    name: BasinName,
    query: &UsageQuery<BasinSet>,
    live: Option<LiveStorage>,
) -> Result<Vec<Metric>, ApiError> {
    let services = caller.services;
    let scope = MeterScope::Basin(name);
    let request = meter_query(query, Some(scope.clone()), MeterSelection::Meters(vec![Meter::STORED]));
    let mut series = services.usage_client.run_query(request.clone()).await?;
    if let Some(LiveStorage { minute, bytes }) = live {
        series.add(&request, &(minute, scope, Meter::STORED), bytes)?;
    }
    Ok(vec![storage_gauge(series.points(Meter::STORED))])
}

fn storage_gauge(points: Vec<(u32, u64)>) -> Metric {
    Metric::Gauge { name: "metered_size", unit: Unit::Bytes, values: floats(points) }
}

/// Returns one series for each operation that was used in the range.
async fn operation_series<S: MetricSet>(
    caller: Caller<'_>,
    query: &UsageQuery<S>,
    scope: MeterScope,
) -> Result<Vec<Metric>, ApiError> {
    let selection = MeterSelection::Meters(Meter::operations().collect());
    let series = caller.services.usage_client.run_query(meter_query(query, Some(scope), selection)).await?;
    let rows = Meter::operations().map(|meter| (meter.name(), Unit::Operations, meter)).collect();
    let mut metrics = accumulations(caller, series, rows, query.interval).await;
    metrics.retain(|metric| matches!(metric, Metric::Accumulation { values, .. } if !values.is_empty()));
    Ok(metrics)
}

fn meter_query<S: MetricSet>(
    query: &UsageQuery<S>,
    scope: Option<MeterScope>,
    selection: MeterSelection,
) -> MeterQuery {
    let step_s = NonZeroU32::new(query.interval.secs()).expect("an interval is at least one second");
    MeterQuery { scope, selection, start_s: query.start_s, end_s: query.end_s, step_s }
}

/// Returns a metric for each name, unit and meter in `rows`.
async fn accumulations(
    caller: Caller<'_>,
    series: UsageSeries,
    rows: Vec<(&'static str, Unit, Meter)>,
    interval: Interval,
) -> Vec<Metric> {
    let metric =
        move |(name, unit, meter)| Metric::Accumulation { name, unit, interval, values: floats(series.points(meter)) };
    offload(job_queue(caller), move || rows.into_iter().map(metric).collect()).await
}

fn job_queue(caller: Caller<'_>) -> JobQueue {
    JobQueue::Responses(caller.access.holder())
}

#[expect(clippy::cast_precision_loss, reason = "the API uses f64, which is exact up to 2^53")]
fn floats(points: Vec<(u32, u64)>) -> Vec<(u32, f64)> {
    points.into_iter().map(|(at_s, n)| (at_s, n as f64)).collect()
}

fn now_s() -> u32 {
    // Use the end of the current minute, so that range checks have up to a minute of slack.
    minute_now().saturating_mul(60).saturating_add(59)
}
