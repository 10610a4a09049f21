//! The health endpoints `/healthz`, `/livez` and `/readyz`. The checks have the same names as in
//! kube-apiserver.

use std::sync::Arc;

use axum::body::Body;
use http::Response;
use kontiki_base::Revision;
use kontiki_base::env::Env;
use kontiki_registry::json::go_quote;
use kontiki_registry::resource_type::ResourceType;

use super::slis::Slis;
use super::startup::{self, Startup};
use crate::request::query::Query;
use crate::response::basic::respond;
use crate::server::config::{CheckFailure, ExtraCheck};
use crate::storage::Storage;
use crate::util::shutdown::Shutdown;

/// Resources whose watch caches are loaded at startup. The server is not ready until they are.
pub(crate) const PRELOADED_RESOURCES: &[(&str, &str)] = &[
    ("", "namespaces"),
    ("", "pods"),
    ("", "nodes"),
    ("", "services"),
    ("", "serviceaccounts"),
    ("", "configmaps"),
    ("", "secrets"),
    ("", "endpoints"),
    ("discovery.k8s.io", "endpointslices"),
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("scheduling.k8s.io", "priorityclasses"),
    ("storage.k8s.io", "storageclasses"),
    ("coordination.k8s.io", "leases"),
    ("networking.k8s.io", "ipaddresses"),
    ("networking.k8s.io", "servicecidrs"),
    ("rbac.authorization.k8s.io", "clusterroles"),
    ("rbac.authorization.k8s.io", "roles"),
    ("rbac.authorization.k8s.io", "clusterrolebindings"),
    ("rbac.authorization.k8s.io", "rolebindings"),
];

const ENDPOINTS: &[&str] = &["healthz", "livez", "readyz"];
const READYZ: &[&str] = &["readyz"];
const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// The state behind the health endpoints.
pub(crate) struct Health {
    pub(super) shutdown: Shutdown,
    pub(super) storage: Arc<Storage>,
    extra_checks: Vec<ExtraCheck>,
    startup: Startup,
    pub(crate) slis: Slis,
}

impl Health {
    pub(crate) fn new(
        env: &dyn Env,
        shutdown: Shutdown,
        storage: Arc<Storage>,
        extra_checks: Vec<ExtraCheck>,
    ) -> Self {
        Self {
            shutdown,
            storage,
            extra_checks,
            startup: Startup::default(),
            slis: Slis::new(env),
        }
    }

    /// Returns all checks, in output order.
    fn checks(&self) -> Vec<Check<'_>> {
        let mut checks = vec![
            Check::new("ping", ENDPOINTS, || true),
            // Upstream checks that its log buffer can be flushed. A stuck log holds up no request
            // here, so it is reported as a problem and does not fail the probes.
            Check::new("log", ENDPOINTS, || true),
            Check::new("etcd", ENDPOINTS, || self.storage.kv.status().has_leader),
            Check::new("informer-sync", READYZ, || self.caches_are_synced()),
        ];
        for step in startup::STEPS {
            checks.push(Check::new(step.name, ENDPOINTS, move || {
                self.startup.is_done(&self.storage, step)
            }));
        }
        checks.push(Check::new("shutdown", READYZ, || {
            !self.shutdown.has_begun()
        }));
        for (name, check) in &self.extra_checks {
            let is_startup_step = name.starts_with("poststarthook/");
            checks.push(Check {
                name,
                endpoints: if is_startup_step { ENDPOINTS } else { READYZ },
                run: Box::new(move || check()),
            });
        }
        checks
    }

    fn caches_are_synced(&self) -> bool {
        self.storage.watch_cache.applied_revision() > Revision::ZERO
            && self
                .preloaded_types()
                .iter()
                .all(|resource_type| self.storage.watch_cache.is_synced(resource_type))
    }

    /// Returns all health paths.
    pub(crate) fn paths(&self) -> Vec<String> {
        let check_paths = |check: Check<'_>| {
            let name = check.name;
            check
                .endpoints
                .iter()
                .map(move |endpoint| format!("/{endpoint}/{name}"))
        };
        ENDPOINTS
            .iter()
            .map(|endpoint| format!("/{endpoint}"))
            .chain(self.checks().into_iter().flat_map(check_paths))
            .collect()
    }

    /// Returns the resource types of [`PRELOADED_RESOURCES`].
    pub(crate) fn preloaded_types(&self) -> Vec<Arc<ResourceType>> {
        PRELOADED_RESOURCES
            .iter()
            .map(|(group, plural)| self.storage.builtin_type(group, "v1", plural))
            .collect()
    }

    /// Returns whether `/readyz` would pass.
    pub(crate) fn is_ready(&self) -> bool {
        self.checks().iter().all(|check| (check.run)().is_ok())
    }

    /// Returns whether `/readyz?exclude=NAME` would pass.
    pub(crate) fn is_ready_except(&self, name: &str) -> bool {
        let passes = |check: &Check<'_>| check.name == name || (check.run)().is_ok();
        self.checks().iter().all(passes)
    }

    /// Serves a health path; `None` for any other path. Any single check can be requested under any
    /// endpoint.
    pub(crate) fn serve(&self, path: &str, query: &Query) -> Option<Response<Body>> {
        let path = path.strip_prefix('/')?;
        let (endpoint, check_name) = path.split_once('/').unwrap_or((path, ""));
        let endpoint = *ENDPOINTS.iter().find(|candidate| **candidate == endpoint)?;
        let mut checks = self.checks();
        checks.retain(|check| {
            if check_name.is_empty() {
                check.endpoints.contains(&endpoint)
            } else {
                check.name == check_name
            }
        });
        if checks.is_empty() {
            return None;
        }
        // A restart does not help a server that waits for the store, so `/livez` excludes the
        // checks that do not pass.
        let is_lenient = endpoint == "livez" && check_name.is_empty();
        let mut text = String::new();
        let mut failed = false;
        for check in &checks {
            let name = check.name;
            let is_excluded = query
                .get_all("exclude")
                .any(|excluded| check.name == excluded);
            let result = (!is_excluded)
                .then(|| (check.run)())
                .filter(|result| result.is_ok() || !is_lenient);
            if let Some(result) = &result {
                failed |= result.is_err();
                self.slis.observe(name, endpoint, result.is_ok());
            }
            text += &match result {
                None => format!("[+]{name} excluded: ok\n"),
                Some(Ok(())) => format!("[+]{name} ok\n"),
                Some(Err(reason)) => format!("[-]{name} failed: {reason}\n"),
            };
        }
        let is_unknown =
            |name: &&str| !name.is_empty() && !checks.iter().any(|check| check.name == *name);
        let unknown: Vec<String> = query
            .get_all("exclude")
            .filter(is_unknown)
            .map(go_quote)
            .collect();
        if !unknown.is_empty() {
            text += &format!(
                "warn: some health checks cannot be excluded: no matches for {}\n",
                unknown.join(",")
            );
        }
        Some(if failed {
            respond(500, PLAIN_TEXT, format!("{text}{endpoint} check failed"))
        } else if query.has("verbose") {
            respond(200, PLAIN_TEXT, format!("{text}{endpoint} check passed\n"))
        } else {
            respond(200, PLAIN_TEXT, "ok")
        })
    }
}

struct Check<'a> {
    name: &'static str,
    endpoints: &'static [&'static str],
    run: Box<dyn Fn() -> Result<(), CheckFailure> + 'a>,
}

impl<'a> Check<'a> {
    fn new(
        name: &'static str,
        endpoints: &'static [&'static str],
        passes: impl Fn() -> bool + 'a,
    ) -> Self {
        Self {
            name,
            endpoints,
            run: Box::new(move || {
                if passes() {
                    Ok(())
                } else {
                    Err(CheckFailure("reason withheld".into()))
                }
            }),
        }
    }
}
