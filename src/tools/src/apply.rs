//! `kontiki apply`: applies manifests in one transaction.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_base::object::Gvk;
use kontiki_cli::OutputArgs;
use kontiki_client::json::str_at;
use kontiki_cluster::client::manifests;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_proto::api;
use serde_json::{Value, json};

use crate::discovery::resource_types;
use crate::transact::commit;

/// Admission reads these kinds, so they are applied first, in this order.
const FIRST_KINDS: [&str; 10] = [
    "Namespace",
    "ServiceCIDR",
    "PriorityClass",
    "RuntimeClass",
    "StorageClass",
    "IngressClass",
    "LimitRange",
    "ServiceAccount",
    "ClusterRole",
    "Role",
];

/// Arguments of `kontiki apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// YAML or JSON file, a directory of them, or - for standard input. Can be repeated
    #[arg(short, long, value_name = "PATH", required = true)]
    filename: Vec<PathBuf>,

    /// Also read the subdirectories of each directory
    #[arg(short = 'R', long)]
    recursive: bool,

    /// Field manager of the server-side apply
    #[arg(long, value_name = "NAME", default_value = "kontiki")]
    field_manager: String,

    /// Take over fields that another field manager owns
    #[arg(long)]
    force_conflicts: bool,

    /// Check everything, but store nothing
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    kube: KubeArgs,

    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: &ApplyArgs) -> Result<()> {
    let mut objects = read_objects(args)?;
    ensure!(!objects.is_empty(), "the files have no objects");
    let rank = |object: &Value| FIRST_KINDS.iter().position(|kind| object["kind"] == *kind);
    objects.sort_by_key(|object| rank(object).unwrap_or(FIRST_KINDS.len()));
    let kube = args.kube.connect()?;
    let types = resource_types(&kube).await?;
    let writes = objects.iter().map(|object| {
        find_type(&types, &objects, object)
            .and_then(|served| to_write(args, &kube.namespace, served, object))
            .with_context(|| format!("nothing was applied: {}", describe(object)))
    });
    let request = api::TransactRequest {
        writes: writes.collect::<Result<_>>()?,
        options: Some(api::WriteOptions {
            dry_run: args.dry_run,
            field_validation: "Strict".into(),
            ..api::WriteOptions::default()
        }),
    };
    let mut committed = commit(&kube, &request).await;
    if let [object] = &objects[..] {
        // The server names the object only if the transaction has several.
        committed = committed.with_context(|| describe(object));
    }
    let response = committed?;
    let mut results = Vec::new();
    for (object, result) in objects.iter().zip(&response.objects) {
        let outcome = match result.revision == response.revision {
            _ if args.dry_run => "valid",
            true => "applied",
            false => "unchanged",
        };
        let suffix = if args.dry_run { " (dry run)" } else { "" };
        args.output
            .progress(format!("{} {outcome}{suffix}", describe(object)));
        results.push(json!({
            "kind": object["kind"],
            "name": object["metadata"]["name"],
            "outcome": outcome,
        }));
    }
    args.output.finish(&results)
}

fn read_objects(args: &ApplyArgs) -> Result<Vec<Value>> {
    let mut paths = args.filename.clone();
    let subdirectories = manifests::subdirectories(&paths)?;
    if args.recursive {
        paths.extend(subdirectories);
    } else if let Some(skipped) = subdirectories.first() {
        let skipped = skipped.display();
        eprintln!("warning: subdirectories such as {skipped} are not read; add -R to include them");
    }
    manifests::read(&paths)
}

fn describe(object: &Value) -> String {
    format!(
        "{} {}",
        str_at(object, &["kind"]),
        str_at(object, &["metadata", "name"])
    )
}

/// Returns the resource type of one of the `objects`.
fn find_type<'a>(
    types: &'a [api::ResourceType],
    objects: &[Value],
    object: &Value,
) -> Result<&'a api::ResourceType> {
    let kind = Gvk::from_api_version(str_at(object, &["apiVersion"]), str_at(object, &["kind"]));
    let serves_kind = |served: &&api::ResourceType| {
        let resource = served.resource.as_ref();
        served.kind == kind.kind
            && resource.is_some_and(|r| r.group == kind.group && r.version == kind.version)
    };
    if let Some(served) = types.iter().find(serves_kind) {
        ensure!(
            !served.service.is_empty(),
            "an aggregated API cannot be part of a transaction"
        );
        return Ok(served);
    }
    let defines_kind = |crd: &&Value| {
        crd["kind"] == "CustomResourceDefinition"
            && crd["spec"]["group"] == kind.group
            && crd["spec"]["names"]["kind"] == kind.kind
    };
    match objects.iter().find(defines_kind) {
        Some(crd) => bail!(
            "its CRD {} is in the same files, but takes effect only after the transaction; apply \
             the CRD alone first, and then run this command again",
            str_at(crd, &["metadata", "name"])
        ),
        None => bail!(
            "the cluster does not serve this kind in {}; if it is a custom resource, apply its CRD \
             separately first",
            kind.api_version()
        ),
    }
}

fn to_write(
    args: &ApplyArgs,
    default_namespace: &str,
    served: &api::ResourceType,
    object: &Value,
) -> Result<api::Write> {
    let namespace = match (
        str_at(object, &["metadata", "namespace"]),
        &args.kube.namespace,
    ) {
        _ if !served.namespaced => "",
        ("", _) => default_namespace,
        (own, Some(flag)) if own != flag => bail!("it is in namespace {own}, not in {flag}"),
        (own, _) => own,
    };
    let apply = api::ApplyRequest {
        r#ref: Some(api::ObjectRef {
            resource: served.resource.clone(),
            namespace: namespace.to_owned(),
            name: str_at(object, &["metadata", "name"]).to_owned(),
            subresource: String::new(),
        }),
        object: Some(api::Object {
            raw: object.to_string().into(),
            ..api::Object::default()
        }),
        field_manager: args.field_manager.clone(),
        force: args.force_conflicts,
        options: None,
    };
    Ok(api::Write {
        write: Some(api::write::Write::Apply(apply)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_a_crd_that_is_in_the_same_files() {
        let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget"});
        let crd = json!({
            "kind": "CustomResourceDefinition",
            "metadata": {"name": "widgets.example.com"},
            "spec": {"group": "example.com", "names": {"kind": "Widget"}},
        });
        let error = |objects: &[Value]| find_type(&[], objects, &widget).unwrap_err().to_string();
        assert!(error(&[]).contains("does not serve this kind"));
        assert!(error(&[crd]).contains("its CRD widgets.example.com is in the same files"));
    }
}
