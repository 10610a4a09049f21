//! Runs the generator on a small, invented checkout.

use super::*;

const PROTO: &str = r#"syntax = "proto2";
message Toy {
  optional Base base = 1;
  map<string, int64> sizes = 4;
  optional string Color = 2;
  repeated .k8s.io.api.toys.v1.Age ages = 3;
}
message Base {}
message Age {}
message Unused {}
"#;

const GO: &str = r#"
// +structType=atomic
type Toy struct {
	metav1.TypeMeta `json:""`
	Base `json:",inline" protobuf:"bytes,1,opt"`
	// A description.
	// +required
	Color *Color `json:"color,omitempty" protobuf:"bytes,2,opt"`
	// +optional
	// +listType=map
	// +listMapKey=a
	// +listMapKey=b
	Ages  []Age            `json:"ages" protobuf:"bytes,3,rep"`
	Sizes map[string]int64 `json:"sizes" protobuf:"bytes,4,rep"`
}

// +enum
type Color string

const (
	Red  Color = "Red"
	Blue       = Color("Dark blue")
)

type Base struct{}
type Age struct{}
type Unused struct{}

func (a Age) MarshalJSON() ([]byte, error) {
}
"#;

const DISCOVERY: &str = r#"{"resources": [
  {"name": "toys", "kind": "Toy", "verbs": ["get", "list"], "storageVersionHash": "x="},
  {"name": "toys/scale", "group": "autoscaling", "version": "v1", "kind": "Scale"}
]}"#;

const ROLES: &str = "items:
- kind: Role
  metadata: {namespace: home, name: child, labels: {a: b}}
  rules: [{verbs: [get], apiGroups: [''], resources: [toys], resourceNames: [ball]}]
";

const PACKAGE: &str = "package k8s.io.api.toys.v1 apiVersion=toys/v1 served\n";
const SHAPE: &str = "message k8s.io.api.toys.v1.Age json=Duration\n";

fn run(overlay: &[&str]) -> Result<(Vec<Entry>, Vec<String>)> {
    let checkout = tempfile::tempdir()?;
    let write = |path: &str, text: &str| {
        let path = checkout.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    write("staging/src/k8s.io/api/toys/v1/generated.proto", PROTO);
    write("staging/src/k8s.io/api/toys/v1/types.go", GO);
    write("api/discovery/apis__toys__v1.json", DISCOVERY);
    for file in policy::FILES {
        write(&format!("{}/{file}", policy::DIRECTORY), "items: []");
    }
    write(
        &format!("{}/namespace-roles.yaml", policy::DIRECTORY),
        ROLES,
    );
    generate(checkout.path(), &overlay.concat())
}

#[test]
fn schema_joins_upstream_files_and_the_overlay() {
    let (schema, warnings) = run(&[
        PACKAGE,
        SHAPE,
        "Role home/child\n  +rule get resources=cars",
    ])
    .unwrap();
    let expected = "\
package k8s.io.api.toys.v1 apiVersion=toys/v1 served
resource toys/v1/toys kind=Toy verbs=get,list key=/registry/toys storageVersionHash=x=
  subresource scale apiVersion=autoscaling/v1 kind=Scale
message k8s.io.api.toys.v1.Age json=Duration
message k8s.io.api.toys.v1.Base
message k8s.io.api.toys.v1.Toy typeMeta mapType=atomic
  field base number=1 type=Base inline
  field color number=2 type=string pointer required enum=Dark%20blue,Red
  field ages number=3 type=[]k8s.io.api.toys.v1.Age keepZero listType=map listMapKeys=a,b
  field sizes number=4 type=map[string]int64 keepZero required
Role home/child labels=a=b
  rule get apiGroups=core resources=toys resourceNames=ball
  rule get resources=cars
";
    assert_eq!(entry::print(&schema).unwrap(), expected);
    assert_eq!(warnings, [""; 0]);
}

#[test]
fn overlay_that_does_not_fit_upstream_is_reported() {
    for line in [
        "+Role home/child",
        "-Role gone",
        "resource toys/v1/toys kind=Toy",
    ] {
        let (_, warnings) = run(&[PACKAGE, SHAPE, line]).unwrap();
        assert!(warnings.concat().contains(line), "{line}");
    }
    for (overlay, cause) in [
        ([PACKAGE, "", ""], "Age has a MarshalJSON method"),
        ([PACKAGE, SHAPE, "  field days pointer"], "nothing like"),
        ([PACKAGE, SHAPE, "+Rolle a"], "does not start with"),
    ] {
        let error = format!("{:#}", run(&overlay).unwrap_err());
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn constant_that_is_no_literal_is_not_left_out_of_an_enum() {
    let mut types = std::collections::BTreeMap::new();
    go::scan("const Red = Color(v1.Red)", &mut types);
    let values = Vec::from_iter(types["Color"].constants.clone());
    let mut message = Entry::new("message", "Toy");
    message.children = vec![Entry::new("field", "color").list("enum", &values)];
    assert!(messages::check_complete(&[message]).is_err());
}

#[test]
fn lost_fields_and_storage_keys_are_reported() {
    let (old, _) = run(&[PACKAGE, SHAPE]).unwrap();
    for (edit, count) in [
        ("message k8s.io.api.toys.v1.Toy\n  -field color", 1),
        ("message k8s.io.api.toys.v1.Toy\n  field color number=9", 1),
        ("message k8s.io.api.toys.v1.Toy\n  +field new number=9", 0),
        ("resource toys/v1/toys -key", 1),
    ] {
        let (new, _) = run(&[PACKAGE, SHAPE, edit]).unwrap();
        assert_eq!(incompatibilities(&old, &new).len(), count, "{edit}");
    }
}
