//! The JSON tree in which the API server works on objects.
//!
//! [`Value`] has the interface of `serde_json::Value`, and prints the same bytes. It differs in what
//! things cost:
//!
//! - A clone shares its contents with the original. A change copies only the maps and lists on its
//!   path, and a comparison skips what both sides share.
//! - A [`Text`] of up to 23 bytes, which covers nearly all field names, needs no allocation.
//! - A small [`Map`] is one sorted vector.
//! - A map can stay [unparsed](Map::unparsed) until someone reads it, and is then printed by copying
//!   its bytes.
//!
//! ```
//! use kontiki_tree::json;
//!
//! let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": []}});
//! let mut renamed = pod.clone();
//! renamed["metadata"]["name"] = json!("db");
//! // Both still have the same `spec` in memory.
//! assert_eq!(pod["spec"], renamed["spec"]);
//! assert_eq!(pod["metadata"]["name"], "web");
//! ```

mod convert;
mod deserialize;
mod index;
mod list;
mod macros;
pub mod map;
mod serialize;
mod value;

pub use convert::ToValue;
pub use deserialize::from_value;
pub use index::Index;
pub use list::List;
pub use map::Map;
pub use serde_json::Number;
pub use serialize::{to_value, write_string};
pub use value::Value;

/// An immutable string that its clones share.
pub type Text = smol_str::SmolStr;
