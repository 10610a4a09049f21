//! `kontiki why forbidden`: shows the server's authorization decision for a request, the bindings
//! that almost match, and the smallest role that allows it.

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_cli::OutputArgs;
use kontiki_client::json::{list_at, str_at};
use kontiki_client::kube::{KubeClient, Method, StatusError};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_registry::authz::{Target, User};
use kontiki_registry::rbac::advice::{self, RbacObjects};
use kontiki_tree::ToValue;
use serde_json::{Value, json};

const AGGREGATED_DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The eight verbs of resources, the special verbs of authorization, and the HTTP methods.
const KNOWN_VERBS: [&str; 20] = [
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
    "approve",
    "attest",
    "bind",
    "escalate",
    "proxy",
    "sign",
    "use",
    "*",
    "head",
    "options",
    "post",
    "put",
];

#[derive(Debug, Args)]
pub(super) struct ForbiddenArgs {
    /// Verb of the request, such as get, list, watch, create, update, patch or delete
    verb: String,

    /// Resource as for kubectl (pods, deploy/web, widgets.example.com), or a non-resource path such
    /// as /metrics
    #[arg(value_name = "TYPE[/NAME]")]
    what: String,

    /// Subresource, such as log, exec or status
    #[arg(long, value_name = "NAME")]
    subresource: Option<String>,

    /// User to check, such as jane or system:serviceaccount:NAMESPACE:NAME [default: the
    /// kubeconfig's user]
    #[arg(long = "as", value_name = "USER")]
    user: Option<String>,

    /// Group of the user in --as. Can be repeated
    #[arg(long = "as-group", value_name = "GROUP", requires = "user")]
    groups: Vec<String>,

    /// Check the request across all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,

    #[command(flatten)]
    kube: KubeArgs,

    #[command(flatten)]
    output: OutputArgs,
}

pub(super) async fn run(args: &ForbiddenArgs) -> Result<()> {
    let kube = args.kube.connect()?;
    let verb = args.verb.as_str();
    if !KNOWN_VERBS.contains(&verb) && !verb.starts_with("impersonate") {
        eprintln!(
            "warning: {verb:?} is not a known verb, so only roles with the verb \"*\" are likely to \
             allow it; the usual verbs are {}",
            KNOWN_VERBS[..8].join(", ")
        );
    }
    let user = resolve_user(&kube, args).await?;
    let (type_name, name) = args.what.split_once('/').unwrap_or((&args.what, ""));
    let resolved = if type_name.is_empty() {
        None
    } else {
        Some(resolve_resource(&kube, type_name).await?)
    };
    let (target, mut spec) = match &resolved {
        None => (
            Target::Path(&args.what),
            json!({"nonResourceAttributes": {"verb": verb, "path": args.what}}),
        ),
        Some((group, resource, namespaced)) => {
            let namespace = if *namespaced && !args.all_namespaces {
                kube.namespace.as_str()
            } else {
                ""
            };
            let subresource = args.subresource.as_deref().unwrap_or_default();
            let attributes = json!({
                "verb": verb,
                "group": group,
                "resource": resource,
                "subresource": subresource,
                "namespace": namespace,
                "name": name,
            });
            (
                Target::Resource {
                    group,
                    resource,
                    subresource,
                    namespace,
                    name,
                },
                json!({"resourceAttributes": attributes}),
            )
        }
    };
    let reviews = if args.user.is_some() {
        (spec["user"], spec["groups"]) = (json!(user.name), json!(user.groups));
        "subjectaccessreviews"
    } else {
        "selfsubjectaccessreviews"
    };
    let review = kube
        .send(
            Method::POST,
            &format!("/apis/authorization.k8s.io/v1/{reviews}"),
            &json!({"spec": spec}),
        )
        .await?;
    let status = &review["status"];
    let allowed = status["allowed"] == true;
    let request = advice::describe_request(verb, target);
    let advice = advise(&kube, status, &user, verb, target).await?;
    let report = json!({
        "user": user.name,
        "groups": user.groups,
        "request": request,
        "allowed": allowed,
        "reason": status["reason"],
        "advice": advice,
    });
    args.output.print(&report, || {
        let may = if allowed { "may" } else { "may not" };
        let reason = status["reason"]
            .as_str()
            .map(|reason| format!(": {reason}"))
            .unwrap_or_default();
        format!("{} {may} {request}{reason}\n{advice}", user.name)
    })
}

/// Returns what the user can do about a request whose access review has this `status`.
async fn advise(
    kube: &KubeClient,
    status: &Value,
    user: &User,
    verb: &str,
    target: Target<'_>,
) -> Result<String> {
    if status["allowed"] == true {
        let hint = "If the request still gets 403, admission is rejecting it, and the error \
                    message names the quota, policy or webhook.";
        return Ok(hint.into());
    }
    if status["denied"] == true {
        let failure = status["evaluationError"].as_str();
        let cause = failure.unwrap_or("an authorization webhook denies it");
        return Ok(format!("No role can allow this request: {cause}."));
    }
    let details = match list_rbac(kube).await {
        Ok(roles) => roles.advise(user, verb, target),
        Err(error) if matches!(error.downcast_ref(), Some(StatusError { code: 403, .. })) => {
            "You are not allowed to list all roles and bindings. For details, ask an \
             administrator to run this command with --as and --as-group."
                .into()
        }
        Err(error) => return Err(error),
    };
    Ok(format!("Groups: {}\n{details}", user.groups.join(", ")))
}

/// Returns the user to check, with the groups that the server would add.
async fn resolve_user(kube: &KubeClient, args: &ForbiddenArgs) -> Result<User> {
    let Some(name) = args.user.clone() else {
        let review = kube
            .send(
                Method::POST,
                "/apis/authentication.k8s.io/v1/selfsubjectreviews",
                &json!({}),
            )
            .await?;
        let user_info = &review["status"]["userInfo"];
        let groups = list_at(user_info, &["groups"])
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect();
        return Ok(User {
            name: str_at(user_info, &["username"]).into(),
            groups,
            ..User::default()
        });
    };
    let mut groups = args.groups.clone();
    match name.split(':').collect::<Vec<_>>()[..] {
        ["system", "anonymous"] => return Ok(User::anonymous()),
        ["system", "serviceaccount", namespace, _] => groups.extend([
            "system:serviceaccounts".into(),
            format!("system:serviceaccounts:{namespace}"),
        ]),
        ["system", "node", _] => groups.push("system:nodes".into()),
        _ => {}
    }
    groups.push("system:authenticated".into());
    Ok(User {
        name,
        groups,
        ..User::default()
    })
}

/// Resolves a kubectl-style resource name to its API group, its plural name, and whether it is
/// namespaced.
async fn resolve_resource(kube: &KubeClient, type_name: &str) -> Result<(String, String, bool)> {
    let type_name = type_name.to_lowercase();
    let (resource_name, wanted_group) = type_name
        .split_once('.')
        .map_or((type_name.as_str(), None), |(resource_name, group)| {
            (resource_name, Some(group))
        });
    for root in ["/api", "/apis"] {
        let body = kube
            .request(Method::GET, root, AGGREGATED_DISCOVERY, &Value::Null)
            .await?
            .error_for_status()?
            .bytes()
            .await?;
        let groups: Value = serde_json::from_slice(&body)
            .context("the server's discovery document is not valid JSON")?;
        for group in list_at(&groups, &["items"]) {
            let name = str_at(group, &["metadata", "name"]);
            let mut resources = list_at(group, &["versions"])
                .iter()
                .flat_map(|version| list_at(version, &["resources"]));
            let matches_name = |resource: &&Value| {
                list_at(resource, &["shortNames"])
                    .iter()
                    .chain([&resource["resource"], &resource["singularResource"]])
                    .any(|name| name == resource_name)
            };
            if let Some(found) = resources
                .find(matches_name)
                .filter(|_| wanted_group.is_none_or(|wanted_group| wanted_group == name))
            {
                return Ok((
                    name.into(),
                    str_at(found, &["resource"]).into(),
                    found["scope"] == "Namespaced",
                ));
            }
        }
    }
    match (resource_name, wanted_group) {
        // RBAC rules refer to these resources, but no API serves them.
        ("users" | "groups", None) => Ok((String::new(), resource_name.into(), false)),
        ("signers", _) => Ok((
            kontiki_registry::csr::GROUP.into(),
            resource_name.into(),
            false,
        )),
        _ => bail!("the server has no resource type {type_name:?}: see `kubectl api-resources`"),
    }
}

async fn list_rbac(kube: &KubeClient) -> Result<RbacObjects> {
    let list = async |plural: &str| {
        anyhow::Ok(
            list_at(
                &kube
                    .get(&format!("/apis/rbac.authorization.k8s.io/v1/{plural}"))
                    .await?,
                &["items"],
            )
            .iter()
            .map(ToValue::to_value)
            .collect::<Vec<_>>(),
        )
    };
    Ok(RbacObjects {
        roles: [list("clusterroles").await?, list("roles").await?].concat(),
        bindings: [
            list("clusterrolebindings").await?,
            list("rolebindings").await?,
        ]
        .concat(),
    })
}
