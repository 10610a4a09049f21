//! Faults that the node's DNS server applies to the queries of particular pods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::Name;
use kontiki_base::env::{Env, MonoTime};
use kontiki_experiment::fault::{DnsCode, Fault};
use parking_lot::{Mutex, MutexGuard};

/// Maximum number of queries that one fault delays at a time. Further ones get SERVFAIL.
const MAX_DELAYED_QUERIES: usize = 256;

pub(super) struct DnsRule {
    pub(super) clients: Vec<IpAddr>,
    pub(super) fault: Fault,
    pub(super) expires: MonoTime,
    /// Each delayed query holds a reference.
    pub(super) hits: Arc<AtomicU64>,
}

/// The DNS rules, by the ID of their lease.
#[derive(Default)]
pub(crate) struct DnsFaults(Mutex<BTreeMap<String, DnsRule>>);

/// Returns whether `name` occurs in `query` as a sequence of whole labels. A resolver appends its
/// search domains, so the name need not be at the end.
fn has_name(query: &str, name: &str) -> bool {
    format!(".{query}.").contains(&format!(".{}.", name.trim_end_matches('.')))
}

impl DnsFaults {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, DnsRule>> {
        self.0.lock()
    }

    pub(super) fn set(&self, id: &str, rule: DnsRule) {
        self.lock().insert(id.to_owned(), rule);
    }

    pub(super) fn remove(&self, id: &str) {
        self.lock().remove(id);
    }

    fn find(&self, env: &dyn Env, client: IpAddr, name: &Name) -> Option<(Fault, Arc<AtomicU64>)> {
        let applies = |rule: &&DnsRule| {
            let (Fault::DnsError { names, .. } | Fault::DnsDelay { names, .. }) = &rule.fault
            else {
                return false;
            };
            if !rule.clients.contains(&client) || rule.expires <= env.now_mono() {
                return false;
            }
            let query = name.to_ascii().to_ascii_lowercase();
            names.is_empty() || names.iter().any(|name| has_name(&query, name))
        };
        let rules = self.lock();
        let rule = rules.values().find(applies)?;
        Some((rule.fault.clone(), Arc::clone(&rule.hits)))
    }

    /// Delays a query if a fault says so. Returns the error with which it must be answered.
    pub(crate) async fn inject(
        &self,
        env: &dyn Env,
        client: IpAddr,
        name: &Name,
    ) -> Option<ResponseCode> {
        let (fault, hits) = self.find(env, client, name)?;
        hits.fetch_add(1, Ordering::Relaxed);
        match fault {
            Fault::DnsDelay { by, .. } if Arc::strong_count(&hits) <= MAX_DELAYED_QUERIES => {
                env.sleep(by.0).await;
                None
            }
            Fault::DnsError {
                code: DnsCode::NxDomain,
                ..
            } => Some(ResponseCode::NXDomain),
            _ => Some(ResponseCode::ServFail),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kontiki_proto::env::SystemEnv;

    use super::*;

    #[tokio::test]
    async fn rule_hits_only_its_pod_and_names_until_it_expires() {
        let env = SystemEnv::new();
        let faults = DnsFaults::default();
        let pod = IpAddr::from([10, 0, 0, 1]);
        let rule = |ttl| DnsRule {
            clients: vec![pod],
            fault: Fault::DnsError {
                code: DnsCode::NxDomain,
                names: vec!["db".into()],
            },
            expires: env.now_mono().plus(ttl),
            hits: Arc::default(),
        };
        let query = async |client, name| {
            faults
                .inject(&env, client, &Name::from_ascii(name).unwrap())
                .await
        };
        faults.set("a", rule(Duration::from_secs(600)));
        assert_eq!(
            query(pod, "DB.shop.svc.").await,
            Some(ResponseCode::NXDomain)
        );
        assert_eq!(
            query(pod, "db-0.db.shop.svc.").await,
            Some(ResponseCode::NXDomain)
        );
        assert_eq!(query(pod, "mydb.shop.svc.").await, None);
        assert_eq!(
            query(IpAddr::from([10, 0, 0, 2]), "db.shop.svc.").await,
            None
        );
        faults.set("a", rule(Duration::ZERO));
        assert_eq!(query(pod, "db.shop.svc.").await, None);
    }
}
