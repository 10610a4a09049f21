//! Validation of container probes and lifecycle hooks.

use kontiki_tree::Value;

use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

/// Validates a container's lifecycle hooks and probes. `grace_period` is the pod's
/// `terminationGracePeriodSeconds`.
pub fn validate_probes_and_hooks(
    container: &FieldValue<'_>,
    grace_period: Option<i64>,
    errors: &mut Errors,
) {
    for hook in ["postStart", "preStop"]
        .map(|h| container.get("lifecycle").get(h))
        .iter()
        .filter(|h| h.is_set())
    {
        validate_handler(
            hook,
            &["exec", "httpGet", "tcpSocket", "sleep"],
            grace_period,
            errors,
        );
    }
    let signal = container.get("lifecycle").get("stopSignal");
    if signal.is_set() && !is_signal(signal.text()) {
        signal.invalid(
            errors,
            "must be the name of a signal, such as SIGTERM, SIGUSR1 or SIGRTMIN+3",
        );
    }
    for (name, is_liveness_or_startup) in [
        ("livenessProbe", true),
        ("readinessProbe", false),
        ("startupProbe", true),
    ] {
        let probe = container.get(name);
        if !probe.is_set() {
            continue;
        }
        validate_handler(
            &probe,
            &["exec", "httpGet", "tcpSocket", "grpc"],
            grace_period,
            errors,
        );
        for field in [
            "initialDelaySeconds",
            "timeoutSeconds",
            "periodSeconds",
            "successThreshold",
            "failureThreshold",
        ] {
            probe.get(field).check_non_negative(errors);
        }
        let probe_grace_period = probe.get("terminationGracePeriodSeconds");
        if probe_grace_period.int().is_some_and(|n| n <= 0) {
            probe_grace_period.invalid(errors, "must be greater than 0");
        }
        if is_liveness_or_startup && probe.get("successThreshold").int() != Some(1) {
            errors.invalid(
                &probe.path.child("successThreshold"),
                probe.get("successThreshold").int().unwrap_or(0),
                "must be 1",
            );
        }
        if !is_liveness_or_startup && probe_grace_period.is_set() {
            probe_grace_period.invalid(errors, "must not be set for readinessProbes");
        }
    }
}

fn is_signal(name: &str) -> bool {
    const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF \
        PWR QUIT SEGV STKFLT STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU \
        XFSZ RTMIN RTMAX";
    let Some(name) = name.strip_prefix("SIG") else {
        return false;
    };
    let is_offset = |prefix: &str, max: u8| {
        name.strip_prefix(prefix)
            .is_some_and(|offset| (1..=max).any(|n| n.to_string() == offset))
    };
    SIGNALS.split(' ').any(|known| known == name)
        || is_offset("RTMIN+", 15)
        || is_offset("RTMAX-", 14)
}

fn validate_handler(
    parent: &FieldValue<'_>,
    kinds: &[&str],
    grace_period: Option<i64>,
    errors: &mut Errors,
) {
    let mut found = false;
    for (kind, action) in kinds
        .iter()
        .map(|k| (*k, parent.get(k)))
        .filter(|(_, a)| a.is_set())
    {
        if std::mem::replace(&mut found, true) {
            action.forbidden(errors, "may not specify more than 1 handler type");
            continue;
        }
        match kind {
            "exec" if action.get("command").list().is_empty() => {
                action.get("command").required(errors, "")
            }
            "httpGet" => validate_http_get(&action, errors),
            "tcpSocket" => validate_port_number_or_name(&action.get("port"), errors),
            "grpc" => action.get("port").check_port(errors),
            "sleep" => validate_sleep(&action, grace_period, errors),
            _ => {}
        }
    }
    if !found {
        parent.required(errors, "must specify a handler type");
    }
}

fn validate_http_get(action: &FieldValue<'_>, errors: &mut Errors) {
    action.get("path").check_required(errors);
    validate_port_number_or_name(&action.get("port"), errors);
    let scheme = action.get("scheme");
    if !["HTTP", "HTTPS"].contains(&scheme.text()) {
        errors.unsupported(&scheme.path, scheme.text(), &["HTTP", "HTTPS"]);
    }
    for header in action.get("httpHeaders").items() {
        let name = header.get("name").text();
        for detail in names::http_header(name) {
            errors.invalid(&action.path.child("httpHeaders"), name, detail);
        }
    }
}

fn validate_sleep(action: &FieldValue<'_>, grace_period: Option<i64>, errors: &mut Errors) {
    let seconds = action.get("seconds").int().unwrap_or(0);
    if let Some(grace_period) = grace_period.filter(|g| seconds < 0 || seconds > *g) {
        errors.invalid(
            &action.path,
            seconds,
            format!(
                "must be non-negative and less than terminationGracePeriodSeconds ({grace_period})"
            ),
        );
    }
}

pub fn validate_port_number_or_name(port: &FieldValue<'_>, errors: &mut Errors) {
    match port.value {
        Value::String(_) => port.check_format(errors, names::port_name),
        _ => port.check_port(errors),
    }
}
