//! A page of metrics: samples in the order in which they are given, as text for scrapers.

use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Metric, Registry};
use std::fmt;

/// Names with values. Values may be anybody's text: they are escaped.
pub(super) type Labels = Vec<(&'static str, String)>;

/// A metric with its samples.
#[derive(Debug)]
struct Series<M>(Vec<(Labels, M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in &self.0 {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }
    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Format of the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    OpenMetrics,
    /// Prometheus' older format, which every tool reads.
    Plain,
}

impl Format {
    /// The format that a scraper accepts.
    pub(super) fn accepted(accept: &str) -> Self {
        if accept.contains("application/openmetrics-text") { Self::OpenMetrics } else { Self::Plain }
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Plain => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// The metrics of one answer.
pub(super) struct Page {
    ours: Registry,
    answers: Registry,
    process: Registry,
}

impl Default for Page {
    fn default() -> Self {
        let [ours, answers, process] = ["starling", "gen_ai_server", "process"].map(Registry::with_prefix);
        Self { ours, answers, process }
    }
}

impl Page {
    /// The metrics that every program has, `process_*`.
    pub(super) fn of_process(&mut self) -> Part<'_> {
        Part(&mut self.process)
    }

    /// Those that OpenTelemetry names for model servers, `gen_ai_server_*`.
    pub(super) fn of_answers(&mut self) -> Part<'_> {
        Part(&mut self.answers)
    }

    /// Starling's own, `starling_*`.
    pub(super) fn ours(&mut self) -> Part<'_> {
        Part(&mut self.ours)
    }

    pub(super) fn text(&self, format: Format) -> Result<String, fmt::Error> {
        let mut text = String::new();
        for registry in [&self.ours, &self.answers, &self.process] {
            encode_registry(&mut text, registry)?;
        }
        match format {
            Format::OpenMetrics => encode_eof(&mut text)?,
            Format::Plain => text = plain(&text),
        }
        Ok(text)
    }
}

/// Metrics with one prefix.
pub(super) struct Part<'a>(&'a mut Registry);

impl Part<'_> {
    /// Adds a metric with its samples, unless it has none.
    pub(super) fn series<M: Metric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, M)>,
    ) {
        let series = Series(samples.into_iter().collect());
        if !series.is_empty() {
            self.0.register(name, help, series);
        }
    }

    pub(super) fn gauges(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, f64)>) {
        self.series(name, help, samples.into_iter().map(|(labels, value)| (labels, ConstGauge::new(value))));
    }

    /// Adds a counter; `name` is without `_total`, which the format adds.
    pub(super) fn counters(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, u64)>) {
        self.series(name, help, samples.into_iter().map(|(labels, value)| (labels, ConstCounter::new(value))));
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.0.register(name, help, ConstGauge::new(value));
    }

    /// Adds a metric that keeps its own values.
    pub(super) fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        if !metric.is_empty() {
            self.0.register(name, help, metric);
        }
    }
}

/// OpenMetrics text in Prometheus' older format, where a counter's head has its whole name.
fn plain(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut help = None;
    for line in text.lines() {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some("HELP"), Some(name), message) => help = Some((name, message.unwrap_or_default())),
            (Some("#"), Some("TYPE"), Some(name), Some(kind)) => {
                let suffix = if kind == "counter" { "_total" } else { "" };
                let kind = if kind == "unknown" { "untyped" } else { kind };
                if let Some((_, message)) = help.take().filter(|(of, _)| *of == name) {
                    out.push_str(&format!("# HELP {name}{suffix} {message}\n"));
                }
                out.push_str(&format!("# TYPE {name}{suffix} {kind}\n"));
            }
            (Some("#"), ..) => {}
            _ => {
                out.push_str(line);
                out.push('\n');
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_have_the_same_samples_and_strangers_text_stays_text() {
        let mut page = Page::default();
        let label = |text: &str| vec![("set", text.to_owned())];
        page.ours().counters("steps", "Steps", [(label("a\"b\\\n# c"), 4)]);
        page.ours().gauge("uptime_seconds", "Time", 1.5);
        page.ours().gauges("reward", "Reward", []);
        page.of_process().gauge("open_fds", "Files", 3.0);
        let sample = "starling_steps_total{set=\"a\\\"b\\\\\\n# c\"} 4\n";
        let open = page.text(Format::OpenMetrics).unwrap();
        assert_eq!(
            open,
            format!(
                "# HELP starling_steps Steps.\n# TYPE starling_steps counter\n{sample}\
                 # HELP starling_uptime_seconds Time.\n# TYPE starling_uptime_seconds gauge\nstarling_uptime_seconds 1.5\n\
                 # HELP process_open_fds Files.\n# TYPE process_open_fds gauge\nprocess_open_fds 3.0\n# EOF\n"
            )
        );
        let plain = page.text(Format::Plain).unwrap();
        let head = "# HELP starling_steps_total Steps.\n# TYPE starling_steps_total counter\n";
        assert!(plain.starts_with(&format!("{head}{sample}# HELP starling_uptime")), "{plain}");
        assert!(!plain.contains("EOF"), "{plain}");
    }

    #[test]
    fn a_scraper_gets_what_it_accepts() {
        assert_eq!(
            Format::accepted("application/openmetrics-text;version=1.0.0,text/plain;q=0.5"),
            Format::OpenMetrics
        );
        assert_eq!(Format::accepted("*/*"), Format::Plain);
    }
}
