//! Static CEL types, and the unification of types that contain type variables. The rules are those
//! of cel-go's checker.

use std::fmt;

use super::escaping::unescape_field_name;
use super::schema::{DeclKind, DeclType};
use super::type_names::{CIDR, DURATION, IP, TIMESTAMP};
use crate::schema::{self, SchemaType, StructSchema};

const PRIMITIVES: [&str; 6] = ["bool", "int", "uint", "double", "string", "bytes"];
const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
/// The maximum number of type nodes that one operation visits. Each call in a chain of `map` calls
/// can double the size of a type. Nodes beyond this limit are treated as `dyn`.
const MAX_TYPE_NODES: usize = 128;

/// Returns the name of the type that an identifier denotes, as in `type(x) == int`.
pub(super) fn type_identifier(name: &str) -> Option<&'static str> {
    let other_names = [
        "list",
        "map",
        "null_type",
        "type",
        "optional_type",
        DURATION,
        TIMESTAMP,
        IP,
        CIDR,
    ];
    PRIMITIVES
        .into_iter()
        .chain(other_names)
        .find(|known| *known == name)
}

/// The static type of an expression.
#[derive(Clone, Debug, PartialEq)]
pub enum Type<'s> {
    /// Known only at run time.
    Dyn,
    /// The type of `null`.
    Null,
    /// A type without parameters or fields, identified by its CEL name.
    Named(&'static str),
    /// A list with its element type.
    List(Box<Self>),
    /// A map with its key type and value type.
    Map(Box<Self>, Box<Self>),
    /// An optional with its value type.
    Optional(Box<Self>),
    /// An object with declared fields.
    Object(ObjectType<'s>),
    /// A type variable.
    Var(usize),
}

/// An object type. Two object types are equal only if they come from the same schema node.
#[derive(Clone, Copy, Debug)]
pub enum ObjectType<'s> {
    /// An object in a custom resource.
    Declared(&'s DeclType),
    /// An object in a built-in kind.
    BuiltIn(&'static StructSchema),
}

impl PartialEq for ObjectType<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Declared(a), Self::Declared(b)) => std::ptr::eq(*a, *b),
            (Self::BuiltIn(a), Self::BuiltIn(b)) => std::ptr::eq(*a, *b),
            _ => false,
        }
    }
}

impl<'s> ObjectType<'s> {
    /// Returns the type of a field. `name` is the escaped name, as written in an expression.
    pub(super) fn field(self, name: &str) -> Option<Type<'s>> {
        match self {
            Self::Declared(decl) => decl.field(&unescape_field_name(name)).map(Type::from_decl),
            Self::BuiltIn(node) => node
                .fields
                .get(unescape_field_name(name).as_str())
                .map(Type::from_schema_type),
        }
    }
}

impl<'s> Type<'s> {
    pub const BOOL: Self = Self::Named("bool");
    pub const INT: Self = Self::Named("int");
    pub const STRING: Self = Self::Named("string");

    pub fn from_decl(decl: &'s DeclType) -> Self {
        match &decl.kind {
            DeclKind::Dyn => Self::Dyn,
            DeclKind::Scalar(name) => Self::Named(name),
            DeclKind::List(items) => Self::List(Box::new(Self::from_decl(items))),
            DeclKind::Map(values) => {
                Self::Map(Box::new(Self::STRING), Box::new(Self::from_decl(values)))
            }
            DeclKind::Object(..) => Self::Object(ObjectType::Declared(decl)),
            DeclKind::ObjectMeta => Self::from_struct_schema(schema::struct_schema(OBJECT_META)),
        }
    }

    /// Returns the object type for a built-in schema, or `dyn` for `None`.
    pub fn from_struct_schema(node: Option<&'static StructSchema>) -> Self {
        node.map_or(Self::Dyn, |node| Self::Object(ObjectType::BuiltIn(node)))
    }

    fn from_schema_type(node: &SchemaType) -> Self {
        match node {
            SchemaType::Struct(target) => Self::from_struct_schema(target.schema()),
            SchemaType::Map(values) => Self::Map(
                Box::new(Self::STRING),
                Box::new(Self::from_schema_type(values)),
            ),
            SchemaType::List(items) => Self::List(Box::new(Self::from_schema_type(items))),
            SchemaType::String => Self::STRING,
            SchemaType::Integer(_) => Self::INT,
            SchemaType::Boolean => Self::BOOL,
            _ => Self::Dyn,
        }
    }

    /// Returns the type's name without its parameters.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Dyn | Self::Var(_) => "dyn",
            Self::Null => "null_type",
            Self::Named(name) => name,
            Self::List(_) => "list",
            Self::Map(..) => "map",
            Self::Optional(_) => "optional_type",
            Self::Object(_) => "object",
        }
    }

    /// Returns a copy in which `replace` has been applied to each type parameter.
    pub(super) fn map_parameters(&self, mut replace: impl FnMut(&Self) -> Self) -> Self {
        match self {
            Self::List(items) => Self::List(Box::new(replace(items))),
            Self::Map(keys, values) => {
                Self::Map(Box::new(replace(keys)), Box::new(replace(values)))
            }
            Self::Optional(value) => Self::Optional(Box::new(replace(value))),
            other => other.clone(),
        }
    }

    fn contains_var(&self, var: usize) -> bool {
        match self {
            Self::Var(index) => *index == var,
            Self::List(inner) | Self::Optional(inner) => inner.contains_var(var),
            Self::Map(keys, values) => keys.contains_var(var) || values.contains_var(var),
            _ => false,
        }
    }

    fn is_nullable(&self) -> bool {
        match self {
            Self::Named(name) => !PRIMITIVES.contains(name) && *name != "type",
            other => matches!(other, Self::Null | Self::Optional(_) | Self::Object(_)),
        }
    }

    fn is_at_least_as_general_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Dyn | Self::Var(_), _) => true,
            (Self::List(a), Self::List(b)) | (Self::Optional(a), Self::Optional(b)) => {
                a.is_at_least_as_general_as(b)
            }
            (Self::Map(a_keys, a), Self::Map(b_keys, b)) => {
                a_keys.is_at_least_as_general_as(b_keys) && a.is_at_least_as_general_as(b)
            }
            _ => self == other,
        }
    }

    /// Returns the more general of two types that unify.
    pub(super) fn most_general(&self, other: &Self) -> Self {
        if self.is_at_least_as_general_as(other) {
            self
        } else {
            other
        }
        .clone()
    }
}

impl fmt::Display for Type<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Named(DURATION) => f.write_str("duration"),
            Self::Named(TIMESTAMP) => f.write_str("timestamp"),
            Self::List(inner) | Self::Optional(inner) => write!(f, "{}({inner})", self.name()),
            Self::Map(keys, values) => write!(f, "map({keys}, {values})"),
            Self::Object(ObjectType::Declared(DeclType {
                kind: DeclKind::Object(name, _),
                ..
            })) => write!(f, "object({name:.64})"),
            other => f.write_str(other.name()),
        }
    }
}

/// The type variables of one expression and their bindings.
pub(super) struct Unifier<'s> {
    bindings: Vec<Option<Type<'s>>>,
    /// The previous bindings of the variables that the current unification attempt has changed.
    undo_log: Vec<(usize, Option<Type<'s>>)>,
    /// How many more type nodes the current unification attempt may visit.
    fuel: usize,
    /// Whether a variable that has to be two different types becomes `dyn`. Otherwise that is a
    /// mismatch.
    widen_to_dyn: bool,
}

impl<'s> Unifier<'s> {
    pub(super) const fn new(widen_to_dyn: bool) -> Self {
        Self {
            bindings: Vec::new(),
            undo_log: Vec::new(),
            fuel: 0,
            widen_to_dyn,
        }
    }

    /// Creates an unbound type variable.
    pub(super) fn fresh(&mut self) -> Type<'s> {
        self.bindings.push(None);
        Type::Var(self.bindings.len() - 1)
    }

    /// Replaces bound type variables with their bindings.
    pub(super) fn resolve(&self, ty: &Type<'s>) -> Type<'s> {
        self.substitute(ty, false, &mut { MAX_TYPE_NODES })
    }

    /// Replaces bound type variables with their bindings, and unbound ones with `dyn`.
    pub(super) fn finalize(&self, ty: &Type<'s>) -> Type<'s> {
        self.substitute(ty, true, &mut { MAX_TYPE_NODES })
    }

    fn substitute(&self, ty: &Type<'s>, unbound_to_dyn: bool, fuel: &mut usize) -> Type<'s> {
        if *fuel == 0 {
            return Type::Dyn;
        }
        *fuel -= 1;
        match ty {
            Type::Var(var) => match &self.bindings[*var] {
                Some(bound) => self.substitute(bound, unbound_to_dyn, fuel),
                None if unbound_to_dyn => Type::Dyn,
                None => ty.clone(),
            },
            other => {
                other.map_parameters(|parameter| self.substitute(parameter, unbound_to_dyn, fuel))
            }
        }
    }

    /// Unifies each pair of types. If one pair does not match, no variable changes.
    pub(super) fn unify_all<'t>(
        &mut self,
        pairs: impl IntoIterator<Item = (&'t Type<'s>, &'t Type<'s>)>,
    ) -> bool
    where
        's: 't,
    {
        self.undo_log.clear();
        self.fuel = MAX_TYPE_NODES;
        let matches = pairs.into_iter().all(|(a, b)| self.unify(a, b));
        while !matches && let Some((var, previous)) = self.undo_log.pop() {
            self.bindings[var] = previous;
        }
        matches
    }

    fn unify(&mut self, a: &Type<'s>, b: &Type<'s>) -> bool {
        if self.fuel == 0 {
            return true;
        }
        self.fuel -= 1;
        if let Type::Var(var) = b
            && let Some(matches) = self.bind(*var, a)
        {
            return matches;
        }
        match (a, b) {
            (Type::Var(var), _) => self.bind(*var, b).unwrap_or(false),
            (Type::Dyn, _) | (_, Type::Dyn) => true,
            (Type::Null, other) | (other, Type::Null) => other.is_nullable(),
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => {
                self.unify(a, b)
            }
            (Type::Map(a_keys, a), Type::Map(b_keys, b)) => {
                self.unify(a_keys, b_keys) && self.unify(a, b)
            }
            _ => a == b,
        }
    }

    /// Binds `var` to `ty` and returns whether they are compatible. Returns `None` if `var` is
    /// unbound and `ty` contains it (the occurs check).
    fn bind(&mut self, var: usize, ty: &Type<'s>) -> Option<bool> {
        let previous = self.bindings[var].clone();
        let binding = match &previous {
            _ if *ty == Type::Var(var) => return Some(true),
            None => ty.clone(),
            Some(bound) if self.unify(ty, bound) => ty.most_general(bound),
            Some(_) if self.widen_to_dyn => Type::Dyn,
            Some(_) => return Some(false),
        };
        if self.resolve(&binding).contains_var(var) {
            return previous.map(|_| true);
        }
        self.undo_log.push((var, previous));
        self.bindings[var] = Some(binding);
        Some(true)
    }
}
