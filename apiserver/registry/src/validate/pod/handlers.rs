//! What is asked of or told to a running container: probes and lifecycle hooks.

use serde_json::Value;

use crate::field::Errors;
use crate::validate::names;
use crate::validate::part::Part;

/// Hooks and probes of a container. `grace`: seconds that the pod has to end.
pub fn all(c: &Part<'_>, grace: Option<i64>, e: &mut Errors) {
    for hook in ["postStart", "preStop"].map(|h| c.get("lifecycle").get(h)).iter().filter(|h| h.is_set()) {
        handler(hook, &["exec", "httpGet", "tcpSocket", "sleep"], grace, e);
    }
    let signal = c.get("lifecycle").get("stopSignal");
    if signal.is_set() && !is_signal(signal.text()) {
        signal.invalid(e, "must be the name of a signal, such as SIGTERM, SIGUSR1 or SIGRTMIN+3");
    }
    for (name, once) in [("livenessProbe", true), ("readinessProbe", false), ("startupProbe", true)] {
        let probe = c.get(name);
        if !probe.is_set() {
            continue;
        }
        handler(&probe, &["exec", "httpGet", "tcpSocket", "grpc"], grace, e);
        for field in ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"] {
            probe.get(field).non_negative(e);
        }
        let own_grace = probe.get("terminationGracePeriodSeconds");
        if own_grace.int().is_some_and(|n| n <= 0) {
            own_grace.invalid(e, "must be greater than 0");
        }
        if once && probe.get("successThreshold").int() != Some(1) {
            e.invalid(&probe.path.child("successThreshold"), probe.get("successThreshold").int().unwrap_or(0), "must be 1");
        }
        if !once && own_grace.is_set() {
            own_grace.invalid(e, "must not be set for readinessProbes");
        }
    }
}

fn is_signal(name: &str) -> bool {
    const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT SEGV STKFLT STOP SYS TERM TRAP TSTP \
                           TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN RTMAX";
    let Some(name) = name.strip_prefix("SIG") else { return false };
    let is_offset = |prefix: &str, max: u8| name.strip_prefix(prefix).is_some_and(|offset| (1..=max).any(|n| n.to_string() == offset));
    SIGNALS.split(' ').any(|known| known == name) || is_offset("RTMIN+", 15) || is_offset("RTMAX-", 14)
}

fn handler(of: &Part<'_>, kinds: &[&str], grace: Option<i64>, e: &mut Errors) {
    let mut found = false;
    for (kind, action) in kinds.iter().map(|k| (*k, of.get(k))).filter(|(_, a)| a.is_set()) {
        if std::mem::replace(&mut found, true) {
            action.forbidden(e, "may not specify more than 1 handler type");
            continue;
        }
        match kind {
            "exec" if action.get("command").list().is_empty() => action.get("command").required(e, ""),
            "httpGet" => http_get(&action, e),
            "tcpSocket" => port_or_name(&action.get("port"), e),
            "grpc" => action.get("port").port(e),
            "sleep" => sleep(&action, grace, e),
            _ => {}
        }
    }
    if !found {
        of.required(e, "must specify a handler type");
    }
}

fn http_get(get: &Part<'_>, e: &mut Errors) {
    get.get("path").need(e);
    port_or_name(&get.get("port"), e);
    let scheme = get.get("scheme");
    if !["HTTP", "HTTPS"].contains(&scheme.text()) {
        e.unsupported(&scheme.path, scheme.text(), &["HTTP", "HTTPS"]);
    }
    for header in get.get("httpHeaders").items() {
        let name = header.get("name").text();
        for why in names::http_header(name) {
            e.invalid(&get.path.child("httpHeaders"), name, why);
        }
    }
}

fn sleep(action: &Part<'_>, grace: Option<i64>, e: &mut Errors) {
    let seconds = action.get("seconds").int().unwrap_or(0);
    if let Some(grace) = grace.filter(|g| seconds < 0 || seconds > *g) {
        e.invalid(&action.path, seconds, format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})"));
    }
}

/// A port by number or by name.
pub fn port_or_name(port: &Part<'_>, e: &mut Errors) {
    match port.v {
        Value::String(_) => port.must(e, names::port_name),
        _ => port.port(e),
    }
}
