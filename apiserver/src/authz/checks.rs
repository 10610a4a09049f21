//! Decisions for code that cannot wait for a webhook, such as a CEL expression.
//!
//! A check that needs a webhook is denied at first. The caller then waits for the real decisions,
//! and repeats its work.

use std::collections::BTreeMap;

use futures::future::join_all;
use kontiki_registry::authz::{Decision, Target, User};
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use parking_lot::{Mutex, MutexGuard};

use super::authorizer::Authorizer;
use super::request::AccessRequest;
use crate::error::Result;

/// The object history makes three checks for each resource type.
const MAX_CHECKS: usize = 2_048;

pub(crate) struct Checks<'a> {
    pub(super) authorizer: &'a Authorizer,
    state: Mutex<State>,
}

/// Both maps are keyed by the text of the check's review.
#[derive(Default)]
struct State {
    decided: BTreeMap<String, Decision>,
    pending: BTreeMap<String, (User, Value)>,
    webhook_error: Option<String>,
}

impl<'a> Checks<'a> {
    pub(crate) fn new(authorizer: &'a Authorizer) -> Self {
        Self {
            authorizer,
            state: Mutex::default(),
        }
    }

    /// Repeats `work`, which must have no side effects, until all of its checks are decided.
    pub(crate) async fn run<T>(&self, work: impl Fn(&Self) -> T) -> Result<T> {
        loop {
            let result = work(self);
            if !self.decide_pending().await? {
                return Ok(result);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn decide(&self, user: &User, verb: &str, target: Target<'_>) -> Decision {
        let request = AccessRequest::new(user, verb, target);
        if let Some(verdict) = self.authorizer.authorize_without_webhooks(request) {
            return verdict.into_decision();
        }
        let review = request.to_review();
        let key = review.to_string();
        let mut state = self.state();
        if let Some(decision) = state.decided.get(&key) {
            return decision.clone();
        }
        if state.pending.len() <= MAX_CHECKS {
            state.pending.insert(key, (user.clone(), review));
        }
        Decision::Deny(String::new())
    }

    pub(crate) fn allows(&self, user: &User, verb: &str, target: Target<'_>) -> bool {
        self.decide(user, verb, target) == Decision::Allow
    }

    /// Returns whether any check was pending, so that the work must be repeated.
    pub(crate) async fn decide_pending(&self) -> Result<bool> {
        let pending = std::mem::take(&mut self.state().pending);
        if self.state().decided.len() + pending.len() > MAX_CHECKS {
            let message = format!("the request needs more than {MAX_CHECKS} authorization checks");
            return Err(Status::bad_request(message));
        }
        let decisions = pending.iter().map(|(key, (user, review))| async {
            let verdict = self
                .authorizer
                .authorize(AccessRequest::from_review(user, review))
                .await;
            let mut state = self.state();
            state.webhook_error = verdict.error.clone().or(state.webhook_error.take());
            state.decided.insert(key.clone(), verdict.into_decision());
        });
        join_all(decisions).await;
        Ok(!pending.is_empty())
    }

    /// Fails if a check was denied only because a webhook gave no answer.
    pub(crate) fn ensure_answered(&self) -> Result<()> {
        let error = self.state().webhook_error.take();
        error.map_or(Ok(()), |error| Err(Status::internal(&error)))
    }
}
