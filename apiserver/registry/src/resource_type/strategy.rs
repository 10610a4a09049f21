//! [`Strategy`]: the hooks and policies through which a kind customizes create, update and delete.
//! The strategy of each built-in kind is defined in [`crate::strategy`].

use kontiki_tree::Value;

use crate::field::Errors;
use crate::validation::names::NameRule;

/// When the server increments `metadata.generation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GenerationPolicy {
    /// Never set by the server. A value that the client sends on create is stored.
    Untracked,
    /// Set to 1 on create and never changed.
    Fixed,
    /// Incremented when `spec` changes.
    Spec,
    /// Like `Spec`, but a new object has no generation.
    SpecFromZero,
    /// Incremented when `spec` or the annotations change.
    SpecAndAnnotations,
    /// Incremented when anything outside `metadata` changes, except `status` if the kind has a
    /// status subresource.
    Content,
    /// Like `Content`, and also incremented when the labels or annotations change.
    ContentAndLabels,
}

impl GenerationPolicy {
    /// Returns whether a new object gets the generation 1.
    pub fn starts_at_one(self) -> bool {
        !matches!(self, Self::Untracked | Self::SpecFromZero)
    }
}

/// The `metadata` fields that a write to the `status` subresource cannot change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusMetadataPolicy {
    /// Labels, annotations, finalizers and owner references can all be changed.
    Writable,
    /// Labels cannot be changed.
    PreserveLabels,
    /// Owner references cannot be changed.
    PreserveOwners,
    /// Labels, annotations, finalizers and owner references cannot be changed.
    PreserveAll,
}

/// How dependents are handled when a delete request specifies no propagation policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultGcPolicy {
    /// Dependents are deleted after the owner.
    Background,
    /// Dependents are kept.
    Orphan,
    /// The kind never gets garbage collection finalizers.
    Unsupported,
}

/// A field that field selectors may use in addition to `metadata.name` and `metadata.namespace`,
/// and the function that extracts its value.
pub type SelectableField = (&'static str, fn(&Value) -> String);

/// The behaviour of one kind, like upstream's create, update and delete strategies. All functions
/// are pure.
#[derive(Debug)]
pub struct Strategy {
    /// The required syntax of `metadata.name`.
    pub name_rule: NameRule,
    pub generation: GenerationPolicy,
    pub status_metadata: StatusMetadataPolicy,
    /// Whether a create request may set the status.
    pub allow_status_on_create: bool,
    /// Applies defaults. Runs after every decode, and must be idempotent.
    pub defaults: fn(&mut Value),
    /// Runs instead of `defaults` for the `status` subresource, and leaves the stored spec alone.
    pub status_defaults: Option<fn(&mut Value)>,
    /// Runs on create only, after defaulting and before validation.
    pub prepare_create: fn(&mut Value),
    /// Runs before an update of the main resource is validated, to copy fields from the old object.
    /// Arguments: new, old.
    pub prepare_update: fn(&mut Value, &Value),
    /// Like `prepare_update`, for the `status` subresource. Runs after the spec has been reset to
    /// that of the old object.
    pub prepare_status: fn(&mut Value, &Value),
    /// Validates the object on create and update.
    pub validate: fn(&Value, &mut Errors),
    /// Additional validation on create.
    pub validate_create: fn(&Value, &mut Errors),
    /// Validates an update. Arguments: new, old.
    pub validate_update: fn(&Value, &Value, &mut Errors),
    /// Like `validate_update`, for a subresource other than `status`. The first argument is the
    /// name of the subresource.
    pub validate_subresource: fn(&str, &Value, &Value, &mut Errors),
    /// Like `validate_update`, for the `status`, `approval` and `finalize` subresources. `validate`
    /// does not run for these.
    pub validate_status: fn(&Value, &Value, &mut Errors),
    /// Computes the grace period in seconds from the object and the period that the client
    /// requested. `None` if the kind does not support graceful deletion.
    pub grace_period: Option<fn(&Value, Option<i64>) -> i64>,
    /// Whether a delete responds with the object, instead of a Status, even when the object has
    /// been removed.
    pub return_deleted_object: bool,
    /// Whether a PUT creates the object if it does not exist.
    pub allow_create_on_update: bool,
    /// Whether a PUT may omit the resource version.
    pub allow_unconditional_update: bool,
    pub default_gc_policy: DefaultGcPolicy,
    pub selectable_fields: &'static [SelectableField],
    /// The time to live of stored objects, or `None` if they do not expire.
    pub ttl_seconds: Option<u32>,
    /// Converts from this version to the storage version, if they differ.
    pub to_stored: Option<fn(Value) -> Value>,
    /// Converts from the storage version to this version.
    pub from_stored: Option<fn(Value) -> Value>,
}
