//! Helpers for building CSI requests, shared by servers (controller calls) and nodes (node calls).

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, Secret, SecretReference};
use kontiki_base::object::ObjectKey;
use kontiki_model::{Kind, pv_helpers};
use kontiki_proto::csi::VolumeCapability;
use kontiki_proto::csi::volume_capability::access_mode::Mode;
use kontiki_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

use crate::api::Client;
use crate::error::ApiError;

/// The gRPC metadata key that selects the CSI driver to which a node agent proxies a call.
pub const DRIVER_HEADER: &str = "kontiki-csi-driver";
/// Long, because a driver may have to format a disk.
const RPC_TIMEOUT: Duration = Duration::from_secs(120);

/// Wraps a message in a request that has a deadline of two minutes.
pub fn with_rpc_timeout<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(RPC_TIMEOUT);
    request
}

/// Builds the CSI `VolumeCapability` of a PV from its most permissive access mode.
///
/// `single_node_multi_writer` is whether the driver has the `SINGLE_NODE_MULTI_WRITER` capability,
/// and so distinguishes access by one pod from access by one node.
pub fn build_volume_capability(
    pv: &PersistentVolume,
    single_node_multi_writer: bool,
) -> VolumeCapability {
    let spec = pv.spec.as_ref();
    let has_mode = |mode: &str| {
        spec.iter()
            .flat_map(|s| s.access_modes.iter().flatten())
            .any(|access_mode| access_mode == mode)
    };
    let mode = if has_mode("ReadWriteMany") {
        Mode::MultiNodeMultiWriter
    } else if has_mode("ReadOnlyMany") && !has_mode("ReadWriteOnce") {
        Mode::MultiNodeReaderOnly
    } else if !single_node_multi_writer {
        Mode::SingleNodeWriter
    } else if has_mode("ReadWriteOncePod") {
        Mode::SingleNodeSingleWriter
    } else {
        Mode::SingleNodeMultiWriter
    };
    let mount = MountVolume {
        fs_type: pv_helpers::csi_source(pv)
            .and_then(|source| source.fs_type.clone())
            .unwrap_or_default(),
        mount_flags: spec
            .and_then(|s| s.mount_options.clone())
            .unwrap_or_default(),
        volume_mount_group: String::new(),
    };
    let access = if pv_helpers::is_block(pv) {
        AccessType::Block(BlockVolume {})
    } else {
        AccessType::Mount(mount)
    };
    VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(access),
    }
}

/// Why a Secret cannot be passed to a CSI driver.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(transparent)]
    Read(#[from] ApiError),
    #[error("secret {0} has a value that is not valid UTF-8")]
    NotUtf8(ObjectKey),
}

/// Reads a Secret as the string map that CSI requests carry. The map is empty if `reference` is
/// `None`.
///
/// # Errors
/// Fails if the Secret cannot be read, or if one of its values is not UTF-8.
pub async fn read_secret_data(
    client: &Client,
    reference: Option<&SecretReference>,
) -> Result<HashMap<String, String>, SecretError> {
    let Some(reference) = reference else {
        return Ok(HashMap::new());
    };
    let key = ObjectKey::new(
        reference.namespace.clone().unwrap_or_default(),
        reference.name.clone().unwrap_or_default(),
    );
    let secret: Secret = client
        .get(Kind::Secret, &key)
        .await
        .and_then(|object| object.parse())?;
    let entries = secret
        .data
        .into_iter()
        .flatten()
        .map(|(name, bytes)| String::from_utf8(bytes.0).map(|text| (name, text)));
    entries
        .collect::<Result<_, _>>()
        .map_err(|_| SecretError::NotUtf8(key))
}
