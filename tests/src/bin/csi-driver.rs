//! A CSI driver for tests: `csi-driver SOCKET STORE NODE`. Volumes are directories and loop devices in a folder that all nodes share, as
//! they would an array of disks. It writes what it does into the file `journal` there, and `WRONG` for a call that comes out of order.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_proto::csi::controller_server::{Controller, ControllerServer};
use kontiki_proto::csi::identity_server::{Identity, IdentityServer};
use kontiki_proto::csi::node_server::{Node, NodeServer};
use kontiki_proto::csi::volume_capability::AccessType;
use kontiki_proto::csi::*;
use tonic::{Request, Response, Status};

#[derive(Clone)]
struct Driver {
    store: PathBuf,
    node: String,
}

type Answer<T> = Result<Response<T>, Status>;

fn tool(program: &str, words: &[&str]) -> Result<String, Status> {
    let output = Command::new(program).args(words).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(Status::internal(text(&output.stderr))) }
}

fn is_mounted(path: &str) -> bool {
    fs::read_to_string("/proc/self/mountinfo").is_ok_and(|all| all.contains(&format!(" {path} ")))
}

fn bind(from: &str, to: &str) -> Result<(), Status> {
    if is_mounted(to) { Ok(()) } else { tool("mount", &["--bind", from, to]).map(drop) }
}

fn unbind(path: &str) -> Result<(), Status> {
    if is_mounted(path) { tool("umount", &[path]).map(drop) } else { Ok(()) }
}

impl Driver {
    fn file(&self, volume: &str, name: &str) -> String {
        self.store.join(volume).join(name).to_string_lossy().into_owned()
    }

    fn get(&self, volume: &str, name: &str) -> String {
        fs::read_to_string(self.file(volume, name)).unwrap_or_default()
    }

    fn set(&self, volume: &str, name: &str, value: &str) -> std::io::Result<()> {
        fs::write(self.file(volume, name), value)
    }

    fn log(&self, line: &str) -> std::io::Result<()> {
        fs::File::options().create(true).append(true).open(self.store.join("journal"))?.write_all(format!("{line}\n").as_bytes())
    }

    fn expect(&self, holds: bool, wrong: &str) -> Result<(), Status> {
        if holds {
            return Ok(());
        }
        self.log(&format!("WRONG: {wrong}"))?;
        Err(Status::failed_precondition(wrong))
    }

    /// With a file `die-after-VERB` in the store it dies once, between the deed and the answer.
    fn done<T>(&self, verb: &str, volume: &str, answer: T) -> Answer<T> {
        self.log(&format!("{volume} {verb}"))?;
        if fs::remove_file(self.store.join(format!("die-after-{verb}"))).is_ok() {
            std::process::exit(9);
        }
        Ok(Response::new(answer))
    }
}

#[tonic::async_trait]
impl Identity for Driver {
    async fn get_plugin_info(&self, _: Request<GetPluginInfoRequest>) -> Answer<GetPluginInfoResponse> {
        Ok(Response::new(GetPluginInfoResponse { name: "disks.example.com".into(), ..Default::default() }))
    }

    async fn get_plugin_capabilities(&self, _: Request<GetPluginCapabilitiesRequest>) -> Answer<GetPluginCapabilitiesResponse> {
        Err(Status::unimplemented("nobody asks"))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Answer<ProbeResponse> {
        Ok(Response::new(ProbeResponse::default()))
    }
}

#[tonic::async_trait]
impl Controller for Driver {
    async fn controller_get_capabilities(&self, _: Request<ControllerGetCapabilitiesRequest>) -> Answer<ControllerGetCapabilitiesResponse> {
        use controller_service_capability::{Rpc, Type, rpc};
        let all = [rpc::Type::CreateDeleteVolume, rpc::Type::PublishUnpublishVolume, rpc::Type::ExpandVolume];
        let capabilities = all.map(|one| ControllerServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: one.into() })) }).into();
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Answer<CreateVolumeResponse> {
        let r = request.into_inner();
        self.expect(r.secrets.contains_key("password"), "create without the secret")?;
        let capacity_bytes = r.capacity_range.unwrap_or_default().required_bytes;
        fs::create_dir_all(self.file(&r.name, "data"))?;
        if matches!(r.volume_capabilities[0].access_type, Some(AccessType::Block(_))) {
            fs::File::create(self.file(&r.name, "disk"))?.set_len(capacity_bytes.unsigned_abs())?;
        }
        self.done(
            "create",
            &r.name,
            CreateVolumeResponse { volume: Some(Volume { volume_id: r.name.clone(), capacity_bytes, ..Default::default() }) },
        )
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Answer<DeleteVolumeResponse> {
        let r = request.into_inner();
        self.expect(r.secrets.contains_key("password"), "delete without the secret")?;
        self.expect(!r.volume_id.is_empty() && self.get(&r.volume_id, "attached").is_empty(), "delete while attached")?;
        let _ = fs::remove_dir_all(self.store.join(&r.volume_id));
        self.done("delete", &r.volume_id, DeleteVolumeResponse {})
    }

    async fn controller_publish_volume(&self, request: Request<ControllerPublishVolumeRequest>) -> Answer<ControllerPublishVolumeResponse> {
        let r = request.into_inner();
        self.expect(["", &r.node_id].contains(&self.get(&r.volume_id, "attached").as_str()), "attach to a second node")?;
        self.set(&r.volume_id, "attached", &r.node_id)?;
        self.done("attach", &r.volume_id, ControllerPublishVolumeResponse { publish_context: [("at".into(), r.node_id)].into() })
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Answer<ControllerUnpublishVolumeResponse> {
        let r = request.into_inner();
        // With a file `dead-NODE` in the store, nobody is left there to unmount.
        let dead = self.store.join(format!("dead-{}", r.node_id)).exists();
        self.expect(dead || self.get(&r.volume_id, "staged").is_empty(), "detach while mounted")?;
        self.set(&r.volume_id, "attached", "")?;
        self.done("detach", &r.volume_id, ControllerUnpublishVolumeResponse {})
    }

    async fn controller_expand_volume(&self, request: Request<ControllerExpandVolumeRequest>) -> Answer<ControllerExpandVolumeResponse> {
        let r = request.into_inner();
        let capacity_bytes = r.capacity_range.unwrap_or_default().required_bytes;
        self.done("expand", &r.volume_id, ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: true })
    }
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Answer<NodeGetInfoResponse> {
        Ok(Response::new(NodeGetInfoResponse { node_id: self.node.clone(), max_volumes_per_node: 2, accessible_topology: None }))
    }

    async fn node_get_capabilities(&self, _: Request<NodeGetCapabilitiesRequest>) -> Answer<NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type, rpc};
        let all = [rpc::Type::StageUnstageVolume, rpc::Type::ExpandVolume];
        let capabilities = all.map(|one| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: one.into() })) }).into();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Answer<NodeStageVolumeResponse> {
        let r = request.into_inner();
        let (id, disk) = (&r.volume_id, self.file(&r.volume_id, "disk"));
        self.expect(self.get(id, "attached") == self.node && r.publish_context.get("at") == Some(&self.node), "stage before attach")?;
        if !Path::new(&disk).exists() {
            bind(&self.file(id, "data"), &r.staging_target_path)?;
            self.set(id, "staged", &r.staging_target_path)?;
        } else if self.get(id, "staged").is_empty() {
            self.set(id, "staged", &tool("losetup", &["--find", "--show", &disk])?)?;
        }
        self.done("stage", id, NodeStageVolumeResponse {})
    }

    async fn node_unstage_volume(&self, request: Request<NodeUnstageVolumeRequest>) -> Answer<NodeUnstageVolumeResponse> {
        let r = request.into_inner();
        match self.get(&r.volume_id, "staged") {
            device if device.starts_with("/dev/loop") => drop(tool("losetup", &["--detach", &device])?),
            _ => unbind(&r.staging_target_path)?,
        }
        self.set(&r.volume_id, "staged", "")?;
        self.done("unstage", &r.volume_id, NodeUnstageVolumeResponse {})
    }

    async fn node_publish_volume(&self, request: Request<NodePublishVolumeRequest>) -> Answer<NodePublishVolumeResponse> {
        let r = request.into_inner();
        let (staged, target) = (self.get(&r.volume_id, "staged"), Path::new(&r.target_path));
        if staged.starts_with("/dev/loop") {
            fs::write(target, "")?
        } else {
            fs::create_dir_all(target)?
        }
        if r.volume_context["csi.storage.k8s.io/ephemeral"] == "true" {
            fs::write(target.join("greeting"), &r.volume_context["greeting"])?;
        } else {
            self.expect(!staged.is_empty(), "publish before stage")?;
            bind(&staged, &r.target_path)?;
        }
        self.done("publish", &r.volume_id, NodePublishVolumeResponse {})
    }

    async fn node_unpublish_volume(&self, request: Request<NodeUnpublishVolumeRequest>) -> Answer<NodeUnpublishVolumeResponse> {
        unbind(&request.get_ref().target_path)?;
        self.done("unpublish", &request.get_ref().volume_id, NodeUnpublishVolumeResponse {})
    }

    async fn node_expand_volume(&self, request: Request<NodeExpandVolumeRequest>) -> Answer<NodeExpandVolumeResponse> {
        self.expect(is_mounted(&request.get_ref().volume_path), "grow what is not mounted")?;
        self.done("grow", &request.get_ref().volume_id, NodeExpandVolumeResponse::default())
    }

    async fn node_get_volume_stats(&self, _: Request<NodeGetVolumeStatsRequest>) -> Answer<NodeGetVolumeStatsResponse> {
        Err(Status::unimplemented("not among its capabilities"))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let [_, socket, store, node] = &std::env::args().collect::<Vec<_>>()[..] else { anyhow::bail!("usage: csi-driver SOCKET STORE NODE") };
    let driver = Driver { store: store.into(), node: format!("id-of-{node}") };
    let _ = fs::remove_file(socket);
    let incoming = tokio_stream::wrappers::UnixListenerStream::new(tokio::net::UnixListener::bind(socket)?);
    let router = tonic::transport::Server::builder().add_service(IdentityServer::new(driver.clone()));
    Ok(router.add_service(ControllerServer::new(driver.clone())).add_service(NodeServer::new(driver)).serve_with_incoming(incoming).await?)
}
