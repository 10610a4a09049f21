//! The `EventRateLimit` admission plugin: token buckets for the writes of Events.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroU32;
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_registry::admission::Request;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::error::{ConfigError, Result};
use crate::util::config_file;

const DEFAULT_CACHE_SIZE: usize = 4_096;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EventRateLimit {
    limits: Vec<Limit>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Limit {
    #[serde(rename = "type")]
    scope: Scope,
    qps: NonZeroU32,
    burst: NonZeroU32,
    #[serde(default)]
    cache_size: usize,
    /// When each bucket will be full again, by the hash of its key.
    #[serde(skip)]
    full_at: Mutex<BTreeMap<u64, MonoTime>>,
}

/// Which Events share a bucket.
#[derive(Clone, Copy, Debug, Deserialize)]
enum Scope {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

impl Scope {
    fn key(self, request: &Request<'_>, event: &Value) -> String {
        match self {
            Self::Server => String::new(),
            Self::Namespace => request.namespace.into(),
            Self::User => request.user.name.clone(),
            Self::SourceAndObject => {
                let (source, object) = match request.resource_type.group.as_str() {
                    "" => ("source", "involvedObject"),
                    _ => ("deprecatedSource", "regarding"),
                };
                let source = ["component", "host"].map(|field| str_at(event, &[source, field]));
                let object = ["kind", "namespace", "name", "uid", "apiVersion"]
                    .map(|field| str_at(event, &[object, field]));
                source.concat() + &object.concat()
            }
        }
    }
}

impl Limit {
    fn take_token(&self, key: &str, now: MonoTime) -> bool {
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
        let interval = Duration::from_secs(1) / self.qps.get();
        let mut buckets = self.full_at.lock();
        let full_at = buckets
            .get(&key)
            .map_or(now, |at| now.max(*at))
            .plus(interval);
        if full_at.since(now) > interval * self.burst.get() {
            return false;
        }
        let capacity = if self.cache_size == 0 {
            DEFAULT_CACHE_SIZE
        } else {
            self.cache_size
        };
        if buckets.len() >= capacity && !buckets.contains_key(&key) {
            let fullest = buckets.values().copied().min().unwrap_or(now);
            buckets.retain(|_, at| *at > now.max(fullest));
        }
        buckets.insert(key, full_at);
        true
    }
}

impl EventRateLimit {
    pub(super) fn new(document: Value) -> std::result::Result<Self, ConfigError> {
        let version = "eventratelimit.admission.k8s.io/v1alpha1";
        let plugin: Self = config_file::from_document(document, &[version], "Configuration")?;
        if plugin.limits.is_empty() {
            return Err(ConfigError::invalid("limits: must not be empty"));
        }
        Ok(plugin)
    }

    /// An Event counts against every limit, even if one of them rejects it.
    pub(super) fn admit(&self, request: &Request<'_>, object: &Value, now: MonoTime) -> Result<()> {
        if request.resource_type.key_prefix != "/registry/events" {
            return Ok(());
        }
        let mut outcome = Ok(());
        for limit in &self.limits {
            let key = limit.scope.key(request, object);
            if !limit.take_token(&key, now) {
                let message = format!("limit reached on type {:?} for key {key}", limit.scope);
                // Without `Retry-After`, clients drop the Event instead of sending it again.
                outcome = Err(Status::new(kontiki_base::Code::TooManyRequests, message));
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn bucket_refills_at_its_rate_and_outlasts_fuller_ones() {
        let limit = json!({"type": "User", "qps": 2, "burst": 3, "cacheSize": 2});
        let limit: Limit = kontiki_tree::from_value(limit).unwrap();
        let at = |ms| MonoTime::default().plus(Duration::from_millis(ms));
        let taken = |ms| (0..9).filter(|_| limit.take_token("a", at(ms))).count();
        assert_eq!([0, 499, 500, 9_000].map(taken), [3, 0, 1, 3]);
        assert!(
            ["b", "c", "d"]
                .iter()
                .all(|key| limit.take_token(key, at(9_000)))
        );
        assert_eq!(taken(9_000), 0);
        assert_eq!(limit.full_at.lock().len(), 2);
    }
}
