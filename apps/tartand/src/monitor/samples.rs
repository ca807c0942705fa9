//! The metrics that components write during a scrape.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// The values of one scrape. Names are given without the prefix `tartan_`, and counters without the suffix `_total`.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    families: BTreeMap<&'static str, Family>,
    /// The state of [`Samples::total`], which is kept between scrapes: each sum, and the previous values of its parts.
    totals: BTreeMap<String, (u64, BTreeMap<String, u64>)>,
}

#[derive(Debug)]
struct Family {
    help: &'static str,
    series: BTreeMap<Vec<(&'static str, String)>, Value>,
}

#[derive(Debug, Clone, Copy)]
enum Value {
    Gauge(i64),
    FloatGauge(f64),
    Counter(u64),
}

/// The names and values of a series' labels.
type Labels<'a> = &'a [(&'static str, &'a dyn fmt::Display)];

impl Samples {
    /// Writes a gauge. Values with the same name and labels are added up.
    pub(crate) fn gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: Labels<'_>,
        value: impl TryInto<i64>,
    ) {
        self.add(name, help, labels, Value::Gauge(value.try_into().unwrap_or(i64::MAX)));
    }

    /// Writes a gauge that may exceed 64 bits, such as a number of IPv6 addresses.
    pub(crate) fn float_gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: Labels<'_>,
        value: f64,
    ) {
        self.add(name, help, labels, Value::FloatGauge(value));
    }

    pub(crate) fn counter(&mut self, name: &'static str, help: &'static str, labels: Labels<'_>, value: u64) {
        self.add(name, help, labels, Value::Counter(value));
    }

    /// Returns a running total of several counters. It never decreases, even if a counter disappears or restarts from
    /// 0, as happens when an interface is recreated.
    ///
    /// `parts` has the current value of each counter under a unique name, or is `None` if they could not be read.
    pub(crate) fn total(&mut self, key: impl Into<String>, parts: Option<BTreeMap<String, u64>>) -> u64 {
        let (sum, previous) = self.totals.entry(key.into()).or_default();
        if let Some(parts) = parts {
            for (name, value) in &parts {
                *sum += value.checked_sub(previous.get(name).copied().unwrap_or(0)).unwrap_or(*value);
            }
            *previous = parts;
        }
        *sum
    }

    pub(crate) fn clear(&mut self) {
        self.families.clear();
    }

    fn add(&mut self, name: &'static str, help: &'static str, labels: Labels<'_>, value: Value) {
        let family = self.families.entry(name).or_insert(Family { help, series: BTreeMap::new() });
        let labels = labels.iter().map(|(label, value)| (*label, value.to_string())).collect();
        let add = |sum: &mut Value| match (sum, value) {
            (Value::Gauge(sum), Value::Gauge(value)) => *sum = sum.saturating_add(value),
            (Value::FloatGauge(sum), Value::FloatGauge(value)) => *sum += value,
            (sum, value) => *sum = value,
        };
        family.series.entry(labels).and_modify(add).or_insert(value);
    }

    pub(crate) fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, Family { help, series }) in &self.families {
            let is_counter = series.values().any(|value| matches!(value, Value::Counter(_)));
            let kind = if is_counter { MetricType::Counter } else { MetricType::Gauge };
            let mut family = encoder.encode_descriptor(name, &format!("{help}."), None, kind)?;
            match series.first_key_value() {
                Some((labels, value)) if labels.is_empty() => value.encode(family)?,
                _ => series
                    .iter()
                    .try_for_each(|(labels, value)| value.encode(family.encode_family(labels)?))?,
            }
        }
        Ok(())
    }
}

impl Value {
    fn encode(self, encoder: MetricEncoder<'_>) -> fmt::Result {
        match self {
            Value::Gauge(value) => ConstGauge::new(value).encode(encoder),
            Value::FloatGauge(value) => ConstGauge::new(value).encode(encoder),
            Value::Counter(value) => ConstCounter::new(value).encode(encoder),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_keeps_growing_when_parts_disappear_restart_or_cannot_be_read() {
        let mut samples = Samples::default();
        let mut total = |parts: Option<&[(&str, u64)]>| {
            samples.total(
                "x",
                parts.map(|parts| parts.iter().map(|(name, value)| (name.to_string(), *value)).collect()),
            )
        };
        assert_eq!(total(Some(&[("a", 5), ("b", 2)])), 7);
        assert_eq!(total(Some(&[("a", 6)])), 8);
        assert_eq!(total(None), 8);
        assert_eq!(total(Some(&[("a", 1), ("b", 2)])), 11);
    }
}
