//! A CSI driver for tests: `csi-driver SOCKET STORE NODE`.
//!
//! Volumes are directories and loop devices in the directory `STORE`, which all nodes share like a
//! disk array. The driver appends each operation to the file `journal` there, and a `WRONG` line
//! for any call that arrives out of order.
//!
//! A volume with a file system type is one image. Each node mounts it through its own loop device,
//! and so has its own cache. A detach makes that device fail, as when an array revokes a node's
//! access, unless the file `no-fencing` exists in the store.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_proto::csi::controller_server::{Controller, ControllerServer};
use kontiki_proto::csi::identity_server::{Identity, IdentityServer};
use kontiki_proto::csi::node_server::{Node, NodeServer};
use kontiki_proto::csi::volume_capability::AccessType;
use kontiki_proto::csi::*;
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use tonic::{Request, Response, Status};

const REVOKE_SCRIPT: &str = include_str!("../../python/revoke_disk.py");
/// The minimum for XFS. Images are sparse.
const IMAGE_BYTES: u64 = 300 << 20;
const LOOP_MAJOR: u64 = 7;

#[derive(Clone)]
struct Driver {
    store_dir: PathBuf,
    node_id: String,
}

type RpcResult<T> = Result<Response<T>, Status>;

fn run_command(program: &str, args: &[&str]) -> Result<String, Status> {
    let output = Command::new(program).args(args).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(Status::internal(text(&output.stderr)))
    }
}

fn is_mounted(path: &str) -> bool {
    fs::read_to_string("/proc/self/mountinfo")
        .is_ok_and(|mountinfo| mountinfo.contains(&format!(" {path} ")))
}

fn bind_mount(from: &str, to: &str) -> Result<(), Status> {
    if is_mounted(to) {
        Ok(())
    } else {
        run_command("mount", &["--bind", from, to]).map(drop)
    }
}

fn unmount(path: &str) -> Result<(), Status> {
    if is_mounted(path) {
        run_command("umount", &[path]).map(drop)
    } else {
        Ok(())
    }
}

/// The loop device is released with the last mount.
fn mount_image(image: &str, fs_type: &str, path: &str) -> Result<(), Status> {
    if is_mounted(path) {
        return Ok(());
    }
    // `mount -o loop` would reuse another node's device.
    let device = run_command("losetup", &["--find", "--show", image])?;
    // All nodes share one kernel, in which XFS refuses a second mount with the same UUID.
    let options = if fs_type == "xfs" { "nouuid" } else { "rw" };
    let mounted = run_command("mount", &["-t", fs_type, "-o", options, &device, path]);
    run_command("losetup", &["--detach", &device])?;
    mounted.map(drop)
}

fn fs_type(capability: Option<&VolumeCapability>) -> Option<&str> {
    match capability?.access_type.as_ref()? {
        AccessType::Mount(mount) if !mount.fs_type.is_empty() => Some(&mount.fs_type),
        _ => None,
    }
}

impl Driver {
    /// Returns the name of the state that says where this node has staged a volume.
    fn staged(&self) -> String {
        format!("staged-{}", self.node_id)
    }

    fn file(&self, volume: &str, name: &str) -> String {
        self.store_dir
            .join(volume)
            .join(name)
            .to_string_lossy()
            .into_owned()
    }

    fn read_state(&self, volume: &str, name: &str) -> String {
        fs::read_to_string(self.file(volume, name)).unwrap_or_default()
    }

    fn write_state(&self, volume: &str, name: &str, value: &str) -> std::io::Result<()> {
        fs::write(self.file(volume, name), value)
    }

    fn append_journal(&self, line: &str) -> std::io::Result<()> {
        fs::File::options()
            .create(true)
            .append(true)
            .open(self.store_dir.join("journal"))?
            .write_all(format!("{line}\n").as_bytes())
    }

    /// Journals `violation` and fails the call unless `condition` is true.
    fn require(&self, condition: bool, violation: &str) -> Result<(), Status> {
        if condition {
            return Ok(());
        }
        self.append_journal(&format!("WRONG: {violation}"))?;
        Err(Status::failed_precondition(violation))
    }

    /// Journals the operation and returns `response`. If the file `die-after-VERB` exists in the
    /// store, the driver deletes it and exits instead: after doing the work, but before responding.
    fn finish<T>(&self, verb: &str, volume: &str, response: T) -> RpcResult<T> {
        self.append_journal(&format!("{volume} {verb}"))?;
        if fs::remove_file(self.store_dir.join(format!("die-after-{verb}"))).is_ok() {
            std::process::exit(9);
        }
        Ok(Response::new(response))
    }
}

#[tonic::async_trait]
impl Identity for Driver {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> RpcResult<GetPluginInfoResponse> {
        Ok(Response::new(GetPluginInfoResponse {
            name: "disks.example.com".into(),
            ..Default::default()
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> RpcResult<GetPluginCapabilitiesResponse> {
        Err(Status::unimplemented(
            "GetPluginCapabilities is not implemented",
        ))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> RpcResult<ProbeResponse> {
        Ok(Response::new(ProbeResponse::default()))
    }
}

#[tonic::async_trait]
impl Controller for Driver {
    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> RpcResult<ControllerGetCapabilitiesResponse> {
        use controller_service_capability::{Rpc, Type, rpc};
        let rpc_types = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::PublishUnpublishVolume,
            rpc::Type::ExpandVolume,
        ];
        let capabilities = rpc_types
            .map(|rpc_type| ControllerServiceCapability {
                r#type: Some(Type::Rpc(Rpc {
                    r#type: rpc_type.into(),
                })),
            })
            .into();
        Ok(Response::new(ControllerGetCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> RpcResult<CreateVolumeResponse> {
        let req = request.into_inner();
        self.require(
            req.secrets.contains_key("password"),
            "create without the secret",
        )?;
        let capacity_bytes = req.capacity_range.unwrap_or_default().required_bytes;
        fs::create_dir_all(self.file(&req.name, "data"))?;
        if matches!(
            req.volume_capabilities[0].access_type,
            Some(AccessType::Block(_))
        ) {
            fs::File::create(self.file(&req.name, "disk"))?
                .set_len(capacity_bytes.unsigned_abs())?;
        }
        let image = self.file(&req.name, "image");
        if let Some(fs_type) = fs_type(req.volume_capabilities.first())
            && !Path::new(&image).exists()
        {
            fs::File::create(&image)?.set_len(IMAGE_BYTES)?;
            run_command(&format!("/usr/sbin/mkfs.{fs_type}"), &["-q", &image])?;
        }
        self.finish(
            "create",
            &req.name,
            CreateVolumeResponse {
                volume: Some(Volume {
                    volume_id: req.name.clone(),
                    capacity_bytes,
                    ..Default::default()
                }),
            },
        )
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> RpcResult<DeleteVolumeResponse> {
        let req = request.into_inner();
        self.require(
            req.secrets.contains_key("password"),
            "delete without the secret",
        )?;
        self.require(
            !req.volume_id.is_empty() && self.read_state(&req.volume_id, "attached").is_empty(),
            "delete while attached",
        )?;
        let _ = fs::remove_dir_all(self.store_dir.join(&req.volume_id));
        self.finish("delete", &req.volume_id, DeleteVolumeResponse {})
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> RpcResult<ControllerPublishVolumeResponse> {
        let req = request.into_inner();
        self.require(
            ["", &req.node_id].contains(&self.read_state(&req.volume_id, "attached").as_str()),
            "attach to a second node",
        )?;
        self.write_state(&req.volume_id, "attached", &req.node_id)?;
        // The name of the link identifies the node's loop devices.
        let link = self.file(&req.volume_id, &format!("{}.image", req.node_id));
        if fs_type(req.volume_capability.as_ref()).is_some() && !Path::new(&link).exists() {
            fs::hard_link(self.file(&req.volume_id, "image"), link)?;
        }
        self.finish(
            "attach",
            &req.volume_id,
            ControllerPublishVolumeResponse {
                publish_context: [("at".into(), req.node_id)].into(),
            },
        )
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> RpcResult<ControllerUnpublishVolumeResponse> {
        let req = request.into_inner();
        // The file `dead-NODE` in the store marks a node that is down and cannot unmount.
        let node_is_dead = self
            .store_dir
            .join(format!("dead-{}", req.node_id))
            .exists();
        let staged = self.read_state(&req.volume_id, &format!("staged-{}", req.node_id));
        self.require(node_is_dead || staged.is_empty(), "detach while mounted")?;
        let link = format!("{}/{}.image", req.volume_id, req.node_id);
        if self.store_dir.join(&link).exists() {
            if !self.store_dir.join("no-fencing").exists() {
                run_command("python3", &["-c", REVOKE_SCRIPT, &link])?;
            }
            fs::remove_file(self.store_dir.join(link))?;
        }
        if self.read_state(&req.volume_id, "attached") == req.node_id {
            self.write_state(&req.volume_id, "attached", "")?;
        }
        self.finish(
            "detach",
            &req.volume_id,
            ControllerUnpublishVolumeResponse {},
        )
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> RpcResult<ControllerExpandVolumeResponse> {
        let req = request.into_inner();
        let capacity_bytes = req.capacity_range.unwrap_or_default().required_bytes;
        self.finish(
            "expand",
            &req.volume_id,
            ControllerExpandVolumeResponse {
                capacity_bytes,
                node_expansion_required: true,
            },
        )
    }
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> RpcResult<NodeGetInfoResponse> {
        Ok(Response::new(NodeGetInfoResponse {
            node_id: self.node_id.clone(),
            max_volumes_per_node: 16,
            accessible_topology: None,
        }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> RpcResult<NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type, rpc};
        let rpc_types = [rpc::Type::StageUnstageVolume, rpc::Type::ExpandVolume];
        let capabilities = rpc_types
            .map(|rpc_type| NodeServiceCapability {
                r#type: Some(Type::Rpc(Rpc {
                    r#type: rpc_type.into(),
                })),
            })
            .into();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> RpcResult<NodeStageVolumeResponse> {
        let req = request.into_inner();
        let id = &req.volume_id;
        let disk = self.file(&req.volume_id, "disk");
        self.require(
            self.read_state(id, "attached") == self.node_id
                && req.publish_context.get("at") == Some(&self.node_id),
            "stage before attach",
        )?;
        if let Some(fs_type) = fs_type(req.volume_capability.as_ref()) {
            let link = self.file(id, &format!("{}.image", self.node_id));
            mount_image(&link, fs_type, &req.staging_target_path)?;
            self.write_state(id, &self.staged(), &req.staging_target_path)?;
        } else if !Path::new(&disk).exists() {
            bind_mount(&self.file(id, "data"), &req.staging_target_path)?;
            self.write_state(id, &self.staged(), &req.staging_target_path)?;
        } else if self.read_state(id, &self.staged()).is_empty() {
            self.write_state(
                id,
                &self.staged(),
                &run_command("losetup", &["--find", "--show", &disk])?,
            )?;
        }
        self.finish("stage", id, NodeStageVolumeResponse {})
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> RpcResult<NodeUnstageVolumeResponse> {
        let req = request.into_inner();
        if self.store_dir.join("busy").exists() {
            return Err(Status::internal("the volume is busy"));
        }
        match self.read_state(&req.volume_id, &self.staged()) {
            device if device.starts_with("/dev/loop") => {
                drop(run_command("losetup", &["--detach", &device])?)
            }
            _ => unmount(&req.staging_target_path)?,
        }
        self.write_state(&req.volume_id, &self.staged(), "")?;
        self.finish("unstage", &req.volume_id, NodeUnstageVolumeResponse {})
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> RpcResult<NodePublishVolumeResponse> {
        let req = request.into_inner();
        let staged = self.read_state(&req.volume_id, &self.staged());
        let target = Path::new(&req.target_path);
        if staged.starts_with("/dev/loop") {
            fs::write(target, "")?
        } else {
            fs::create_dir_all(target)?
        }
        if req.volume_context["csi.storage.k8s.io/ephemeral"] == "true" {
            fs::write(target.join("greeting"), &req.volume_context["greeting"])?;
        } else {
            self.require(!staged.is_empty(), "publish before stage")?;
            bind_mount(&staged, &req.target_path)?;
        }
        self.finish("publish", &req.volume_id, NodePublishVolumeResponse {})
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> RpcResult<NodeUnpublishVolumeResponse> {
        unmount(&request.get_ref().target_path)?;
        self.finish(
            "unpublish",
            &request.get_ref().volume_id,
            NodeUnpublishVolumeResponse {},
        )
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> RpcResult<NodeExpandVolumeResponse> {
        self.require(
            is_mounted(&request.get_ref().volume_path),
            "expand before mount",
        )?;
        self.finish(
            "grow",
            &request.get_ref().volume_id,
            NodeExpandVolumeResponse::default(),
        )
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<NodeGetVolumeStatsRequest>,
    ) -> RpcResult<NodeGetVolumeStatsResponse> {
        Err(Status::unimplemented("NodeGetVolumeStats is not supported"))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let [_, socket, store, node] = &std::env::args().collect::<Vec<_>>()[..] else {
        anyhow::bail!("usage: csi-driver SOCKET STORE NODE")
    };
    let driver = Driver {
        store_dir: store.into(),
        node_id: format!("id-of-{node}"),
    };
    // A container has only the device files that existed when it started.
    for minor in 0..256 {
        let path = format!("/dev/loop{minor}");
        if !Path::new(&path).exists() {
            let device = makedev(LOOP_MAJOR, minor);
            mknod(path.as_str(), SFlag::S_IFBLK, Mode::S_IRWXU, device)?;
        }
    }
    let _ = fs::remove_file(socket);
    let incoming =
        tokio_stream::wrappers::UnixListenerStream::new(tokio::net::UnixListener::bind(socket)?);
    let router =
        tonic::transport::Server::builder().add_service(IdentityServer::new(driver.clone()));
    Ok(router
        .add_service(ControllerServer::new(driver.clone()))
        .add_service(NodeServer::new(driver))
        .serve_with_incoming(incoming)
        .await?)
}
