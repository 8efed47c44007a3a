//! Usage queries and the accumulation of their results.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::ops::Range;

use api::{ApiError, Code};
use model::BasinName;
use serde::{Deserialize, Serialize};

use super::meter::{Meter, MeterScope, UsageKey};

/// A query for usage counts. It is sent between nodes as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MeterQuery {
    /// The account or basin to query, or `None` for all basins.
    pub scope: Option<MeterScope>,
    /// The data to return.
    pub selection: MeterSelection,
    /// Start of the range, inclusive, in seconds since the Unix epoch.
    pub start_s: u32,
    /// End of the range, exclusive, in seconds since the Unix epoch.
    pub end_s: u32,
    /// The width of a point in seconds.
    pub step_s: NonZeroU32,
}

/// The data that a query returns.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum MeterSelection {
    /// The time series of these meters.
    Meters(Vec<Meter>),
    /// The names of the basins that had any activity.
    Basins,
}

/// The result of a query.
#[derive(Debug, Default)]
pub struct UsageSeries {
    points: BTreeMap<Meter, BTreeMap<u32, u64>>,
    points_count: usize,
    basins: BTreeSet<BasinName>,
}

impl MeterQuery {
    /// Returns the minutes that start within the range.
    #[must_use]
    pub const fn minutes(&self) -> Range<u32> {
        self.start_s.div_ceil(60)..self.end_s.div_ceil(60)
    }

    /// Returns true if the query covers `scope`.
    #[must_use]
    pub(crate) fn matches_scope(&self, scope: &MeterScope) -> bool {
        self.scope.as_ref().is_none_or(|queried_scope| queried_scope == scope)
    }
}

impl UsageSeries {
    /// Adds a count to the result if it matches the query.
    ///
    /// # Errors
    /// 422 if the result has too many points.
    pub fn add(&mut self, query: &MeterQuery, (minute, scope, meter): &UsageKey, value: u64) -> Result<(), ApiError> {
        if !query.matches_scope(scope) {
            return Ok(());
        }
        match (&query.selection, scope) {
            (MeterSelection::Basins, MeterScope::Account) => {}
            // Stored bytes are recorded without any client request, so they do not make a basin active.
            (MeterSelection::Basins, MeterScope::Basin(_)) if *meter == Meter::STORED => {}
            (MeterSelection::Basins, MeterScope::Basin(name)) => {
                if !self.basins.contains(name) {
                    self.count_point()?;
                    self.basins.insert(name.clone());
                }
            }
            (MeterSelection::Meters(meters), _) if meters.contains(meter) => {
                let at_s = minute * 60 / query.step_s * query.step_s.get();
                let points = self.points.entry(*meter).or_default();
                if let Some(point) = points.get_mut(&at_s) {
                    *point = meter.combine(*point, value);
                } else {
                    points.insert(at_s, value);
                    self.count_point()?;
                }
            }
            (MeterSelection::Meters(_), _) => {}
        }
        Ok(())
    }

    fn count_point(&mut self) -> Result<(), ApiError> {
        self.points_count += 1;
        if self.points_count > POINTS_MAX {
            return Err(too_many_points_error());
        }
        Ok(())
    }

    /// Returns the points of a meter in time order.
    #[must_use]
    pub fn points(&self, meter: Meter) -> Vec<(u32, u64)> {
        self.points.get(&meter).into_iter().flatten().map(|(at_s, n)| (*at_s, *n)).collect()
    }

    /// Returns the result as entries that can be merged into another result of the same query.
    pub(crate) fn entries<'a>(&'a self, query: &'a MeterQuery) -> impl Iterator<Item = (UsageKey, u64)> + 'a {
        let first = query.minutes().start;
        let points = self.points.iter().flat_map(|(meter, points)| points.iter().map(move |point| (*meter, point)));
        let points = points.map(move |(meter, (at_s, n))| {
            // A point may start before the range.
            ((first.max(at_s / 60), query.scope.clone().unwrap_or(MeterScope::Account), meter), *n)
        });
        let basin = move |name: &BasinName| ((first, MeterScope::Basin(name.clone()), Meter::READ_UNARY), 1);
        points.chain(self.basins.iter().map(basin))
    }

    /// Returns the active basins in name order.
    #[must_use]
    pub fn into_basins(self) -> Vec<BasinName> {
        self.basins.into_iter().collect()
    }
}

/// Returns the error for a result with too many points.
pub(super) fn too_many_points_error() -> ApiError {
    let message = "the result would have more than 200000 points; request a shorter range or a longer interval";
    ApiError::new(Code::Invalid, message)
}

/// Maximum points in a result, which is then a few megabytes of text.
pub(super) const POINTS_MAX: usize = 200_000;
