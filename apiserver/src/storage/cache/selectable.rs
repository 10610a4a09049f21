//! The labels and fields of a cached object that selectors match on. They are extracted once and
//! kept next to the object's bytes.

use kontiki_base::object::Gvk;
use kontiki_registry::json::{map_at, str_at};
use kontiki_registry::strategy::table::strategy_for;
use kontiki_tree::Value;

/// An object's labels and selectable fields, packed into one string.
#[derive(Debug, Default)]
pub(super) struct SelectableAttrs {
    /// The field values in the order of the strategy's selectable fields, then each label's key and
    /// value, without separators.
    text: Box<str>,
    /// End offset of each entry in `text`.
    ends: Box<[u32]>,
    field_count: usize,
}

impl SelectableAttrs {
    /// Extracts the attributes from an object in its storage version.
    pub(super) fn from_object(stored: &Value) -> Self {
        let fields = strategy_for(&Gvk::from_api_version(
            str_at(stored, &["apiVersion"]),
            str_at(stored, &["kind"]),
        ))
        .selectable_fields;
        let mut text = String::new();
        let mut ends = Vec::new();
        let mut add = |entry: &str| {
            text.push_str(entry);
            ends.push(u32::try_from(text.len()).unwrap_or(u32::MAX));
        };
        fields.iter().for_each(|(_, read)| add(&read(stored)));
        let labels = map_at(stored, &["metadata", "labels"])
            .into_iter()
            .flatten();
        labels
            .filter_map(|(key, value)| Some([key.as_str(), value.as_str()?]))
            .flatten()
            .for_each(add);
        Self {
            text: text[..].into(),
            ends: ends[..].into(),
            field_count: fields.len(),
        }
    }

    fn entry(&self, index: usize) -> Option<&str> {
        let end = *self.ends.get(index)? as usize;
        self.text.get(
            index
                .checked_sub(1)
                .map_or(0, |previous| self.ends[previous] as usize)..end,
        )
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.entry(
            (self.field_count..self.ends.len())
                .step_by(2)
                .find(|index| self.entry(*index) == Some(key))?
                + 1,
        )
    }

    pub(super) fn field(&self, index: usize) -> Option<&str> {
        self.entry(index).filter(|_| index < self.field_count)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.text.len() + size_of_val(&*self.ends)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn pod_keeps_only_labels_and_selectable_fields() {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": "p",
                "labels": { "a": "b", "data": "d" },
                "annotations": { "x": "y".repeat(9_000) },
            },
            "spec": { "nodeName": "n1", "containers": [{ "name": "c" }] },
        });
        let attrs = SelectableAttrs::from_object(&pod);
        assert_eq!(
            (attrs.label("a"), attrs.label("data"), attrs.label("x")),
            (Some("b"), Some("d"), None)
        );
        let strategy = strategy_for(&Gvk::from_api_version("v1", "Pod"));
        let index = strategy
            .selectable_fields
            .iter()
            .position(|(field, _)| *field == "spec.nodeName")
            .unwrap();
        assert_eq!(attrs.field(index), Some("n1"));
        assert!(attrs.memory_bytes() < 1_000, "{}", attrs.memory_bytes());
    }
}
