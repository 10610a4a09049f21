//! Webhooks: the question, the answer, and what becomes of a request whose webhook does not answer.

use kontiki_registry::hooks::expression;
use kontiki_registry::hooks::review::{self, Answer};
use kontiki_registry::hooks::webhook::Webhook;
use kontiki_registry::patch;
use kontiki_registry::status::Status;
use serde_json::Value;

use super::hearing::{Hearing, Seen};
use crate::audit::notes;
use crate::error::Result;

impl Hearing<'_> {
    /// Asks a webhook that may change the object; whether it has.
    pub(super) async fn changed_by_webhook(&self, hook: &Webhook, object: &mut Value, old: Option<&Value>) -> Result<bool> {
        let Some(seen) = self.wanted(hook, Some(&*object), old).await? else { return Ok(false) };
        let Some(changes) = self.ask(hook, &seen).await?.and_then(|answer| answer.patch) else { return Ok(false) };
        let failed = |why: String| Status::internal(&format!("failed to apply the patch of admission webhook {:?}: {why}", hook.name));
        let patched = patch::json(seen.object.as_deref().unwrap_or(object), &changes).map_err(|e| failed(e.to_string()))?;
        let changed = self.fitted(patched, seen.version, object).await.map_err(failed)?;
        let differs = changed != *object;
        *object = changed;
        Ok(differs)
    }

    /// Asks a webhook that may only refuse.
    pub(super) async fn judged_by_webhook(&self, hook: &Webhook, object: Option<&Value>, old: Option<&Value>) -> Result<()> {
        let Some(seen) = self.wanted(hook, object, old).await? else { return Ok(()) };
        if self.ask(hook, &seen).await?.is_some_and(|answer| answer.patch.is_some()) {
            let why = "attempted to modify the object, which is not supported for this operation";
            return Err(Status::internal(&format!("admission webhook {:?} {why}", hook.name)));
        }
        Ok(())
    }

    /// The request as a webhook sees it; `None` if it does not want to be asked.
    async fn wanted<'v>(&'v self, hook: &Webhook, object: Option<&'v Value>, old: Option<&'v Value>) -> Result<Option<Seen<'v>>> {
        let asked = self.asked(object, old);
        let Some(version) = hook.constraints.meant(&asked) else { return Ok(None) };
        let seen = self.seen(asked, version).await?;
        if hook.conditions.is_empty() {
            return Ok(Some(seen));
        }
        let may = self.may();
        let held = hook.conditions.hold(&[
            ("object", expression::object(seen.object.as_deref())),
            ("oldObject", expression::object(seen.old.as_deref())),
            ("request", expression::object(Some(&seen.request))),
            ("authorizer", self.authorizer(&may)),
        ]);
        match held {
            Ok(true) => Ok(Some(seen)),
            Ok(false) => Ok(None),
            Err(why) if hook.is_needed => {
                Err(Status::forbidden(&self.target.row, asked.name, &format!("admission webhook {:?}: {why}", hook.name)))
            }
            Err(why) => {
                tracing::warn!(webhook = %hook.name, %why, "a webhook is passed over: it cannot be said whether it wants to be asked");
                Ok(None)
            }
        }
    }

    /// Asks a webhook; `None` if it does not answer and need not.
    async fn ask(&self, hook: &Webhook, seen: &Seen<'_>) -> Result<Option<Answer>> {
        if self.options.dry_run && hook.has_effects {
            return Err(Status::bad_request(format!("admission webhook {:?} does not support dry run", hook.name)));
        }
        match self.call(hook, seen).await {
            Ok(answer) => {
                self.options.said.add(&answer.warnings);
                for (key, value) in &answer.notes {
                    notes::annotate(&format!("{}/{key}", hook.name), value);
                    tracing::info!(webhook = %hook.name, key, value, object = %self.target.name, "a webhook has a note on a request");
                }
                if answer.allowed { Ok(Some(answer)) } else { Err(review::denied(&hook.name, &answer.status)) }
            }
            Err(why) => {
                let fenced = self.options.fence.is_some();
                let passes = !hook.is_needed || hook.lets_pass(self.user, fenced, &self.target.row, &self.target.namespace);
                let text = format!("failed calling webhook {:?}: {why}", hook.name);
                if !passes {
                    return Err(Status::internal(&text));
                }
                let (resource, name) = (self.target.row.group_resource(), &self.target.name);
                tracing::warn!(resource, name, needed = hook.is_needed, "a write passes although it was not checked: {text}");
                Ok(None)
            }
        }
    }

    async fn call(&self, hook: &Webhook, seen: &Seen<'_>) -> std::result::Result<Answer, String> {
        let place = hook.place.as_ref().map_err(Clone::clone)?;
        let review = hook.review.ok_or("it speaks no version of AdmissionReview that this server does: v1 or v1beta1 is needed")?;
        let uid = self.core.uid();
        let question = review::question(review, &uid, seen.request.clone(), seen.object.as_deref(), seen.old.as_deref());
        let body = self.core.ask_outside(place, hook.seconds, &question).await.map_err(|why| format!("failed to call webhook: {why}"))?;
        review::answer(review, &uid, &body)
    }
}
