//! The Kubernetes API surface as data and pure functions: no async, no clock, no randomness, no IO.
//!
//! | module | what it holds |
//! |---|---|
//! | [`row`], [`table`] | a kind is a row; the table of rows is what REST, gRPC, discovery, storage and tests read |
//! | [`rules`] | what is special about each kind: names, defaults, validation, immutability, deletion |
//! | [`defaults`], [`validate`] | what clients may leave out, and what must hold: called by the rules |
//! | [`schema`] | fields of the built-in kinds: decoding checks, unknown fields, pruning |
//! | [`cel`] | expressions: the rules that users write |
//! | [`structural`] | schemas of custom resources: pruning, defaults, validation, and what a definition may say |
//! | [`meta`] | the road of an object from a request to the store |
//! | [`write_rules`], [`delete`] | preconditions as a decision table; deletion |
//! | [`warnings`] | what is said about objects that are accepted all the same |
//! | [`admit`] | admission as functions of the object and a few facts |
//! | [`hooks`] | who else is asked before an object is stored |
//! | [`select`] | label and field selectors |
//! | [`gaps`] | warnings about what has no effect yet |
//! | [`disabled`] | fields behind feature gates that are off: dropped or refused |
//! | [`status`], [`field`] | errors, to the letter |
//! | [`discovery`], [`openapi`] | what the server says about itself |
//! | [`aggregation`] | APIs that other servers serve |
//! | [`rbac`], [`roles`] | who may do what |
//! | [`signing`], [`flow`], [`audit`] | who gets a certificate, whose turn it is, what is written down |
//! | [`patch`], [`protobuf`], [`columns`], [`quantity`] | patches, the binary encoding, tables for people, quantities |
//!
//! An object is a [`serde_json::Value`] with an object at the top.

pub mod admit;
pub mod aggregation;
pub mod audit;
pub mod cel;
pub mod columns;
pub mod defaults;
pub mod delete;
pub mod disabled;
pub mod discovery;
pub mod field;
pub mod flow;
pub mod gaps;
pub mod hooks;
pub mod meta;
pub mod openapi;
pub mod patch;
pub mod protobuf;
pub mod quantity;
pub mod rbac;
pub mod roles;
pub mod row;
pub mod rules;
pub mod schema;
pub mod select;
pub mod signing;
pub mod status;
pub mod structural;
pub mod table;
pub mod time;
pub mod times;
pub mod val;
pub mod validate;
pub mod warnings;
pub mod write_rules;
