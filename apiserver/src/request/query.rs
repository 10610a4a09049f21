//! Parses query parameters into list, watch and write options.

use std::time::Duration;

use kontiki_base::Revision;
use kontiki_machinery::duration;
use kontiki_registry::decode::FieldValidation;
use kontiki_registry::field::{Errors, Path, Reason};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::uri;
use kontiki_registry::selector::{FieldSelector, LabelSelector};
use kontiki_registry::status::Status;

use super::options::{WatchRequest, WatchStart, WriteOptions};
use crate::error::Result;
use crate::storage::list::{ContinueToken, ListRequest, ResourceVersionMatch, Selection};

/// The longest time that a Kubernetes duration can hold. Longer watch timeouts are capped to it, so
/// that they cannot overflow the clock.
const MAX_WATCH_TIMEOUT_SECS: i64 = i64::MAX / 1_000_000_000;

/// The decoded key-value pairs of a query string.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query string. Like Go, it skips a pair that has a malformed escape.
    pub(crate) fn parse(text: &str) -> Self {
        let pair = |pair: &str| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((uri::query_unescape(key)?, uri::query_unescape(value)?))
        };
        Self(
            text.split('&')
                .filter(|p| !p.is_empty())
                .filter_map(pair)
                .collect(),
        )
    }

    /// Returns the first value of a key, or an empty string if the key is absent.
    pub(crate) fn get(&self, key: &str) -> &str {
        self.0.iter().find(|(k, _)| k == key).map_or("", |(_, v)| v)
    }

    /// Replaces all values of a key.
    pub(crate) fn set(&mut self, key: &str, value: String) {
        self.0.retain(|(k, _)| k != key);
        self.0.push((key.to_owned(), value));
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.0.iter().any(|(k, _)| k == key)
    }

    pub(crate) fn get_all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |(k, _)| k == key)
            .map(|(_, v)| v.as_str())
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(k, v)| (k.as_str(), v.as_str()))
    }

    /// Returns a boolean parameter: true if it is present and neither `false` nor `0`.
    pub(crate) fn flag(&self, key: &str) -> bool {
        self.has(key) && !matches!(self.get(key).to_ascii_lowercase().as_str(), "false" | "0")
    }

    /// Parses an integer parameter; `None` if it is absent or empty.
    pub(crate) fn number(&self, key: &str) -> Result<Option<i64>> {
        let text = self.get(key);
        if text.is_empty() {
            return Ok(None);
        }
        text.parse().map(Some).map_err(|_| {
            Status::bad_request(format!(
                "strconv.ParseInt: parsing {text:?}: invalid syntax"
            ))
        })
    }

    /// Parses `timeout`; `None` if it is absent or not positive, which both mean the server's
    /// default.
    pub(crate) fn timeout(&self) -> Result<Option<Duration>> {
        let text = self.get("timeout");
        if text.is_empty() {
            return Ok(None);
        }
        let invalid = || {
            Status::bad_request(format!(
                "invalid timeout specified in the request URL: {text:?}"
            ))
        };
        let nanos = duration::parse(text).map_err(|_| invalid())?;
        Ok((nanos > 0).then(|| Duration::from_nanos(nanos.unsigned_abs())))
    }

    /// Parses the `resourceVersion` of a GET or LIST.
    pub(crate) fn revision(&self) -> Result<Option<Revision>> {
        let text = self.get("resourceVersion");
        Revision::parse_resource_version(text).map_err(|_| {
            let cause = format!(
                "resourceVersion: Invalid value: {text:?}: strconv.ParseUint: \
                parsing {text:?}: invalid syntax"
            );
            Status::bad_request(format!("invalid resource version: {cause}"))
        })
    }

    fn selection(
        &self,
        resource_type: &std::sync::Arc<ResourceType>,
        namespace: &str,
    ) -> Result<Selection> {
        Ok(Selection {
            labels: LabelSelector::parse(self.get("labelSelector"))?,
            fields: FieldSelector::parse(resource_type, self.get("fieldSelector"))?,
            ..Selection::all(resource_type, namespace)
        })
    }

    /// Parses the options of LIST and DELETECOLLECTION.
    pub(crate) fn list_request(
        &self,
        resource_type: &std::sync::Arc<ResourceType>,
        namespace: &str,
    ) -> Result<ListRequest> {
        let limit = self.number("limit")?.unwrap_or(0).max(0);
        let version_match = match self.get("resourceVersionMatch") {
            "" => None,
            "NotOlderThan" => Some(ResourceVersionMatch::NotOlderThan),
            "Exact" => Some(ResourceVersionMatch::Exact),
            other => {
                return Err(invalid_resource_version_match(|e, p| {
                    e.unsupported(p, other, &["Exact", "NotOlderThan", ""])
                }));
            }
        };
        if self.has("sendInitialEvents") {
            return Err(invalid_list_options("sendInitialEvents", |e, p| {
                e.forbidden(p, "sendInitialEvents is forbidden for list")
            }));
        }
        let rv = self.get("resourceVersion");
        let continue_token = self.get("continue");
        if version_match.is_some() && !continue_token.is_empty() {
            return Err(invalid_resource_version_match(|e, p| {
                e.forbidden(
                    p,
                    "resourceVersionMatch is forbidden when continue is provided",
                )
            }));
        }
        if version_match.is_some() && rv.is_empty() {
            return Err(invalid_resource_version_match(|e, p| {
                e.forbidden(
                    p,
                    "resourceVersionMatch is forbidden unless resourceVersion is provided",
                )
            }));
        }
        if version_match == Some(ResourceVersionMatch::Exact) && rv == "0" {
            let message = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            return Err(invalid_resource_version_match(|e, p| {
                e.forbidden(p, message)
            }));
        }
        if !continue_token.is_empty() && !matches!(rv, "" | "0") {
            return Err(Status::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        let page = if continue_token.is_empty() {
            None
        } else {
            Some(ContinueToken::decode(continue_token)?)
        };
        Ok(ListRequest {
            selection: self.selection(resource_type, namespace)?,
            revision: self.revision()?,
            version_match,
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
            continue_token: page,
        })
    }

    /// Parses the options of WATCH.
    pub(crate) fn watch_request(
        &self,
        resource_type: &std::sync::Arc<ResourceType>,
        namespace: &str,
    ) -> Result<WatchRequest> {
        let text = self.get("resourceVersion");
        let revision = Revision::parse_resource_version(text).map_err(|_| {
            Status::bare_error(format!(
                "resourceVersion: Invalid value: {text:?}: \
                strconv.ParseUint: parsing {text:?}: invalid syntax"
            ))
        })?;
        let version_match = self.get("resourceVersionMatch");
        let send_initial_events = self
            .has("sendInitialEvents")
            .then(|| self.flag("sendInitialEvents"));
        if self.has("continue") && !self.get("continue").is_empty() {
            return Err(invalid_list_options("continue", |e, p| {
                e.forbidden(p, "continue is forbidden for watch")
            }));
        }
        match (send_initial_events, version_match) {
            (None, "") | (Some(_), "NotOlderThan") => {}
            (None, _) => {
                return Err(invalid_resource_version_match(|e, p| {
                    e.forbidden(
                        p,
                        "resourceVersionMatch is forbidden for watch unless \
                        sendInitialEvents is provided",
                    )
                }));
            }
            (Some(_), "") => {
                return Err(invalid_resource_version_match(|e, p| {
                    e.forbidden(
                        p,
                        "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
                    )
                }));
            }
            (Some(_), other) => {
                return Err(invalid_resource_version_match(|e, p| {
                    e.unsupported(p, other, &["NotOlderThan"])
                }));
            }
        }
        let start = match (revision, send_initial_events) {
            (None, Some(false)) | (Some(Revision::ZERO), Some(false)) => WatchStart::Now,
            (None, _) => WatchStart::InitialEvents(None),
            (Some(Revision::ZERO), _) => WatchStart::InitialEvents(Some(Revision::ZERO)),
            (Some(at), Some(true)) => WatchStart::InitialEvents(Some(at)),
            (Some(at), _) => WatchStart::Resume(at),
        };
        let timeout = self.number("timeoutSeconds")?.filter(|s| *s > 0);
        Ok(WatchRequest {
            selection: self.selection(resource_type, namespace)?,
            start,
            allow_bookmarks: self.flag("allowWatchBookmarks"),
            send_initial_events_end: self.flag("allowWatchBookmarks"),
            timeout: timeout
                .map(|s| Duration::from_secs(s.min(MAX_WATCH_TIMEOUT_SECS).unsigned_abs())),
        })
    }

    /// Parses the options of CREATE, UPDATE and PATCH. `kind` names the options in error messages.
    pub(crate) fn write_options(&self, kind: &str, user_agent: &str) -> Result<WriteOptions> {
        let mut errors = Errors::default();
        let dry_run: Vec<&str> = self.get_all("dryRun").filter(|v| !v.is_empty()).collect();
        kontiki_registry::delete::validate_dry_run(&dry_run, &mut errors);
        let validation = FieldValidation::parse(self.get("fieldValidation"), kind)?;
        let manager = self.get("fieldManager");
        if manager.len() > 128 {
            errors.push(
                Reason::TooLong,
                &Path::new("fieldManager"),
                kontiki_tree::Value::Null,
                "may not be more than 128 bytes",
            );
        }
        if !errors.is_empty() {
            return Err(Status::invalid_kind("meta.k8s.io", kind, "", &errors));
        }
        let manager = if manager.is_empty() {
            default_field_manager(user_agent)
        } else {
            manager.to_owned()
        };
        Ok(WriteOptions {
            dry_run: !dry_run.is_empty(),
            manager,
            validation,
            ..WriteOptions::default()
        })
    }
}

/// Returns the name if a field selector requires an exact `metadata.name`, and an empty string
/// otherwise. A user who may read one object by name can list and watch it with such a selector.
pub(crate) fn exact_name_match(selector: &str) -> &str {
    exact_match(selector, "metadata.name")
}

/// Returns the value that a field selector requires for `field`, or an empty string.
pub(crate) fn exact_match<'a>(selector: &'a str, field: &str) -> &'a str {
    // An escaped comma is part of a value, so splitting at commas could find a term that does not
    // exist.
    if selector.contains('\\') {
        return "";
    }
    let value = selector
        .split(',')
        .find_map(|term| term.strip_prefix(field)?.strip_prefix('='));
    value.map_or("", |value| value.strip_prefix('=').unwrap_or(value))
}

/// Returns the field manager for a client that specifies none: its user agent up to the first
/// slash.
pub(crate) fn default_field_manager(user_agent: &str) -> String {
    user_agent
        .split('/')
        .next()
        .unwrap_or_default()
        .chars()
        .take(128)
        .collect()
}

pub(crate) fn invalid_list_options(field: &str, add: impl FnOnce(&mut Errors, &Path)) -> Status {
    let mut errors = Errors::default();
    add(&mut errors, &Path::new(field));
    Status::invalid_kind("meta.k8s.io", "ListOptions", "", &errors)
}

fn invalid_resource_version_match(add: impl FnOnce(&mut Errors, &Path)) -> Status {
    invalid_list_options("resourceVersionMatch", add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_name_is_extracted_from_field_selector() {
        let table = [
            ("metadata.name=a", "a"),
            ("metadata.name==a", "a"),
            ("spec.nodeName=n,metadata.name=a", "a"),
            ("metadata.name!=a", ""),
            ("metadata.namespace=a", ""),
            ("", ""),
            (r"spec.nodeName=n\,metadata.name=a", ""),
        ];
        for (selector, name) in table {
            assert_eq!(exact_name_match(selector), name, "{selector}");
        }
    }

    #[test]
    fn selector_that_is_not_utf_8_is_kept() {
        let query = Query::parse("labelSelector=app%3Dcaf%E9");
        assert_eq!(query.get("labelSelector"), "app=caf\u{fffd}");
        assert!(LabelSelector::parse(query.get("labelSelector")).is_err());
    }

    #[test]
    fn queries_are_decoded() {
        let query = Query::parse("a=b%3Dc&watch&x=1&x=2&n=abc&e=%zz&s=a+b");
        assert_eq!(query.get("a"), "b=c");
        assert_eq!(query.get("s"), "a b");
        assert!(query.flag("watch") && !query.flag("nope"));
        assert_eq!(query.get_all("x").collect::<Vec<_>>(), ["1", "2"]);
        assert_eq!(
            query.number("n").unwrap_err().message,
            "strconv.ParseInt: parsing \"abc\": invalid syntax"
        );
        assert!(!query.has("e"));
        for (text, expected) in [
            ("watch=true", true),
            ("watch=", true),
            ("watch=yes", true),
            ("watch=0", false),
            ("watch=False", false),
        ] {
            assert_eq!(Query::parse(text).flag("watch"), expected, "{text}");
        }
    }

    #[test]
    fn watch_timeout_is_capped() {
        let resource_type = kontiki_registry::resource_table::Registry::builtin()
            .resource("", "v1", "configmaps")
            .unwrap();
        let timeout = |s: i64| {
            Query::parse(&format!("timeoutSeconds={s}"))
                .watch_request(&resource_type, "")
                .unwrap()
                .timeout
                .map(|d| d.as_secs())
        };
        assert_eq!(
            [-1, 0, 7, i64::MAX].map(timeout),
            [
                None,
                None,
                Some(7),
                Some(MAX_WATCH_TIMEOUT_SECS.unsigned_abs())
            ]
        );
    }

    #[test]
    fn conflicting_options_are_rejected() {
        let resource_type = kontiki_registry::resource_table::Registry::builtin()
            .resource("", "v1", "configmaps")
            .unwrap();
        let list = |query: &str| {
            Query::parse(query)
                .list_request(&resource_type, "")
                .map_err(|s| s.http_code)
                .map(|_| ())
        };
        let watch = |query: &str| {
            Query::parse(query)
                .watch_request(&resource_type, "")
                .map_err(|s| s.http_code)
                .map(|w| w.start)
        };
        assert_eq!(list("resourceVersionMatch=Exact"), Err(422));
        assert_eq!(
            list("resourceVersion=0&resourceVersionMatch=Exact"),
            Err(422)
        );
        assert_eq!(list("resourceVersion=5&resourceVersionMatch=Exact"), Ok(()));
        assert_eq!(list("resourceVersion=abc"), Err(400));
        assert_eq!(list("sendInitialEvents=true"), Err(422));
        assert_eq!(list("limit=-1"), Ok(()));
        assert_eq!(watch("sendInitialEvents=true"), Err(422));
        assert_eq!(watch("resourceVersionMatch=NotOlderThan"), Err(422));
        assert_eq!(watch("resourceVersion=abc"), Err(500));
        assert_eq!(
            watch("sendInitialEvents=true&resourceVersionMatch=NotOlderThan"),
            Ok(WatchStart::InitialEvents(None))
        );
        assert_eq!(
            watch("resourceVersion=7"),
            Ok(WatchStart::Resume(Revision::new(7)))
        );
        assert_eq!(
            watch("resourceVersion=0"),
            Ok(WatchStart::InitialEvents(Some(Revision::ZERO)))
        );
    }

    #[test]
    fn exact_match_finds_only_equality_on_the_field() {
        let node = |selector| exact_match(selector, "spec.nodeName");
        assert_eq!(node("status.phase!=Failed,spec.nodeName=n1"), "n1");
        assert_eq!(node("spec.nodeName==n1"), "n1");
        assert_eq!(node("spec.nodeName!=n1,spec.nodeNameX=n2"), "");
    }
}
