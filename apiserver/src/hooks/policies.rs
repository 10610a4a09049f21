//! Admission policies: their parameters are looked up here, and what they find is told, noted or refused.

use std::sync::Arc;

use kontiki_registry::cel::Val;
use kontiki_registry::cel::authorizer::{Authorizer, May, Resource};
use kontiki_registry::hooks::policy::{self, Binding, Finding, Findings, ParamRef, Policy, Scene};
use kontiki_registry::patch::Writer;
use kontiki_registry::rbac::{Decision, Target as Right, User};
use kontiki_registry::select::LabelSelector;
use kontiki_registry::status::Status;
use serde_json::Value;

use super::hearing::{Hearing, Seen};
use super::keep::Bound;
use crate::audit::notes;
use crate::error::Result;
use crate::verbs::list::{ListRequest, Selection};
use crate::verbs::{Target, served};

impl Hearing<'_> {
    /// Answers what expressions ask of the authorizer.
    pub(super) fn may(&self) -> impl Fn(&User, &str, Right<'_>) -> bool + Sync {
        move |user: &User, verb: &str, right: Right<'_>| self.core.decide(user, verb, right).0 == Decision::Allow
    }

    /// The author of the request, as expressions may ask about it.
    pub(super) fn authorizer<'v>(&self, may: May<'v>) -> Val<'v> {
        let row = &self.target.row;
        let request = Resource {
            group: row.group.clone(),
            resource: row.plural.clone(),
            sub: self.sub.into(),
            namespace: self.target.namespace.clone(),
            name: self.target.name.clone(),
        };
        Val::Authorizer(Arc::new(Authorizer::new(may, self.user, request)))
    }

    fn with_scene<T>(&self, seen: &Seen<'_>, params: Option<&Value>, run: impl FnOnce(&Scene<'_>) -> T) -> T {
        let may = self.may();
        run(&Scene {
            object: seen.object.as_deref(),
            old: seen.old.as_deref(),
            request: &seen.request,
            params,
            namespace: self.namespace(),
            authorizer: self.authorizer(&may),
        })
    }

    /// Lets a policy change the object; whether it has.
    pub(super) async fn changed_by_policy(&self, bound: &Bound, object: &mut Value, old: Option<&Value>) -> Result<bool> {
        let policy = &bound.policy;
        let mut differs = false;
        for binding in &bound.bindings {
            let asked = self.asked(Some(&*object), old);
            let (Some(version), Some(_)) = (policy.constraints.meant(&asked), binding.constraints.meant(&asked)) else { continue };
            let params = match self.params(policy, binding).await {
                Ok(params) => params,
                Err(why) => {
                    self.fail(policy, binding, self.asked(Some(&*object), old).name, &why)?;
                    continue;
                }
            };
            for params in params {
                let changed = match self.made_by(policy, version, params.as_ref(), object, old).await {
                    Ok(changed) => changed,
                    Err(why) => {
                        self.fail(policy, binding, self.asked(Some(&*object), old).name, &why)?;
                        continue;
                    }
                };
                differs |= changed != *object;
                *object = changed;
            }
        }
        Ok(differs)
    }

    /// What a policy makes of an object.
    async fn made_by(
        &self,
        policy: &Policy,
        version: usize,
        params: Option<&Value>,
        object: &Value,
        old: Option<&Value>,
    ) -> std::result::Result<Value, String> {
        let seen = self.seen(self.asked(Some(object), old), version).await.map_err(|e| e.message)?;
        let (gvk, now, custom) = (self.rows[version].gvk(), self.core.now(), self.core.custom(&self.rows[version]));
        let writer = Writer::new(&gvk, &policy.name, "", &now);
        let writer = custom.as_ref().map_or(writer, |custom| writer.with_schema(custom.schema.node()));
        match self.with_scene(&seen, params, |scene| policy.change(scene, &writer))? {
            Some(changed) => self.fitted(changed, version, object).await,
            None => Ok(object.clone()),
        }
    }

    /// A policy that does not work fails the request, unless it is not needed.
    fn fail(&self, policy: &Policy, binding: &Binding, name: &str, why: &str) -> Result<()> {
        if policy.is_needed {
            return Err(policy::denied(&self.target.row, name, policy, binding, &Finding::fault(why)));
        }
        tracing::warn!(policy = %policy.name, binding = %binding.name, why, "an admission policy is passed over");
        Ok(())
    }

    /// Holds all policies against the request. The first one that refuses is named in the answer.
    pub(super) async fn judged_by_policies(&self, object: Option<&Value>, old: Option<&Value>) -> Result<()> {
        let mut refusal = Ok(());
        for Bound { policy, bindings } in &self.all.judging {
            let asked = self.asked(object, old);
            let Some(version) = policy.constraints.meant(&asked) else { continue };
            let seen = self.seen(asked, version).await?;
            for binding in bindings.iter().filter(|binding| binding.constraints.meant(&asked).is_some()) {
                match self.params(policy, binding).await {
                    Ok(all) => {
                        for params in all {
                            let findings = self.with_scene(&seen, params.as_ref(), |scene| policy.judge(scene));
                            refusal = refusal.and(self.report(policy, binding, asked.name, findings));
                        }
                    }
                    Err(why) => {
                        refusal = refusal.and(self.fail(policy, binding, asked.name, &format!("failed to configure binding: {why}")))
                    }
                }
            }
        }
        refusal
    }

    fn report(&self, policy: &Policy, binding: &Binding, name: &str, findings: Findings) -> Result<()> {
        for (key, value) in &findings.notes {
            notes::annotate(&format!("{}/{key}", policy.name), value);
            tracing::info!(policy = %policy.name, key, value, object = name, "an admission policy has a note on a request");
        }
        for Finding { message, .. } in &findings.wrong {
            if binding.warns {
                let text = format!("Validation failed for {} '{}' with binding '{}': {message}", policy.kind, policy.name, binding.name);
                self.options.said.add(&[text]);
            }
            if binding.audits {
                let failure = serde_json::json!({"message": message, "policy": policy.name, "binding": binding.name});
                notes::append("validation.policy.admission.k8s.io/validation_failure", failure);
                let (resource, user) = (self.target.row.group_resource(), &self.user.name);
                tracing::warn!(policy = %policy.name, binding = %binding.name, resource, object = name, user, "an admission policy is broken: {message}");
            }
        }
        match findings.wrong.first() {
            Some(finding) if binding.denies => Err(policy::denied(&self.target.row, name, policy, binding, finding)),
            _ => Ok(()),
        }
    }

    /// The parameters that a binding gives its policy, which is held against each of them. Without a kind there is one: nothing.
    async fn params(&self, policy: &Policy, binding: &Binding) -> std::result::Result<Vec<Option<Value>>, String> {
        let (Some(gvk), Some(wanted)) = (&policy.params, &binding.params) else { return Ok(vec![None]) };
        let row = self.core.registry().kind(gvk).ok_or_else(|| format!("paramKind kind `{gvk}` not known"))?;
        let ParamRef { name, namespace, selector, are_needed } = wanted;
        let namespace: &str = match (row.namespaced, namespace.is_empty()) {
            (true, false) => namespace,
            (true, true) if !self.target.namespace.is_empty() => &self.target.namespace,
            (true, true) => return Err("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".into()),
            (false, true) => "",
            (false, false) => return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into()),
        };
        let said = |status: Status| status.message;
        let found: Vec<Value> = if name.is_empty() {
            let labels = LabelSelector::from_object(selector).map_err(said)?;
            let selection = Selection { labels, ..Selection::all(&row, namespace) };
            let request = ListRequest { selection, revision: None, matching: None, limit: 0, page: None };
            Box::pin(self.core.list(&request)).await.map_err(said)?.items.iter().map(|object| served(&row, object.value())).collect()
        } else {
            let target = Target::of(&row, namespace, name);
            let known = self.core.read_for_write(&target).await.map_err(said)?;
            // One that was made a moment ago counts as well.
            let known = if known.value.is_none() && !known.fresh { self.core.read_fresh(&target).await.map_err(said)? } else { known };
            known.value.into_iter().collect()
        };
        if found.is_empty() && *are_needed {
            return Err("no params found for policy binding with `Deny` parameterNotFoundAction".into());
        }
        Ok(found.into_iter().map(Some).collect())
    }
}
