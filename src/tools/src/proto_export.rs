//! `kontiki proto export`: writes the `.proto` files of the gRPC API.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use kontiki_apiserver::{ProtoFile, proto_files};
use kontiki_cluster::client::manifests;
use kontiki_proto::settings_file::expand_home;
use kontiki_tree::ToValue;

/// Makes the directory the root of a buf module. Users may edit it, so it is never overwritten.
const BUF_CONFIG: &str = "\
version: v2
lint:
  use: [STANDARD]
  # The API uses Kubernetes' names, and its methods return the objects themselves.
  except:
    - ENUM_VALUE_PREFIX
    - ENUM_ZERO_VALUE_SUFFIX
    - FIELD_LOWER_SNAKE_CASE
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
    - SERVICE_SUFFIX
";

/// Subcommands of `kontiki proto`.
#[derive(Debug, Subcommand)]
pub enum ProtoCommand {
    /// Write the .proto files of all gRPC services, for a code generator. Needs no cluster
    Export {
        /// Directory to write to. Files from an earlier export are overwritten
        dir: PathBuf,
        /// Also export the services of the CRDs in this file or directory. Can be repeated
        #[arg(long, value_name = "PATH")]
        crds: Vec<PathBuf>,
        /// Go import path of the directory for the generated code, such as example.com/app/gen
        #[arg(long, value_name = "PATH")]
        go_module: Option<String>,
    },
}

impl ProtoCommand {
    pub fn run(&self) -> Result<()> {
        let Self::Export {
            dir,
            crds,
            go_module,
        } = self;
        let is_import_path = |c: char| c.is_ascii_alphanumeric() || "./-_~".contains(c);
        ensure!(
            go_module
                .iter()
                .all(|path| path.chars().all(is_import_path)),
            "--go-module is not a Go import path"
        );
        let objects =
            manifests::read_matching(crds, |object| object["kind"] == "CustomResourceDefinition")?;
        ensure!(
            crds.is_empty() || !objects.is_empty(),
            "the files of --crds have no CustomResourceDefinition"
        );
        let files = proto_files(&Vec::from_iter(objects.iter().map(ToValue::to_value)))?;
        for file in &files {
            let path = expand_home(dir).join(&file.path);
            let option = go_module.as_ref().map(|module| go_option(module, file));
            std::fs::create_dir_all(path.with_file_name(""))
                .and_then(|()| {
                    std::fs::write(&path, file.text.clone() + &option.unwrap_or_default())
                })
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        let buf_config = expand_home(dir).join("buf.yaml");
        if !buf_config.exists() {
            std::fs::write(&buf_config, BUF_CONFIG)
                .with_context(|| format!("cannot write {}", buf_config.display()))?;
        }
        println!("wrote {} files to {}", files.len(), dir.display());
        Ok(())
    }
}

/// Puts `kontiki.apps.v1` into the Go package `appsv1`.
fn go_option(module: &str, file: &ProtoFile) -> String {
    let name: String = file.package.split('.').skip(1).collect();
    let directory = file.package.replace('.', "/");
    let module = module.trim_end_matches('/');
    format!("\noption go_package = \"{module}/{directory};{name}\";\n")
}
