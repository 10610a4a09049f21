//! Preconditions of create, update, patch and apply requests, as a decision table. A test proves
//! that every input matches exactly one rule.
//!
//! For deletion, see [`crate::delete`].

use kontiki_tree::Value;

use crate::field::{Errors, Path};
use crate::json::str_at;
use crate::resource_type::ResourceType;
use crate::status::Status;

/// The type of write request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteVerb {
    /// POST.
    Create,
    /// PUT.
    Update,
    /// PATCH other than server-side apply. The object is the live object with the patch applied.
    Patch,
    /// PATCH with server-side apply.
    Apply,
}

/// How the UID or resource version in a request compares with that of the live object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreconditionMatch {
    /// The request does not specify the value.
    Absent,
    /// The value matches the live object.
    Equal,
    /// The value does not match, or there is no live object.
    Different,
}

/// The inputs of the decision table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteInput {
    pub write: WriteVerb,
    /// Whether the object exists.
    pub exists: bool,
    /// Whether the live object has a deletion timestamp.
    pub deleting: bool,
    /// The UID in the request.
    pub uid: PreconditionMatch,
    /// The resource version in the request.
    pub rv: PreconditionMatch,
    /// Whether a PUT may create objects of this kind.
    pub create_on_update: bool,
    /// Whether a PUT may omit the resource version.
    pub unconditional: bool,
}

/// The reason why a write is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// A create request must not specify a resource version.
    RvOnCreate,
    AlreadyExists,
    /// The object already exists and is being deleted.
    BeingDeleted,
    NotFound,
    /// The UID in the request does not match the live object.
    UidMismatch,
    /// The resource version is stale because another write came first.
    Modified,
    /// This kind requires a resource version on update.
    RvRequired,
}

/// The outcome of the precondition checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteDecision {
    /// Store a new object, provided that the key still does not exist.
    Insert,
    /// Replace the object, provided that it is still at the revision that was read.
    Replace,
    Reject(RejectReason),
}

/// One rule of the decision table. `None` matches either value.
struct Rule {
    writes: &'static [WriteVerb],
    exists: Option<bool>,
    deleting: Option<bool>,
    uid: &'static [PreconditionMatch],
    rv: &'static [PreconditionMatch],
    create_on_update: Option<bool>,
    unconditional: Option<bool>,
    then: WriteDecision,
}

use PreconditionMatch::{Absent, Different, Equal};
use RejectReason::*;
use WriteDecision::{Insert, Reject, Replace};
use WriteVerb::{Apply, Create, Patch, Update};

// Short names for the cells of the table. `ANY` and `X` match every input.
const ANY: &[PreconditionMatch] = &[Absent, Equal, Different];
const OK: &[PreconditionMatch] = &[Absent, Equal];
const NONE: &[PreconditionMatch] = &[Absent];
const SOME: &[PreconditionMatch] = &[Equal, Different];
const SAME: &[PreconditionMatch] = &[Equal];
const OTHER: &[PreconditionMatch] = &[Different];
const YES: Option<bool> = Some(true);
const NO: Option<bool> = Some(false);
const X: Option<bool> = None;

macro_rules! rules {
    ($(
        $writes:expr, $exists:expr, $deleting:expr, $uid:expr, $rv:expr, $upsert:expr,
        $uncond:expr, $then:expr;
    )*) => {
        &[$(Rule { writes: &$writes, exists: $exists, deleting: $deleting, uid: $uid, rv: $rv,
                   create_on_update: $upsert, unconditional: $uncond, then: $then },)*]
    };
}

// The UID is checked before the resource version, as in kube-apiserver's store. If the object does
// not exist, any UID in the request counts as `Different`, because it refers to a deleted object.
// The resource version is then ignored, because there is nothing to compare it with.
static RULES: &[Rule] = rules! {
    // writes                 exists deleting uid   rv     upsert uncond then
    [Create],                 X,     X,       ANY,   SOME,  X,     X,     Reject(RvOnCreate);
    [Create],                 NO,    X,       ANY,   NONE,  X,     X,     Insert;
    [Create],                 YES,   NO,      ANY,   NONE,  X,     X,     Reject(AlreadyExists);
    [Create],                 YES,   YES,     ANY,   NONE,  X,     X,     Reject(BeingDeleted);
    [Update],                 NO,    X,       ANY,   ANY,   NO,    X,     Reject(NotFound);
    [Update],                 NO,    X,       OTHER, ANY,   YES,   X,     Reject(UidMismatch);
    [Update],                 NO,    X,       OK,    ANY,   YES,   X,     Insert;
    [Patch],                  NO,    X,       ANY,   ANY,   X,     X,     Reject(NotFound);
    [Apply],                  NO,    X,       OTHER, ANY,   X,     X,     Reject(UidMismatch);
    [Apply],                  NO,    X,       OK,    ANY,   X,     X,     Insert;
    [Update, Patch, Apply],   YES,   X,       OTHER, ANY,   X,     X,     Reject(UidMismatch);
    [Update, Patch, Apply],   YES,   X,       OK,    OTHER, X,     X,     Reject(Modified);
    [Update, Patch, Apply],   YES,   X,       OK,    SAME,  X,     X,     Replace;
    [Patch, Apply],           YES,   X,       OK,    NONE,  X,     X,     Replace;
    [Update],                 YES,   X,       OK,    NONE,  X,     YES,   Replace;
    [Update],                 YES,   X,       OK,    NONE,  X,     NO,    Reject(RvRequired);
};

impl Rule {
    fn matches(&self, input: &WriteInput) -> bool {
        let allows = |expected: Option<bool>, actual: bool| expected.is_none_or(|w| w == actual);
        self.writes.contains(&input.write)
            && allows(self.exists, input.exists)
            && allows(self.deleting, input.deleting)
            && self.uid.contains(&input.uid)
            && self.rv.contains(&input.rv)
            && allows(self.create_on_update, input.create_on_update)
            && allows(self.unconditional, input.unconditional)
    }
}

/// Looks up the decision for `input` in the table.
pub fn decide(input: &WriteInput) -> WriteDecision {
    RULES
        .iter()
        .find(|rule| rule.matches(input))
        .map(|rule| rule.then)
        .expect("the decision table covers every input, which a test verifies")
}

/// Checks the preconditions for writing `obj` when the stored object is `live`. Returns an error if
/// the resource version is not a number.
pub fn decide_write(
    resource_type: &ResourceType,
    write: WriteVerb,
    obj: &Value,
    live: Option<&Value>,
) -> Result<WriteDecision, Status> {
    let uid = str_at(obj, &["metadata", "uid"]);
    let rv = str_at(obj, &["metadata", "resourceVersion"]);
    if !rv.is_empty() && rv.parse::<u64>().is_err() {
        return Err(Status::bare_error(format!(
            "strconv.ParseUint: parsing {}: invalid syntax",
            crate::json::go_quote(rv)
        )));
    }
    let compare = |text: &str, field: &str| match live.map(|l| str_at(l, &["metadata", field])) {
        _ if text.is_empty() || (text == "0" && field == "resourceVersion") => Absent,
        Some(actual) if actual == text => Equal,
        _ => Different,
    };
    Ok(decide(&WriteInput {
        write,
        exists: live.is_some(),
        deleting: live.is_some_and(|l| l["metadata"]["deletionTimestamp"].is_string()),
        uid: compare(uid, "uid"),
        rv: compare(rv, "resourceVersion"),
        create_on_update: resource_type.strategy.allow_create_on_update,
        unconditional: resource_type.strategy.allow_unconditional_update,
    }))
}

/// Builds the error Status for a rejected write.
pub fn rejection_status(
    resource_type: &ResourceType,
    reason: RejectReason,
    name: &str,
    obj: &Value,
    live: Option<&Value>,
) -> Status {
    match reason {
        RvOnCreate => {
            Status::bare_error("resourceVersion should not be set on objects to be created")
        }
        AlreadyExists => Status::already_exists(resource_type, name, false),
        BeingDeleted => Status::already_exists(resource_type, name, true),
        NotFound => Status::not_found(resource_type, name),
        Modified => Status::modified(resource_type, name),
        RvRequired => {
            let mut errors = Errors::default();
            errors.invalid(
                &Path::new("metadata.resourceVersion"),
                0,
                "must be specified for an update",
            );
            // This message names the plural resource, whereas every other 422 names the kind.
            Status::invalid_kind(&resource_type.group, &resource_type.plural, name, &errors)
        }
        UidMismatch => {
            let expected = str_at(obj, &["metadata", "uid"]);
            let actual = live.map_or("", |l| str_at(l, &["metadata", "uid"]));
            let ns = str_at(live.unwrap_or(obj), &["metadata", "namespace"]);
            let key = resource_type.storage_key(ns, name);
            Status::conflict(
                resource_type,
                name,
                &format!(
                    "StorageError: invalid object, Code: 4, Key: {key}, ResourceVersion: 0, \
                     AdditionalErrorMsg: Precondition failed: UID in precondition: {expected}, \
                     UID in object meta: {actual}"
                ),
            )
        }
    }
}

/// Returns whether an update completes a pending deletion, in which case the object is removed
/// instead of stored.
///
/// `old` is the live object, and `new` is the object that would be stored.
pub fn completes_deletion(new: &Value, old: &Value) -> bool {
    let grace = old["metadata"]["deletionGracePeriodSeconds"]
        .as_i64()
        .unwrap_or(0);
    let is_empty_at = |path: &[&str]| crate::json::list_at(new, path).is_empty();
    let is_namespace = new["kind"] == "Namespace" && new["apiVersion"] == "v1";
    old["metadata"]["deletionTimestamp"].is_string()
        && grace == 0
        && is_empty_at(&["metadata", "finalizers"])
        && (!is_namespace || is_empty_at(&["spec", "finalizers"]))
}

/// Returns whether storing `new` would change nothing. Such a write is skipped, and the response is
/// the live object.
///
/// The resource version and the timestamps in `managedFields` are ignored. Any other change to
/// `managedFields` counts.
pub fn is_no_op(new: &Value, old: &Value) -> bool {
    let is_same_entry = |a: &Value, b: &Value| fields_match(a, b, "time", |_, a, b| a == b);
    let is_same_metadata = |name: &str, a: &Value, b: &Value| match (name, a, b) {
        ("managedFields", Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_same_entry(a, b))
        }
        _ => a == b,
    };
    fields_match(new, old, "metadata", |_, a, b| a == b)
        && fields_match(
            &new["metadata"],
            &old["metadata"],
            "resourceVersion",
            is_same_metadata,
        )
}

/// Returns whether two objects have the same fields apart from `ignored`, with matching values.
fn fields_match(
    a: &Value,
    b: &Value,
    ignored: &str,
    matches: impl Fn(&str, &Value, &Value) -> bool,
) -> bool {
    let (Value::Object(a), Value::Object(b)) = (a, b) else {
        return a == b;
    };
    let is_compared = |name: &str| name != ignored;
    b.keys()
        .all(|name| !is_compared(name) || a.contains_key(name))
        && a.iter()
            .all(|(name, a)| !is_compared(name) || b.get(name).is_some_and(|b| matches(name, a, b)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_input_matches_exactly_one_rule() {
        let bools = [false, true];
        let mut input_count = 0;
        for write in [Create, Update, Patch, Apply] {
            for exists in bools {
                for deleting in bools {
                    for uid in [Absent, Equal, Different] {
                        for rv in [Absent, Equal, Different] {
                            for create_on_update in bools {
                                for unconditional in bools {
                                    let input = WriteInput {
                                        write,
                                        exists,
                                        deleting,
                                        uid,
                                        rv,
                                        create_on_update,
                                        unconditional,
                                    };
                                    assert_eq!(
                                        RULES.iter().filter(|rule| rule.matches(&input)).count(),
                                        1,
                                        "{input:?}"
                                    );
                                    input_count += 1;
                                }
                            }
                        }
                    }
                }
            }
        }
        assert_eq!(input_count, 4 * 2 * 2 * 3 * 3 * 2 * 2);
    }

    #[test]
    fn write_that_changes_only_managed_fields_times_is_a_no_op() {
        let old = kontiki_tree::json!({
            "metadata": {
                "resourceVersion": "5",
                "managedFields": [{ "manager": "a", "time": "x" }],
            },
            "data": { "k": "v" },
        });
        let mut new = old.clone();
        new["metadata"]["resourceVersion"] = "".into();
        new["metadata"]["managedFields"][0]["time"] = "y".into();
        assert!(is_no_op(&new, &old));
        new["metadata"]["managedFields"][0]["manager"] = "b".into();
        assert!(!is_no_op(&new, &old));
    }
}
