//! What the operator's manifests say about the container that its command replaces.

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_node::volumes::has_api_source;
use serde_json::Value;

use crate::check::kube::str_at;

const DEFAULT_CONTAINER_ANNOTATION: &str = "kubectl.kubernetes.io/default-container";
/// The arguments of these programs name files in the image.
const LAUNCHERS: &str = "bash dotnet dumb-init env java kopf node python python3 sh tini";

/// The pod of the operator's workload, and the container that the command replaces.
pub(crate) struct Template {
    pub(super) pod: Pod,
    pub(super) container: Container,
}

impl Template {
    pub(crate) fn of_workload(workload: &Value, namespace: &str) -> Result<Self> {
        let name = str_at(workload, "/metadata/name");
        let mut pod: Pod = serde_json::from_value(workload["spec"]["template"].clone())
            .with_context(|| format!("{name} has an invalid pod template"))?;
        pod.metadata.name = Some(format!("{name}-0"));
        pod.metadata.namespace = Some(namespace.to_owned());
        let annotations = pod.metadata.annotations.as_ref();
        let main = annotations.and_then(|all| all.get(DEFAULT_CONTAINER_ANNOTATION));
        let main = main.map_or("manager", String::as_str);
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let container = containers.min_by_key(|container| container.name != main);
        let container = container
            .with_context(|| format!("{name} has no container"))?
            .clone();
        Ok(Self { pod, container })
    }

    /// Returns `None` if the container's program is not the operator itself.
    pub(super) fn arguments(&self) -> Option<impl Iterator<Item = &String>> {
        let mut words = self.container.command.iter().flatten();
        let program = words.next().and_then(|path| path.rsplit('/').next());
        let is_launcher = LAUNCHERS.split(' ').any(|name| Some(name) == program);
        (!is_launcher).then(|| words.chain(self.container.args.iter().flatten()))
    }

    /// Describes what the command does not get.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let spec = self.pod.spec.clone().unwrap_or_default();
        let containers = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        let containers = containers
            .filter(|container| container.name != self.container.name)
            .map(|container| format!("the container {} does not run", container.name));
        let volumes = (spec.volumes.iter().flatten())
            .filter(|volume| volume.empty_dir.is_none() && !has_api_source(volume))
            .map(|volume| format!("the volume {} is an empty directory", volume.name));
        let arguments = self.arguments().is_none().then(|| {
            "the container starts an interpreter, so the command does not get its arguments".into()
        });
        containers.chain(volumes).chain(arguments).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn command_gets_the_arguments_of_the_operator_but_not_those_of_an_interpreter() {
        for (program, arguments, warnings) in [("/manager", Some(2), 1), ("/bin/sh", None, 2)] {
            let manager = json!({"name": "manager", "command": [program, "-c"], "args": ["x"]});
            let pod = json!({"spec": {"containers": [{"name": "proxy"}, manager]}});
            let template = Template::of_workload(&json!({"spec": {"template": pod}}), "a").unwrap();
            assert_eq!(template.arguments().map(Iterator::count), arguments);
            assert_eq!(template.warnings().len(), warnings);
        }
    }
}
