//! Table printers for `kubectl get`: the columns of every kind, and the `meta.k8s.io/v1` Table that
//! carries them.
//!
//! `printer_for` maps a kind to its columns and to a function that computes an object's cells.
//! Kinds without a printer show the name and the creation time. CRDs define their own columns
//! ([`custom`]). The columns follow Kubernetes' `pkg/printers/internalversion`.
//!
//! - `core`, `pod`, `workload`, `hpa`, `network`, `storage`, `policy`: the printers of the built-in
//!   kinds.
//! - `format`: cell formats that several printers share.
//! - [`custom`]: the columns of custom resources.

mod core;
pub mod custom;
mod format;
mod hpa;
mod network;
mod pod;
mod policy;
mod storage;
mod workload;

use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Value, json};

use crate::partial_json::Fields;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    /// Column header.
    pub name: &'static str,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub type_: &'static str,
    /// `name` for the column with the object's name, otherwise empty.
    pub format: &'static str,
    pub description: &'static str,
    /// 0: always shown; 1: only with `-o wide`.
    pub priority: i64,
}

/// The `includeObject` query parameter: how much of the object each table row embeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    /// No object.
    None,
    /// `PartialObjectMetadata`.
    #[default]
    Metadata,
    /// The full object.
    Object,
}

impl IncludeObject {
    /// Parses the `includeObject` query parameter. Returns `None` for an unknown value.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "Metadata" => Some(Self::Metadata),
            "None" => Some(Self::None),
            "Object" => Some(Self::Object),
            _ => None,
        }
    }
}

/// Computes the cells of an object. The second argument is the current time in seconds since the
/// Unix epoch.
type CellsFn = fn(&Value, i64) -> Vec<Value>;

/// The columns of a kind and the function that fills them.
struct Printer {
    columns: &'static [Column],
    cells: CellsFn,
}

const fn column(name: &'static str, type_: &'static str, priority: i64) -> Column {
    Column {
        name,
        type_,
        format: "",
        description: "",
        priority,
    }
}

const fn text(name: &'static str) -> Column {
    column(name, "string", 0)
}

const fn int(name: &'static str) -> Column {
    column(name, "integer", 0)
}

const fn flag(name: &'static str) -> Column {
    column(name, "boolean", 0)
}

const fn wide(name: &'static str) -> Column {
    column(name, "string", 1)
}

const NAME_DESCRIPTION: &str = "Name must be unique within a namespace. Is required when creating \
    resources, although some resources may allow a client to request the generation of an \
    appropriate name automatically.";
const CREATED_DESCRIPTION: &str = "CreationTimestamp is a timestamp representing the server time \
    when this object was created. It is not guaranteed to be set in happens-before order across \
    separate operations. Clients may not set this value. It is represented in RFC3339 form and is \
    in UTC.";

const NAME: Column = Column {
    name: "Name",
    type_: "string",
    format: "name",
    description: NAME_DESCRIPTION,
    priority: 0,
};
const AGE: Column = Column {
    name: "Age",
    type_: "string",
    format: "",
    description: CREATED_DESCRIPTION,
    priority: 0,
};
const CREATED: Column = Column {
    name: "Created At",
    type_: "date",
    format: "",
    description: CREATED_DESCRIPTION,
    priority: 0,
};

/// Builds a row of cells from values that convert to JSON.
macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$(kontiki_tree::Value::from($cell)),*] };
}
use row;

/// Prints the name and the creation time. Used for kinds that have no printer of their own.
const DEFAULT_PRINTER: Printer = Printer {
    columns: &[NAME, CREATED],
    cells: |o, _| row![format::name(o), format::creation_timestamp(o)],
};
/// Prints the name and the age.
const NAME_AGE: Printer = Printer {
    columns: &[NAME, AGE],
    cells: |o, now| row![format::name(o), format::age(o, now)],
};

/// Returns the printer of a kind. All versions of a kind use the same printer.
fn printer_for(gvk: &Gvk) -> Printer {
    let group = gvk.group.split('.').next().unwrap_or_default();
    let printer = core::printer(group, &gvk.kind)
        .or_else(|| workload::printer(group, &gvk.kind))
        .or_else(|| network::printer(group, &gvk.kind))
        .or_else(|| storage::printer(group, &gvk.kind))
        .or_else(|| policy::printer(group, &gvk.kind));
    printer.unwrap_or(DEFAULT_PRINTER)
}

/// Returns the columns of a kind.
pub fn columns(gvk: &Gvk) -> &'static [Column] {
    printer_for(gvk).columns
}

/// Returns the cells of one object, one per column. `now` is in seconds since the Unix epoch.
pub fn cells(gvk: &Gvk, object: &Value, now: i64) -> Vec<Value> {
    (printer_for(gvk).cells)(object, now)
}

/// Builds a `meta.k8s.io/v1` Table from objects of one kind. `now` is in seconds since the Unix
/// epoch.
pub fn table(
    gvk: &Gvk,
    items: &[&Value],
    list_meta: Value,
    include: IncludeObject,
    now: i64,
) -> Value {
    let printer = printer_for(gvk);
    let rows = items
        .iter()
        .map(|o| table_row(gvk, o, (printer.cells)(o, now), include))
        .collect();
    build_table(list_meta, column_definitions(printer.columns), rows)
}

/// Computes the rows of one kind from serialized objects, which is several times faster than
/// parsing them.
#[derive(Clone, Copy, Debug)]
pub struct RowPrinter {
    cells: CellsFn,
    is_pod: bool,
}

/// A table row without its object.
#[derive(Debug, PartialEq, Eq)]
pub struct Row {
    pub cells: Vec<Value>,
    pub condition: Option<Value>,
}

impl RowPrinter {
    pub fn new(gvk: &Gvk) -> Self {
        Self {
            cells: printer_for(gvk).cells,
            is_pod: is_pod(gvk),
        }
    }

    /// `now` is in seconds since the Unix epoch.
    ///
    /// # Errors
    /// Fails if `json` is not valid JSON.
    pub fn row(&self, json: &[u8], now: i64) -> serde_json::Result<Row> {
        const ANY_KIND: Fields = Fields::Except(&[(
            "metadata",
            Fields::Except(&[("managedFields", Fields::Nothing)]),
        )]);
        let fields = if self.is_pod { pod::FIELDS } else { ANY_KIND };
        let object = fields.parse(json)?;
        Ok(Row {
            cells: (self.cells)(&object, now),
            condition: self.is_pod.then(|| pod::row_condition(&object)).flatten(),
        })
    }
}

fn is_pod(gvk: &Gvk) -> bool {
    gvk.group.is_empty() && gvk.kind == "Pod"
}

/// Converts an object to `PartialObjectMetadata`.
pub fn partial_metadata(object: &Value) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": object.get("metadata").cloned().unwrap_or_else(|| json!({})),
    })
}

fn column_definitions(columns: &[Column]) -> Value {
    columns
        .iter()
        .map(|c| {
            json!({
                "name": c.name,
                "type": c.type_,
                "format": c.format,
                "description": c.description,
                "priority": c.priority,
            })
        })
        .collect()
}

fn build_table(list_meta: Value, definitions: Value, rows: Vec<Value>) -> Value {
    json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": list_meta,
        "columnDefinitions": definitions,
        "rows": rows,
    })
}

fn table_row(gvk: &Gvk, object: &Value, cells: Vec<Value>, include: IncludeObject) -> Value {
    let mut row = Map::new();
    row.insert("cells".into(), Value::Array(cells.into()));
    if let Some(condition) = is_pod(gvk).then(|| pod::row_condition(object)).flatten() {
        row.insert("conditions".into(), json!([condition]));
    }
    let embedded = match include {
        IncludeObject::None => Value::Null,
        IncludeObject::Metadata => partial_metadata(object),
        IncludeObject::Object => with_type_meta(gvk, object),
    };
    row.insert("object".into(), embedded);
    Value::Object(row)
}

/// Returns a copy of `object` with `kind` and `apiVersion` set. List items may lack them, but the
/// object in a table row must have them.
fn with_type_meta(gvk: &Gvk, object: &Value) -> Value {
    let mut object = object.clone();
    if let Value::Object(fields) = &mut object {
        fields
            .entry("kind")
            .or_insert_with(|| gvk.kind.as_str().into());
        fields
            .entry("apiVersion")
            .or_insert_with(|| gvk.api_version().into());
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time at which the golden tables were recorded.
    const NOW: &str = "2026-11-23T17:25:00Z";

    #[test]
    fn tables_match_golden_file() {
        let now = crate::time::parse_instant(NOW).unwrap().0;
        let mut case_count = 0;
        for line in include_str!("../../tests/golden/kinds.jsonl").lines() {
            let case: Value = serde_json::from_str(line).unwrap();
            let Some(expected_columns) = case.get("columns") else {
                continue;
            };
            case_count += 1;
            let object = &case["defaulted"];
            let gvk = Gvk::from_api_version(
                object["apiVersion"].as_str().unwrap(),
                object["kind"].as_str().unwrap(),
            );
            let actual_columns: Vec<_> = columns(&gvk)
                .iter()
                .map(|c| format!("{}|{}|{}|{}", c.name, c.type_, c.format, c.priority))
                .collect();
            assert_eq!(json!(actual_columns), *expected_columns, "{gvk}");
            let table = table(&gvk, &[object], json!({}), IncludeObject::None, now);
            assert_eq!(
                table["rows"][0]["cells"], case["rows"][0]["cells"],
                "{object}"
            );
            assert_eq!(
                table["rows"][0].get("conditions").unwrap_or(&Value::Null),
                &case["rows"][0]["conditions"],
                "{object}"
            );
            let expected = Row {
                cells: cells(&gvk, object, now),
                condition: table["rows"][0]["conditions"].get(0).cloned(),
            };
            let row = RowPrinter::new(&gvk).row(object.to_string().as_bytes(), now);
            assert_eq!(row.unwrap(), expected, "{object}");
        }
        assert_eq!(case_count, 78);
    }

    /// Printers must live with objects that are not what they should be, and print a cell per
    /// column.
    #[test]
    fn malformed_objects_print_one_cell_per_column() {
        let kinds: Vec<Gvk> = crate::schema::source::entries("resource")
            .map(|resource| resource.kind_in(resource))
            .collect();
        assert!(kinds.len() > 60);
        for gvk in &kinds {
            for object in [
                json!({}),
                json!({"spec": 1, "status": []}),
                json!({"spec": {"rules": {}, "ports": 3}, "status": {"conditions": [1, null]}}),
                json!(null),
            ] {
                let extra = usize::from(gvk.kind == "IPAddress");
                assert_eq!(
                    cells(gvk, &object, 0).len(),
                    columns(gvk).len() + extra,
                    "{gvk}"
                );
            }
        }
    }

    #[test]
    fn row_printer_reads_every_field_that_a_pod_row_depends_on() {
        let gvk = Gvk::from_api_version("v1", "Pod");
        let terminated = json!({"exitCode": 1, "finishedAt": "1970-01-01T00:00:10Z"});
        let status = json!({
            "name": "sidecar", "started": true, "ready": true, "restartCount": 2,
            "state": {"running": {}}, "lastState": {"terminated": terminated},
        });
        let running = json!({
            "metadata": {"name": "p", "creationTimestamp": "1970-01-01T00:00:01Z"},
            "spec": {
                "nodeName": "n", "readinessGates": [{"conditionType": "Gate"}],
                "containers": [{"name": "c"}],
                "initContainers": [{"name": "sidecar", "restartPolicy": "Always"}],
            },
            "status": {
                "phase": "Running", "nominatedNodeName": "m", "podIPs": [{"ip": "10.0.0.1"}],
                "conditions": [{"type": "Gate", "status": "True"}],
                "initContainerStatuses": [status], "containerStatuses": [status],
            },
        });
        let gated = json!({"type": "PodScheduled", "reason": "SchedulingGated"});
        for change in [
            json!({}),
            json!({"metadata": {"deletionTimestamp": "1970-01-01T00:00:20Z"}}),
            json!({"status": {"phase": "Failed", "reason": "Evicted"}}),
            json!({"status": {"conditions": [gated]}}),
            json!({"spec": 1}),
        ] {
            let pod = crate::patch::merge(&running, &change).unwrap();
            let row = RowPrinter::new(&gvk).row(pod.to_string().as_bytes(), 60);
            let expected = Row {
                cells: cells(&gvk, &pod, 60),
                condition: pod::row_condition(&pod),
            };
            assert_eq!(row.unwrap(), expected, "{change}");
        }
    }

    #[test]
    fn table_rows_respect_include_object() {
        let gvk = Gvk::from_api_version("v1", "ConfigMap");
        let object = json!({"metadata": {"name": "a", "resourceVersion": "7"}, "data": {"k": "v"}});
        let row_object =
            |include| table(&gvk, &[&object], json!({}), include, 0)["rows"][0]["object"].clone();
        assert_eq!(row_object(IncludeObject::None), Value::Null);
        assert_eq!(
            row_object(IncludeObject::Metadata)["kind"],
            "PartialObjectMetadata"
        );
        assert_eq!(row_object(IncludeObject::Object)["kind"], "ConfigMap");
        assert_eq!(row_object(IncludeObject::Object)["data"]["k"], "v");
        assert_eq!(IncludeObject::parse("x"), None);
    }
}
