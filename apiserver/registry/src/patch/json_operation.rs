//! Applies one operation of a JSON patch. The library that parses the operations can apply them only
//! to a `serde_json::Value`.

use json_patch::PatchErrorKind::{
    self, CannotMoveInsideItself, InvalidFromPointer, InvalidPointer, TestFailed,
};
use json_patch::PatchOperation;
use json_patch::jsonptr::Pointer;
use kontiki_tree::{ToValue as _, Value};

/// Applies an operation. After an error, `doc` can be partly changed.
pub(super) fn apply(doc: &mut Value, op: &PatchOperation) -> Result<(), PatchErrorKind> {
    match op {
        PatchOperation::Add(op) => add(doc, &op.path, op.value.to_value()).ok_or(InvalidPointer),
        PatchOperation::Remove(op) => remove(doc, &op.path).map(drop).ok_or(InvalidPointer),
        PatchOperation::Replace(op) => {
            *doc.pointer_mut(op.path.as_str()).ok_or(InvalidPointer)? = op.value.to_value();
            Ok(())
        }
        PatchOperation::Move(op) => {
            if op.path.starts_with(&op.from) && op.path != op.from {
                return Err(CannotMoveInsideItself);
            }
            let value = remove(doc, &op.from).ok_or(InvalidFromPointer)?;
            add(doc, &op.path, value).ok_or(InvalidPointer)
        }
        PatchOperation::Copy(op) => {
            let value = doc
                .pointer(op.from.as_str())
                .ok_or(InvalidFromPointer)?
                .clone();
            add(doc, &op.path, value).ok_or(InvalidPointer)
        }
        PatchOperation::Test(op) => {
            let found = doc.pointer(op.path.as_str()).ok_or(InvalidPointer)?;
            (*found == op.value.to_value())
                .then_some(())
                .ok_or(TestFailed)
        }
    }
}

fn add(doc: &mut Value, path: &Pointer, value: Value) -> Option<()> {
    let Some((parent, last)) = path.split_back() else {
        *doc = value;
        return Some(());
    };
    match doc.pointer_mut(parent.as_str())? {
        Value::Object(map) => _ = map.insert(last.decoded().into(), value),
        Value::Array(list) => {
            let index = last.to_index().ok()?.for_len_incl(list.len()).ok()?;
            list.insert(index, value);
        }
        _ => return None,
    }
    Some(())
}

fn remove(doc: &mut Value, path: &Pointer) -> Option<Value> {
    let (parent, last) = path.split_back()?;
    match doc.pointer_mut(parent.as_str())? {
        Value::Object(map) => map.remove(&last.decoded()),
        Value::Array(list) => {
            let index = last.to_index().ok()?.for_len(list.len()).ok()?;
            Some(list.remove(index))
        }
        _ => None,
    }
}
