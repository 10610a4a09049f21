//! The little of an object that selectors look at: read once, and kept beside its bytes.

use kontiki_base::object::Gvk;
use kontiki_registry::rules::table::rules_of;
use kontiki_registry::val::{map_at, str_at};
use serde_json::Value;

/// Labels, and the fields that selectors of the kind may name.
#[derive(Debug, Default)]
pub(super) struct Facets {
    /// The fields in the order of the kind's rules, then each label's key and value, with nothing between them.
    text: Box<str>,
    /// Where each of them ends.
    ends: Box<[u32]>,
    fields: usize,
}

impl Facets {
    /// Of an object as it is stored.
    pub(super) fn of(stored: &Value) -> Self {
        let fields = rules_of(&Gvk::from_api_version(str_at(stored, &["apiVersion"]), str_at(stored, &["kind"]))).fields;
        let (mut text, mut ends) = (String::new(), Vec::new());
        let mut add = |word: &str| {
            text.push_str(word);
            ends.push(u32::try_from(text.len()).unwrap_or(u32::MAX));
        };
        fields.iter().for_each(|(_, read)| add(&read(stored)));
        let labels = map_at(stored, &["metadata", "labels"]).into_iter().flatten();
        labels.filter_map(|(key, value)| Some([key.as_str(), value.as_str()?])).flatten().for_each(add);
        Self { text: text[..].into(), ends: ends[..].into(), fields: fields.len() }
    }

    fn word(&self, number: usize) -> Option<&str> {
        let end = *self.ends.get(number)? as usize;
        self.text.get(number.checked_sub(1).map_or(0, |before| self.ends[before] as usize)..end)
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.word((self.fields..self.ends.len()).step_by(2).find(|number| self.word(*number) == Some(key))? + 1)
    }

    pub(super) fn field(&self, number: usize) -> Option<&str> {
        self.word(number).filter(|_| number < self.fields)
    }

    /// Bytes in memory.
    pub(super) fn weight(&self) -> usize {
        self.text.len() + size_of_val(&*self.ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_keeps_its_labels_and_what_selectors_of_pods_may_name() {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "labels": {"a": "b", "data": "d"}, "annotations": {"x": "y".repeat(9_000)}},
            "spec": {"nodeName": "n1", "containers": [{"name": "c"}]},
        });
        let facets = Facets::of(&pod);
        assert_eq!((facets.label("a"), facets.label("data"), facets.label("x")), (Some("b"), Some("d"), None));
        let rules = rules_of(&Gvk::from_api_version("v1", "Pod"));
        let number = rules.fields.iter().position(|(field, _)| *field == "spec.nodeName").unwrap();
        assert_eq!(facets.field(number), Some("n1"));
        assert!(facets.weight() < 1_000, "{}", facets.weight());
    }
}
