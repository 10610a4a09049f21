//! Validation of `windowsOptions` in the security contexts of a pod.

use super::security::all_containers;
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

const MAX_CREDENTIAL_SPEC_BYTES: usize = 64 << 10;
const MAX_USER_BYTES: usize = 104;
const MAX_DOMAIN_BYTES: usize = 255;
const MAX_NETBIOS_CHARS: usize = 15;

pub(super) fn validate_windows_options(spec: &FieldValue<'_>, errors: &mut Errors) {
    let pod_options = spec.get("securityContext").get("windowsOptions");
    validate_identity(&pod_options, errors);
    let pod_flag = pod_options.value["hostProcess"].as_bool();
    let mut is_host_process = Vec::new();
    for container in all_containers(spec) {
        let options = container.get("securityContext").get("windowsOptions");
        validate_identity(&options, errors);
        let flag = options.value["hostProcess"].as_bool().or(pod_flag);
        if pod_flag.is_some() && flag != pod_flag {
            options
                .get("hostProcess")
                .invalid(errors, "must equal the pod's hostProcess");
        }
        is_host_process.push(flag == Some(true));
    }
    if !is_host_process.contains(&true) {
        return;
    }
    if is_host_process.contains(&false) {
        errors.invalid(
            &spec.path,
            "",
            "all containers or none must use hostProcess",
        );
    }
    if spec.value["hostNetwork"] != true {
        errors.invalid(
            &spec.path.child("hostNetwork"),
            false,
            "must be true if containers use hostProcess",
        );
    }
}

fn validate_identity(options: &FieldValue<'_>, errors: &mut Errors) {
    for (name, _) in options.map().into_iter().flatten() {
        let field = options.get(name);
        match name.as_str() {
            "gmsaCredentialSpecName" => field.check_format(errors, names::dns1123_subdomain),
            "gmsaCredentialSpec"
                if !(1..=MAX_CREDENTIAL_SPEC_BYTES).contains(&field.text().len()) =>
            {
                field.invalid(
                    errors,
                    format!("must have 1 to {MAX_CREDENTIAL_SPEC_BYTES} bytes"),
                )
            }
            "runAsUserName" if !is_account(field.text()) => {
                field.invalid(errors, r"must be a Windows account: USER or DOMAIN\USER")
            }
            _ => {}
        }
    }
}

fn is_account(name: &str) -> bool {
    !name.contains(|c: char| c.is_ascii_control())
        && match name.split_once('\\') {
            Some((domain, user)) => is_domain(domain) && is_user(user),
            None => is_user(name),
        }
}

fn is_user(name: &str) -> bool {
    name.len() <= MAX_USER_BYTES
        && !name.trim_matches(['.', ' ']).is_empty()
        && !name.contains(|c| r#""*+,/:;<=>?@[\]|"#.contains(c))
}

fn is_domain(name: &str) -> bool {
    let is_netbios = (1..=MAX_NETBIOS_CHARS).contains(&name.chars().count())
        && !name.starts_with('.')
        && !name.contains(|c| r#""*/:<>?|"#.contains(c));
    let is_dns = name.len() <= MAX_DOMAIN_BYTES
        && name
            .to_ascii_lowercase()
            .split('.')
            .all(names::is_dns1123_label);
    is_netbios || is_dns
}
