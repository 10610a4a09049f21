//! Sets up logging to standard error and, if an endpoint is configured, trace export over OTLP.
//!
//! Spans have the level `debug`, so without an endpoint they are disabled and cost nothing. Their
//! names are in `kontiki_base::trace::names`.
//!
//! OpenTelemetry's `OTEL_TRACES_SAMPLER` selects which traces are recorded: by default all, except
//! those whose caller is not sampled. Its other variables set the service name, and the collector
//! if no flag does.
//!
//! - `stderr`: keeps a service running while its standard error blocks.
//! - `health`: problems and metrics of the log, the trace export and the process's tasks.
//! - `violations`: logs failed assertions, and aborts on the fatal ones.

mod health;
mod stderr;
mod violations;

use std::fmt::Debug;
use std::io::IsTerminal as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
pub use health::{problems, write_metrics};
use kontiki_base::limits;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider, SpanData, SpanExporter,
};
pub use stderr::{flush, print_line, write_in_background};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::filter::{FilterFn, LevelFilter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer};
pub use violations::handle_invariant_violations;

/// Maximum time that a span is buffered before it is exported.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the process waits on exit for the last spans to be exported.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Flushes buffered spans and stops the export when it is dropped.
pub struct Telemetry(Option<SdkTracerProvider>);

/// Looks up an environment variable. An empty value counts as unset.
type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The [`EnvLookup`] for this process's environment.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The OTLP collector that receives traces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collector {
    endpoint: String,
    /// Whether the endpoint came from `--otlp-endpoint`. If so, an unusable endpoint is fatal.
    /// Otherwise it is only logged, because the `OTEL_*` variables may be meant for other programs.
    from_flag: bool,
}

impl Collector {
    /// Returns the collector in `flag` or else, for a long-running service, the one in
    /// OpenTelemetry's environment variables.
    pub fn find(flag: Option<&str>, is_daemon: bool, lookup: EnvLookup<'_>) -> Option<Self> {
        if let Some(endpoint) = flag {
            return Some(Self {
                endpoint: endpoint.to_owned(),
                from_flag: true,
            });
        }
        let disabled = lookup("OTEL_SDK_DISABLED")
            .is_some_and(|disabled| disabled.eq_ignore_ascii_case("true"))
            || lookup("OTEL_TRACES_EXPORTER").is_some_and(|exporter| exporter != "otlp");
        let endpoint = otlp_env_var("ENDPOINT", lookup).filter(|_| is_daemon && !disabled)?;
        Some(Self {
            endpoint,
            from_flag: false,
        })
    }
}

/// Looks up an OTLP exporter variable, preferring the one for traces over the generic one.
fn otlp_env_var(suffix: &str, lookup: EnvLookup<'_>) -> Option<String> {
    lookup(&format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"))
        .or_else(|| lookup(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
}

/// Starts logging, and exporting traces if there is a collector. In that case it must be called
/// within a Tokio runtime.
pub fn init(
    filter: &str,
    collector: Option<&Collector>,
    service: &str,
    instance: &str,
) -> Result<Telemetry> {
    let Some(collector) = collector else {
        tracing_subscriber::registry()
            .with(log_layer(filter)?)
            .init();
        return Ok(Telemetry(None));
    };
    // Use a temporary subscriber, because the SDK logs problems with its variables while the
    // provider is built.
    let setup_logger = tracing_subscriber::registry().with(log_layer(filter)?);
    let provider = tracing::subscriber::with_default(setup_logger, || {
        tracer_provider(collector, service, instance)
    });
    let (provider, setup_error) = match provider {
        Ok(provider) => (Some(provider), None),
        Err(error) if collector.from_flag => {
            return Err(error.context(format!(
                "cannot use --otlp-endpoint {:?}",
                collector.endpoint
            )));
        }
        Err(error) => (None, Some(error)),
    };
    let traces = provider.as_ref().map(|provider| {
        tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("kontiki"))
            .with_location(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
            .with_filter(FilterFn::new(should_export).with_max_level_hint(LevelFilter::DEBUG))
    });
    tracing_subscriber::registry()
        .with(log_layer(filter)?)
        .with(traces)
        .init();
    if let Some(error) = setup_error {
        tracing::warn!(
            error = format!("{error:#}"),
            "trace export is disabled: cannot use the collector in the OTEL_* environment \
             variables"
        );
    }
    Ok(Telemetry(provider))
}

/// Returns the directives of a log filter that are a single word, but neither a level nor one of
/// Kontiki's modules. They are valid, and would silently turn logging off.
fn mistyped_levels(filter: &str) -> impl Iterator<Item = &str> {
    filter.split(',').map(str::trim).filter(|word| {
        word.chars().all(char::is_alphabetic)
            && word.parse::<LevelFilter>().is_err()
            && *word != "kontiki"
    })
}

fn log_layer<S: Subscriber + for<'a> LookupSpan<'a>>(
    filter: &str,
) -> Result<impl Layer<S> + use<S>> {
    for word in mistyped_levels(filter) {
        print_line(&format!(
            "warning: {word:?} in --log is not a level (error, warn, info, debug or trace), so it \
             only enables the messages of a module with that name"
        ));
    }
    let filter = EnvFilter::try_new(filter).with_context(|| {
        format!("invalid --log filter {filter:?}; try `info` or `kontiki_store=debug`")
    })?;
    Ok(tracing_subscriber::fmt::layer()
        .with_writer(|| stderr::Stderr)
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal())
        .with_filter(filter))
}

fn tracer_provider(
    collector: &Collector,
    service: &str,
    instance: &str,
) -> Result<SdkTracerProvider> {
    let protocol = otlp_env_var("PROTOCOL", &env_var)
        .filter(|protocol| !collector.from_flag && protocol != "grpc");
    if let Some(protocol) = protocol {
        bail!("OTEL_EXPORTER_OTLP_PROTOCOL is {protocol}, but only grpc is supported");
    }
    let mut exporter = opentelemetry_otlp::SpanExporter::builder()
        .with_tonic()
        .with_endpoint(&collector.endpoint);
    if !collector.endpoint.starts_with("http://") {
        exporter = exporter.with_tls_config(tls_config(&env_var)?);
    }
    let exporter = LoggingExporter {
        inner: exporter.build()?,
        endpoint: collector.endpoint.clone(),
        lost_spans: AtomicUsize::new(0),
    };
    let batches = BatchConfigBuilder::default()
        .with_scheduled_delay(EXPORT_INTERVAL)
        .with_max_queue_size(limits::MAX_QUEUED_SPANS)
        .build();
    let processor = BatchSpanProcessor::builder(exporter)
        .with_batch_config(batches)
        .build();
    Ok(SdkTracerProvider::builder()
        .with_span_processor(processor)
        .with_resource(build_resource(service, instance, &env_var))
        .build())
}

/// Builds the TLS configuration from OpenTelemetry's certificate variables, which its Rust library
/// does not read itself.
fn tls_config(lookup: EnvLookup<'_>) -> Result<ClientTlsConfig> {
    let read = |suffix: &str| {
        let Some(path) = otlp_env_var(suffix, lookup) else {
            return Ok(None);
        };
        kontiki_proto::settings_file::read_pem(&path)
            .map(Some)
            .with_context(|| format!("OTEL_EXPORTER_OTLP_{suffix}: cannot read {path}"))
    };
    let tls = ClientTlsConfig::new();
    let tls = match read("CERTIFICATE")? {
        Some(ca) => tls.ca_certificate(Certificate::from_pem(ca)),
        None => tls.with_native_roots(),
    };
    Ok(match read("CLIENT_CERTIFICATE")?.zip(read("CLIENT_KEY")?) {
        Some((cert, key)) => tls.identity(Identity::from_pem(cert, key)),
        None => tls,
    })
}

/// Returns the resource attributes of this process. Environment variables override the defaults.
fn build_resource(service: &str, instance: &str, lookup: EnvLookup<'_>) -> Resource {
    let base = Resource::builder_empty()
        .with_service_name(service.to_owned())
        .with_attributes([
            KeyValue::new("service.instance.id", instance.to_owned()),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        ]);
    let builder = base.with_detectors(&[
        Box::new(TelemetryResourceDetector),
        Box::new(EnvResourceDetector::new()),
    ]);
    match lookup("OTEL_SERVICE_NAME") {
        Some(name) => builder.with_service_name(name).build(),
        None => builder.build(),
    }
}

/// Wraps an exporter, and logs once when exports start to fail and once when they recover. The SDK
/// would log a failure every second.
#[derive(Debug)]
struct LoggingExporter<E> {
    inner: E,
    endpoint: String,
    /// Number of spans dropped since the last successful export.
    lost_spans: AtomicUsize,
}

impl<E: SpanExporter> SpanExporter for LoggingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        health::record_export_start();
        let result = self.inner.export(batch).await;
        let failure = result.as_ref().err().map(ToString::to_string);
        health::record_export_end(failure);
        match result {
            Ok(()) => match self.lost_spans.swap(0, Ordering::Relaxed) {
                0 => {}
                lost => {
                    tracing::info!(lost, endpoint = self.endpoint, "trace export has recovered")
                }
            },
            Err(error) => {
                if self.lost_spans.fetch_add(spans, Ordering::Relaxed) == 0 {
                    tracing::warn!(
                        %error,
                        endpoint = self.endpoint,
                        "cannot export traces; spans are dropped until the export recovers"
                    );
                }
            }
        }
        Ok(())
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.inner.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

/// Selects only Kontiki's own spans and events, and not those of libraries, such as a span for each
/// HTTP/2 frame.
fn should_export(metadata: &Metadata<'_>) -> bool {
    let is_kontiki = metadata
        .target()
        .split("::")
        .next()
        .is_some_and(|root| root == "kontiki" || root.starts_with("kontiki_"));
    is_kontiki
        && *metadata.level()
            <= if metadata.is_span() {
                Level::DEBUG
            } else {
                Level::INFO
            }
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        if let Some(provider) = self.0.take() {
            let _ = provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a lookup that knows only `variables`.
    fn fake_env(variables: &'static [(&str, &str)]) -> impl Fn(&str) -> Option<String> {
        |name| {
            variables
                .iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| (*value).to_owned())
        }
    }

    #[test]
    fn collector_comes_from_flag_or_otel_variables() {
        let generic = fake_env(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:4317")]);
        let found = |endpoint: &str, from_flag: bool| {
            Some(Collector {
                endpoint: endpoint.into(),
                from_flag,
            })
        };
        assert_eq!(
            Collector::find(Some("http://b:1"), true, &generic),
            found("http://b:1", true),
            "the flag takes precedence"
        );
        assert_eq!(
            Collector::find(None, true, &generic),
            found("http://a:4317", false)
        );
        assert_eq!(
            Collector::find(None, false, &generic),
            None,
            "short-lived commands ignore the variables"
        );
        let traces = fake_env(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "x"),
            ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "y"),
        ]);
        assert_eq!(Collector::find(None, true, &traces), found("y", false));
        let disabled = fake_env(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "x"),
            ("OTEL_TRACES_EXPORTER", "none"),
        ]);
        assert_eq!(Collector::find(None, true, &disabled), None);
    }

    #[test]
    fn otel_service_name_overrides_default() {
        let name = |variables| {
            let resource = build_resource("kontiki-store", "a", &fake_env(variables));
            resource
                .get(&"service.name".into())
                .map(|name| name.to_string())
        };
        assert_eq!(name(&[]).as_deref(), Some("kontiki-store"));
        assert_eq!(
            name(&[("OTEL_SERVICE_NAME", "shop-store")]).as_deref(),
            Some("shop-store")
        );
    }

    #[tokio::test]
    async fn tls_config_reads_otel_certificate_variable() {
        let collector = Collector {
            endpoint: "https://127.0.0.1:1".into(),
            from_flag: true,
        };
        let dir = tempfile::tempdir().unwrap();
        let ca = kontiki_cluster::pki::local_ca::LocalCa::open(dir.path())
            .unwrap()
            .ca_cert()
            .display()
            .to_string();
        let tls =
            tls_config(&|name| (name == "OTEL_EXPORTER_OTLP_CERTIFICATE").then(|| ca.clone()))
                .unwrap();
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_endpoint(&collector.endpoint)
            .with_tls_config(tls);
        exporter.build().unwrap();
        assert!(
            tls_config(
                &|name| (name == "OTEL_EXPORTER_OTLP_CERTIFICATE").then(|| "/nowhere".into())
            )
            .is_err()
        );
    }

    #[test]
    fn mistyped_log_level_is_detected() {
        let filter = "degub,INFO,,off,kontiki,kontiki_store,h2=warn,warning";
        assert_eq!(
            mistyped_levels(filter).collect::<Vec<_>>(),
            ["degub", "warning"]
        );
    }
}
