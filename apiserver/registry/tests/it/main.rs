//! Integration tests of the registry: responses recorded from a live kube-apiserver, test vectors
//! generated with its libraries, and checks over every resource type.

// Test helpers may panic, as tests do.
#![allow(clippy::unwrap_used)]

mod api_warnings;
mod feature_gates;
mod field_paths;
mod field_set_form;
mod fuzz;
mod go_compatibility;
mod golden;
mod hpa_annotations;
mod lenient_input;
mod quota_usage;
mod replay;
mod resource_types;
mod shared_trees;
mod template_equality;
mod typed_decoding;
mod upstream_rules;
mod validation_cases;
