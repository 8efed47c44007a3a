//! S2's metric sets, computed from the usage meters.

use std::num::NonZeroU32;

use api::ApiError;
use api::usage::{AccountSet, BasinSet, Interval, Metric, MetricSet, StreamSet, Unit, UsageQuery};
use model::config::MeteredClass::{Express, Native, Standard};
use model::token::{AccessTarget, Operation};
use model::{BasinName, Failure, StreamName};
use node::service::{Caller, Services};
use node::usage::meter::{MeterScope, minute_now};
use node::usage::query::{MeterQuery, MeterSelection, UsageSeries};
use node::usage::{Meter, storage};

/// Returns a metric set of the account.
///
/// # Errors
/// This and the following functions return the errors of [`UsageQuery::parse`] and of the usage query.
pub(crate) async fn account(Caller { services, access }: Caller<'_>, query: &str) -> Result<Vec<Metric>, ApiError> {
    if let Some(ids) = api::usage::parse_token_activity(query)? {
        return Caller { services, access }.token_activity(ids);
    }
    let query = UsageQuery::<AccountSet>::parse(query, now_s())?;
    match query.set {
        AccountSet::ActiveBasins => {
            let basins =
                services.usage_client.run_query(meter_query(&query, None, MeterSelection::Basins)).await?.into_basins();
            // Omit basins outside the token's scope.
            let is_visible = |basin: &BasinName| access.permits(Operation::AccountMetrics, AccessTarget::basin(basin));
            let values = basins.iter().filter(|basin| is_visible(basin)).map(ToString::to_string).collect();
            Ok(vec![Metric::Label { name: "active_basins", values }])
        }
        AccountSet::AccountOps => operation_series(services, &query, MeterScope::Account).await,
        // A self-hosted server has no billing.
        AccountSet::EstimatedBillableUsage => {
            let interval = query.interval;
            Ok(vec![Metric::Accumulation { name: "total", unit: Unit::Usd, interval, values: Vec::new() }])
        }
    }
}

/// Returns a metric set of a basin. An unknown basin yields empty metrics, not an error, because it may have been
/// deleted.
pub(crate) async fn basin(caller: Caller<'_>, name: BasinName, query: &str) -> Result<Vec<Metric>, ApiError> {
    let query = UsageQuery::<BasinSet>::parse(query, now_s())?;
    let services = caller.services;
    let scope = MeterScope::Basin(name.clone());
    let rows: &[(&str, Unit, Meter)] = match query.set {
        BasinSet::Storage => return basin_storage(caller, name, &query).await,
        BasinSet::BasinOps => return operation_series(services, &query, scope).await,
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
    Ok(rows.iter().map(|(name, unit, meter)| accumulation(&series, name, *unit, query.interval, *meter)).collect())
}

/// Returns a metric set of a stream. No storage history is kept per stream, so there is at most one point, for the
/// current minute.
pub(crate) async fn stream(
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

/// Returns the recorded hourly storage of a basin. The current hour uses the live size if that is larger.
async fn basin_storage(
    caller: Caller<'_>,
    name: BasinName,
    query: &UsageQuery<BasinSet>,
) -> Result<Vec<Metric>, ApiError> {
    let services = caller.services;
    let minute = minute_now();
    let basin = services.router.basins().get(&name);
    let scope = MeterScope::Basin(name);
    let request = meter_query(query, Some(scope.clone()), MeterSelection::Meters(vec![Meter::STORED]));
    let mut series = services.usage_client.run_query(request.clone()).await?;
    if let Some(basin) = basin.filter(|_| request.minutes().contains(&minute)) {
        let bytes = storage::basin_bytes(caller.shard_client(), &services.router, basin.id).await?;
        series.add(&request, &(minute, scope, Meter::STORED), bytes)?;
    }
    Ok(vec![storage_gauge(series.points(Meter::STORED))])
}

fn storage_gauge(points: Vec<(u32, u64)>) -> Metric {
    Metric::Gauge { name: "metered_size", unit: Unit::Bytes, values: floats(points) }
}

/// Returns one series for each operation that was used in the range.
async fn operation_series<S: MetricSet>(
    services: &Services,
    query: &UsageQuery<S>,
    scope: MeterScope,
) -> Result<Vec<Metric>, ApiError> {
    let selection = MeterSelection::Meters(Meter::operations().collect());
    let series = services.usage_client.run_query(meter_query(query, Some(scope), selection)).await?;
    let used = Meter::operations().filter(|meter| !series.points(*meter).is_empty());
    Ok(used.map(|meter| accumulation(&series, meter.name(), Unit::Operations, query.interval, meter)).collect())
}

fn meter_query<S: MetricSet>(
    query: &UsageQuery<S>,
    scope: Option<MeterScope>,
    selection: MeterSelection,
) -> MeterQuery {
    let step_s = NonZeroU32::new(query.interval.secs()).expect("an interval is at least one second");
    MeterQuery { scope, selection, start_s: query.start_s, end_s: query.end_s, step_s }
}

fn accumulation(series: &UsageSeries, name: &'static str, unit: Unit, interval: Interval, meter: Meter) -> Metric {
    Metric::Accumulation { name, unit, interval, values: floats(series.points(meter)) }
}

#[expect(clippy::cast_precision_loss, reason = "the API uses f64, which is exact up to 2^53")]
fn floats(points: Vec<(u32, u64)>) -> Vec<(u32, f64)> {
    points.into_iter().map(|(at_s, n)| (at_s, n as f64)).collect()
}

fn now_s() -> u32 {
    // Use the end of the current minute, so that range checks have up to a minute of slack.
    minute_now().saturating_mul(60).saturating_add(59)
}
