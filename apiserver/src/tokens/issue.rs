//! TokenRequest: a new token for a service account, mostly bound to a pod.

use kontiki_base::Code;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::rbac::User;
use kontiki_registry::status::{Details, Status};
use kontiki_registry::val::{go_quote, str_at};
use serde_json::{Value, json};

use super::claims::{Claims, Holder, Named};
use super::keys::LONGEST_LIFE;
use crate::core::{Core, rfc3339};
use crate::error::Result;
use crate::verbs::{Target, WriteOptions};

/// A token lives so long if nobody says otherwise, and at least and at most so long, in seconds.
const LIFE: i64 = 3_600;
const SHORTEST: i64 = 600;
const LONGEST: i64 = 1 << 32;
/// Who asks for exactly this is the volume that every pod gets. Programs that read their token once and never again go on for a year.
const OF_PODS: i64 = 3_607;

/// What a token is to be.
struct Wish {
    audiences: Vec<String>,
    seconds: i64,
    /// Group, version and kind, as they were written; name; uid, which may be empty.
    bound: Option<Bound>,
}

struct Bound {
    api_version: String,
    kind: String,
    object: Named,
}

impl Bound {
    fn is(&self, kind: &str) -> bool {
        self.kind == kind && matches!(self.api_version.as_str(), "v1" | "")
    }
}

fn wish(request: &Value, own: &[String]) -> Result<Wish> {
    let spec = &request["spec"];
    let audiences = spec["audiences"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>();
    let seconds = spec["expirationSeconds"].as_i64().unwrap_or(LIFE);
    let (mut errors, at) = (Errors::default(), Path::new("spec.expirationSeconds"));
    if seconds < SHORTEST {
        errors.invalid(&at, seconds, "may not specify a duration less than 10 minutes");
    }
    if seconds > LONGEST {
        errors.invalid(&at, seconds, "may not specify a duration larger than 2^32 seconds");
    }
    if !errors.is_empty() {
        return Err(Status::invalid_kind("authentication.k8s.io", "TokenRequest", "", &errors));
    }
    let reference = &spec["boundObjectRef"];
    let text = |field: &str| str_at(reference, &[field]).to_owned();
    let bound = reference.is_object().then(|| Bound {
        api_version: text("apiVersion"),
        kind: text("kind"),
        object: Named { name: text("name"), uid: text("uid") },
    });
    Ok(Wish { audiences: if audiences.is_empty() { own.to_vec() } else { audiences }, seconds, bound })
}

fn named(object: &Value) -> Named {
    Named { name: str_at(object, &["metadata", "name"]).into(), uid: str_at(object, &["metadata", "uid"]).into() }
}

impl Core {
    /// Admits and answers a TokenRequest. What has to be said besides goes to `warnings`.
    pub(crate) async fn issue(
        &self,
        user: &User,
        account: &Target,
        mut request: Value,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Value> {
        self.admit_request(user, account, "token", &mut request, options).await?;
        warnings.extend(options.said.take());
        let found = self.get(account, None).await?.value();
        for (field, own) in [("name", &account.name), ("namespace", &account.namespace)] {
            let given = str_at(&request, &["metadata", field]);
            if !given.is_empty() && given != own {
                let mut errors = Errors::default();
                errors.invalid(&Path::new("metadata").child(field), given, format!("must match the service account {field} if specified"));
                return Err(Status::invalid_kind("authentication.k8s.io", "TokenRequest", &account.name, &errors));
            }
        }
        check_account_uid(&request, &found)?;
        let mut wish = wish(&request, self.issuer.audiences())?;
        if wish.seconds > LONGEST_LIFE {
            warnings.push(format!("requested expiration of {} seconds shortened to {LONGEST_LIFE} seconds", wish.seconds));
            wish.seconds = LONGEST_LIFE;
        }
        let mut of = Holder { namespace: account.namespace.clone(), serviceaccount: named(&found), ..Holder::default() };
        let pod = self.bind(&wish, &mut of).await?;
        if let Some(node) = user.node() {
            let refuse = |why: &str| Status::forbidden(&account.row, &account.name, why);
            let pod = check_node(node, &wish, pod.as_ref()).map_err(refuse)?;
            self.check_node_audience(user, account, pod, &request).await?;
        }
        let now = self.now_seconds();
        let longer = wish.seconds == OF_PODS && pod.is_some() && wish.audiences.iter().all(|one| self.issuer.audiences().contains(one));
        of.warnafter = longer.then_some(now + wish.seconds);
        let claims = Claims {
            exp: now + if longer { LONGEST_LIFE } else { wish.seconds },
            iat: now,
            nbf: now,
            iss: self.issuer.name().into(),
            jti: self.uid(),
            sub: of.user_name(),
            aud: wish.audiences,
            of,
        };
        let ring = self.issuer.keys.signing(&*self.kv, &*self.env).await?;
        let token = ring.sign(&claims, now)?;
        request["metadata"] = json!({"name": account.name, "namespace": account.namespace, "creationTimestamp": rfc3339(now)});
        request["spec"]["audiences"] = json!(claims.aud);
        request["spec"]["expirationSeconds"] = json!(wish.seconds);
        request["status"] = json!({"token": token, "expirationTimestamp": rfc3339(now + wish.seconds)});
        Ok(request)
    }

    /// Finds what the token is to be bound to. Gives the pod, if it is one.
    async fn bind(&self, wish: &Wish, of: &mut Holder) -> Result<Option<Value>> {
        let Some(bound) = &wish.bound else { return Ok(None) };
        let kinds = [("Pod", "pods"), ("Secret", "secrets"), ("Node", "nodes")];
        let Some((kind, plural)) = kinds.into_iter().find(|(kind, _)| bound.is(kind)) else {
            let (group, version) = bound.api_version.split_once('/').unwrap_or(("", &bound.api_version));
            return Err(Status::bad_request(format!("cannot bind token to object of type {group}/{version}, Kind={}", bound.kind)));
        };
        let object = self.named_object(plural, &of.namespace, &bound.object.name).await?;
        let found = named(&object);
        if !bound.object.uid.is_empty() && bound.object.uid != found.uid {
            return Err(another_uid(kind, &bound.object));
        }
        match kind {
            "Secret" => of.secret = Some(found),
            "Node" => of.node = Some(found),
            _ => {
                if str_at(&object, &["spec", "serviceAccountName"]) != of.serviceaccount.name {
                    let account = go_quote(&of.serviceaccount.name);
                    let why = format!("cannot bind token for serviceaccount {account} to pod running with different serviceaccount name.");
                    return Err(Status::bad_request(why));
                }
                of.pod = Some(found);
                of.node = self.node_of(&object).await?;
                return Ok(Some(object));
            }
        }
        Ok(None)
    }

    /// The node that a pod runs on. It may be gone, or not be there yet: then its name is all that is known.
    async fn node_of(&self, pod: &Value) -> Result<Option<Named>> {
        let name = str_at(pod, &["spec", "nodeName"]);
        if name.is_empty() {
            return Ok(None);
        }
        let node = self.read_for_write(&Target::of(&self.builtin("", "v1", "nodes"), "", name)).await?;
        Ok(Some(node.value.as_ref().map_or_else(|| Named { name: name.into(), uid: String::new() }, named)))
    }

    async fn named_object(&self, plural: &str, namespace: &str, name: &str) -> Result<Value> {
        Ok(self.get(&Target::of(&self.builtin("", "v1", plural), namespace, name), None).await?.value())
    }
}

/// Refuses a request that names the UID of another service account, such as a deleted one of the same name.
fn check_account_uid(request: &Value, account: &Value) -> Result<()> {
    let requested = str_at(request, &["metadata", "uid"]);
    let Named { name, uid } = named(account);
    if requested.is_empty() || requested == uid {
        return Ok(());
    }
    let why = format!("the UID in the token request ({requested}) does not match the UID of the service account ({uid})");
    let message = format!("Operation cannot be fulfilled on TokenRequest.authentication.k8s.io {}: {why}", go_quote(&name));
    Err(Status::new(Code::Conflict, message).with_details(Details { name, kind: "TokenRequest".into(), ..Details::default() }))
}

const ANOTHER: &str = "does not match the UID in record. The object might have been deleted and then recreated";

fn another_uid(kind: &str, asked: &Named) -> Status {
    let Named { name, uid } = asked;
    let message =
        format!("Operation cannot be fulfilled on {kind} {}: the UID in the bound object reference ({uid}) {ANOTHER}", go_quote(name));
    Status::new(Code::Conflict, message).with_details(Details { name: name.clone(), kind: kind.into(), ..Details::default() })
}

/// A node gets tokens for the pods that it runs, and no others.
fn check_node<'a>(node: &str, wish: &Wish, pod: Option<&'a Value>) -> std::result::Result<&'a Value, &'static str> {
    let (Some(bound), Some(pod)) = (&wish.bound, pod) else { return Err("node requested token not bound to a pod") };
    if bound.object.uid.is_empty() {
        return Err("node requested token with a pod binding without a uid");
    }
    if str_at(pod, &["spec", "nodeName"]) == node {
        Ok(pod)
    } else {
        Err("node requested token bound to a pod scheduled on a different node")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_life_has_its_bounds() {
        let seconds = |seconds: Value| wish(&json!({"spec": {"expirationSeconds": seconds}}), &["api".into()]);
        let Ok(plain) = seconds(json!(null)) else { panic!("no wish is a wish") };
        assert_eq!((plain.seconds, plain.audiences), (LIFE, vec!["api".to_owned()]));
        for (given, fits) in [(599, false), (600, true), (LONGEST, true), (LONGEST + 1, false), (-1, false)] {
            let refused = seconds(json!(given)).err().map(|status| status.http);
            assert_eq!(refused, (!fits).then_some(422), "{given}");
        }
    }

    #[test]
    fn a_node_asks_for_its_own_pods() {
        let wish = |uid: &str| {
            let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid});
            wish(&json!({"spec": {"boundObjectRef": reference}}), &[]).ok().unwrap()
        };
        let pod = json!({"spec": {"nodeName": "n1"}});
        assert_eq!(check_node("n1", &wish("u"), Some(&pod)), Ok(&pod));
        assert!(check_node("n2", &wish("u"), Some(&pod)).unwrap_err().contains("a different node"));
        assert!(check_node("n1", &wish(""), Some(&pod)).unwrap_err().contains("without a uid"));
        assert!(check_node("n1", &wish("u"), None).unwrap_err().contains("not bound to a pod"));
    }
}
