//! `kontiki chaos inject`: creates an Experiment with one fault, and follows it.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_client::kube::{KubeClient, Method, StatusError};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_experiment::crd;
use kontiki_experiment::fault::{FaultKind, Injector, Mode};
use kontiki_experiment::status::{Phase, Run};
use kontiki_experiment::validate::{self, Scope};
use kontiki_proto::env::terminated;
use serde_json::{Map, Value, json};

use crate::plan::HumanDuration;
use crate::real::args::parse_duration;
use crate::verdict::{CommandResult, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub struct InjectArgs {
    /// A fault on pods or API clients (see `kontiki chaos list`)
    fault: String,

    /// Parameters of the fault, such as by=200ms, peer.service=db or ports=[5432] (see
    /// `kontiki chaos explain FAULT`)
    #[arg(value_name = "NAME=VALUE")]
    parameters: Vec<String>,

    /// How long the fault lasts [default: 10s]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    duration: Option<HumanDuration>,

    /// Label selector of the pods [default: all pods of the namespace]
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,

    /// How many of the matching pods to hit, or `all` [default: 1]
    #[arg(long, value_name = "COUNT")]
    count: Option<String>,

    /// The container to hit
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,

    /// The ServiceAccount whose requests an API fault hits
    #[arg(long, value_name = "NAME")]
    serviceaccount: Option<String>,

    /// The user whose requests an API fault hits. Requires --cluster-scoped
    #[arg(long, value_name = "NAME")]
    user: Option<String>,

    /// The verbs that an API fault hits [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    verbs: Option<Vec<String>>,

    /// The resources that an API fault hits, such as pods,widgets/status [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    resources: Option<Vec<String>>,

    /// How many matching requests pass before the first one is hit
    #[arg(long, value_name = "COUNT")]
    skip: Option<u32>,

    /// How many requests are hit [default: all]
    #[arg(long, value_name = "COUNT")]
    times: Option<u32>,

    /// Create a ClusterExperiment, which may affect other namespaces
    #[arg(long)]
    cluster_scoped: bool,

    #[command(flatten)]
    kube: KubeArgs,
}

/// Reads a value as YAML, or else as text.
fn parse_value(text: &str) -> Value {
    yaml_serde::from_str(text).unwrap_or_else(|_| text.into())
}

fn parse_parameters(parameters: &[String]) -> Result<Value> {
    let mut all = Map::new();
    for parameter in parameters {
        let (name, value) = parameter
            .split_once('=')
            .with_context(|| format!("{parameter:?} is not NAME=VALUE"))?;
        let mut fields = &mut all;
        let (parent, name) = name
            .split_once('.')
            .map_or((None, name), |(parent, name)| (Some(parent), name));
        if let Some(parent) = parent {
            let parent = fields
                .entry(parent)
                .or_insert_with(|| json!({}))
                .as_object_mut();
            fields = parent
                .with_context(|| format!("{parameter:?} conflicts with another parameter"))?;
        }
        let previous = fields.insert(name.to_owned(), parse_value(value));
        ensure!(
            previous.is_none(),
            "{parameter:?} conflicts with another parameter"
        );
    }
    Ok(all.into())
}

impl InjectArgs {
    /// Returns the spec. A flag that does not apply to the fault makes it invalid.
    fn to_spec(&self, namespace: &str) -> Result<Value> {
        let fault = FaultKind::of_mode(Mode::Experiment).find(|kind| kind.name() == self.fault);
        let info = fault.map(FaultKind::info).with_context(|| {
            format!(
                "{:?} is not a fault on pods or API clients; see `kontiki chaos list`",
                self.fault
            )
        })?;
        let mut target = json!({
            "namespace": self.user.is_none().then_some(namespace),
            "selector": self.selector,
            "count": self.count.as_deref().map(parse_value),
            "container": self.container,
            "serviceaccount": self.serviceaccount,
            "user": self.user,
            "verbs": self.verbs,
            "resources": self.resources,
            "skip": self.skip,
            "times": self.times,
        });
        if let Some(fields) = target.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        let kind = if info.injector == Some(Injector::Server) {
            "client"
        } else {
            "pods"
        };
        let mut entry = json!({
            "fault": { info.name: parse_parameters(&self.parameters)? },
            "where": { kind: target },
        });
        if let Some(duration) = self.duration {
            entry["for"] = json!(duration);
        }
        let spec = json!({ "schedule": [entry] });
        let scope = if self.cluster_scoped {
            Scope::Cluster
        } else {
            Scope::Namespace(namespace.to_owned())
        };
        if let Err(error) = validate::parse(spec.clone(), &scope) {
            let reason = error
                .reason
                .replace("use a ClusterExperiment", "add --cluster-scoped");
            bail!(
                "{}: {reason}",
                error.field.trim_start_matches("schedule[0].")
            );
        }
        Ok(spec)
    }
}

pub(super) async fn run(args: &InjectArgs) -> Result<CommandResult> {
    let client = args.kube.connect()?;
    let collection = crd::collection_path((!args.cluster_scoped).then_some(&client.namespace));
    let object = json!({
        "apiVersion": format!("{}/{}", crd::GROUP, crd::VERSION),
        "kind": if args.cluster_scoped { "ClusterExperiment" } else { "Experiment" },
        "metadata": { "generateName": format!("{}-", args.fault) },
        "spec": args.to_spec(&client.namespace)?,
    });
    client
        .get(&format!("/apis/{}/{}", crd::GROUP, crd::VERSION))
        .await
        .map_err(|error| match error.downcast_ref::<StatusError>() {
            Some(StatusError { code: 404, .. }) => anyhow::anyhow!(
                "this cluster does not run experiments; start its servers and agents with \
                 --enable-experiments"
            ),
            _ => error,
        })?;
    let created = client.send(Method::POST, &collection, &object).await?;
    let name = created["metadata"]["name"].as_str().unwrap_or_default();
    println!(
        "created {} {name}",
        created["kind"].as_str().unwrap_or_default()
    );
    let path = format!("{collection}/{name}");
    tokio::select! {
        verdict = follow(&client, &path) => verdict,
        () = terminated() => {
            client.send(Method::DELETE, &path, &Value::Null).await?;
            bail!("interrupted; the experiment is deleted, which ends its fault")
        }
    }
}

async fn follow(client: &KubeClient, path: &str) -> Result<CommandResult> {
    let mut has_printed_pods = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut object = match client.get(path).await {
            // The run continues through an election.
            Err(error)
                if error
                    .downcast_ref::<StatusError>()
                    .is_some_and(|e| e.code >= 429) =>
            {
                continue;
            }
            object => object.context("cannot read the experiment; its fault ends by itself")?,
        };
        let run: Run = serde_json::from_value(object["status"].take()).unwrap_or_default();
        let injection = run.injections.first();
        for pod in injection
            .iter()
            .filter(|_| !has_printed_pods)
            .flat_map(|i| &i.pods)
        {
            println!("target: pod {} on {}", pod.name, pod.node);
        }
        has_printed_pods = injection.is_some_and(|injection| !injection.pods.is_empty());
        let verdict = match run.phase {
            Phase::Pending | Phase::Running | Phase::Recovering => continue,
            Phase::Passed => Verdict::Pass,
            Phase::Failed => Verdict::Violation,
            Phase::Invalid => Verdict::Invalid,
            Phase::Vacuous => Verdict::Vacuous,
        };
        match injection.filter(|_| verdict == Verdict::Pass) {
            Some(injection) => println!("the fault has ended; {}", injection.message),
            None => eprintln!("error: {}", run.message),
        }
        let name = &object["metadata"]["name"];
        return Ok(verdict.with(json!({ "experiment": name, "status": run })));
    }
}
