//! Begins, renews and ends the faults of a run.

use std::time::Duration;

use anyhow::Result;
use kontiki_agents::experiment::leases::update_on_servers;
use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::{Fault, FaultKind};
use kontiki_experiment::lease::{ClientLease, LeaseTerm, MAX_TTL};
use tokio::time::Instant;

use super::{ActiveFault, SLOW_OPERATOR_FACTOR, Trial};
use crate::operator::fault::{FaultKey, SearchFault};
use crate::operator::timeline::Event;

impl ActiveFault {
    fn leases(&self) -> impl Iterator<Item = (String, &ClientLease)> {
        let name = self.key.to_string().replace(['@', ':', '/'], "-");
        let leases = self.leases.iter().enumerate();
        leases.map(move |(index, lease)| (format!("{name}-{index}"), lease))
    }

    fn is_momentary(&self) -> bool {
        self.key.fault.hits_one_call() && !self.key.fault.holds_events()
    }
}

impl Trial<'_> {
    /// Aims a lease at the operator.
    pub(super) fn lease(&self, lease: ClientLease) -> ClientLease {
        ClientLease {
            user: self.operator.user_name(),
            term: LeaseTerm {
                ttl: HumanDuration(MAX_TTL),
                sent_ms: None,
            },
            ..lease
        }
    }

    /// `revision` is the one from which stale lists are served, if not the current one.
    pub(super) async fn begin_fault(
        &mut self,
        key: &FaultKey,
        revision: Option<i64>,
    ) -> Result<()> {
        if key.fault.kind == FaultKind::Down {
            self.operator.stop().await?;
            self.record_hit(key, true);
            return self.restart_operator_after(self.test.lag()).await;
        }
        let complete = |lease: ClientLease| {
            let revision = revision.filter(|_| lease.fault == Some(Fault::StaleList {}));
            self.lease(ClientLease { revision, ..lease })
        };
        let fault = ActiveFault {
            key: key.clone(),
            leases: key
                .leases(self.test.lag())
                .into_iter()
                .map(complete)
                .collect(),
        };
        self.renew(&fault).await?;
        if !fault.is_momentary() {
            self.note(Event::FaultBegan(key.to_string()));
        }
        self.last_activity = Instant::now();
        self.active_faults.push(fault);
        Ok(())
    }

    /// Returns whether the fault has hit.
    async fn renew(&self, fault: &ActiveFault) -> Result<bool> {
        let mut has_hit = None;
        for (id, lease) in fault.leases() {
            let status = update_on_servers(&self.client, &id, Some(lease)).await?;
            has_hit.get_or_insert(status.hits > 0);
        }
        Ok(has_hit == Some(true))
    }

    fn record_hit(&mut self, key: &FaultKey, is_momentary: bool) {
        self.outcome.hits.push(key.clone());
        self.last_activity = Instant::now();
        if is_momentary {
            self.note(Event::FaultBegan(key.to_string()));
            self.note(Event::FaultEnded(key.to_string()));
        }
    }

    /// Renews the leases, notes their hits, and carries out kills.
    pub(super) async fn renew_faults(&mut self) -> Result<()> {
        for fault in std::mem::take(&mut self.active_faults) {
            let has_hit = self.renew(&fault).await?
                && fault
                    .key
                    .fault
                    .has_effect(&self.outcome.calls[fault.key.step]);
            if has_hit && !self.outcome.hits.contains(&fault.key) {
                self.record_hit(&fault.key, fault.is_momentary());
            }
            if has_hit && fault.key.fault.kind == FaultKind::ClientKill {
                self.operator.kill().await?;
                self.end_fault(&fault).await?;
                self.restart_operator_after(Duration::ZERO).await?;
            } else {
                self.active_faults.push(fault);
            }
        }
        Ok(())
    }

    async fn end_fault(&mut self, fault: &ActiveFault) -> Result<()> {
        for (id, _) in fault.leases() {
            update_on_servers(&self.client, &id, None).await?;
        }
        if !fault.is_momentary() {
            self.note(Event::FaultEnded(fault.key.to_string()));
        }
        Ok(())
    }

    pub(super) async fn end_faults(&mut self, is_selected: fn(SearchFault) -> bool) -> Result<()> {
        let faults = &mut self.active_faults;
        let ended: Vec<_> = faults
            .extract_if(.., |f| is_selected(f.key.fault))
            .collect();
        for fault in &ended {
            self.end_fault(fault).await?;
        }
        Ok(())
    }

    pub(super) fn holds_events(&self) -> bool {
        let mut faults = self.active_faults.iter();
        faults.any(|fault| fault.key.fault.holds_events())
    }

    /// Returns whether the operator has done all that it does without the events. The hold also
    /// has a limit, because a step's command may wait for the operator.
    pub(super) fn is_hold_over(&self, has_acted: bool) -> bool {
        let limit = self.test.args.settle.0 * SLOW_OPERATOR_FACTOR;
        (has_acted && self.last_activity.elapsed() >= self.test.args.settle.0)
            || self.working_since.elapsed() >= limit
    }

    /// The operator gets the step's whole timeout to catch up.
    pub(super) async fn release_events_if_due(&mut self, has_acted: bool) -> Result<()> {
        if self.holds_events() && !self.is_starting && self.is_hold_over(has_acted) {
            self.end_faults(SearchFault::holds_events).await?;
            self.last_activity = Instant::now();
            self.begin_step_timeout();
        }
        Ok(())
    }
}
