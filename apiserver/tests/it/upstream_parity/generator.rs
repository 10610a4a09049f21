//! Random changes to an object. They follow kube-apiserver's own OpenAPI schemas, so they use only
//! the fields that it knows, and nothing of Kontiki's tables.

use kontiki_machinery::hash::Fnv64;
use kontiki_tree::{Value, json};

/// Strings that are likely to be valid in a field whose lowercase name ends with the first element.
const PLAUSIBLE_STRINGS: &[(&str, &str)] = &[
    (
        "fieldpath",
        "metadata.name metadata.labels['a'] status.podIP",
    ),
    ("path", "/a /b/c a b/c"),
    ("resource", "limits.memory requests.cpu pods"),
    ("ip", "10.96.1.2 fd00::1"),
    ("ips", "10.96.1.2 fd00::1"),
    ("addresses", "10.1.1.2"),
    ("nameservers", "10.1.1.2"),
    ("cidr", "10.1.0.0/24 fd00::/64"),
    ("cidrs", "10.1.0.0/24 fd00::/64"),
    ("ranges", "10.1.0.0/24"),
    ("apiversion", "v1 apps/v1"),
    ("operator", "In Exists"),
    ("status", "True False"),
    ("expression", "true 'a'"),
    ("image", "a a:1 a:latest"),
    ("iqn", "iqn.2020-01.com.example:a"),
    ("uri", "https://a.invalid/b"),
    ("url", "https://a.invalid/b"),
    ("restartpolicy", "Always Never NotRequired"),
    (
        "type",
        "Pods Percent Resource External Object Value AverageValue Container Pod string",
    ),
    ("", "a a a b c example.com/a a.example.com cpu"),
];
const UNUSUAL_STRINGS: &str = "  A_b * ../a 1 a: -";
const RESOURCE_NAMES: &str = "cpu memory storage ephemeral-storage example.com/a hugepages-2Mi";
const EXCLUDED_FIELDS: [&str; 3] = [
    // Kontiki's API server aggregates roles itself, and no controller manager runs here.
    "aggregationRule",
    // kube-apiserver drops these, because their feature gates are off.
    "allocatedResourcesStatus",
    "stopSignal",
];
const MAX_DEPTH: usize = 4;

pub(super) struct Generator<'a> {
    /// `components.schemas` of an OpenAPI v3 document.
    pub(super) schemas: &'a Value,
    pub(super) state: Fnv64,
}

impl<'a> Generator<'a> {
    fn below(&mut self, limit: usize) -> usize {
        self.state = self.state.chain("next");
        (self.state.finish() >> 32) as usize % limit
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> T {
        let mut choices = Vec::from_iter(choices);
        choices.swap_remove(self.below(choices.len()))
    }

    /// Follows a reference. Returns the short name of its target, and the target.
    fn resolve(&self, schema: &'a Value) -> (&'a str, &'a Value) {
        let reference = schema["$ref"]
            .as_str()
            .or(schema["allOf"][0]["$ref"].as_str());
        match reference.and_then(|reference| reference.rsplit('/').next()) {
            Some(name) => (name.rsplit('.').next().unwrap(), &self.schemas[name]),
            None => ("", schema),
        }
    }

    /// Sets or removes one field, in `status` or outside it, and returns a description of that.
    pub(super) fn mutate(
        &mut self,
        schema: &'a Value,
        object: &mut Value,
        in_status: bool,
    ) -> String {
        let mut fields = Vec::new();
        self.collect_fields(schema, object, "", &mut fields);
        fields.retain(|(parent, name, _)| {
            let top = parent.split('/').nth(1).unwrap_or(name);
            // The volume of a service account token has a random name.
            !["apiVersion", "kind", "metadata"].contains(&top)
                && (top == "status") == in_status
                && *name != "automountServiceAccountToken"
        });
        let (parent, name, schema) = self.pick(fields);
        let map = object
            .pointer_mut(&parent)
            .unwrap()
            .as_object_mut()
            .unwrap();
        if self.below(3) == 0 && map.remove(name).is_some() {
            return format!("{parent}/{name}=");
        }
        let value = self.generate(schema, name, 0);
        let description = format!("{parent}/{name}={value}");
        map.insert(name.into(), value);
        description
    }

    /// Collects the JSON pointer of each struct, with the name and schema of each of its fields.
    fn collect_fields(
        &self,
        schema: &'a Value,
        value: &Value,
        pointer: &str,
        fields: &mut Vec<(String, &'a str, &'a Value)>,
    ) {
        let (type_name, schema) = self.resolve(schema);
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            self.collect_fields(
                &schema["items"],
                item,
                &format!("{pointer}/{index}"),
                fields,
            );
        }
        for (name, field) in properties(type_name, schema).filter(|_| value.is_object()) {
            fields.push((pointer.to_owned(), name, field));
            self.collect_fields(field, &value[name], &format!("{pointer}/{name}"), fields);
        }
    }

    fn generate(&mut self, schema: &'a Value, name: &str, depth: usize) -> Value {
        let (type_name, schema) = self.resolve(schema);
        if let Some(values) = schema["enum"].as_array().filter(|_| self.below(10) > 0) {
            return self.pick(values).clone();
        }
        match (type_name, schema["type"].as_str().unwrap_or("object")) {
            ("Quantity", _) => json!(self.pick("0 1 1 0.0001 1500m 1Mi 1.5Gi 2e3".split(' '))),
            ("IntOrString", _) => {
                self.pick([json!(0), json!(1), json!(80), json!("a"), json!("10%")])
            }
            ("Time", _) => {
                json!(self.pick(["2020-01-02T03:04:05.6+01:00", "1970-01-01T00:00:00Z"]))
            }
            ("MicroTime", _) => json!("2020-01-02T03:04:05.678901Z"),
            (_, "string") if schema["format"] == "byte" => json!(self.pick(["", "AAEC"])),
            (_, "string") => json!(self.string(name)),
            (_, "boolean") => json!(self.pick([false, true])),
            (_, "integer" | "number") => json!(self.pick([0, 0, 1, 1, 2, 80, 3600, 70_000, -1])),
            (_, "array") => (0..self.pick([0, 1, 1, 1, 1, 2]))
                .map(|_| self.generate(&schema["items"], name, depth))
                .collect(),
            _ => self.object(type_name, schema, depth),
        }
    }

    fn string(&mut self, field: &str) -> &'static str {
        // Kontiki derives a pull policy even from an invalid image reference.
        if self.below(8) == 0 && !["image", "reference"].contains(&field) {
            return self.pick(UNUSUAL_STRINGS.split(' '));
        }
        let field = field.to_lowercase();
        let plausible = PLAUSIBLE_STRINGS
            .iter()
            .find(|(end, _)| field.ends_with(end));
        self.pick(plausible.unwrap().1.split(' '))
    }

    /// Generates a map, or a struct with most of its required fields and about one optional field.
    fn object(&mut self, type_name: &'a str, schema: &'a Value, depth: usize) -> Value {
        let mut object = json!({});
        if let Some(element) = schema.get("additionalProperties") {
            for _ in 0..self.below(3) {
                let key = match self.resolve(element).0 {
                    "Quantity" => self.pick(RESOURCE_NAMES.split(' ')),
                    _ => self.string(""),
                };
                object[key] = self.generate(element, "", depth + 1);
            }
        }
        let count = properties(type_name, schema).count();
        for (name, field) in properties(type_name, schema) {
            let mut required = schema["required"].as_array().into_iter().flatten();
            let is_expected = required.any(|field| field == name)
                || name == "name"
                || (name == "image" && field["type"] == "string");
            let is_present = if is_expected {
                self.below(10) > 0
            } else {
                depth < MAX_DEPTH && self.below(3 * count + 2) < 4
            };
            if is_present {
                object[name] = self.generate(field, name, depth + 1);
            }
        }
        object
    }
}

/// Returns the fields of a struct. Of embedded metadata, it returns those that manifests set.
fn properties<'a>(
    type_name: &'a str,
    schema: &'a Value,
) -> impl Iterator<Item = (&'a str, &'a Value)> {
    let fields = schema["properties"].as_object().into_iter().flatten();
    fields
        .map(|(name, field)| (name.as_str(), field))
        .filter(|(name, _)| !EXCLUDED_FIELDS.contains(name))
        .filter(move |(name, _)| {
            type_name != "ObjectMeta" || ["name", "labels", "annotations"].contains(name)
        })
}
