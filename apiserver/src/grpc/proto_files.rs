//! The `.proto` files of the API: as descriptors for reflection, and as text for code generators.

use std::sync::LazyLock;

use kontiki_base::object::Gvk;
use kontiki_proto::API_FILES;
use kontiki_registry::before_write::{self, CreateContext};
use kontiki_registry::decode::{self, FieldValidation};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};
use kontiki_typed::files;
use kontiki_typed::print::ProtoText;
use kontiki_typed::service::Services;
use prost_reflect::DescriptorPool;
use prost_types::FileDescriptorProto;

use crate::extensions::crd::resource_types::served_types;
use crate::request::user::server_user;

/// A `.proto` file.
#[derive(Clone, Debug)]
pub struct ProtoFile {
    /// The relative path by which other files import it.
    pub path: String,
    pub package: String,
    pub text: String,
}

/// Returns the descriptor of a file in `proto/api`. Like the typed services' files, it is published
/// in a directory that is named after its package.
fn published_descriptor(source_path: &str) -> FileDescriptorProto {
    let file = kontiki_proto::pool().get_file_by_name(source_path);
    let file = file.expect("the build compiles every file of the API");
    let published_path = |file: &prost_reflect::FileDescriptor| {
        let name = file.name().trim_start_matches("api/");
        format!("{}/{name}", file.package_name().replace('.', "/"))
    };
    FileDescriptorProto {
        name: Some(published_path(&file)),
        dependency: file.dependencies().map(|d| published_path(&d)).collect(),
        ..file.file_descriptor_proto().clone()
    }
}

/// Returns the descriptors of everything on the API port that is public and built in.
pub(super) fn built_in_pool() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        let mut pool = DescriptorPool::global();
        for library in [
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_types::pb::FILE_DESCRIPTOR_SET,
        ] {
            pool.decode_file_descriptor_set(library)
                .expect("tonic's descriptors are valid");
        }
        let own = API_FILES.map(|(path, _)| published_descriptor(path));
        pool.add_file_descriptor_protos(own.into_iter().chain(files::built_in()))
            .expect("the built-in descriptors are valid");
        pool
    });
    &POOL
}

/// Returns the files of all built-in services, and of the custom resources that `crds` define.
///
/// # Errors
/// Fails if a CRD is invalid.
pub fn proto_files(crds: &[Value]) -> Result<Vec<ProtoFile>, Status> {
    let mut custom_types = Registry::default();
    for crd in crds {
        let crd = validated(crd)?;
        for (resource_type, _) in served_types(&crd, &crd["spec"]["names"], |_| None) {
            custom_types
                .add(resource_type)
                .map_err(|error| Status::bad_request(format!("two CRDs define {}", error.gvk)))?;
        }
    }
    let to_file = |descriptor: &FileDescriptorProto, text| ProtoFile {
        path: descriptor.name().to_owned(),
        package: descriptor.package().to_owned(),
        text,
    };
    let written = API_FILES.map(|(path, source)| {
        let text = source.replace("import \"api/", "import \"kontiki/api/v1/");
        to_file(&published_descriptor(path), text)
    });
    let services = Services::new(&custom_types);
    let custom = services.iter().filter_map(|service| files::custom(service));
    let derived = files::built_in().into_iter().chain(custom);
    let derived = derived.map(|file| {
        to_file(
            &file,
            format!(
                "{}{}",
                ProtoText(&file),
                java_option(&file).unwrap_or_default()
            ),
        )
    });
    Ok(written.into_iter().chain(derived).collect())
}

/// protoc names a file's Java class after the file. It appends `OuterClass` if a type has that name,
/// but not if the two differ in case, like `Httproutes` and `HTTPRoutes`, which clash on macOS and
/// Windows. Returns the option that appends it there too.
fn java_option(file: &FileDescriptorProto) -> Option<String> {
    let stem = file
        .name()
        .rsplit('/')
        .next()?
        .strip_suffix(".proto")?
        .replace('_', "");
    let services = file.service.iter().map(|service| service.name());
    let mut types = services.chain(file.message_type.iter().map(|message| message.name()));
    let name = types.find(|name| name.eq_ignore_ascii_case(&stem))?;
    Some(format!(
        "\noption java_outer_classname = \"{name}OuterClass\";\n"
    ))
}

/// Returns a CRD as the server would store it. Its names become file names, so they must be valid.
fn validated(crd: &Value) -> Result<Value, Status> {
    let kind = Gvk::from_api_version("apiextensions.k8s.io/v1", "CustomResourceDefinition");
    let crd_type = Registry::builtin().kind(&kind).expect("CRDs are built in");
    let metadata = &crd["metadata"];
    let crd = json!({
        "apiVersion": crd["apiVersion"],
        "kind": crd["kind"],
        "metadata": {"name": metadata["name"], "annotations": metadata["annotations"]},
        "spec": crd["spec"],
    });
    let mut crd = decode::decode(&crd_type, crd, &[], FieldValidation::Ignore)?.object;
    (crd_type.strategy.defaults)(&mut crd);
    let context = CreateContext {
        uid: String::new(),
        now: "1970-01-01T00:00:00Z",
        user: &server_user(),
        is_by_controller: false,
        name_suffix: "",
        namespace: "",
    };
    before_write::prepare_create(&crd_type, &mut crd, &context)?;
    Ok(crd)
}
