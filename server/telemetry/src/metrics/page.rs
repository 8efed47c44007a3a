//! Export of metrics in the OpenMetrics text format, through a `prometheus-client` collector.
//!
//! The registry stores no values. On each scrape, a callback reads them from the components that own them.

use std::fmt;
use std::sync::Arc;

use engine::shard::LatencyHistogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::catalog::Metric;

/// The content type of a rendered page.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A renderer of the `/metrics` page.
pub struct Exporter(Arc<Collect>);

type Collect = dyn Fn(&mut MetricsPage<'_>) -> fmt::Result + Send + Sync;
type ShowsSeries = dyn Fn(&[(&str, String)]) -> bool + Send + Sync;

impl Exporter {
    /// Creates an exporter that calls `collect` on each scrape.
    pub fn new(collect: impl Fn(&mut MetricsPage<'_>) -> fmt::Result + Send + Sync + 'static) -> Self {
        Self(Arc::new(collect))
    }

    /// Returns the page with the current values.
    pub fn render(&self) -> String {
        self.render_filtered(|_| true)
    }

    /// Like [`Self::render`], but omits each series whose labels, as pairs of name and value, fail `shows_series`.
    pub fn render_filtered(&self, shows_series: impl Fn(&[(&str, String)]) -> bool + Send + Sync + 'static) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Scrape {
            collect: Arc::clone(&self.0),
            shows_series: Arc::new(shows_series),
        }));
        let mut page = String::new();
        text::encode(&mut page, &registry).expect("writing to a String cannot fail");
        page
    }
}

/// The page of a scrape in progress. Each metric may be written once.
pub struct MetricsPage<'a> {
    encoder: DescriptorEncoder<'a>,
    shows_series: Arc<ShowsSeries>,
}

impl MetricsPage<'_> {
    /// Writes a metric that has no labels.
    pub fn single(&mut self, metric: &Metric<0>, value: impl Into<Sample>) -> fmt::Result {
        value.into().encode(metric.kind, &mut self.describe(metric)?)
    }

    /// Writes a metric with one series for each item, which consists of the label values and the sample.
    ///
    /// A series that names anything in a basin must have the label `basin`. That label, and `stream`, `consumer`
    /// and `consumer_group`, decide who may see it.
    pub fn family<const N: usize>(
        &mut self,
        metric: &Metric<N>,
        series: impl IntoIterator<Item = ([impl ToString; N], impl Into<Sample>)>,
    ) -> fmt::Result {
        let shows_series = Arc::clone(&self.shows_series);
        let mut encoder = self.describe(metric)?;
        for (values, sample) in series {
            let labels: Vec<_> = metric.labels.into_iter().zip(values.map(|value| value.to_string())).collect();
            if shows_series(&labels) {
                sample.into().encode(metric.kind, &mut encoder.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }

    fn describe<const N: usize>(&mut self, metric: &Metric<N>) -> Result<MetricEncoder<'_>, fmt::Error> {
        // The encoder appends `_total` to the samples of a counter.
        let is_counter = matches!(metric.kind, MetricType::Counter);
        let family = metric.name.strip_suffix("_total").filter(|_| is_counter).unwrap_or(metric.name);
        self.encoder.encode_descriptor(family, metric.help, None, metric.kind)
    }
}

/// The value of one series. Its variant must suit the type of the metric.
pub enum Sample {
    /// For a counter or a gauge.
    Unsigned(u64),
    /// For a gauge.
    Signed(i64),
    /// For a counter or a gauge.
    Float(f64),
    /// For a histogram.
    Latencies(Box<LatencyHistogram>),
}

impl Sample {
    fn encode(self, kind: MetricType, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        let is_counter = matches!(kind, MetricType::Counter);
        match self {
            Self::Unsigned(value) if is_counter => encoder.encode_counter::<NoLabelSet, _, u64>(&value, None),
            Self::Float(value) if is_counter => encoder.encode_counter::<NoLabelSet, _, u64>(&value, None),
            Self::Unsigned(value) => encoder.encode_gauge(&value),
            Self::Signed(value) => encoder.encode_gauge(&value),
            Self::Float(value) => encoder.encode_gauge(&value),
            Self::Latencies(histogram) => {
                let buckets: Vec<_> = bucket_bounds().chain([f64::INFINITY]).zip(histogram.buckets).collect();
                let count = histogram.buckets.iter().sum();
                encoder.encode_histogram::<NoLabelSet>(seconds(histogram.sum_us), count, &buckets, None)
            }
        }
    }
}

impl From<u64> for Sample {
    fn from(value: u64) -> Self {
        Self::Unsigned(value)
    }
}

impl From<bool> for Sample {
    fn from(value: bool) -> Self {
        Self::Unsigned(value.into())
    }
}

impl From<i64> for Sample {
    fn from(value: i64) -> Self {
        Self::Signed(value)
    }
}

impl From<f64> for Sample {
    fn from(value: f64) -> Self {
        Self::Float(value)
    }
}

/// Adds up the per-worker or per-shard parts of one histogram.
impl FromIterator<LatencyHistogram> for Sample {
    fn from_iter<I: IntoIterator<Item = LatencyHistogram>>(parts: I) -> Self {
        let mut sum = Box::<LatencyHistogram>::default();
        for part in parts {
            sum.buckets.iter_mut().zip(part.buckets).for_each(|(sum, count)| *sum += count);
            sum.sum_us += part.sum_us;
        }
        Self::Latencies(sum)
    }
}

/// Returns the finite upper bounds of a histogram's buckets, in seconds.
pub(super) fn bucket_bounds() -> impl Iterator<Item = f64> {
    (0..LatencyHistogram::BOUNDED_COUNT).map(|bucket| seconds(10 << bucket))
}

/// Converts microseconds to seconds.
pub(super) fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

/// The collector of one scrape.
struct Scrape {
    collect: Arc<Collect>,
    shows_series: Arc<ShowsSeries>,
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        (self.collect)(&mut MetricsPage { encoder, shows_series: Arc::clone(&self.shows_series) })
    }
}

impl fmt::Debug for Scrape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scrape").finish_non_exhaustive()
    }
}
