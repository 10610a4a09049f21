//! Validation of volumes and volume sources. One table of sources serves both pod volumes and
//! PersistentVolumes.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::Value;

use super::SpecOwner;
use super::certificates::{
    CERTIFICATE_PATH_FIELDS, validate_pod_certificate_projection, validate_trust_bundle_projection,
};
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

/// Whether a volume source is allowed in pod volumes, in PersistentVolumes, or in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceScope {
    PodOnly,
    PvOnly,
    Both,
}

/// Validates one volume source. The flag is true for a PersistentVolume, whose Secret references
/// include a namespace.
type SourceValidator = fn(&FieldValue<'_>, bool, &mut Errors);

use SourceScope::{Both, PodOnly, PvOnly};

use super::paths::{
    validate_local_descending_path, validate_local_non_reserved_path, validate_no_backsteps,
};

const MAX_PVC_NAME_BYTES: usize = 253;

/// Every volume source in validation order, as (field name, scope, required string fields, further
/// checks).
const VOLUME_SOURCES: &[(&str, SourceScope, &[&str], SourceValidator)] = &[
    ("emptyDir", PodOnly, &[], |source, _, errors| {
        if source
            .get("sizeLimit")
            .quantity()
            .is_some_and(|q| q.nanos() < 0)
        {
            source
                .get("sizeLimit")
                .forbidden(errors, "SizeLimit field must be a valid resource quantity");
        }
    }),
    ("hostPath", Both, &["path"], validate_host_path),
    ("gitRepo", PodOnly, &["repository"], |source, _, errors| {
        validate_local_descending_path(&source.get("directory"), errors)
    }),
    ("gcePersistentDisk", Both, &["pdName"], validate_partition),
    (
        "awsElasticBlockStore",
        Both,
        &["volumeID"],
        validate_partition,
    ),
    ("secret", PodOnly, &["secretName"], |source, _, errors| {
        validate_key_files(source, errors)
    }),
    ("nfs", Both, &["server", "path"], |source, _, errors| {
        if !source.get("path").text().starts_with('/') {
            source
                .get("path")
                .invalid(errors, "must be an absolute path");
        }
    }),
    ("iscsi", Both, &["targetPortal", "iqn"], validate_iscsi),
    ("glusterfs", Both, &["endpoints", "path"], no_extra_checks),
    ("flocker", Both, &[], validate_flocker),
    (
        "persistentVolumeClaim",
        PodOnly,
        &["claimName"],
        no_extra_checks,
    ),
    ("rbd", Both, &["image"], validate_ceph_monitors),
    ("cinder", Both, &["volumeID"], validate_secret_ref),
    ("cephfs", Both, &[], validate_ceph_monitors),
    ("quobyte", Both, &["registry", "volume"], no_extra_checks),
    ("downwardAPI", PodOnly, &[], |source, _, errors| {
        validate_file_mode(&source.get("defaultMode"), errors);
        source.get("items").items().for_each(|f| {
            validate_downward_api_file(&FieldValue::new(f.value, source.path.clone()), errors)
        });
    }),
    ("fc", Both, &[], validate_fibre_channel),
    ("flexVolume", Both, &["driver"], validate_flex_volume),
    ("configMap", PodOnly, &["name"], |source, _, errors| {
        validate_key_files(source, errors)
    }),
    (
        "azureFile",
        Both,
        &["secretName", "shareName"],
        no_extra_checks,
    ),
    ("vsphereVolume", Both, &["volumePath"], no_extra_checks),
    ("photonPersistentDisk", Both, &["pdID"], no_extra_checks),
    ("portworxVolume", Both, &["volumeID"], no_extra_checks),
    (
        "azureDisk",
        Both,
        &["diskName", "diskURI"],
        |source, _, errors| {
            source
                .get("cachingMode")
                .check_one_of_if_set(errors, &["None", "ReadOnly", "ReadWrite"]);
            source
                .get("kind")
                .check_one_of_if_set(errors, &["Dedicated", "Managed", "Shared"]);
        },
    ),
    ("storageos", Both, &["volumeName"], validate_secret_ref),
    ("projected", PodOnly, &[], validate_projected),
    (
        "scaleIO",
        Both,
        &["gateway", "system", "volumeName"],
        no_extra_checks,
    ),
    ("local", PvOnly, &["path"], |source, _, errors| {
        validate_no_backsteps(&source.get("path"), errors)
    }),
    ("csi", Both, &[], validate_csi),
    ("ephemeral", PodOnly, &[], validate_ephemeral),
    ("image", PodOnly, &[], |source, _, errors| {
        source
            .get("pullPolicy")
            .check_one_of(errors, &["Always", "IfNotPresent", "Never"])
    }),
];

fn no_extra_checks(_: &FieldValue<'_>, _: bool, _: &mut Errors) {}

/// Validates a pod's volumes, and returns the valid ones by name.
pub fn validate_volumes<'a>(
    volumes: &FieldValue<'a>,
    owner: SpecOwner<'_>,
    errors: &mut Errors,
) -> BTreeMap<&'a str, &'a Value> {
    let mut valid = BTreeMap::new();
    let ephemeral_pvc_names: BTreeSet<String> = volumes
        .items()
        .filter(|v| !owner.pod_name.is_empty() && v.get("ephemeral").is_set())
        .map(|v| format!("{}-{}", owner.pod_name, v.get("name").text()))
        .collect();
    for volume in volumes.items() {
        let errors_before = errors.0.len();
        validate_volume_source(&volume, false, errors);
        let name = volume.get("name");
        name.check_required_format(errors, names::dns1123_label);
        if volume.get("ephemeral").is_set()
            && owner.pod_name.len() + "-".len() + name.text().len() > MAX_PVC_NAME_BYTES
        {
            name.invalid(errors, "is too long for the name of the PVC, POD-VOLUME");
        }
        if valid.contains_key(name.text()) {
            name.duplicate(errors);
        }
        if volume.get("image").is_set() && volume.get("image").get("reference").text().is_empty() {
            volume.get("image").get("reference").required(errors, "");
        }
        if errors.0.len() == errors_before {
            valid.insert(name.text(), volume.value);
        }
        let claim_name = volume.get("persistentVolumeClaim").get("claimName");
        if ephemeral_pvc_names.contains(claim_name.text()) {
            claim_name.invalid(
                errors,
                "must not reference a PVC that gets created for an ephemeral volume",
            );
        }
    }
    valid
}

/// Validates that a pod volume, or a PersistentVolume spec if `is_pv` is set, has exactly one valid
/// source.
pub fn validate_volume_source(volume: &FieldValue<'_>, is_pv: bool, errors: &mut Errors) {
    let mut found = false;
    let is_allowed = |scope: SourceScope| scope == Both || (scope == PvOnly) == is_pv;
    for (name, _, required_fields, validate) in VOLUME_SOURCES
        .iter()
        .filter(|(_, scope, ..)| is_allowed(*scope))
    {
        let source = volume.get(name);
        if !source.is_set() {
            continue;
        }
        if std::mem::replace(&mut found, true) {
            source.forbidden(errors, "may not specify more than 1 volume type");
            continue;
        }
        required_fields.iter().for_each(|field| {
            source.get(field).check_required(errors);
        });
        validate(&source, is_pv, errors);
    }
    if !found {
        volume.required(errors, "must specify a volume type");
    }
}

/// Returns whether a field of a PersistentVolume spec is a volume source.
pub fn is_pv_source(field: &str) -> bool {
    VOLUME_SOURCES
        .iter()
        .any(|(name, scope, ..)| *name == field && *scope != PodOnly)
}

fn validate_file_mode(field: &FieldValue<'_>, errors: &mut Errors) {
    if field.int().is_some_and(|m| !(0..=0o777).contains(&m)) {
        field.invalid(
            errors,
            "must be a number between 0 and 0777 (octal), both inclusive",
        );
    }
}

fn validate_host_path(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    validate_no_backsteps(&source.get("path"), errors);
    let supported_types = [
        "",
        "BlockDevice",
        "CharDevice",
        "Directory",
        "DirectoryOrCreate",
        "File",
        "FileOrCreate",
        "Socket",
    ];
    source
        .get("type")
        .check_one_of_if_set(errors, &supported_types);
}

fn validate_partition(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    if source
        .get("partition")
        .int()
        .is_some_and(|n| !(0..=255).contains(&n))
    {
        source
            .get("partition")
            .invalid(errors, "must be between 1 and 255, inclusive");
    }
}

/// Validates the default mode and the items of a Secret or ConfigMap volume.
fn validate_key_files(source: &FieldValue<'_>, errors: &mut Errors) {
    validate_file_mode(&source.get("defaultMode"), errors);
    source
        .get("items")
        .items()
        .for_each(|item| validate_key_to_path(&item, errors));
}

fn validate_key_to_path(item: &FieldValue<'_>, errors: &mut Errors) {
    item.get("key").check_required(errors);
    item.get("path").check_required(errors);
    validate_local_non_reserved_path(&item.get("path"), errors);
    validate_file_mode(&item.get("mode"), errors);
}

/// Validates one downward API file. Upstream reports errors at the path of the source, not of the
/// file.
fn validate_downward_api_file(file: &FieldValue<'_>, errors: &mut Errors) {
    file.get("path").check_required(errors);
    validate_local_non_reserved_path(&file.get("path"), errors);
    let field = file.get("fieldRef");
    let resource = file.get("resourceFieldRef");
    if field.is_set() {
        super::env::validate_field_ref(&field, super::env::VOLUME_FIELD_PATHS, errors);
        if resource.is_set() {
            errors.invalid(
                &file.path,
                "resource",
                "fieldRef and resourceFieldRef can not be specified simultaneously",
            );
        }
    } else if resource.is_set() {
        super::env::validate_resource_field_ref(&resource, true, errors);
    } else {
        file.required(errors, "one of fieldRef and resourceFieldRef is required");
    }
    validate_file_mode(&file.get("mode"), errors);
}

fn validate_iscsi(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    for name in [source.get("iqn"), source.get("initiatorName")] {
        let text = name.text();
        if !text.is_empty() && !["iqn", "eui", "naa"].iter().any(|p| text.starts_with(p)) {
            name.invalid(
                errors,
                "must be valid format starting with iqn, eui, or naa",
            );
        }
    }
    source.get("lun").check_range(errors, 0, 255);
    if (source.get("chapAuthDiscovery").is_true() || source.get("chapAuthSession").is_true())
        && !source.get("secretRef").is_set()
    {
        source.get("secretRef").required(errors, "");
    }
}

fn validate_flocker(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    let name = source.get("datasetName");
    let uuid = source.get("datasetUUID");
    match (name.text().is_empty(), uuid.text().is_empty()) {
        (true, true) => source.required(errors, "one of datasetName and datasetUUID is required"),
        (false, false) => errors.invalid(
            &source.path,
            "resource",
            "datasetName and datasetUUID can not be specified simultaneously",
        ),
        _ => {}
    }
    if name.text().contains('/') {
        name.invalid(errors, "must not contain '/'");
    }
}

fn validate_ceph_monitors(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    if source.get("monitors").list().is_empty() {
        source.get("monitors").required(errors, "");
    }
}

/// Validates a `secretRef`. In a PersistentVolume it must also have a namespace.
fn validate_secret_ref(source: &FieldValue<'_>, is_pv: bool, errors: &mut Errors) {
    let secret = source.get("secretRef");
    if secret.is_set() {
        secret.get("name").check_required(errors);
        if is_pv {
            secret.get("namespace").check_required(errors);
        }
    }
}

fn validate_fibre_channel(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    let target_wwns = source.get("targetWWNs");
    let wwids = source.get("wwids");
    match (target_wwns.list().is_empty(), wwids.list().is_empty()) {
        (true, true) => target_wwns.required(
            errors,
            "must specify either targetWWNs or wwids, but not both",
        ),
        (false, false) => target_wwns.invalid(
            errors,
            "targetWWNs and wwids can not be specified simultaneously",
        ),
        _ => {}
    }
    if target_wwns.list().is_empty() {
        return;
    }
    let lun = source.get("lun");
    if !lun.is_set() {
        lun.required(errors, "lun is required if targetWWNs is specified");
    }
    lun.check_range(errors, 0, 255);
}

fn validate_flex_volume(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    for (key, option) in source.get("options").entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            errors.invalid(
                &option.path,
                key,
                "kubernetes.io and k8s.io namespaces are reserved",
            );
        }
    }
}

pub fn validate_csi_driver_name(driver: &FieldValue<'_>, errors: &mut Errors) {
    driver.check_required(errors);
    if driver.text().len() > 63 {
        errors.too_long(&driver.path, 63);
    }
    driver.check_format(errors, |name| {
        names::dns1123_subdomain(&name.to_lowercase())
    });
}

fn validate_csi(source: &FieldValue<'_>, is_pv: bool, errors: &mut Errors) {
    validate_csi_driver_name(&source.get("driver"), errors);
    if is_pv {
        source.get("volumeHandle").check_required(errors);
    }
    for field in [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ] {
        let secret = source.get(field);
        if secret.is_set() {
            secret
                .get("name")
                .check_required_format(errors, names::dns1123_subdomain);
            if is_pv {
                secret
                    .get("namespace")
                    .check_required_format(errors, names::dns1123_label);
            }
        }
    }
}

fn validate_ephemeral(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    let template = source.get("volumeClaimTemplate");
    if !template.is_set() {
        return template.required(errors, "");
    }
    let meta = template.get("metadata");
    crate::validation::meta::validate_annotations(
        meta.get("annotations").value,
        &meta.path.child("annotations"),
        errors,
    );
    crate::validation::meta::validate_labels(
        meta.get("labels").value,
        &meta.path.child("labels"),
        errors,
    );
    for (field, _) in meta
        .map()
        .into_iter()
        .flatten()
        .filter(|(k, _)| !["annotations", "labels"].contains(&k.as_str()))
    {
        meta.get(field).forbidden(errors, "cannot be set");
    }
    crate::validation::pvc::validate_pvc_spec(&template.get("spec"), errors);
}

fn validate_projected(source: &FieldValue<'_>, _: bool, errors: &mut Errors) {
    validate_file_mode(&source.get("defaultMode"), errors);
    let mut paths = BTreeSet::new();
    for projection in source.get("sources").items() {
        let source_count = projection
            .map()
            .map_or(0, |m| m.values().filter(|v| !v.is_null()).count());
        for kind in ["secret", "configMap"] {
            let key_source = projection.get(kind);
            if key_source.is_set() {
                key_source.get("name").check_required(errors);
                key_source
                    .get("items")
                    .items()
                    .for_each(|item| validate_key_to_path(&item, errors));
            }
            for item in key_source.get("items").items() {
                validate_unique_path(
                    source,
                    item.get("path").text(),
                    key_source.get("name").text(),
                    &mut paths,
                    errors,
                );
            }
        }
        let downward = projection.get("downwardAPI");
        for file in downward.get("items").items() {
            validate_downward_api_file(&FieldValue::new(file.value, downward.path.clone()), errors);
            validate_unique_path(
                source,
                file.get("path").text(),
                file.get("path").text(),
                &mut paths,
                errors,
            );
        }
        validate_token_projection(&projection.get("serviceAccountToken"), source, errors);
        let bundle = projection.get("clusterTrustBundle");
        let certificate = projection.get("podCertificate");
        validate_trust_bundle_projection(&bundle, errors);
        validate_pod_certificate_projection(&certificate, errors);
        let certificate_paths = CERTIFICATE_PATH_FIELDS.map(|field| certificate.get(field));
        for path in certificate_paths.iter().chain([&bundle.get("path")]) {
            validate_unique_path(source, path.text(), path.text(), &mut paths, errors);
        }
        if source_count > 1 {
            projection.forbidden(errors, "may not specify more than 1 volume type per source");
        }
    }
}

/// Rejects a file path that another source of the projected volume already writes.
fn validate_unique_path<'a>(
    projected: &FieldValue<'_>,
    path: &'a str,
    reported: &str,
    paths: &mut BTreeSet<&'a str>,
    errors: &mut Errors,
) {
    if !path.is_empty() && !paths.insert(path) {
        errors.invalid(&projected.path, reported, "conflicting duplicate paths");
    }
}

fn validate_token_projection(
    token: &FieldValue<'_>,
    projected: &FieldValue<'_>,
    errors: &mut Errors,
) {
    if !token.is_set() {
        return;
    }
    let seconds = token.get("expirationSeconds");
    match seconds.int().unwrap_or(0) {
        n if n < 600 => seconds.invalid(errors, "may not specify a duration less than 10 minutes"),
        n if n > 1 << 32 => seconds.invalid(
            errors,
            "may not specify a duration larger than 2^32 seconds",
        ),
        _ => {}
    }
    // Upstream reports this error at the path of the projected volume, not of the source.
    let path = FieldValue::new(token.get("path").value, projected.path.child("path"));
    if path.check_required(errors) {
        validate_local_non_reserved_path(&path, errors);
    }
}
