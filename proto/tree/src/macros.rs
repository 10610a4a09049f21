//! The [`json!`](crate::json) macro.

/// Builds a [`Value`](crate::Value) from a JSON literal, like `serde_json::json!`. An expression in
/// it is borrowed and must implement [`ToValue`](crate::ToValue). An interpolated `Value` is shared
/// instead of copied.
#[macro_export]
macro_rules! json {
    (null) => { $crate::Value::Null };
    ([]) => { $crate::Value::Array($crate::List::new()) };
    ({}) => { $crate::Value::Object($crate::Map::new()) };
    ([$($items:tt)+]) => { $crate::Value::Array($crate::json_items!([] $($items)+).into()) };
    ({$($entries:tt)+}) => {
        $crate::Value::Object($crate::json_entries!([] () $($entries)+).into_iter().collect())
    };
    ($other:expr) => { $crate::ToValue::to_value(&$other) };
}

/// Converts the items of an array, one per step. The first argument holds the finished ones.
#[macro_export]
#[doc(hidden)]
macro_rules! json_items {
    ([$($done:expr,)*]) => { vec![$($done),*] };
    ([$($done:expr,)*] $item:tt $(, $($rest:tt)*)?) => {
        $crate::json_items!([$($done,)* $crate::json!($item),] $($($rest)*)?)
    };
    ([$($done:expr,)*] $item:expr $(, $($rest:tt)*)?) => {
        $crate::json_items!([$($done,)* $crate::json!($item),] $($($rest)*)?)
    };
}

/// Converts the members of an object. The first argument holds the finished ones, and the second
/// the tokens of the next key so far.
#[macro_export]
#[doc(hidden)]
macro_rules! json_entries {
    ([$($done:expr,)*] ()) => { [$($done),*] };
    ([$($done:expr,)*] ($($key:tt)+) : $value:tt $(, $($rest:tt)*)?) => {
        $crate::json_entries!(
            [$($done,)* ($crate::json_key!($($key)+), $crate::json!($value)),] () $($($rest)*)?
        )
    };
    ([$($done:expr,)*] ($($key:tt)+) : $value:expr $(, $($rest:tt)*)?) => {
        $crate::json_entries!(
            [$($done,)* ($crate::json_key!($($key)+), $crate::json!($value)),] () $($($rest)*)?
        )
    };
    ([$($done:expr,)*] ($($key:tt)*) $next:tt $($rest:tt)*) => {
        $crate::json_entries!([$($done,)*] ($($key)* $next) $($rest)*)
    };
}

#[macro_export]
#[doc(hidden)]
macro_rules! json_key {
    ($key:literal) => {
        $crate::Text::new_static($key)
    };
    (($key:expr)) => {
        $crate::Text::new($key)
    };
    ($key:expr) => {
        $crate::Text::new($key)
    };
}
