//! `kontiki get`: shows the objects that existed at an earlier time.

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use kontiki_cli::Moment;
use kontiki_cli::format_table;
use kontiki_client::json::{list_at, list_mut, remove_at, str_at};
use kontiki_client::kube::{Method, error_for_status};
use serde_json::Value;

use super::args::{self, ReadArgs};
use super::client::HistoryClient;
use super::render;

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// Arguments of `kontiki get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Kind of the objects, or one object, such as pods or deployment/web
    #[arg(value_name = "KIND[/NAME]")]
    target: String,

    /// Name of the object, if it does not follow the kind after a slash
    name: Option<String>,

    /// Time to show, or its age, such as 10m
    #[arg(long, value_name = "TIME")]
    at: Moment,

    /// Label selector, such as app=web
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,

    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,

    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    /// The columns that kubectl shows
    Table,
    /// More columns
    Wide,
    /// The objects as YAML
    Yaml,
    /// The objects as JSON
    Json,
}

pub async fn run(args: &GetArgs) -> Result<()> {
    let client = HistoryClient::connect(&args.read.kube).await?;
    let namespace = args.read.namespace(&client);
    let argument = args::with_name(&args.target, args.name.as_deref());
    let target = client.resolve(&argument, namespace).await?;
    let id = &target.id;
    let version = target.version.with_context(|| {
        let resource = id.group_resource();
        format!("the cluster does not serve {resource}: use `kontiki history {resource}`")
    })?;
    ensure!(
        id.name.is_empty() || args.selector.is_none() && !namespace.is_empty(),
        "a name cannot be combined with --selector or --all-namespaces"
    );
    let time = args.at.resolve(client.now)?;
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("historyAt", &time.to_string())
        .extend_pairs(args.selector.iter().map(|labels| ("labelSelector", labels)))
        .finish();
    let path = format!("{}?{query}", id.path(&version));
    let is_table = matches!(args.output, Output::Table | Output::Wide);
    let accept = if is_table { TABLE } else { "application/json" };
    let response = client
        .kube
        .request(Method::GET, &path, accept, &Value::Null);
    let response = error_for_status(response.await?).await?;
    for warning in response.headers().get_all("warning") {
        let text = warning.as_bytes().strip_prefix(b"299 - \"");
        let text = text.and_then(|text| text.strip_suffix(b"\""));
        eprintln!(
            "warning: {}",
            String::from_utf8_lossy(text.unwrap_or_default())
        );
    }
    let mut document: Value = serde_json::from_slice(&response.bytes().await?)?;
    if is_table && list_at(&document, &["rows"]).is_empty() {
        eprintln!("there were no {} at {time:.0}", id.group_resource());
        return Ok(());
    }
    render::print(&match args.output {
        Output::Table | Output::Wide => {
            format_objects(&document, args.output == Output::Wide, namespace.is_empty())
        }
        Output::Yaml => yaml_serde::to_string(clean_up(&mut document, args))?,
        Output::Json => format!("{:#}\n", clean_up(&mut document, args)),
    })
}

/// Gives the items of a list their kind, and removes what kubectl or `--show-secrets` would hide.
fn clean_up<'a>(document: &'a mut Value, args: &GetArgs) -> &'a Value {
    let clean = |object: &mut Value| {
        remove_at(object, &["metadata", "managedFields"]);
        if !args.read.show_secrets {
            render::hide_secret(&mut Value::Null, object);
        }
    };
    let api_version = document["apiVersion"].clone();
    let kind = str_at(document, &["kind"]).strip_suffix("List");
    let kind = Value::from(kind);
    for item in list_mut(document, &["items"])
        .iter_mut()
        .filter(|_| kind.is_string())
    {
        if item["kind"].is_null() {
            item["apiVersion"] = api_version.clone();
            item["kind"] = kind.clone();
        }
        clean(item);
    }
    clean(document);
    document
}

fn format_objects(table: &Value, is_wide: bool, all_namespaces: bool) -> String {
    let columns = list_at(table, &["columnDefinitions"]);
    let rows = list_at(table, &["rows"]);
    let namespace = |row| str_at(row, &["object", "metadata", "namespace"]).to_owned();
    let has_namespaces = all_namespaces && rows.iter().any(|row| !namespace(row).is_empty());
    let to_line = |first: String, cells: Vec<String>| {
        let shown = cells.into_iter().zip(columns);
        let shown = shown.filter(|(_, column)| is_wide || column["priority"] == 0);
        let first = has_namespaces.then_some(first).into_iter();
        first.chain(shown.map(|(cell, _)| cell)).collect()
    };
    let titles = columns.iter().map(|c| str_at(c, &["name"]).to_uppercase());
    let header: Vec<String> = to_line("NAMESPACE".into(), titles.collect());
    let mut lines = Vec::new();
    for row in rows {
        let cells = list_at(row, &["cells"]).iter().map(|cell| match cell {
            Value::String(text) => text.clone(),
            Value::Null => "<none>".into(),
            other => other.to_string(),
        });
        lines.push(to_line(namespace(row), cells.collect()));
    }
    format_table(header, lines)
}
